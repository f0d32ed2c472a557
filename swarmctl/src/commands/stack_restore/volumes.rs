//! Pairs the volumes of the target stack with those of the source stack, and protects the data of all others.

use std::collections::BTreeSet;
use std::path::Path;

use swarm_model::{Stack, SystemFields};
use swarm_proto::v1;
use swarm_proto::v1::mount::Kind;

use crate::commands::volume::restore_lost::is_lost;
use crate::failure::{Failure, Result};

/// All services and volumes of the cluster.
pub struct Inventory {
    pub specs: Vec<v1::ServiceSpec>,
    pub volumes: Vec<v1::Volume>,
}

pub struct VolumePair<'a> {
    pub target: &'a v1::Volume,
    /// The name under which the backups are stored.
    pub source_name: String,
    /// `None` if only the backups are left.
    pub source: Option<&'a v1::Volume>,
}

impl Inventory {
    /// Returns the volumes to restore, and a warning for each other volume of the target.
    pub fn pair_volumes(
        &self,
        target: &str,
        source: &str,
        allow_partial: bool,
    ) -> Result<(Vec<VolumePair<'_>>, Vec<String>)> {
        let has_services = self.specs_of(target).next().is_some();
        let is_in_target = |volume: &&v1::Volume| match has_services {
            true => self.specs_of(target).any(|spec| volume.services.contains(&spec.name)),
            false => owner(volume) == Some(target),
        };
        let (mut pairs, mut skipped) = (Vec::new(), Vec::new());
        for volume in self.volumes.iter().filter(|it| !it.removed).filter(is_in_target) {
            let name = &volume.name;
            let source_name = match self.source_name(volume, target, source) {
                Ok(source_name) => source_name,
                Err(reason) => {
                    skipped.push(format!("volume {name} keeps its data: {reason}"));
                    continue;
                }
            };
            if let Some(user) = self.other_user(target, volume) {
                if !allow_partial {
                    return Err(Failure::failed(format!("cannot restore volume {name}: {user} uses the same data"))
                        .hint(format!(
                            "nothing was changed; add --allow-partial to skip it, or use swarmctl volume restore {name}"
                        )));
                }
                skipped.push(format!("volume {name} keeps its data: {user} uses the same data"));
                continue;
            }
            if is_lost(volume) || volume.r#move.is_some() {
                return Err(Failure::failed(format!(
                    "volume {name} is being moved, or its node is down or removed"
                ))
                .hint("nothing was changed; for the volumes of a lost node, use swarmctl volume restore"));
            }
            pairs.push(VolumePair { target: volume, source: self.volume(&source_name), source_name });
        }
        if pairs.is_empty() && skipped.is_empty() {
            return Err(Failure::failed(format!("stack {target} is not deployed, or has no volumes"))
                .hint(format!("deploy it first: swarmctl up -d -p {target}")));
        }
        Ok((pairs, skipped))
    }

    /// Returns the name of the source's volume that corresponds to `volume`, or the reason for not restoring `volume`.
    fn source_name(
        &self,
        volume: &v1::Volume,
        target: &str,
        source: &str,
    ) -> std::result::Result<String, String> {
        if target != source && self.is_used_by(source, volume) {
            return Err(format!("stack {source} uses the same data"));
        }
        // A volume that existed before its stack has no label.
        let suffix = volume.name.strip_prefix(target).filter(|rest| rest.starts_with(['_', '.']));
        if owner(volume).map_or(suffix.is_none(), |owner| owner != target) {
            return Err(format!("it does not belong to stack {target}; use swarmctl volume restore"));
        }
        if volume.unregistered || volume.scope() == v1::VolumeScope::PerNode {
            return Err("it is a per-node or per-slot volume; use swarmctl volume restore".to_owned());
        }
        if let Some(path) = volume.labels.project_path().filter(|_| self.is_only_read(volume)) {
            return Err(format!(
                "services only read the project path {path}; to restore it: swarmctl volume restore --force {}",
                volume.name
            ));
        }
        if target == source {
            return Ok(volume.name.clone());
        }
        let by_name = suffix.map(|suffix| format!("{source}{suffix}"));
        let existing = by_name.clone().filter(|name| self.volume(name).is_some());
        let found = existing.or_else(|| self.mounted_alike(volume, target, source)).or(by_name);
        found.ok_or_else(|| format!("stack {source} has no corresponding volume"))
    }

    /// For a stack that is down, the last mounts decide.
    fn is_only_read(&self, volume: &v1::Volume) -> bool {
        let mut mounts =
            self.specs.iter().flat_map(mounts).filter(|it| volume_name(it) == Some(&volume.name)).peekable();
        if mounts.peek().is_some() { mounts.all(|mount| mount.read_only) } else { volume.was_only_read }
    }

    /// Finds the volume that the source's service of the same name mounts at the same path. This pairs anonymous volumes
    /// and volumes with an explicit name.
    fn mounted_alike(&self, volume: &v1::Volume, target: &str, source: &str) -> Option<String> {
        self.specs_of(target).find_map(|spec| {
            let mount = mounts(spec).find(|mount| volume_name(mount) == Some(&volume.name))?;
            let other = self
                .specs_of(source)
                .find(|it| it.name.strip_prefix(source) == spec.name.strip_prefix(target))?;
            volume_name(mounts(other).find(|it| it.target == mount.target)?).cloned()
        })
    }

    /// Names a stack other than `target`, or a standalone service, whose data a write to `volume` could change.
    fn other_user(&self, target: &str, volume: &v1::Volume) -> Option<String> {
        let of_services =
            self.specs.iter().filter_map(|spec| spec.labels.get(Stack::LABEL)).map(String::as_str);
        let stacks: BTreeSet<&str> = of_services.chain(self.volumes.iter().filter_map(owner)).collect();
        if let Some(stack) =
            stacks.into_iter().find(|stack| *stack != target && self.is_used_by(stack, volume))
        {
            return Some(format!("stack {stack}"));
        }
        let mut standalone = self.specs.iter().filter(|spec| !spec.labels.contains_key(Stack::LABEL));
        standalone
            .find(|spec| self.overlaps(&[*spec], None, volume))
            .map(|spec| format!("service {}", spec.name))
    }

    fn is_used_by(&self, stack: &str, volume: &v1::Volume) -> bool {
        self.overlaps(&self.specs_of(stack).collect::<Vec<_>>(), Some(stack), volume)
    }

    /// Whether writing to `volume` could change data that `specs` mount or `stack` owns. Host paths on different nodes
    /// count too, because they may be on shared storage.
    fn overlaps(&self, specs: &[&v1::ServiceSpec], stack: Option<&str>, volume: &v1::Volume) -> bool {
        let is_theirs = |it: &v1::Volume| {
            stack.is_some() && owner(it) == stack || specs.iter().any(|spec| mounts_volume(spec, &it.name))
        };
        let Some(path) = volume.directory.as_ref().map(|it| Path::new(&it.path)) else {
            return is_theirs(volume);
        };
        let volumes = self.volumes.iter().filter(|it| !it.removed && is_theirs(it));
        let mut directories = volumes.filter_map(|it| Some(Path::new(&it.directory.as_ref()?.path)));
        let mut binds = specs.iter().copied().flat_map(mounts).filter_map(|mount| match &mount.kind {
            Some(Kind::BindSource(bind)) => Some((Path::new(bind), mount.read_only)),
            _ => None,
        });
        // A read-only mount of a parent directory, such as / for monitoring, does not make the data the stack's own.
        binds.any(|(bind, is_read_only)| bind.starts_with(path) || !is_read_only && path.starts_with(bind))
            || directories.any(|other| other.starts_with(path) || path.starts_with(other))
    }

    fn specs_of<'a>(&'a self, stack: &'a str) -> impl Iterator<Item = &'a v1::ServiceSpec> {
        self.specs.iter().filter(move |spec| spec.labels.get(Stack::LABEL).is_some_and(|it| it == stack))
    }

    fn volume(&self, name: &str) -> Option<&v1::Volume> {
        self.volumes.iter().find(|volume| volume.name == name && !volume.removed)
    }
}

