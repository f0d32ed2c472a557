//! Compares specs field by field, under the names of the command-line flags. Audit events and the plans of stack
//! deployments both use the result.
//!
//! Container options are named in their table; an unnamed option is listed as `other settings`. Events store the result, so
//! the names and values of a released format's options must not change.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

use swarm_model::route_options::{OPTIONS, RouteOption};
use swarm_model::stored_text::audit::{STOPPED_FIELD, file_field};
use swarm_model::{
    AuditValue, ContainerSpec, FieldChange, FieldValue, FileTarget, GenericDemand, HealthCheck, HealthTest,
    Mount, MountKind, NodeSpec, PortMode, PortRange, Resources, RestartPolicy, Route, RouteRules,
    ServiceMode, ServiceSpec, Stack, UpdatePolicy, shorten,
};

const MAX_VALUE_BYTES: usize = 200;
/// Field name prefixes whose values are hidden, as they often contain passwords and the output is retained.
const HIDDEN_FIELDS: [&str; 7] =
    ["env.", "request-header.", "args", "entrypoint", "health-cmd", "post-start", "pre-stop"];

/// Returns the fields of a new service that are set.
pub fn initial_fields(spec: &ServiceSpec) -> Vec<FieldChange> {
    SpecFields::default().diff(SpecFields::from_spec(spec), &HIDDEN_FIELDS)
}

/// Returns the changed fields of a service. The list is empty only if the specs are equal.
pub fn changed_fields(old: &ServiceSpec, new: &ServiceSpec) -> Vec<FieldChange> {
    let (mut before, mut after) = (SpecFields::from_spec(old), SpecFields::from_spec(new));
    if before.0.get(FieldChange::IMAGE_FIELD) != after.0.get(FieldChange::IMAGE_FIELD) {
        // A new image implies a new digest.
        before.0.remove("digest");
        after.0.remove("digest");
    }
    if let Some((old_ports, new_ports)) = changed_ports(old, new) {
        before.0.insert("publish".to_owned(), old_ports);
        after.0.insert("publish".to_owned(), new_ports);
    }
    let mut changes = before.diff(after, &HIDDEN_FIELDS);
    if changes.is_empty() && old != new {
        let field = FieldChange::OTHER_FIELD.to_owned();
        changes.push(FieldChange { field, before: FieldValue::Hidden, after: FieldValue::Hidden });
    }
    changes
}

pub(super) fn changed_node_fields(old: &NodeSpec, new: &NodeSpec) -> Vec<FieldChange> {
    let fields = |spec: &NodeSpec| {
        let mut fields = SpecFields::from_labels(&spec.labels);
        fields.set_text("role", flag_value(&spec.role));
        fields.set_text("availability", flag_value(&spec.availability));
        fields
    };
    fields(old).diff(fields(new), &[])
}

/// Returns the changed labels of a secret or config. Their values are hidden, because they may describe the content.
pub(super) fn changed_file_labels(
    old: &BTreeMap<String, String>,
    new: &BTreeMap<String, String>,
) -> Vec<FieldChange> {
    SpecFields::from_labels(old).diff(SpecFields::from_labels(new), &["label."])
}

/// Formats the removed and the added ports, omitting unchanged ones. `None` if no or all ports changed.
fn changed_ports(old: &ServiceSpec, new: &ServiceSpec) -> Option<(FieldValue, FieldValue)> {
    let entries = |spec: &ServiceSpec| -> BTreeSet<String> {
        PortRange::group(&spec.ports).iter().map(format_port).collect()
    };
    let (old, new) = (entries(old), entries(new));
    let only_in = |own: &BTreeSet<String>, other| {
        let mut text = join_with_commas(["…".to_owned()].into_iter().chain(own.difference(other).cloned()));
        shorten(&mut text, MAX_VALUE_BYTES);
        FieldValue::Text(text)
    };
    (old != new && !old.is_disjoint(&new)).then(|| (only_in(&old, &new), only_in(&new, &old)))
}

