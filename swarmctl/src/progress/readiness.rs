//! Describes tasks that do not listen on a required port.

use std::collections::BTreeSet;
use std::time::Duration;

use swarm_model::ReadinessPolicy;
use swarm_proto::v1;

/// The time that the managers give the service's new tasks to become ready.
pub fn timeout(service: &v1::Service) -> Duration {
    let policy = service.spec.as_ref().and_then(|spec| spec.readiness);
    ReadinessPolicy::from(policy.unwrap_or_default()).timeout()
}

/// Describes a task that lacks a listener on a required port.
pub fn describe_missing_port(task: &v1::Task) -> Option<String> {
    let status = task.status.as_ref()?;
    let is_missing = status.ports.as_ref().is_some_and(|ports| !ports.missing.is_empty());
    is_missing.then(|| format!("{}.{} is not ready: {}", task.service_name, task.slot, status.message))
}

/// Describes a service whose running tasks have all stopped listening on a required port.
pub fn describe_closed_port(tasks: &[v1::Task]) -> Option<String> {
    let runs = |task: &&v1::Task| {
        task.desired() == v1::DesiredState::Running && task.state() == v1::TaskState::Running
    };
    let reasons: Option<Vec<String>> = tasks.iter().filter(runs).map(describe_missing_port).collect();
    reasons?.into_iter().next()
}

/// Warns about each port that the running tasks of one service are ready without.
pub fn warn_of_waived_ports(tasks: &[v1::Task]) {
    let running = tasks.iter().filter(|task| task.desired() == v1::DesiredState::Running);
    let ports = running.filter_map(|task| Some((&task.service_name, task.status.as_ref()?.ports.as_ref()?)));
    let waived: BTreeSet<_> =
        ports.flat_map(|(service, ports)| ports.waived.iter().map(move |port| (service, port))).collect();
    for (service, port) in waived {
        eprintln!(
            "warning: {service} does not listen on container port {port}, so its route or published port does not \
             work; the service counts as ready because it serves on another port"
        );
    }
}