fn owner(volume: &v1::Volume) -> Option<&str> {
    volume.labels.get(Stack::LABEL).map(String::as_str)
}

fn mounts(spec: &v1::ServiceSpec) -> impl Iterator<Item = &v1::Mount> {
    spec.task.iter().flat_map(|task| &task.container).flat_map(|container| &container.mounts)
}

fn volume_name(mount: &v1::Mount) -> Option<&String> {
    match &mount.kind {
        Some(Kind::VolumeName(name)) => Some(name),
        _ => None,
    }
}

pub fn mounts_volume(spec: &v1::ServiceSpec, volume: &str) -> bool {
    mounts(spec).filter_map(volume_name).any(|name| name == volume)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds the stacks `prod` and `test`, whose services `db` each mount one volume: `NAME[@STACK][=HOST_PATH]`.
    fn inventory(volumes: [&str; 2]) -> Inventory {
        let mut inventory = Inventory { specs: Vec::new(), volumes: Vec::new() };
        for (stack, text) in ["prod", "test"].into_iter().zip(volumes) {
            let (text, path) = text.split_once('=').map_or((text, None), |(text, path)| (text, Some(path)));
            let (name, label) = text.split_once('@').map_or((text, None), |(name, it)| (name, Some(it)));
            let labels =
                |stack: Option<&str>| stack.map(|it| (Stack::LABEL.to_owned(), it.to_owned())).into_iter();
            let kind = Some(Kind::VolumeName(name.to_owned()));
            let mounts = vec![v1::Mount { target: "/data".to_owned(), kind, ..Default::default() }];
            let container = Some(v1::ContainerSpec { mounts, ..Default::default() });
            let task = Some(v1::TaskSpec { container, ..Default::default() });
            let (service, name) = (format!("{stack}_db"), name.to_owned());
            inventory.specs.push(v1::ServiceSpec {
                name: service.clone(),
                labels: labels(Some(stack)).collect(),
                task,
                ..Default::default()
            });
            let directory =
                path.map(|path| v1::VolumeDirectory { path: path.to_owned(), ..Default::default() });
            match inventory.volumes.iter_mut().find(|it| it.name == name) {
                Some(shared) => shared.services.push(service),
                None => inventory.volumes.push(v1::Volume {
                    name,
                    labels: labels(label).collect(),
                    services: vec![service],
                    directory,
                    ..Default::default()
                }),
            }
        }
        inventory
    }

    #[test]
    fn data_of_other_stacks_and_standalone_services_is_never_replaced() {
        for volumes in [["prod.d@prod=/a/d", "test.d@test=/a"], ["test_data@test", "test_data@test"]] {
            for (user, source) in
                [("stack prod", "test"), ("stack prod", "gone"), ("service prod_db", "test")]
            {
                let mut inventory = inventory(volumes);
                if user.starts_with("service") {
                    inventory.specs[0].labels.clear();
                    inventory.volumes[0].labels.retain(|_, stack| *stack != "prod");
                }
                assert!(inventory.pair_volumes("test", source, false).is_err(), "{volumes:?} {user}");
                let (pairs, skipped) = inventory.pair_volumes("test", source, true).unwrap();
                assert!(pairs.is_empty() && skipped.concat().contains(user), "{skipped:?}");
            }
        }
    }

    #[test]
    fn volumes_are_paired_unless_the_source_uses_their_data() {
        for (volumes, expected) in [
            (["prod_data@prod", "test_data@test"], "test_data from prod_data"),
            (["prod_data@prod", "test_data"], "test_data from prod_data"),
            (["live@prod", "trial@test"], "trial from live"),
            (["prod_db_1a@prod", "test_db_2b@test"], "test_db_2b from prod_db_1a"),
            (["prod.d@prod=/a/d", "test.d@test=/a/data"], "test.d from prod.d"),
            (["prod.d@prod=/a/d", "test.d@test=/a/d"], "stack prod uses the same data"),
            (["prod.d@prod=/a/d", "test.d@test=/a/d/inner"], "stack prod uses the same data"),
            (["prod.d@prod=/a/d", "test.d@test=/a"], "stack prod uses the same data"),
            (["shared", "shared"], "stack prod uses the same data"),
            (["test_data@test", "test_data@test"], "stack prod uses the same data"),
            (["prod_data@prod", "outside"], "does not belong to stack test"),
        ] {
            let inventory = inventory(volumes);
            let (pairs, mut found) = inventory.pair_volumes("test", "prod", false).unwrap();
            found.extend(pairs.iter().map(|it| format!("{} from {}", it.target.name, it.source_name)));
            assert!(matches!(&found[..], [it] if it.contains(expected)), "{volumes:?}: {found:?}");
        }
    }
}
