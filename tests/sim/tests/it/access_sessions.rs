//! Tests access sessions (exec, attach, cp), which are recorded in the audit trail before they start.

use swarm_manager_core::api::{ApiError, EventQuery, GetTask, ListTasks, QueryStart, RecordTaskAccess};
use swarm_model::{EventPayload, ObjectKind};
use swarm_sim::script::{TestWorld, specs};

#[test]
fn access_session_is_audited_with_its_command() {
    let mut world = TestWorld::with_agents(81, 1, 1);
    world.run_service(&specs::service("web", 1), 1);
    let task = world.query(ListTasks { service: None, node: None }).expect("a leader answers")[0].task.id;
    let command = format!("sh -c {}", "x".repeat(10_000));
    world.command(RecordTaskAccess { task, verb: swarm_model::Verb::Exec, command }).expect("it is noted");
    let query = EventQuery { start: QueryStart::Everything, kinds: vec![ObjectKind::Task], limit: 1_000 };
    let events = world.query(query).expect("the trail is there");
    let sessions: Vec<_> = events
        .iter()
        .filter_map(|view| match &view.event.payload {
            EventPayload::Change(change) => Some((&*change.verb, &*change.name, change.description().len())),
            EventPayload::Node(_) | EventPayload::Task(_) => None,
        })
        .collect();
    assert_eq!(sessions.len(), 1, "{events:?}");
    let (verb, name, length) = sessions[0];
    assert!((verb, name) == ("exec", "web.1") && length <= 512, "{sessions:?}");
}

#[test]
fn service_name_is_not_matched_as_a_task_id_prefix() {
    let mut world = TestWorld::with_agents(82, 1, 1);

    world.run_service(&specs::service("web", 1), 1);
    let prefix = world.running("web")[0].task.id.to_string()[..2].to_owned();
    assert!(world.query(GetTask(prefix.clone())).is_ok());
    world.create(&specs::service(&prefix, 1));
    assert!(matches!(world.query(GetTask(prefix)), Err(ApiError::NotFound { .. })));
}