/// The fields of a spec, by flag name. Fields with default values are omitted.
#[derive(Default)]
struct SpecFields(BTreeMap<String, FieldValue>);

impl SpecFields {
    fn from_labels(labels: &BTreeMap<String, String>) -> Self {
        let mut fields = Self::default();
        fields.set_entries("label", labels);
        fields
    }

    fn from_spec(spec: &ServiceSpec) -> Self {
        let mut fields = Self::default();
        fields
            .set_text("replicas", spec.mode.slot_count().map_or_else(String::new, |slots| slots.to_string()));
        match spec.mode {
            ServiceMode::Replicated { .. } => {}
            ServiceMode::ReplicatedJob { max_concurrent, .. } => {
                fields.set_text("mode", spec.mode.name());
                fields.set_from_debug("max-concurrent", &max_concurrent);
            }
            ServiceMode::Global | ServiceMode::GlobalJob => fields.set_text("mode", spec.mode.name()),
        }
        for (name, dependency) in &spec.depends_on {
            let restart = if dependency.restart { ", restart" } else { "" };
            let required = if dependency.required { "" } else { ", optional" };
            let condition = flag_value(&dependency.condition);
            fields.set_text(&format!("depends-on.{name}"), format!("{condition}{restart}{required}"));
        }
        if let Some(it) = &spec.schedule {
            fields.set_text("schedule", format!("{} {} {}", it.cron, it.time_zone, flag_value(&it.overlap)));
        }
        fields.set_entries("label", spec.labels.iter().filter(|(key, _)| *key != Stack::LABEL));
        fields.set_text("publish", join_with_commas(PortRange::group(&spec.ports).iter().map(format_port)));
        fields.set_text("expose", join_with_commas(spec.exposed_ports.iter().cloned()));
        spec.routes.iter().for_each(|route| fields.add_route(route));
        fields.set_text("autoscale", spec.autoscale.map(|it| it.to_string()).unwrap_or_default());
        fields.set_text("canary", spec.canary.as_ref().map(ToString::to_string).unwrap_or_default());
        fields.set_text("sleep-after", spec.sleep.map(|it| it.to_string()).unwrap_or_default());
        fields.set_text(
            "readiness",
            Some(spec.readiness).filter(|it| !it.is_default()).map(|it| it.to_string()).unwrap_or_default(),
        );
        fields.set_text(
            "replace-outliers",
            spec.replace_outliers.map(|it| format!("{it:?}")).unwrap_or_default(),
        );
        fields.add_update_policy("update", &spec.update);
        fields.add_update_policy("rollback", &spec.rollback);
        fields.set_from_debug("on-node-loss", &spec.on_node_loss);
        fields.set_flag(STOPPED_FIELD, spec.stopped);
        fields.set_flag("follow-tag", spec.follow_tag);
        fields.set_from_debug("endpoint-mode", &spec.endpoint_mode);
        fields.set_from_debug("session-affinity", &spec.session_affinity);
        let task = &spec.task;
        fields.add_reservations(&task.reservations);
        fields.set_from_debug("limit-cpu", &task.limits.cpu_nanos.map(nanos_to_cpus));
        fields.set_bytes("limit-memory", task.limits.memory_bytes);
        fields.set_from_debug("limit-pids", &task.limits.pids);
        fields.set_bytes("limit-disk", task.limits.disk_bytes);
        fields.add_restart_policy(&task.restart);
        let constraints = task.placement.constraints.iter().map(ToString::to_string);
        fields.set_text("constraint", join_with_commas(constraints));
        let preferences = task.placement.preferences.iter().map(ToString::to_string);
        fields.set_text("placement-pref", join_with_commas(preferences));
        fields.set_from_debug("replicas-max-per-node", &task.placement.max_replicas_per_node);
        fields.set_from_debug("placement-group", &task.placement.group);
        fields.set_from_debug(FieldChange::FORCE_FIELD, &task.force_update);
        fields.add_container(&task.container);
        fields
    }

