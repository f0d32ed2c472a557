//! The texts that state formats before 14 store in an audit record. Released managers derive the same texts from the
//! same log entries, so they are frozen. Do not add new options or reword anything here.

use std::collections::BTreeMap;

use swarm_model::stored_text::audit;
use swarm_model::{
    ChangeDetail, ClusterEncryption, ContainerSpec, FileKind, FileObject, MAX_CHANGE_BYTES, NodeSpec,
    PortRange, PortSpec, Service, ServiceMode, ServiceSpec, shorten,
};

use super::spec_diff::short_image_name;
use crate::store::{Action, NewContent, ServiceUpdate, Store};

/// Returns an action's audit text for state formats before 14. Updates are compared by the old rules here.
pub(super) fn legacy_change_text(store: &Store, action: &Action, detail: Option<&ChangeDetail>) -> String {
    let text = match action {
        Action::UpdateNode { node, spec, .. } => {
            store.node(*node).map(|it| describe_node_update(&it.spec, spec))
        }
        Action::UpdateService(update) => {
            store.service(update.service).map(|it| describe_service_update(it, update))
        }
        Action::UpdateFile { file, labels, content, .. } => {
            store.file(*file).map(|it| describe_file_update(it, labels, content.as_ref()))
        }
        _ => detail.map(legacy_detail_text),
    };
    let mut text = text.unwrap_or_default();
    shorten(&mut text, MAX_CHANGE_BYTES);
    text
}

#[expect(clippy::too_many_lines, reason = "a table: one arm for each variant")]
fn legacy_detail_text(detail: &ChangeDetail) -> String {
    use ChangeDetail as Detail;
    match detail {
        Detail::Message(text) => text.clone(),
        Detail::JoinTokenRotated(role) => format!("{} join token rotated", lowercase_name(role)),
        Detail::CertificateLife(life) => format!("certificate life {} s", life.as_secs()),
        Detail::HeartbeatTimeouts(it) => {
            format!("silence: host {:?}, agent {:?}, many {:?}", it.host, it.agent, it.mass_outage)
        }
        Detail::BindPaths(paths) => format!("deployers may mount: {}", paths.join(", ")),
        Detail::DockerSettings => detail.to_string(),
        Detail::HealthPort(port) => format!("health port {port}"),
        Detail::Privileges(profile) => format!("privilege profile {}", lowercase_name(profile)),
        Detail::AlertWebhook { is_set: true } => "alert webhook set".to_owned(),
        Detail::AlertWebhook { is_set: false } => "alert webhook removed".to_owned(),
        Detail::AcmeDirectory(url) => format!("ACME settings changed; the directory is {url}"),
        Detail::LocalCaCreated => "local CA for routes created".to_owned(),
        Detail::CertificateRequested { host } => format!("new certificate for {host} requested"),
        Detail::CertificateIssued { host, source } => format!("new certificate for {host} from {source}"),
        Detail::CertificateFailed { host, reason } => {
            format!("cannot obtain a certificate for {host}: {reason}")
        }
        Detail::TunnelKeysRenewed => "keys of encrypted networks renewed".to_owned(),
        Detail::Encryption(encryption) => {
            let state = match encryption {
                ClusterEncryption::Off => "off",
                ClusterEncryption::Starting => "starts",
                ClusterEncryption::On => "on",
            };
            format!("encryption of all networks and published ports: {state}")
        }
        Detail::RootRotationStarted => "root rotation begun".to_owned(),
        Detail::RootRotationFinished => "root rotation finished".to_owned(),
        Detail::Autolock { is_enabled: true } => "autolock with a new key".to_owned(),
        Detail::Autolock { is_enabled: false } => "autolock off".to_owned(),
        Detail::FormatRaised(to) => format!("all nodes are upgraded: state format {to}"),
        Detail::NodeJoined(role) => format!("as {}", lowercase_name(role)),
        Detail::Promoted => "is a manager now".to_owned(),
        Detail::Demoted => "is no manager any more".to_owned(),
        Detail::OperatorInvited(role) => format!("as {role}"),
        Detail::NetworkCreated { subnet, ipv6_subnet } => {
            let subnets =
                [subnet.map(|it| format!("subnet {it}")), ipv6_subnet.map(|it| format!("subnet {it}"))];
            Vec::from_iter(subnets.into_iter().flatten()).join(", ")
        }
        Detail::ServiceCreated { image, mode: ServiceMode::Replicated { replicas } } => {
            audit::encode_creation(image, &format!("replicas {replicas}"))
        }
        Detail::ServiceCreated { image, mode } => {
            audit::encode_creation(image, &format!("mode {}", mode.name()))
        }
        Detail::Autoscaled { before, after, reason } => {
            format!("replicas {before} -> {after}, autoscaled: {reason}")
        }
        Detail::UpdateProgress { state, message } => audit::update_progress_text(*state, message),
        Detail::DataAbandoned { slot, node } => {
            format!("slot {slot}: without its data, which stays on {node}")
        }
        Detail::SlotRestored { slot, node } => format!("volumes of slot {slot} on {node}"),
        Detail::TaskAccessed { node, command } => format!("on {node}: {command}"),
        Detail::StackProgress { state, message } => audit::stack_progress_text(*state, message),
        Detail::VolumeAccessed { node } => format!("on {node}"),
        Detail::BackupsScheduled { location, every, keep } => {
            format!("to {location} every {every:?}, the last {keep}")
        }
        Detail::BackupsUnscheduled => "not any more".to_owned(),
        Detail::WarmCopies { before, after } => format!("warm copies: {before} -> {after}"),
        Detail::CopyDiscarded { node } => format!("its old copy on {node} is deleted"),
        Detail::CopyAdopted { node } => format!("to what {node} has of it"),
        Detail::MoveStarted { node } => format!("to {node}"),
        Detail::MoveStopsTasks => "the tasks that mount it stop".to_owned(),
        Detail::MoveFinished { node } => format!("it is on {node} now"),
        Detail::MoveAborted { reason } => format!("given up: {reason}"),
        Detail::FailedOver { node } | Detail::FailedOverWithLoss { node, .. } => {
            format!("the warm copy on {node} takes its place")
        }
        Detail::VolumeRemoved { nodes } if nodes.is_empty() => "it had no data".to_owned(),
        Detail::VolumeRemoved { nodes } => format!("its data is deleted on {}", nodes.join(", ")),
        // The other details are never stored as text: updates are handled above, and the rest need format 14.
        _ => String::new(),
    }
}

