//! Renders the main settings of a stack's deployed services, under their Compose keys.
//!
//! A password can be in any free text, so only names, paths and numbers are shown. A field that is not listed here,
//! including a new one, never reaches the page. The contents of secrets and configs are not even fetched.

use maud::{Html, html};
use swarm_model::{PortRange, PortSpec, Route};
use swarm_proto::v1;
use swarm_proto::v1::mount::Kind;
use swarm_proto::v1::service_mode::Mode;

use super::{query_status, short_name};
use crate::applications::{Application, ApplicationDetails};
use crate::text::{format_count, format_size, sanitize};

const HIDDEN: &str = "(hidden)";
/// A deployment adds these labels by itself.
const TOOL_LABEL_PREFIXES: [&str; 2] = ["com.docker.", "swarm."];
const MAX_LINES: usize = 1_000;
const MAX_LINE_CHARS: usize = 200;

pub fn stack_definition(application: &Application<'_>, details: &ApplicationDetails) -> Html {
    let mut text = Definition { stack: application.name, lines: Vec::new() };
    let mut services = application.services.iter().filter_map(|it| details.service(&it.name));
    while text.lines.len() <= MAX_LINES
        && let Some(service) = services.next()
    {
        text.add_service(service);
    }
    html! {
        section #definition {
            h2 { "Deployed definition" }
            p.soft { "The main settings. Values that may be secret are hidden." }
            (query_status(&details.services, "services", &html! {}))
            pre tabindex="0" hidden[text.lines.is_empty()] {
                @for line in text.lines.iter().take(MAX_LINES) {
                    @let line: String = sanitize(line).replace('\n', " ").chars().take(MAX_LINE_CHARS).collect();
                    @if line.starts_with(' ') { (line) } @else { b { (line) } }
                    "\n"
                }
            }
            @if text.lines.len() > MAX_LINES { p.soft { "Only the first " (format_count(MAX_LINES)) " lines are shown." } }
        }
    }
}

struct Definition<'a> {
    stack: &'a str,
    lines: Vec<String>,
}

