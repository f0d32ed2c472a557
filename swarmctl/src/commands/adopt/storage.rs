//! Matches the mounts of Docker's containers with those of the services, so that no data is left behind.

use std::collections::BTreeMap;
use std::path::Path;

use serde_json::Value;
use swarm_model::{MountKind, NodeId, ServiceSpec, SystemFields};
use swarm_proto::v1;

use super::inventory::{Container, Engine, is_anonymous, items, text, texts};
use super::plan::Plan;
use super::source::Source;
use crate::display::output::format_size;

/// For each volume of the cluster, the volumes that Docker's containers mount in its place, and whether one of them runs.
type Candidates<'a> = BTreeMap<&'a str, BTreeMap<(NodeId, &'a str), (&'a Engine, bool)>>;

impl Plan {
    pub(super) fn add_storage(&mut self, source: &Source, preferred_host: Option<&str>) {
        let (Source { docker, stack, cluster, .. }, mut candidates) = (source, Candidates::new());
        for (service, spec) in stack.services.iter().map(|(name, it)| (name, &it.spec)) {
            let is_named =
                |name: &&str| stack.volumes.get(*name).is_none_or(|it| it.labels.project_path().is_none());
            for name in spec.task.container.volumes().filter(is_named) {
                candidates.entry(name).or_default();
            }
            for container in docker.current(service) {
                for mount in container.mounts() {
                    match text(&mount["Type"]) {
                        "volume" => self.match_volume(source, spec, container, mount, &mut candidates),
                        "bind" => self.match_bind(source, spec, container, mount),
                        _ => {}
                    }
                }
            }
        }
        for (name, mut found) in candidates {
            if found.is_empty() {
                let engines = docker.engines.iter().filter(|it| it.find("volumes", name).is_some());
                let engines = engines.filter(|it| {
                    docker.swarm().is_some() || docker.containers().all(|any| any.engine.id == it.id)
                });
                found.extend(engines.map(|it| ((it.id, name), (it, false))));
            }
            let mut found =
                Vec::from_iter(found.into_iter().map(|((_, name), (engine, runs))| (engine, name, runs)));
            if !stack.is_per_node(name) {
                narrow(&mut found, |it| it.2);
                narrow(&mut found, |it| it.0.facts.volume_bytes.get(it.1) > Some(&0));
                narrow(&mut found, |it| Some(it.0.host.as_str()) == preferred_host);
                if found.len() > 1 && found[0].0.facts.volume_bytes.get(found[0].1) > Some(&0) {
                    let hosts = Vec::from_iter(found.iter().map(|it| it.0.host.as_str())).join(", ");
                    self.obstacles.insert(format!(
                        "volume {name} has separate data on {hosts}; select one with --node"
                    ));
                }
                found.truncate(1);
            }
            if found.is_empty() && !cluster.volumes.contains_key(name) {
                self.differences.insert(format!("volume {name} is not in Docker, and starts empty"));
            }
            found
                .into_iter()
                .for_each(|(engine, docker_name, _)| self.add_volume(source, name, engine, docker_name));
        }
        self.check_project_paths(source);
    }