    /// Each rule is its own field, so that a long rule cannot hide the change of another.
    fn add_route(&mut self, route: &Route) {
        let address = route.address();
        let (redirect, backend_tls) = (route.rules.redirect.clone(), route.rules.backend_tls);
        let base =
            Route { rules: RouteRules { redirect, backend_tls, ..RouteRules::default() }, ..route.clone() };
        self.set_text(&format!("route.{address}"), &base);
        self.set_entries(&format!("request-header.{address}"), &route.rules.request_headers);
        self.set_entries(&format!("response-header.{address}"), &route.rules.response_headers);
        let is_listed =
            |option: &RouteOption| option.key.ends_with("_headers") && option.nested_key().is_none();
        for option in OPTIONS.iter().filter(|option| !is_listed(option) && (option.get)(&base).is_empty()) {
            let values = (option.get)(route).into_iter();
            self.set_text(&format!("route.{address}.{}", option.name), join_with_commas(values));
        }
    }

    fn add_container(&mut self, it: &ContainerSpec) {
        self.set_text(FieldChange::IMAGE_FIELD, short_image_name(it));
        self.set_text("digest", it.image.digest.as_deref().unwrap_or_default().get(..19).unwrap_or_default());
        for line in &it.env {
            let (key, value) = line.split_once('=').unwrap_or((line, "(unset)"));
            self.set_text(&format!("env.{key}"), quote_if_empty(value));
        }
        for usage in &it.files {
            let target_text = match &usage.target {
                FileTarget::Path { path, uid, gid, mode, writable } => {
                    format!("{path} {uid}:{gid} {mode:o}{}", if *writable { " writable" } else { "" })
                }
                FileTarget::Env { name } => format!("env {name}"),
            };
            let name = file_field(usage.file.kind, &usage.file.name);
            self.set_text(&name, format!("version {}", usage.file.version));
            self.set_text(&format!("{name}.target"), target_text);
        }
        for (name, aliases) in &it.networks {
            let aliases = join_with_commas(aliases.iter().cloned());
            self.set_text(
                &format!("network.{name}"),
                if aliases.is_empty() { "joined".to_owned() } else { aliases },
            );
        }
        for (name, address) in &it.chosen_addresses {
            self.set_text(&format!("address.{name}"), address.ipv4);
        }
        it.mounts
            .iter()
            .for_each(|mount| self.set_text(&format!("mount.{}", mount.target), format_mount_source(mount)));
        if let Some(health) = &it.health {
            self.add_health_check(health);
        }
        self.set_text(
            "host",
            join_with_commas(it.hosts.iter().map(|(name, address)| format!("{name}:{address}"))),
        );
        it.ulimits
            .iter()
            .for_each(|it| self.set_text(&format!("ulimit.{}", it.name), format!("{}:{}", it.soft, it.hard)));
        self.set_text("stop-grace-period", format!("{:?}", it.stop_grace_period));
        let demand = |(kind, demand): (&String, &GenericDemand)| match *demand {
            GenericDemand::ALL => format!("{kind}=all"),
            GenericDemand(count) => format!("{kind}={count}"),
        };
        self.set_text("generic-resource", join_with_commas(it.generic_resources.iter().map(demand)));
        self.add_logging(it);
        self.set_text("docker-api-scope", if it.docker_api_node_scope { "node" } else { "" });
        let devices = it
            .devices
            .iter()
            .map(|it| format!("{}:{}:{}", it.path_on_host, it.path_in_container, it.permissions));
        self.set_text("device", join_with_commas(devices.chain(it.named_devices.iter().cloned())));
        it.set_options().into_iter().for_each(|option| self.add_option(option.audit));
    }

    fn add_logging(&mut self, it: &ContainerSpec) {
        let Some(driver) = &it.log_driver else { return };
        self.set_text("log-driver", &driver.name);
        self.set_entries("log-opt", &driver.options);
    }

