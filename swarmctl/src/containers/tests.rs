//! Tests how tasks appear as containers, and when a start is over.

use swarm_client::ProjectState;
use swarm_proto::v1::dependency::Condition;
use swarm_proto::v1::{self, DesiredState, TaskState};

use super::startup::{StartGoal, Startup};

/// Parses `[old-][stopped-]STATE`. The state is `waiting`, `running`, `starting`, `unhealthy`, `paused`, `rejected` or an
/// exit code.
fn task(service: &str, index: usize, text: &str) -> v1::Task {
    let state = text.rsplit('-').next().unwrap();
    let mut status =
        v1::TaskStatus { exit_code: state.parse().ok(), is_paused: state == "paused", ..Default::default() };
    status.set_state(match state {
        "waiting" => TaskState::Ready,
        "running" | "starting" | "unhealthy" | "paused" => TaskState::Running,
        "rejected" => TaskState::Rejected,
        _ => TaskState::Complete,
    });
    status.set_health(match state {
        "starting" => v1::HealthState::Starting,
        "unhealthy" => v1::HealthState::Unhealthy,
        _ => v1::HealthState::Unspecified,
    });
    v1::Task {
        id: format!("{service}{index}"),
        service_id: service.to_owned(),
        slot: 1,
        revision: if text.starts_with("old-") { 1 } else { 2 },
        meta: Some(v1::Meta { created_at: index as u64, ..Default::default() }),
        desired: if text.contains("stopped-") { DesiredState::Shutdown } else { DesiredState::Running }
            .into(),
        status: Some(status),
        ..Default::default()
    }
}

/// A project in which `web` depends on `db`. Both are being updated.
fn project(condition: Condition, db: &str, web: &str) -> ProjectState {
    let service = |name: &str, depends_on| v1::Service {
        id: name.to_owned(),
        revision: 2,
        spec: Some(v1::ServiceSpec {
            name: format!("shop_{name}"),
            labels: [(swarm_model::Stack::LABEL.to_owned(), "shop".to_owned())].into(),
            mode: Some(crate::cli::flags::Mode::Replicated.to_proto()),
            depends_on,
            ..Default::default()
        }),
        ..Default::default()
    };
    let needed = v1::Dependency {
        service: "shop_db".to_owned(),
        condition: condition.into(),
        required: true,
        restart: false,
    };
    let tasks = [("db", db), ("web", web)].into_iter().flat_map(|(name, tasks)| {
        tasks.split_whitespace().enumerate().map(move |(index, text)| task(name, index, text))
    });
    ProjectState::new(
        "shop",
        &[service("db", Vec::new()), service("web", vec![needed])],
        &tasks.collect::<Vec<_>>(),
    )
}

#[test]
fn the_tasks_of_a_slot_make_one_container() {
    for (tasks, expected) in [
        ("", "created None"),
        ("waiting", "created None"),
        ("rejected", "created None"),
        ("paused", "paused None"),
        ("3", "exited Some(3)"),
        ("stopped-3 stopped-143", "exited Some(143)"),
        ("stopped-143 waiting", "exited Some(143)"),
        ("stopped-143 running", "running None"),
        ("old-stopped-143", "created None"),
        ("old-running waiting", "running None"),
    ] {
        let state = project(Condition::Launched, tasks, "");
        let container = state.containers()[0];
        assert_eq!(container.name(), "shop-db-1");
        assert_eq!(format!("{} {:?}", container.state_name(), container.exit_code()), expected, "{tasks}");
    }
}

#[test]
fn a_start_is_over_when_each_container_has_started_or_cannot_start() {
    use Condition::{Completed, Healthy, Launched};
    for (condition, db, web, until_healthy, expected) in [
        (Launched, "starting", "running", false, "done"),
        (Launched, "1", "2", false, "done"),
        (Launched, "running", "stopped-0", false, "waits"),
        (Launched, "running", "old-running waiting", false, "waits"),
        (Launched, "running", "old-stopped-running running", false, "waits"),
        (Launched, "running", "old-running unhealthy", false, "fails"),
        (Launched, "running", "old-running rejected", false, "fails"),
        (Launched, "rejected", "waiting", false, "fails"),
        (Launched, "waiting", "rejected", false, "waits"),
        (Launched, "running", "paused", false, "fails"),
        (Healthy, "starting", "running", false, "waits"),
        (Healthy, "unhealthy", "waiting", false, "fails"),
        (Healthy, "0", "waiting", false, "fails"),
        (Completed, "stopped-0 running", "running", false, "waits"),
        (Completed, "stopped-1 0", "running", false, "done"),
        (Completed, "1", "waiting", false, "fails"),
        (Completed, "0", "running", true, "done"),
        (Launched, "0", "running", true, "fails"),
        (Launched, "running", "starting", true, "waits"),
    ] {
        let goal =
            StartGoal { services: vec!["shop_web".to_owned(), "shop_db".to_owned()], ..StartGoal::default() };
        let found = match Startup::default().awaited(&project(condition, db, web), &goal, until_healthy) {
            Ok(None) => "done",
            Ok(Some(_)) => "waits",
            Err(_) => "fails",
        };
        assert_eq!(found, expected, "{condition:?}, db: {db}, web: {web}");
    }
}
