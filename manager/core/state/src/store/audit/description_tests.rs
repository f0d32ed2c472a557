//! Checks what a service update stores in formats 13 and 14, and how it is displayed.

use std::sync::Arc;
use std::time::Duration;

use swarm_model::{
    ChangeAction, ChangeRecord, Cluster, ContainerSpec, Dependency, DependencyCondition, EventPayload,
    FieldChange, HealthCheck, MAX_CHANGE_BYTES, Mount, MountKind, ObjectKind, OverlapPolicy, Schedule,
    Service, ServiceMode, ServiceSpec, Stack, StackChange, StackRevision, Timestamp, UpdateOrder,
    UpdateState, UpdateStatus,
};

use super::events::event_for_action;
use super::{changed_fields, stored_changes};
use crate::store::{Action, Payload, ServiceUpdate, Store};
use swarm_fixtures::{cluster, ingress_port, service, spec};

type Edit = fn(&mut ServiceSpec);

fn edited(edit: impl FnOnce(&mut ServiceSpec)) -> ServiceSpec {
    let mut spec = spec("web");
    edit(&mut spec);
    spec
}

/// Returns the record of an update that the leader makes in a cluster of this format.
fn record(format: u32, old: &ServiceSpec, new: &ServiceSpec) -> ChangeRecord {
    let current = Service { spec: Arc::new(old.clone()), ..service(1, "web", Vec::new()) };
    record_with_status(format, current, new, status(UpdateState::Updating, 2))
}

fn status(state: UpdateState, to_revision: u64) -> UpdateStatus {
    UpdateStatus::new(state, Timestamp::ZERO, String::new(), 1, to_revision)
}

fn record_with_status(
    format: u32,
    current: Service,
    new: &ServiceSpec,
    status: UpdateStatus,
) -> ChangeRecord {
    let (service, spec) = (current.id, Arc::new(new.clone()));
    let actions = vec![
        Action::CreateCluster(Box::new(Cluster { format, ..cluster() })),
        Action::CreateService(Box::new(current)),
    ];
    let mut store = Store::default();
    assert_eq!(store.apply(1, Payload { at: Timestamp::ZERO, by: None, actions }).errors, []);
    let update =
        ServiceUpdate { service, base: 1, spec, revision: 2, ports: Vec::new(), update: Some(status) };
    let event = event_for_action(&store, None, &Action::UpdateService(Box::new(update)));
    let Some(EventPayload::Change(record)) = event else { panic!("{event:?}") };
    assert_eq!(record.detail.is_some(), format >= 14);
    assert!(record.detail.is_none() || record.difference.is_empty());
    *record
}

#[test]
fn only_the_start_of_a_rollback_is_called_a_rollback() {
    use UpdateState::{RollbackStarted, Updating};
    for (format, before, to_revision, verb) in [
        (14, Updating, 3, "rollback"),
        (14, RollbackStarted, 3, "rollback"),
        (14, RollbackStarted, 2, "update"),
        (13, RollbackStarted, 2, "rollback"),
    ] {
        let current = Service { update: Some(status(before, 2)), ..service(1, "web", Vec::new()) };
        let scaled = edited(|it| it.mode = ServiceMode::Replicated { replicas: 2 });
        let record = record_with_status(format, current, &scaled, status(RollbackStarted, to_revision));
        assert_eq!(record.verb, verb, "{format} {before:?} {to_revision}");
    }
}

#[test]
fn an_option_is_shown_as_the_user_writes_it_and_format_13_keeps_its_text() {
    let tmpfs: Edit = |it| {
        let kind = MountKind::tmpfs(Some(1 << 20), None);
        it.task.container.mounts = vec![Mount { kind, target: "/t".to_owned(), read_only: false }];
    };
    let health: Edit = |it| {
        let interval = Some(Duration::from_secs(5));
        it.task.container.health = Some(HealthCheck { interval, ..HealthCheck::default() });
    };
    let unlimited_swap: Edit = |it| it.task.container.memory_swap_bytes = Some(ContainerSpec::UNLIMITED_SWAP);
    let other = "other settings";
    let cases: [(Edit, &str, [&str; 2], &str); 13] = [
        (|it| it.task.limits.memory_bytes = Some(64 << 20), "limit-memory", ["none", "64 MiB"], "limits"),
        (|it| it.task.limits.disk_bytes = Some(2 << 30), "limit-disk", ["none", "2 GiB"], "limits"),
        (|it| it.task.limits.cpu_nanos = Some(500_000_000), "limit-cpu", ["none", "0.5"], "limits"),
        (
            |it| it.task.reservations.memory_bytes = 1 << 30,
            "reserve-memory",
            ["none", "1 GiB"],
            "reservations",
        ),
        (|it| it.task.container.shm_bytes = Some(1 << 27), "shm-size", ["none", "128 MiB"], other),
        (unlimited_swap, "memory-swap", ["none", "-1"], other),
        (tmpfs, "mount./t", ["none", "tmpfs of 1048576 bytes"], "mounts"),
        (health, "health-interval", ["none", "5s"], "health check"),
        (|it| it.task.container.read_only = true, "read-only", ["false", "true"], other),
        (|it| it.task.container.workdir = Some("/w".to_owned()), "workdir", ["none", "/w"], "workdir"),
        (|it| it.task.container.oom_score_adj = 5, "oom-score-adj", ["none", "5"], other),
        (
            |it| it.update.order = Some(UpdateOrder::StopFirst),
            "update-order",
            ["none", "stop-first"],
            "update policy",
        ),
        (|it| it.mode = ServiceMode::Replicated { replicas: 7 }, "replicas", ["1", "7"], "replicas 1 -> 7"),
    ];
    for (edit, flag, [before, after], stored) in cases {
        let (old, new) = (spec("web"), edited(edit));
        assert_eq!(record(14, &old, &new).description(), format!("{flag} {before} -> {after}"));
        assert_eq!(record(14, &new, &old).description(), format!("{flag} {after} -> {before}"));
        assert_eq!(record(13, &old, &new).difference, stored);
    }
}