    fn add_option(&mut self, value: AuditValue<'_>) {
        match value {
            AuditValue::Flag(name, is_set) => self.set_flag(name, *is_set),
            AuditValue::Plain(name, value) => self.set_text(name, flag_value(&value)),
            AuditValue::Bytes(name, bytes) => self.set_bytes(name, *bytes),
            AuditValue::List(name, items) => self.set_text(name, items.join(", ")),
            AuditValue::Words(name, words) => self.set_text(name, words.join(" ")),
            AuditValue::Entries(name, entries) => self.set_entries(name, entries),
            AuditValue::Custom | AuditValue::Unnamed => {}
        }
    }

    fn add_health_check(&mut self, it: &HealthCheck) {
        let test = match &it.test {
            None => String::new(),
            Some(HealthTest::Off) => "off".to_owned(),
            Some(HealthTest::Command(command)) => command.to_string(),
            Some(HealthTest::Http { port, path }) => {
                format!("http {}{path}", port.map(|port| format!(":{port}")).unwrap_or_default())
            }
            Some(HealthTest::Tcp { port }) => format!("tcp {port}"),
        };
        self.set_text("health-cmd", test);
        self.set_from_debug("health-interval", &it.interval);
        self.set_from_debug("health-timeout", &it.timeout);
        self.set_from_debug("health-retries", &it.retries);
        self.set_from_debug("health-start-period", &it.start_period);
        self.set_from_debug("health-start-interval", &it.start_interval);
    }

    fn add_update_policy(&mut self, which: &str, it: &UpdatePolicy) {
        self.set_text(&format!("{which}-parallelism"), it.parallelism);
        self.set_text(&format!("{which}-delay"), format!("{:?}", it.delay));
        self.set_text(&format!("{which}-monitor"), format!("{:?}", it.monitor));
        self.set_text(&format!("{which}-failure-action"), flag_value(&it.failure_action));
        self.set_text(
            &format!("{which}-max-failure-ratio"),
            f64::from(it.max_failure_ratio_millionths) / 1e6,
        );
        self.set_from_debug(&format!("{which}-order"), &it.order);
    }

    fn add_restart_policy(&mut self, it: &RestartPolicy) {
        self.set_text("restart-condition", flag_value(&it.condition));
        self.set_text("restart-delay", format!("{:?}", it.delay));
        self.set_from_debug("restart-max-attempts", &it.max_attempts);
        self.set_from_debug("restart-window", &it.window);
        self.set_from_debug("restart-backoff-reset", &it.backoff_reset);
        self.set_flag("restart-in-place", it.in_place);
    }

    fn add_reservations(&mut self, it: &Resources) {
        self.set_from_debug("reserve-cpu", &Some(it.cpu_nanos).filter(|nanos| *nanos > 0).map(nanos_to_cpus));
        self.set_bytes("reserve-memory", Some(it.memory_bytes).filter(|bytes| *bytes > 0));
    }

    /// Sets a field, unless the value is empty.
    fn set_text(&mut self, field: &str, value: impl ToString) {
        let mut value = value.to_string();
        if !value.is_empty() {
            shorten(&mut value, MAX_VALUE_BYTES);
            self.0.insert(field.to_owned(), FieldValue::Text(value));
        }
    }

    fn set_flag(&mut self, field: &str, is_set: bool) {
        self.0.extend(is_set.then(|| (field.to_owned(), FieldValue::Enabled)));
    }

    fn set_bytes(&mut self, field: &str, bytes: Option<u64>) {
        self.0.extend(bytes.map(|bytes| (field.to_owned(), FieldValue::Bytes(bytes))));
    }

