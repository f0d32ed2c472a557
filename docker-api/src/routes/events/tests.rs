//! Tests the events that changes of containers and audit events give.

use std::convert::Infallible;
use std::sync::Arc;

use axum::http::header::USER_AGENT;
use swarm_model::OperatorRole;
use swarm_proto::v1::{DesiredState, ObjectKind, TaskState};

use super::*;
use crate::container::Container;

fn cluster() -> Cluster {
    let unreachable = |_| std::future::pending::<std::result::Result<_, Infallible>>();
    Cluster::new(tower::service_fn(unreachable), OperatorRole::Admin).with_node_id("here".to_owned())
}

/// A running container of `docker run`, on one network.
fn running(change: impl FnOnce(&mut v1::Task)) -> Container {
    let labels = [("swarm.docker-container".to_owned(), String::new())].into();
    let spec = Some(v1::ServiceSpec { name: "box".to_owned(), labels, ..Default::default() });
    let service = v1::Service { id: "s".to_owned(), spec, ..Default::default() };
    let status = Some(v1::TaskStatus { state: TaskState::Running.into(), ..Default::default() });
    let (id, node_id, networks) = ("t".to_owned(), "here".to_owned(), vec![Default::default()]);
    let mut task = v1::Task { id, node_id, status, networks, ..Default::default() };
    change(&mut task);
    Container::from_service(Arc::new(service), Some(&task))
}

fn ended(state: TaskState) -> Container {
    running(|task| {
        task.set_desired(DesiredState::Shutdown);
        task.status = Some(v1::TaskStatus { state: state.into(), exit_code: Some(3), ..Default::default() });
    })
}

fn restarted() -> Container {
    running(|task| task.status.get_or_insert_default().restarts.get_or_insert_default().count = 1)
}

fn audit(kind: ObjectKind, verb: &str, id: &str, details: v1::EventDetails) -> v1::Event {
    let (verb, id, details) = (verb.to_owned(), id.to_owned(), Some(details));
    let (service_id, node_id) = ("s".to_owned(), "here".to_owned());
    v1::Event { kind: kind.into(), verb, id, details, service_id, node_id, ..Default::default() }
}

fn option(name: &str, before: &str, after: &str) -> v1::EventDetails {
    let [options_before, options_after] = [before, after].map(|it| [(name.to_owned(), it.to_owned())].into());
    v1::EventDetails { options_before, options_after, ..Default::default() }
}

/// Lists the actions, each with the attributes that are not the same in all events of an object.
fn describe(events: Vec<Event>) -> String {
    let describe = |event: Event| {
        let is_shown = |name: &str| name.contains(".old") || name.contains(".new") || name == "signal";
        let shown = event.attributes.into_iter().filter(|(name, _)| is_shown(name));
        shown.fold(event.action, |text, (name, value)| format!("{text} {name}={value}"))
    };
    events.into_iter().map(describe).collect::<Vec<_>>().join(", ")
}

fn change_to(translator: &mut Translator, after: Container) -> String {
    describe(translator.translate_change(&ContainerChange { before: None, after: Some(after) }))
}

#[test]
fn changes_of_a_running_container_give_dockers_events() {
    let mut renamed = running(|_| {});
    Arc::make_mut(&mut renamed.service).spec.get_or_insert_default().name = "new".to_owned();
    let mut limited = running(|_| {});
    Arc::make_mut(&mut limited.spec).limits.get_or_insert_default().pids = 5;
    for (after, expected) in [
        (running(|_| {}), ""),
        (running(|task| task.set_desired(DesiredState::Shutdown)), "kill signal=15"),
        (ended(TaskState::Shutdown), "kill signal=15, die, disconnect, stop"),
        (ended(TaskState::Failed), "die, disconnect"),
        (restarted(), "die, disconnect, connect, start"),
        (running(|task| task.networks.clear()), "disconnect"),
        (renamed, "rename"),
        (limited, "update"),
    ] {
        assert_eq!(change_to(&mut Translator::new(cluster(), [&running(|_| {})]), after), expected);
    }
}