    fn match_volume<'a>(
        &mut self,
        source: &Source,
        spec: &'a ServiceSpec,
        container: Container<'a>,
        mount: &'a Value,
        all: &mut Candidates<'a>,
    ) {
        let (service, engine, name, target) =
            (&spec.name, container.engine, text(&mount["Name"]), text(&mount["Destination"]));
        let bytes = engine.facts.volume_bytes.get(name).copied();
        let fix = if is_anonymous(name) {
            format!("add \"- {target}\" to its volumes")
        } else {
            "mount it in the file".to_owned()
        };
        match mount_at(spec, target) {
            Some(MountKind::Volume { name: own, .. }) if all.contains_key(own.as_str()) => {
                all.entry(own).or_default().entry((engine.id, name)).or_insert((engine, false)).1 |=
                    container.is_running();
            }
            Some(MountKind::Bind { .. }) if bytes.is_none() => {
                self.facts.path_nodes.entry(service.clone()).or_default().nodes.insert(engine.id);
            }
            Some(MountKind::Nfs { .. } | MountKind::Tmpfs { .. }) if bytes.is_none() => {}
            _ if bytes == Some(0) => {}
            None | Some(MountKind::Anonymous { .. })
                if is_anonymous(name)
                    && source.docker.current(source.docker.service_of(container)).len() > 1 =>
            {
                self.risks.insert(format!(
                    "the replicas of {service} start with empty anonymous volumes at {target}"
                ));
            }
            Some(_) => {
                _ = self.risks.insert(format!(
                    "{service} would start without Docker's data at {target}; give it a named volume there"
                ))
            }
            None => {
                _ = self
                    .risks
                    .insert(format!("{service} would start without Docker's data at {target}; {fix}"))
            }
        }
    }

    fn match_bind(
        &mut self,
        Source { stack, .. }: &Source,
        spec: &ServiceSpec,
        container: Container<'_>,
        mount: &Value,
    ) {
        let (service, engine, path, target) =
            (&spec.name, container.engine, text(&mount["Source"]), text(&mount["Destination"]));
        let own = match mount_at(spec, target) {
            Some(kind @ MountKind::Bind { source, .. }) => {
                if (swarm_model::Mount { kind: kind.clone(), target: target.to_owned(), read_only: false })
                    .holds_data()
                {
                    let nodes = &mut self.facts.path_nodes.entry(service.clone()).or_default().nodes;
                    nodes.insert(engine.id);
                    if nodes.len() > 1 && mount["RW"] == true && !spec.mode.is_global() {
                        self.risks.insert(format!("{service} writes to {path} on several nodes, and its replicas may all move to one"));
                    }
                }
                Some(source)
            }
            Some(MountKind::Volume { name, .. }) => stack
                .volumes
                .get(name)
                .and_then(|it| it.host_path.as_ref())
                .filter(|it| it.node == engine.id)
                .map(|it| &it.path),
            _ => None,
        };
        let is_target = |it: &(String, String)| {
            Path::new(&it.1) == Path::new(target)
                && stack.services.get(&it.0).is_some_and(|it| it.spec.name == *service)
        };
        let is_uploaded =
            stack.project_paths.values().any(|it| it.volume.is_none() && it.mounts.iter().any(is_target));
        if own.is_some_and(|it| Path::new(it) == Path::new(path)) {
            self.mappings.insert(format!("path {path}: stays in place on {}", engine.host));
            if mount["RW"] != true && matches!(mount_at(spec, target), Some(MountKind::Volume { .. })) {
                self.differences.insert(format!(
                    "up from another machine gives {service} that machine's files at {target}"
                ));
            }
        } else if own.is_some() || mount["RW"] == true && !is_uploaded {
            self.risks.insert(format!(
                "{service} would no longer have {path} at {target}; use that absolute path in the file"
            ));
        }
    }

    fn add_volume(
        &mut self,
        Source { docker, stack, cluster, .. }: &Source,
        name: &str,
        engine: &Engine,
        docker_name: &str,
    ) {
        let Some(volume) = engine.find("volumes", docker_name) else { return };
        let (existing, bytes) =
            (cluster.volumes.get(name).filter(|it| !it.removed), engine.facts.volume_bytes.get(docker_name));
        let is_external = !stack.volumes.contains_key(name);
        if existing.is_some() && cluster.adopted_volumes.iter().any(|it| it.0 == name) {
            return self.add_adopted_volume(
                name,
                cluster.adopted_volumes.contains(&(name.to_owned(), engine.id, docker_name.to_owned())),
            );
        }
        if volume["Driver"] != "local" || bytes.is_none() && !is_external {
            self.obstacles.insert(format!("volume {docker_name} has a driver or driver options that the file lacks, or that are not supported"));
        }
        let is_replaced = bytes.is_some() && existing.is_some_and(|it| !it.copies.is_empty());
        if is_external
            && (existing.is_none() || is_replaced)
            && self.external_volumes.iter().all(|it| it.name != name)
        {
            let scope =
                if stack.is_per_node(name) { v1::VolumeScope::PerNode } else { v1::VolumeScope::Single }
                    .into();
            let driver_options = texts(if bytes.is_none() { &volume["Options"] } else { &Value::Null });
            self.external_volumes.push(v1::CreateVolumeRequest {
                name: name.to_owned(),
                scope,
                driver_options,
                ..Default::default()
            });
        }
        let Some(bytes) = bytes else { return };
        self.replaced_volumes.extend(is_replaced.then(|| name.to_owned()));
        for other in items(&engine.json["running"])
            .iter()
            .filter(|it| docker.containers().all(|own| own.json["Id"] != it["Id"]))
        {
            let container = text(&other["Names"][0]).trim_start_matches('/');
            for mount in items(&other["Mounts"]).iter().filter(|it| it["Name"] == docker_name) {
                match mount["RW"] == true {
                    true => self.obstacles.insert(format!(
                        "Docker's container {container} also writes to {docker_name}; stop it first"
                    )),
                    false => self.risks.insert(format!(
                        "Docker's container {container} reads {docker_name}, and will see no further changes"
                    )),
                };
            }
        }
        let origin = if is_anonymous(docker_name) { "an anonymous volume" } else { docker_name };
        self.mappings.insert(format!(
            "volume {name}: {}, copied from {origin} on {}",
            format_size(*bytes),
            engine.host
        ));
        *self.needed_bytes.entry(engine.id).or_default() += bytes;
        if self.engine(engine.id).volumes.values().any(|it| it == docker_name) {
            self.obstacles.insert(format!(
                "Docker's volume {docker_name} would become two volumes; give it one name in the file"
            ));
        }
        self.engine(engine.id).volumes.insert(name.to_owned(), docker_name.to_owned());
    }

    fn add_adopted_volume(&mut self, name: &str, is_same_volume: bool) {
        match is_same_volume {
            true => self.risks.insert(format!(
                "volume {name} was adopted with another project; Docker's later changes are not copied"
            )),
            false => self.obstacles.insert(format!(
                "another project has brought a different volume named {name}; change its name in the file"
            )),
        };
    }

    fn check_project_paths(&mut self, Source { docker, stack, cluster, .. }: &Source) {
        for path in stack.project_paths.values() {
            let Some((name, volume)) = path.volume.as_ref().and_then(|it| stack.volumes.get_key_value(it))
            else {
                continue;
            };
            // An earlier upload would hide the directory.
            let is_hidden = volume.host_path.is_some()
                && cluster.volumes.get(name).is_some_and(|it| !it.removed && it.directory.is_none());
            self.replaced_volumes.extend(is_hidden.then(|| name.clone()));
            if volume.host_path.is_none() && path.is_written && docker.service_names().is_empty() {
                self.risks.insert(format!(
                    "{} would be copied from this machine, because no container shows where Docker has it; on the server, first run: docker compose create",
                    path.display_path
                ));
            }
        }
    }
}

fn mount_at<'a>(spec: &'a ServiceSpec, target: &str) -> Option<&'a MountKind> {
    spec.task.container.mounts.iter().find(|it| Path::new(&it.target) == Path::new(target)).map(|it| &it.kind)
}

/// Keeps the preferred items, if there are any.
fn narrow<T>(items: &mut Vec<T>, is_preferred: impl Fn(&T) -> bool) {
    if items.iter().any(&is_preferred) {
        items.retain(is_preferred);
    }
}