    /// Sets one field for each entry, e.g. `label.zone`.
    fn set_entries<'a>(&mut self, field: &str, entries: impl IntoIterator<Item = (&'a String, &'a String)>) {
        for (key, value) in entries {
            self.set_text(&format!("{field}.{key}"), quote_if_empty(value));
        }
    }

    /// Returns the fields that differ, sorted by name. Values are omitted if the name starts with one of `hidden`.
    fn diff(mut self, mut new: Self, hidden: &[&str]) -> Vec<FieldChange> {
        let names: BTreeSet<String> = self.0.keys().chain(new.0.keys()).cloned().collect();
        let change = |field: String| {
            let (before, after) = (self.0.remove(&field), new.0.remove(&field));
            let is_hidden = hidden.iter().any(|prefix| field.starts_with(prefix));
            let shown = |value: Option<FieldValue>| {
                value.map(|value| if is_hidden { FieldValue::Hidden } else { value }).unwrap_or_default()
            };
            (before != after).then(|| FieldChange { before: shown(before), after: shown(after), field })
        };
        names.into_iter().filter_map(change).collect()
    }

    /// Sets a field from the value's `Debug` text, unless the value is the default.
    fn set_from_debug<T: Debug + Default + PartialEq>(&mut self, field: &str, value: &T) {
        if *value != T::default() {
            self.set_text(field, flag_value(value));
        }
    }
}

/// Formats a value as on the command line, e.g. `Some(StopFirst)` as `stop-first`.
fn flag_value(value: &impl Debug) -> String {
    let text = format!("{value:?}");
    let text = text.strip_prefix("Some(").and_then(|text| text.strip_suffix(')')).unwrap_or(&text);
    if let Some(text) = text.strip_prefix('"').and_then(|text| text.strip_suffix('"')) {
        return text.to_owned();
    }
    if !text.bytes().all(|byte| byte.is_ascii_alphabetic()) {
        return text.to_owned();
    }
    let mut word = String::new();
    for (at, letter) in text.char_indices() {
        if at > 0 && letter.is_ascii_uppercase() {
            word.push('-');
        }
        word.push(letter.to_ascii_lowercase());
    }
    word
}

/// Shows an empty value as `""`, to distinguish it from a missing value.
fn quote_if_empty(value: &str) -> String {
    if value.is_empty() { "\"\"".to_owned() } else { value.to_owned() }
}

fn join_with_commas(items: impl Iterator<Item = String>) -> String {
    items.collect::<Vec<_>>().join(", ")
}

fn nanos_to_cpus(nanos: u64) -> f64 {
    nanos as f64 / 1e9
}

/// Returns the image name without the default `docker.io/library/` prefix.
pub(super) fn short_image_name(container: &ContainerSpec) -> &str {
    let name = container.image.name.as_str();
    let name = name.strip_prefix("docker.io/").unwrap_or(name);
    name.strip_prefix("library/").unwrap_or(name)
}

fn format_port(range: &PortRange<'_>) -> String {
    let port = range.first;
    let published = range.published_ports().map(|published| format!("{published}:")).unwrap_or_default();
    let mode = if port.mode == PortMode::Host { " in host mode" } else { "" };
    let traffic = if port.traffic == swarm_model::TrafficPolicy::default() {
        String::new()
    } else {
        format!(" {}", flag_value(&port.traffic))
    };
    let proxy = if port.proxy_protocol { " with the PROXY protocol" } else { "" };
    let at = if port.host_ips.is_empty() {
        String::new()
    } else {
        format!(" at {}", port.host_ips.iter().map(ToString::to_string).collect::<Vec<_>>().join(" and "))
    };
    format!("{published}{}/{}{at}{mode}{traffic}{proxy}", range.target_ports(), port.protocol)
}

fn format_mount_source(mount: &Mount) -> String {
    let source = match &mount.kind {
        MountKind::Bind { source, create, flags } => {
            let details = create.then_some("created if missing").into_iter().chain(flags.names());
            details.fold(source.clone(), |text, detail| text + ", " + detail)
        }
        MountKind::Volume { name, subpath, .. } if subpath.is_empty() => format!("volume {name}"),
        MountKind::Volume { name, subpath, .. } => format!("volume {name}/{subpath}"),
        MountKind::Anonymous { .. } => "anonymous volume".to_owned(),
        MountKind::Nfs { source, options } => format!("nfs {source} {options}").trim_end().to_owned(),
        MountKind::Tmpfs { size_bytes, .. } => match size_bytes {
            Some(bytes) => format!("tmpfs of {bytes} bytes"),
            None => "tmpfs".to_owned(),
        },
    };
    if mount.read_only { format!("{source}, read-only") } else { source }
}