fn lowercase_name(value: &impl std::fmt::Debug) -> String {
    format!("{value:?}").to_lowercase()
}

fn describe_node_update(old: &NodeSpec, new: &NodeSpec) -> String {
    let mut list = ChangeList::default();
    if old.role != new.role {
        list.add_change("role", &lowercase_name(&old.role), &lowercase_name(&new.role));
    }
    if old.availability != new.availability {
        let (before, after) = (lowercase_name(&old.availability), lowercase_name(&new.availability));
        list.add_change("availability", &before, &after);
    }
    list.add_map_diff("label", &old.labels, &new.labels);
    list.0
}

/// Describes an update of a secret or config without revealing its content.
fn describe_file_update(
    file: &FileObject,
    labels: &BTreeMap<String, String>,
    new: Option<&NewContent>,
) -> String {
    let mut list = ChangeList::default();
    if let Some(new) = new {
        list.add(&format!("version {}", file.newest_version() + 1));
        if let Some(signal) = &new.signal {
            list.add(&format!("in place, with {signal}"));
        }
    }
    list.add_map_diff("label", &file.labels, labels);
    list.0
}

/// Maps the name of each secret or config in the spec to a comparable text of its version and target.
fn file_summaries(spec: &ServiceSpec, kind: FileKind) -> BTreeMap<String, String> {
    let files = spec.task.container.files.iter().filter(|usage| usage.file.kind == kind);
    files.map(|usage| (usage.file.name.clone(), format!("{usage:?}"))).collect()
}

/// Maps each network name to a comparable text of its aliases and fixed addresses.
fn network_summaries(container: &ContainerSpec) -> BTreeMap<String, String> {
    let network = |(name, aliases): (&String, _)| {
        (name.clone(), format!("{aliases:?} {:?}", container.chosen_addresses.get(name)))
    };
    container.networks.iter().map(network).collect()
}

