//! Finds where the Compose files differ from what Docker runs, and what would keep the services from working.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use swarm_compose::cluster::short_image_name;
use swarm_model::{PortMode, ServiceSpec};
use swarm_proto::v1;

use super::inventory::{Container, entries, items, text};
use super::plan::Plan;
use super::source::Source;
use crate::display::output::format_size;

/// Whether the container was created from the image name that the service has. Compose 1 named built images `PROJECT_SERVICE`.
pub fn runs_image(container: Container<'_>, spec: &ServiceSpec) -> bool {
    let name = text(&container.json["Config"]["Image"]);
    let short = |name: &str| short_image_name(name.split('@').next().unwrap_or_default()).to_owned();
    short(name) == short(&spec.task.container.image.name) || name == spec.name || name.starts_with("sha256:")
}

impl Plan {
    pub(super) fn compare_service(&mut self, source: &Source, service: &str, spec: &ServiceSpec) {
        let (name, own, containers) = (&spec.name, &spec.task.container, source.docker.current(service));
        self.check_placement(source, spec, &containers);
        let Some(&container) = containers.first() else { return };
        let config = &container.json["Config"];
        if containers.iter().any(|it| it.is_running() && !it.is_working()) {
            self.risks.insert(format!("{name} is restarting, paused or unhealthy in Docker, and may fail the move; fix it or stop it first"));
        }
        if container.image().is_null() {
            self.risks.insert(format!("Docker no longer has the image of {name}, so its version may change; first run: docker compose up -d"));
            return;
        }
        if !runs_image(container, spec) {
            self.risks.insert(format!(
                "{name} would change its image from {} to {}",
                text(&config["Image"]),
                own.image.name
            ));
        }
        if !own.args.is_empty() && items(&config["Cmd"]) != own.args {
            self.differences.insert(format!("{name} gets another command from the file"));
        }
        let of_image = items(&container.image()["Config"]["Env"]).iter().map(text);
        let after: BTreeMap<_, _> =
            of_image.chain(own.env.iter().map(String::as_str)).filter_map(|it| it.split_once('=')).collect();
        let before: BTreeMap<_, _> =
            items(&config["Env"]).iter().filter_map(|it| text(it).split_once('=')).collect();
        for key in before.keys().chain(after.keys()) {
            match [&before, &after].map(|it| it.get(key).copied().unwrap_or_default()) {
                [old, new] if old == new || new.contains("{{") => {}
                ["", _] => _ = self.differences.insert(format!("{name} gets the variable {key}")),
                [_, ""] => {
                    _ = self
                        .risks
                        .insert(format!("{name} would lose the variable {key}; check .env and your shell"))
                }
                _ => {
                    _ = self
                        .risks
                        .insert(format!("{name} would get another value of {key}; check .env and your shell"))
                }
            }
        }
        let user = own.user.as_deref().unwrap_or(text(&container.image()["Config"]["User"]));
        if config["User"] != user {
            self.risks.insert(format!("{name} would change its user from {} to {user:?}", config["User"]));
        }
        self.compare_ports(source, service, spec, container);
        // Clients and host programs expect such a service on this node.
        let uses_host = spec.needs_its_host() || spec.ports.iter().any(|it| it.mode == PortMode::Host);
        if uses_host && containers.len() == 1 && !spec.mode.is_global() {
            self.facts.path_nodes.entry(name.clone()).or_default().nodes.insert(container.engine.id);
        }
    }

    fn compare_ports(
        &mut self,
        source: &Source,
        service: &str,
        spec: &ServiceSpec,
        container: Container<'_>,
    ) {
        let name = &spec.name;
        let bindings =
            Vec::from_iter(entries(&container.json["NetworkSettings"]["Ports"]).flat_map(|it| items(it.1)));
        for (port, own) in spec.ports.iter().filter_map(|it| Some((it.published?.to_string(), it))) {
            let bound = bindings.iter().filter(|it| it["HostPort"] == port);
            let before = Vec::from_iter(bound.flat_map(|it| text(&it["HostIp"]).parse::<IpAddr>()));
            let is_public = |all: &[IpAddr]| all.is_empty() || all.iter().any(IpAddr::is_unspecified);
            if !before.is_empty() && is_public(&before) != is_public(&own.host_ips) {
                self.risks.insert(format!(
                    "{name} would publish port {port} on other addresses than {}",
                    before[0]
                ));
            }
        }
        let of_mesh =
            source.docker.swarm_services().get(service).map_or(&[][..], |it| items(&it["Endpoint"]["Ports"]));
        let ports = bindings
            .iter()
            .flat_map(|it| text(&it["HostPort"]).parse())
            .chain(of_mesh.iter().filter_map(|it| it["PublishedPort"].as_u64()));
        for port in
            ports.filter(|port| spec.ports.iter().all(|it| it.published.map(u64::from) != Some(*port)))
        {
            match spec.ports.iter().any(|it| it.published.is_none()) || !spec.routes.is_empty() {
                true => self.differences.insert(format!("{name} no longer publishes port {port}")),
                false => self.risks.insert(format!("{name} would no longer publish port {port}")),
            };
        }
    }

