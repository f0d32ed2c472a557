//! The defaults of exact mode, with which every replica behaves like a Compose container. Explicit settings win.

use std::time::Duration;

use swarm_model::{FailureAction, LogDriver, RestartCondition, ServiceSpec, SystemFields};

use super::Stack;
use super::draft::read_pairs;
use super::single_container::{apply_defaults, has_fixed_count};
use crate::error::Error;
use crate::yaml_node::Node;

impl Stack {
    /// Call it after [`Self::apply_container_defaults`]. Fails if several replicas would have one `container_name`.
    pub fn apply_exact_defaults(&mut self, project: &str) -> Result<(), Error> {
        self.tasks_at_other_count.clear();
        self.notes.retain(|it| !it.key.ends_with(".container_name"));
        let volumes = self.volumes.iter_mut().filter(|it| it.1.labels.project_path().is_none());
        let networks = self.networks.iter_mut().map(|it| ("network", &it.name, &mut it.labels));
        for (kind, name, labels) in volumes.map(|(name, it)| ("volume", name, &mut it.labels)).chain(networks)
        {
            let key = name.strip_prefix(&format!("{project}_")).unwrap_or(name);
            labels.insert(swarm_model::Stack::COMPOSE_PROJECT_LABEL.to_owned(), project.to_owned());
            labels.insert(format!("com.docker.compose.{kind}"), key.to_owned());
        }
        for (name, member) in &mut self.services {
            let (Some(source), spec) = (self.mount_sources.get(name), &mut member.spec) else { continue };
            record_container_name(&source.node, spec)
                .map_err(|it| it.under_key(name).under_key("services"))?;
            if has_fixed_count(spec) {
                spec.labels.set_has_containers(true);
                spec.labels.set_unless_stopped(source.node.text_of("restart") == "unless-stopped");
                apply_defaults(&source.node, spec);
                accept_exits(&source.node, spec);
                leave_restarts_to_client(spec);
                record_local_log_driver(&source.node, spec);
            }
        }
        Ok(())
    }
}

fn record_container_name(node: &Node, spec: &mut ServiceSpec) -> Result<(), Error> {
    let Some(name) = node.get("container_name") else { return Ok(()) };
    if spec.mode.slot_count() > Some(1) {
        let error = name
            .error("cannot be the name of several replicas")
            .advice("remove this key to scale the service");
        return Err(error.under_key("container_name"));
    }
    spec.labels.set_container_name(name.scalar_text().as_ref());
    Ok(())
}

/// Such a driver has no effect, but `docker inspect` shows it.
fn record_local_log_driver(node: &Node, spec: &mut ServiceSpec) {
    let Some(logging) = node.get("logging") else { return };
    let name = match logging.text_of("driver") {
        "" | "json-file" => "json-file",
        "local" => "local",
        _ => return,
    };
    let mut options = logging.get("options").map(read_pairs).unwrap_or_default();
    options.retain(|key, _| ["max-size", "max-file", "compress"].contains(&key.as_str()));
    spec.task.container.log_driver = Some(LogDriver { name: name.to_owned(), options });
}

/// A container that exits stays exited. Only a service with ports or routes is rolled back, because it has clients.
fn accept_exits(node: &Node, spec: &mut ServiceSpec) {
    let deploy = |key| node.get("deploy").and_then(|deploy| deploy.get(key));
    if node.text_of("restart").is_empty() && deploy("restart_policy").is_none() {
        spec.task.restart.condition = RestartCondition::None;
    }
    // Without a check of its own, a task that never restarts would ignore the image's.
    spec.task.container.health.get_or_insert_default();
    if deploy("update_config").is_none() && spec.ports.is_empty() && spec.routes.is_empty() {
        spec.update.failure_action = FailureAction::Continue;
        spec.update.monitor = Duration::ZERO;
    }
}

/// The managers would replace the tasks some time after `up` has returned. Compose restarts the same containers before.
fn leave_restarts_to_client(spec: &mut ServiceSpec) {
    let marked =
        spec.depends_on.iter_mut().filter_map(|(name, it)| std::mem::take(&mut it.restart).then_some(name));
    let names = marked.map(String::as_str).collect::<Vec<_>>().join(",");
    spec.labels.set_restarts_with(Some(&names).filter(|names| !names.is_empty()));
}