/// Describes a service update. Values of environment variables are omitted because they may be secrets.
fn describe_service_update(service: &Service, update: &ServiceUpdate) -> String {
    let (old, new) = (&*service.spec, &*update.spec);
    let (was, is) = (&old.task.container, &new.task.container);
    let mut list = ChangeList::default();
    list.add_change(audit::IMAGE_FIELD, short_image_name(was), short_image_name(is));
    if short_image_name(was) == short_image_name(is) {
        let digest = |digest: &Option<String>| digest.as_deref().map_or("-", short_digest).to_owned();
        list.add_change("digest", &digest(&was.image.digest), &digest(&is.image.digest));
    }
    let replicas =
        |spec: &ServiceSpec| spec.mode.slot_count().map_or_else(String::new, |slots| slots.to_string());
    list.add_change("replicas", &replicas(old), &replicas(new));
    list.add_change("entrypoint", &was.entrypoint.join(" "), &is.entrypoint.join(" "));
    list.add_change("args", &was.args.join(" "), &is.args.join(" "));
    list.add_if_changed("user", (&was.user, &was.groups) != (&is.user, &is.groups));
    list.add_if_changed("workdir", was.workdir != is.workdir);
    list.add_map_diff("env", &env_map(&was.env), &env_map(&is.env));
    for (label, kind) in [("secret", FileKind::Secret), ("config", FileKind::Config)] {
        list.add_map_diff(label, &file_summaries(old, kind), &file_summaries(new, kind));
    }
    list.add_map_diff("label", &old.labels, &new.labels);
    list.add_change("ports", &format_ports(&service.ports), &format_ports(&update.ports));
    let routes = |spec: &ServiceSpec| spec.routes.iter().map(|it| (it.address(), it.to_string())).collect();
    list.add_map_diff("route", &routes(old), &routes(new));
    let constraints = |spec: &ServiceSpec| {
        spec.task.placement.constraints.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ")
    };
    list.add_change("constraints", &constraints(old), &constraints(new));
    list.add_if_changed("limits", old.task.limits != new.task.limits);
    let reserved =
        |spec: &ServiceSpec| (spec.task.reservations, spec.task.container.generic_resources.clone());
    list.add_if_changed("reservations", reserved(old) != reserved(new));
    list.add_if_changed("mounts", was.mounts != is.mounts);
    list.add_map_diff("network", &network_summaries(was), &network_summaries(is));
    list.add_if_changed("health check", was.health != is.health);
    list.add_if_changed("hooks", (&was.post_start, &was.pre_stop) != (&is.post_start, &is.pre_stop));
    list.add_if_changed("restart policy", old.task.restart != new.task.restart);
    list.add_if_changed("autoscaling", old.autoscale != new.autoscale);
    list.add_if_changed("canary policy", old.canary != new.canary);
    list.add_if_changed("readiness policy", old.readiness != new.readiness);
    list.add_if_changed("update policy", old.update != new.update);
    list.add_if_changed("rollback policy", old.rollback != new.rollback);
    let on_node_loss = |spec: &ServiceSpec| format!("{:?}", spec.on_node_loss()).to_lowercase();
    list.add_change("on node loss", &on_node_loss(old), &on_node_loss(new));
    let follows = |spec: &ServiceSpec| if spec.follow_tag { "yes" } else { "no" };
    list.add_change("follows its tag", follows(old), follows(new));
    let state = |spec: &ServiceSpec| if spec.stopped { "stopped" } else { "started" };
    list.add_change("state", state(old), state(new));
    list.add_if_changed("forced", old.task.force_update != new.task.force_update);
    if list.0.is_empty() && old != new {
        list.add_if_changed("other settings", true);
    }
    list.0
}

fn short_digest(digest: &str) -> &str {
    digest.get(..digest.len().min("sha256:".len() + 12)).unwrap_or(digest)
}

fn env_map(env: &[String]) -> BTreeMap<String, String> {
    env.iter()
        .filter_map(|line| line.split_once('='))
        .map(|(key, value)| (key.into(), value.into()))
        .collect()
}

fn format_ports(ports: &[PortSpec]) -> String {
    let format_range = |range: &PortRange<'_>| match range.published_ports() {
        Some(published) if range.first.host_ips.is_empty() => format!("{published}:{}", range.target_ports()),
        Some(_) => format!("{}:{}", range.endpoints("").join(","), range.target_ports()),
        None => range.target_ports().to_string(),
    };
    PortRange::group(ports).iter().map(format_range).collect::<Vec<_>>().join(" ")
}

/// Builds a list of changes, each in the form `name old -> new`.
#[derive(Default)]
struct ChangeList(String);

impl ChangeList {
    fn add_change(&mut self, what: &str, old: &str, new: &str) {
        if old != new {
            let shown = |value: &str| if value.is_empty() { "none".to_owned() } else { value.to_owned() };
            self.add(&audit::encode_change(what, &shown(old), &shown(new)));
        }
    }

    fn add_if_changed(&mut self, what: &str, differs: bool) {
        if differs {
            self.add(what);
        }
    }

    /// Lists the keys that were added (`+`), changed (`~`) or removed (`-`).
    fn add_map_diff(&mut self, what: &str, old: &BTreeMap<String, String>, new: &BTreeMap<String, String>) {
        let added_or_changed = new.iter().filter_map(|(key, value)| match old.get(key) {
            None => Some(('+', key)),
            Some(before) => (before != value).then_some(('~', key)),
        });
        let removed = old.keys().filter(|key| !new.contains_key(*key)).map(|key| ('-', key));
        for (number, (sign, key)) in added_or_changed.chain(removed).enumerate() {
            if number == 0 {
                self.add(what);
            }
            self.0.extend([' ', sign]);
            self.0.push_str(key);
        }
    }

    fn add(&mut self, text: &str) {
        if !self.0.is_empty() {
            self.0.push_str(audit::PART_SEPARATOR);
        }
        self.0.push_str(text);
    }
}