#[test]
fn the_image_comes_first_and_unlisted_options_are_mentioned() {
    let shown = |edit: Edit| record(14, &spec("web"), &edited(edit)).description();
    let image: Edit = |it| (it.task.container.image.name, it.follow_tag) = ("web:2".to_owned(), true);
    assert_eq!(shown(image), "image web:1 -> web:2, follow-tag false -> true");
    assert_eq!(shown(|it| it.ports = vec![ingress_port(80)]), "publish none -> 80:80/tcp");
    assert_eq!(
        shown(|it| it.labels = [(Stack::LABEL.into(), "shop".into())].into()),
        "other settings changed"
    );
}

#[test]
fn an_update_by_the_leader_names_its_purpose() {
    let job = edited(|it| {
        let (cron, time_zone) = ("* * * * *".to_owned(), "UTC".to_owned());
        it.schedule = Some(Schedule { cron, time_zone, overlap: OverlapPolicy::Skip });
    });
    assert_eq!(record(14, &job, &job).description(), "scheduled run started");
    assert_eq!(record(13, &job, &job).difference, "");
    let dependency = Dependency { condition: DependencyCondition::Started, restart: true, required: true };
    let old = edited(|it| it.depends_on = [("db".to_owned(), dependency)].into());
    let mut new = old.clone();
    new.task.force_update += 1;
    assert_eq!(record(14, &old, &new).description(), "restarting because a dependency was updated");
    assert_eq!(record(13, &old, &new).difference, "forced");
}

#[test]
fn environment_values_are_never_stored() {
    let with = |line: &str| edited(|it| it.task.container.env = vec![line.to_owned()]);
    for (old, new, expect) in [
        (spec("web"), with("PASSWORD=hunter2"), "env.PASSWORD added"),
        (with("PASSWORD=hunter2"), with("PASSWORD=hunter3"), "env.PASSWORD changed"),
        (with("PASSWORD=hunter2"), spec("web"), "env.PASSWORD removed"),
    ] {
        let record = record(14, &old, &new);
        assert_eq!(record.description(), expect);
        assert!(!format!("{record:?}").contains("hunter"));
    }
}

#[test]
fn route_rules_are_listed_without_the_values_of_request_headers() {
    let old = edited(|it| it.routes = vec![swarm_model::Route::new("a.test", "/", 80)]);
    let mut new = old.clone();
    new.routes[0].rules.request_headers.insert("Authorization".to_owned(), "hunter2".to_owned());
    new.routes[0].rules.basic_auth = Some("users".to_owned());
    let fields: Vec<_> = changed_fields(&old, &new).into_iter().map(|change| change.field).collect();
    assert_eq!(fields, ["request-header.a.test.Authorization", "route.a.test.basic-auth"]);
    assert!(!format!("{:?}", record(14, &old, &new)).contains("hunter"));
}

#[test]
fn a_port_change_omits_the_unchanged_ports() {
    let old = ServiceSpec { ports: [70, 80, 81, 82].map(ingress_port).into(), ..spec("web") };
    let mut new = old.clone();
    new.ports[0].host_ips = vec![std::net::Ipv4Addr::LOCALHOST.into()];
    let expected = FieldChange::new("publish", "…, 70:80/tcp", "…, 70:80/tcp at 127.0.0.1");
    assert_eq!(changed_fields(&old, &new), [expected]);
}

#[test]
fn a_large_deployment_is_stored_in_part_and_marked_as_cut() {
    let fields = changed_fields(&edited(|it| it.task.limits.memory_bytes = Some(64 << 20)), &spec("web"));
    let change = StackChange::new(ChangeAction::Update, ObjectKind::Service, "web".to_owned());
    let changes = stored_changes(&vec![StackChange { fields, ..change }; 1_000]);
    assert!(changes.len() < 100);
    let text = StackRevision { changes, ..StackRevision::default() }.description();
    assert!(text.starts_with("web: limit-memory 64 MiB -> none; web: "), "{text}");
    assert!(text.ends_with('…') && text.len() <= MAX_CHANGE_BYTES, "{text}");
}