#[test]
fn only_a_late_subscriber_gets_the_latest_start_of_a_running_container_again() {
    let at = |at: u64, state: TaskState| {
        running(|task| task.status = Some(v1::TaskStatus { at, state: state.into(), ..Default::default() }))
    };
    let containers = [at(3, TaskState::Failed), at(2, TaskState::Running), at(1, TaskState::Running)];
    let refresh = |user_agent: Option<&str>, containers: &[Container]| {
        let headers = user_agent.iter().map(|it| (USER_AGENT, it.parse().unwrap())).collect();
        late_subscriber::refresh_event(&headers, containers).map(|it| (it.action, it.at_micros))
    };
    for traefik in ["Traefik 3.7.1", "Traefik dev", "Traefik/4.0"] {
        assert_eq!(refresh(Some(traefik), &containers), Some(("start".to_owned(), 2)), "{traefik}");
        assert_eq!(refresh(Some(traefik), &containers[..1]), None, "{traefik}");
    }
    for other in [None, Some(""), Some("Docker-Client/28.2.2 (linux)"), Some("TraefikManager/1.0")] {
        assert_eq!(refresh(other, &containers), None, "{other:?}");
    }
}

#[test]
fn access_to_a_container_gives_events() {
    let mut translator = Translator::new(cluster(), [&running(|_| {})]);
    for (verb, command, expected) in [
        ("exec", "sh", "exec_create: sh, exec_start: sh"),
        ("signal", "sighup", "kill signal=1"),
        ("signal", "WINCH", "kill signal=28"),
        ("signal", "34", "kill signal=34"),
        ("copy", "to /", "extract-to-dir"),
        ("finish", "", ""),
        ("restart", "", "kill signal=15"),
    ] {
        let details = v1::EventDetails { command: command.to_owned(), ..Default::default() };
        assert_eq!(describe(translator.translate(&audit(ObjectKind::Task, verb, "t", details))), expected);
    }
    assert_eq!(change_to(&mut translator, restarted()), "die, disconnect, stop, connect, start, restart");
}

#[test]
fn service_events_report_replicas_and_the_update_state() {
    let mut translator = Translator::new(cluster(), [&running(|_| {})]);
    let mut completed = v1::EventDetails::default();
    completed.set_update_state(v1::update_status::State::Completed);
    for (id, details, expected) in [
        ("web", option("replicas", "1", "2"), "update replicas.new=2 replicas.old=1"),
        ("web", option("force", "", "1"), "update updatestate.new=updating"),
        ("web", completed, "update updatestate.new=completed updatestate.old=updating"),
        ("s", option("stopped", "", "true"), ""),
    ] {
        assert_eq!(
            describe(translator.translate(&audit(ObjectKind::Service, "update", id, details))),
            expected
        );
    }
}

#[test]
fn a_removed_container_has_a_history_but_not_for_other_nodes() {
    let created = v1::EventDetails { image_after: "busybox".to_owned(), ..Default::default() };
    let finish = audit(ObjectKind::Task, "finish", "t", Default::default());
    let stored = [
        audit(ObjectKind::Service, "create", "s", created),
        audit(ObjectKind::Service, "update", "s", option("stopped", "true", "")),
        audit(ObjectKind::Task, "create", "t", Default::default()),
        v1::Event { exit_code: Some(0), state: TaskState::Shutdown.into(), ..finish },
        audit(ObjectKind::Service, "remove", "s", Default::default()),
    ];
    let history = |cluster| describe(Translator::new(cluster, []).replay(&stored));
    assert_eq!(history(cluster().with_node_scope()), "create, start, kill, die, stop, destroy");
    assert_eq!(history(cluster().with_node_id("other".to_owned()).with_node_scope()), "");
}

#[test]
fn a_caller_with_node_scope_gets_no_events_of_other_nodes() {
    let mut translator = Translator::new(cluster().with_node_scope(), []);
    assert_eq!(change_to(&mut translator, running(|task| task.node_id = "other".to_owned())), "");
    assert_eq!(change_to(&mut translator, running(|_| {})), "create, connect, start");
    assert_eq!(change_to(&mut translator, running(|task| task.node_id.clear())), "");
}
