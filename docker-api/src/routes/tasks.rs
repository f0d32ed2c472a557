//! `/tasks`.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use swarm_client::standalone::is_standalone;
use swarm_proto::v1;

use super::services::{mode_name, spec_json};
use crate::call::ApiCall;
use crate::cluster::{Cluster, FullTask};
use crate::container::Container;
use crate::error::Result;
use crate::response::json;
use crate::service_as_sent::take;
use crate::to_docker::{self, Catalog};

#[rustfmt::skip]
const TASK_STATES: [&str; 14] = [
    "new", "pending", "assigned", "accepted", "preparing", "ready", "starting", "running", "complete", "shutdown",
    "failed", "rejected", "remove", "orphaned",
];

pub async fn list(call: ApiCall) -> Result {
    let filters =
        call.filters(&["id", "name", "label", "service", "node", "desired-state", "runtime", "_up-to-date"])?;
    filters.check_values("desired-state", &TASK_STATES)?;
    let cluster = call.cluster();
    let (mut nodes, mut services, mut tasks) = (Vec::new(), Vec::<v1::Service>::new(), Vec::new());
    for node in filters.values("node") {
        nodes.push(cluster.node(node).await?.id);
    }
    for name in filters.values("service") {
        let service = cluster.service(name).await?;
        if services.iter().all(|known| known.id != service.id) {
            tasks.extend(cluster.list_tasks(&service.id).await?);
            services.push(service);
        }
    }
    if services.is_empty() {
        (services, tasks) = tokio::try_join!(cluster.list_services(), cluster.list_tasks(""))?;
    }
    tasks.retain(|task| {
        (nodes.is_empty() || nodes.contains(&task.node_id))
            && filters.matches_prefix("id", &task.id)
            && filters.matches_any("name", |name| {
                format!("{}.{}.{}", task.service_name, task.slot, task.id).starts_with(name)
            })
            && filters.matches_exact("desired-state", to_docker::desired_state(task))
            && filters.matches_exact("runtime", "container")
    });
    let (tasks, catalog) = tokio::try_join!(cluster.load_task_specs(tasks, services), cluster.catalog())?;
    let matches = |task: &&FullTask| {
        !is_standalone(&task.service)
            && task.service.spec.iter().any(|spec| filters.matches_labels("label", &spec.labels))
            && (!filters.has("_up-to-date") || is_up_to_date(task))
    };
    let mut specs = BTreeMap::new();
    let convert = |task: &FullTask| {
        let revision = (task.task.service_id.clone(), task.task.revision);
        let spec = specs.entry(revision).or_insert_with(|| task_spec_json(cluster, task, &catalog));
        to_json(task, spec.clone(), &catalog)
    };
    json(tasks.iter().filter(matches).map(convert).collect::<Vec<_>>())
}

/// Whether the task has the latest revision, or was left running by a finished update that did not affect it.
fn is_up_to_date(FullTask { task, service, .. }: &FullTask) -> bool {
    let is_update_done = service.update.as_ref().is_none_or(|update| update.completed_at != 0);
    task.revision == service.revision || is_update_done && to_docker::desired_state(task) == "running"
}

pub async fn inspect(call: ApiCall) -> Result {
    let (task, catalog) = tokio::try_join!(call.cluster().task(&call.id), call.cluster().catalog())?;
    json(to_json(&task, task_spec_json(call.cluster(), &task, &catalog), &catalog))
}

/// Adds a task's fields to its container's `details`. Both have the same ID, and `docker inspect` finds the container first.
pub async fn with_task_fields(cluster: &Cluster, container: &Container, mut details: Value) -> Result<Value> {
    let Some(task) = container.task.clone().filter(|_| !container.is_standalone()) else {
        return Ok(details);
    };
    let task = FullTask { task, service: container.service.clone(), spec: container.spec.clone() };
    let catalog = cluster.catalog().await?;
    let fields = to_json(&task, task_spec_json(cluster, &task, &catalog), &catalog);
    if let (Value::Object(details), Value::Object(fields)) = (&mut details, fields) {
        for (key, value) in fields {
            details.entry(key).or_insert(value);
        }
    }
    Ok(details)
}

/// Returns the task's spec, in the spelling of its service wherever the two agree.
fn task_spec_json(cluster: &Cluster, task: &FullTask, catalog: &Catalog) -> Value {
    let docker_as_sent = task.service.spec.as_ref().map(|it| it.docker_as_sent.clone()).unwrap_or_default();
    let spec = v1::ServiceSpec { task: Some((*task.spec).clone()), docker_as_sent, ..Default::default() };
    let mut service = spec_json(cluster, &spec, catalog);
    take(&mut service, "/TaskTemplate/Runtime");
    take(&mut service, "/TaskTemplate").unwrap_or_default()
}

fn to_json(FullTask { task, service, spec }: &FullTask, sent_spec: Value, catalog: &Catalog) -> Value {
    let mut converted = to_docker::task(task, spec, catalog);
    converted.attach_bridge(&task.address);
    converted.task.job_iteration = service.completed_tasks.and(to_docker::object_version(task.revision));
    converted.task.slot = match mode_name(service) {
        "replicated" => Some(task.slot.into()),
        // Docker numbers the slots of jobs from 0, and its CLI relies on that.
        "replicated-job" => Some(task.slot.saturating_sub(1).into()),
        _ => None,
    };
    converted.task.spec = None;
    let mut object = json!(converted);
    object["Spec"] = sent_spec;
    object
}