impl Definition<'_> {
    fn add_service(&mut self, service: &v1::Service) {
        let Some(spec) = &service.spec else { return };
        let (Some(task), Some(container)) = (&spec.task, spec.container()) else { return };
        let stack = self.stack;
        self.lines.push(format!("{}:", short_name(&spec.name, stack)));
        self.value("image", container.image.as_ref().map_or("", |it| &it.name));
        match spec.mode.as_ref().and_then(|it| it.mode) {
            Some(Mode::Replicated(it)) => self.value("replicas", &it.replicas.to_string()),
            Some(Mode::Global(_)) => self.value("mode", "global"),
            Some(Mode::ReplicatedJob(_)) => self.value("mode", "replicated-job"),
            Some(Mode::GlobalJob(_)) => self.value("mode", "global-job"),
            None => {}
        }
        self.value("schedule", spec.schedule.as_ref().map_or("", |it| &it.cron));
        let routes = spec.routes.iter().filter_map(|it| Route::try_from(it.clone()).ok());
        self.list(
            "routes",
            routes.map(|it| match it.port {
                0 => it.address(),
                port => format!("{}:{port}", it.address()),
            }),
        );
        let ports: Vec<PortSpec> = service.ports.iter().filter_map(|it| it.clone().try_into().ok()).collect();
        self.list(
            "ports",
            PortRange::group(&ports).iter().map(|it| {
                format!("{}:{}/{}", it.endpoints("*").join(","), it.target_ports(), it.first.protocol)
            }),
        );
        self.list("depends_on", spec.depends_on.iter().map(|it| short_name(&it.service, stack).to_owned()));
        self.add_container(container);
        let labels = spec.labels.keys().chain(container.labels.keys());
        let is_own = |key: &&str| !TOOL_LABEL_PREFIXES.iter().any(|prefix| key.starts_with(prefix));
        self.names("labels", labels.map(String::as_str).filter(is_own));
        let (limits, reserved) = (task.limits.unwrap_or_default(), task.reservations.unwrap_or_default());
        self.resources("limits", limits.cpu_nanos, limits.memory_bytes);
        self.resources("reservations", reserved.cpu_nanos, reserved.memory_bytes);
        self.list("constraints", task.placement.iter().flat_map(|it| &it.constraints).cloned());
    }

    fn add_container(&mut self, container: &v1::ContainerSpec) {
        let stack = self.stack;
        let test = container.health.as_ref().and_then(|it| it.test.as_ref());
        for (key, is_set, text) in [
            ("entrypoint", !container.entrypoint.is_empty(), HIDDEN),
            ("command", !container.args.is_empty(), HIDDEN),
            ("healthcheck", test.is_some_and(|it| !matches!(it, v1::health_check::Test::Off(_))), HIDDEN),
            ("post_start", container.post_start.is_some(), HIDDEN),
            ("pre_stop", container.pre_stop.is_some(), HIDDEN),
            ("privileged", container.privileged, "true"),
            ("read_only", container.read_only, "true"),
            ("network_mode", container.host_network, "host"),
        ] {
            self.value(key, if is_set { text } else { "" });
        }
        self.value("user", &container.user);
        self.value("working_dir", &container.workdir);
        self.names("environment", container.env.iter().filter_map(|it| it.split('=').next()));
        self.list("volumes", container.mounts.iter().map(|it| mount_text(it, stack)));
        for (key, kind) in [("secrets", v1::FileKind::Secret), ("configs", v1::FileKind::Config)] {
            let files = container.files.iter().filter(|it| it.kind() == kind);
            self.list(key, files.map(|it| short_name(&it.source, stack).to_owned()));
        }
        self.list("networks", container.networks.iter().map(|it| short_name(&it.name, stack).to_owned()));
        self.list("cap_add", container.cap_add.iter().cloned());
    }

    fn value(&mut self, key: &str, value: &str) {
        self.lines.extend((!value.is_empty()).then(|| format!("  {key}: {value}")));
    }

    fn list(&mut self, key: &str, items: impl Iterator<Item = String>) {
        match &items.collect::<Vec<_>>()[..] {
            [only] => self.value(key, &format!("[{only}]")),
            items => self.block(key, items.iter().map(|item| format!("- {item}"))),
        }
    }

    /// Adds a mapping without its values.
    fn names<'a>(&mut self, key: &str, names: impl Iterator<Item = &'a str>) {
        let names: std::collections::BTreeSet<&str> = names.collect();
        self.block(key, names.iter().map(|name| format!("{name}: {HIDDEN}")));
    }

    fn resources(&mut self, key: &str, cpu_nanos: u64, memory_bytes: u64) {
        let cpus = (cpu_nanos > 0).then(|| format!("cpus: {}", cpu_nanos as f64 / 1e9));
        let memory = (memory_bytes > 0).then(|| format!("memory: {}", format_size(memory_bytes)));
        self.block(key, cpus.into_iter().chain(memory));
    }

    fn block(&mut self, key: &str, lines: impl Iterator<Item = String>) {
        let mut lines = lines.peekable();
        self.lines.extend(lines.peek().map(|_| format!("  {key}:")));
        self.lines.extend(lines.map(|line| format!("    {line}")));
    }
}

fn mount_text(mount: &v1::Mount, stack: &str) -> String {
    let source = match &mount.kind {
        Some(Kind::BindSource(path)) => path.as_str(),
        Some(Kind::VolumeName(name)) if !name.is_empty() => short_name(name, stack),
        Some(Kind::VolumeName(_)) | None => "(anonymous)",
        Some(Kind::Tmpfs(_)) => "(tmpfs)",
        Some(Kind::Nfs(_)) => "(nfs)",
    };
    format!("{source}:{}{}", mount.target, if mount.read_only { ":ro" } else { "" })
}