    /// A task without a node would show only after Docker has stopped.
    fn check_placement(&mut self, source: &Source, spec: &ServiceSpec, containers: &[Container<'_>]) {
        let is_tied = spec.keeps_data() && !containers.is_empty();
        let fits = |node: &v1::Node| {
            let node = self.labelled_nodes.iter().find(|it| it.id == node.id).unwrap_or(node);
            node.state() == v1::NodeState::Ready
                && node.spec.as_ref().is_some_and(|it| it.availability() == v1::NodeAvailability::Active)
                && spec.task.placement.constraints.iter().all(|it| node.satisfies(it))
                && (!is_tied || containers.iter().any(|it| it.engine.id.to_string() == node.id))
        };
        if containers.iter().any(|it| it.is_running()) && !source.cluster.nodes.iter().any(fits) {
            let place = if is_tied { "the node with its data" } else { "any node" };
            self.obstacles.insert(format!(
                "{} cannot run on {place}; compare its constraints with: swarmctl node ls",
                spec.name
            ));
        }
    }

    pub(super) fn check_hosts(
        &mut self,
        Source { docker, stack, stack_args, omitted, cluster, .. }: &Source,
    ) {
        for name in docker.service_names().into_iter().filter(|it| !stack.services.contains_key(*it)) {
            match docker.current(name).iter().any(|it| it.is_running()) {
                true => self.risks.insert(format!(
                    "service {name} is not in the files, and would only be stopped; add its file with -f"
                )),
                false => self.differences.insert(format!(
                    "the stopped service {name} is not in the files or their active profiles, and is left out"
                )),
            };
        }
        let scaled = stack_args
            .scale
            .iter()
            .map(|(name, count)| format!("{name} keeps Docker's replica count of {count} until the next up"));
        self.differences
            .extend(scaled.chain(omitted.iter().map(|it| format!("the written file lacks {it}"))));
        self.differences.insert("files that containers wrote outside their mounts are not copied".to_owned());
        if cluster.has_stack && self.switch.running.is_empty() {
            self.differences.insert(
                "nothing serves during the move, because the project is not running in Docker".to_owned(),
            );
        }
        let used = BTreeSet::from_iter(self.switch.engines.iter().map(|it| it.node));
        for engine in docker.engines.iter().filter(|it| used.contains(&it.id)) {
            let (host, needed) = (&engine.host, self.needed_bytes.get(&engine.id).copied().unwrap_or(0));
            if needed > engine.facts.free_bytes {
                self.risks.insert(format!(
                    "{host} needs about {} more free space",
                    format_size(needed - engine.facts.free_bytes)
                ));
            } else if needed + engine.facts.volume_bytes.values().sum::<u64>() > engine.facts.free_bytes {
                self.risks.insert(format!("{host} has no space to copy the data back, so a failed move needs: swarmctl adopt --undo --no-copy-back"));
            }
            if items(&engine.json["info"]["SecurityOptions"])
                .iter()
                .any(|it| *it == "name=userns" || *it == "name=rootless")
            {
                self.risks.insert(format!(
                    "Docker on {host} remaps user IDs, so the services may not own their files"
                ));
            }
        }
        for node in &cluster.nodes {
            use v1::NodeCheck::{Network, Runtime, Tunnel};
            let failing =
                node.conditions.iter().filter(|it| it.state() == v1::node_condition::State::Failing);
            let host = node.engine.as_ref().map_or("", |it| &it.hostname);
            self.risks.extend(
                failing
                    .filter(|it| matches!(it.check(), Network | Runtime | Tunnel))
                    .map(|it| format!("{host}: {}", it.message)),
            );
        }
    }
}
