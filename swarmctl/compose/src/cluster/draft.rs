//! A service during translation, and helpers that read typed values from Compose nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use swarm_model::{
    Command, ContainerSpec, Dependency, DependencyCondition, EndpointMode, FailureAction, FileKind,
    FileTarget, FileUse, ImageRef, Limits, Placement, Resources, RestartCondition, RestartPolicy,
    ServiceMode, ServiceSpec, TaskSpec, UpdatePolicy,
};

use super::StackService;
use super::shared_objects::SharedObjects;
use crate::error::Error;
use crate::units;
use crate::yaml_node::{Node, SourcePosition, Value};

pub struct ServiceDraft {
    pub service: StackService,
    pub shared: Rc<SharedObjects>,
    /// The service's name in the Compose files.
    pub name: String,
    pub network_aliases: BTreeSet<String>,
    /// The bind mounts of paths on the client's machine.
    pub local_mounts: Vec<LocalMount>,
    /// The period that `cpu_quota` refers to, in microseconds.
    pub cpu_period_micros: i128,
}

pub struct LocalMount {
    pub source: String,
    pub target: String,
    pub read_only: bool,
    pub position: SourcePosition,
}

impl ServiceDraft {
    pub fn new(name: &str, node: &Node, shared: &Rc<SharedObjects>) -> Self {
        let image = match node.text_of("image") {
            "" => format!("{}-{name}", shared.project),
            image => image.to_owned(),
        };
        let image = ImageRef { name: image, ..ImageRef::default() };
        let task = TaskSpec {
            container: ContainerSpec::new(image),
            limits: Limits::default(),
            reservations: Resources::default(),
            // By default, a container is restarted if it fails, but not if it exits successfully.
            restart: RestartPolicy { condition: RestartCondition::OnFailure, ..RestartPolicy::default() },
            placement: Placement::default(),
            force_update: 0,
        };
        let spec = ServiceSpec {
            name: format!("{}_{name}", shared.project),
            labels: [("com.docker.stack.namespace".to_owned(), shared.project.clone())].into(),
            mode: ServiceMode::Replicated { replicas: 1 },
            task,
            ports: Vec::new(),
            update: UpdatePolicy::default(),
            rollback: UpdatePolicy { failure_action: FailureAction::Pause, ..UpdatePolicy::default() },
            on_node_loss: None,
            follow_tag: false,
            stopped: false,
            endpoint_mode: EndpointMode::Vip,
            session_affinity: swarm_model::SessionAffinity::None,
            depends_on: BTreeMap::new(),
            schedule: None,
            routes: Vec::new(),
            autoscale: None,
            canary: None,
            readiness: swarm_model::ReadinessPolicy::default(),
            replace_outliers: None,
            docker_as_sent: String::new(),
            exposed_ports: Vec::new(),
            sleep: None,
        };
        let service = StackService { spec, build: None, pre_start_of: None };
        let network_aliases = [name.to_owned()].into();
        Self {
            service,
            shared: shared.clone(),
            name: name.to_owned(),
            network_aliases,
            local_mounts: Vec::new(),
            cpu_period_micros: 100_000,
        }
    }

    pub fn container(&mut self) -> &mut ContainerSpec {
        &mut self.service.spec.task.container
    }

    pub fn task(&mut self) -> &mut TaskSpec {
        &mut self.service.spec.task
    }

    /// Sets the number of replicas, or the number of completions of a job.
    pub fn set_scale(&mut self, node: &Node) -> Result<(), Error> {
        let mode = &mut self.service.spec.mode;
        match mode {
            ServiceMode::Replicated { replicas } => *replicas = number(node)?,
            ServiceMode::ReplicatedJob { completions, .. } => *completions = number(node)?,
            ServiceMode::Global | ServiceMode::GlobalJob => {
                let error = node.error(format!(
                    "cannot be set for a {} service, which runs one task per eligible node",
                    mode.name()
                ));
                return Err(error.advice("remove this key"));
            }
        }
        Ok(())
    }

    pub fn finish(&mut self, node: &Node) -> Result<(), Error> {
        let names = std::mem::take(&mut self.network_aliases);
        for aliases in self.container().networks.values_mut() {
            aliases.extend(names.iter().cloned());
        }
        let has_image = !node.text_of("image").is_empty();
        if !has_image && self.service.build.is_none() {
            return Err(node.error("has no image").advice("add `image: NAME`"));
        }
        Ok(())
    }

    /// Adds a secret or config, which `node` refers to by its Compose name.
    pub fn add_file(&mut self, kind: FileKind, node: &Node) {
        let source = node.text_of("source");
        let files = if kind == FileKind::Secret { &self.shared.secrets } else { &self.shared.configs };
        let name = files.get(source).cloned().unwrap_or_default();
        let number = |key| node.text_of(key).parse().unwrap_or(0);
        let path = match node.text_of("target") {
            "" => source,
            target => target,
        };
        let path = if path.starts_with('/') {
            path.to_owned()
        } else {
            format!("{}{path}", kind.default_directory())
        };
        let mode =
            node.get("mode").and_then(Node::int).and_then(|mode| u32::try_from(mode).ok()).unwrap_or(0o444);
        let target = FileTarget::Path { path, uid: number("uid"), gid: number("gid"), mode, writable: false };
        self.container()
            .files
            .push(FileUse { file: swarm_model::FileKey { kind, name, version: 0 }, target });
    }
}

pub fn dependency(node: &Node) -> Dependency {
    let condition = match node.text_of("condition") {
        "service_healthy" => DependencyCondition::Healthy,
        "service_completed_successfully" => DependencyCondition::Completed,
        _ => DependencyCondition::Launched,
    };
    Dependency { condition, restart: node.is_true("restart"), required: node.is_true("required") }
}

pub fn text(node: &Node) -> String {
    node.scalar_text().unwrap_or_default()
}

pub fn read_strings(node: &Node) -> Vec<String> {
    node.list().iter().map(text).collect()
}

pub fn read_pairs(node: &Node) -> BTreeMap<String, String> {
    node.map().into_iter().flatten().map(|(key, value)| (key.clone(), text(value))).collect()
}

/// Reads a non-negative integer.
pub fn number<T: TryFrom<i128>>(node: &Node) -> Result<T, Error> {
    let number = node.int().and_then(|number| T::try_from(number).ok());
    number.ok_or_else(|| {
        node.error(format!("has an invalid or out-of-range value: {}", node.describe()))
            .advice("use a non-negative integer")
    })
}

pub fn duration(node: &Node) -> Duration {
    node.text().and_then(units::parse_duration).unwrap_or_default()
}

pub fn cpus(node: &Node) -> u64 {
    match node.value {
        Value::Float(number) => (number * 1e9).round() as u64,
        _ => 0,
    }
}

/// Reads a command as a list of arguments. Returns `None` if the command is empty.
pub fn command(node: &Node) -> Option<Command> {
    let words = read_strings(node);
    (!words.is_empty()).then_some(Command::Exec(words))
}
