//! Checks that a running manager reports the values that the script `record` in the recording of format 0 passed.

use std::time::Duration;

use swarm_manager::engine::Engine;
use swarm_manager_core::api::{GetNode, GetSecrets, GetService, ListOperators};
use swarm_model::{
    FailureAction, MountKind, OperatorRole, PortMode, Protocol, RestartCondition, ServiceMode, ServiceSpec,
    UpdateOrder,
};

pub async fn check(engine: &Engine) {
    assert_eq!(engine.query(GetSecrets).await.unwrap().certificate_life, Duration::from_hours(240));
    assert_eq!(engine.query(GetNode("node-2".to_owned())).await.unwrap().node.spec.labels["zone"], "east");
    let operators = engine.query(ListOperators).await.unwrap();
    let operator = operators.iter().find(|operator| operator.name == "operator").unwrap();
    assert!(operator.role == OperatorRole::Deployer && operator.registration.is_some());
    // Objects named "before-…" are in the checkpoint; those named "after-…" are in the log only.
    for (prefix, number) in [("before", 11), ("after", 12)] {
        let service = engine.query(GetService(format!("{prefix}-options"))).await.unwrap().service;
        assert_eq!(service.revisions[&1].task.container.env, ["A=1"]);
        check_service(&service.spec, number);
        check_container(&service.spec, prefix);
        assert!(engine.query(GetService(format!("{prefix}-removed"))).await.is_err());
    }
}

fn check_service(spec: &ServiceSpec, number: u16) {
    assert_eq!((spec.mode, &*spec.labels["kind"]), (ServiceMode::Replicated { replicas: 2 }, "service"));
    let ports: Vec<_> = spec.ports.iter().map(|it| (it.protocol, it.mode, it.target, it.published)).collect();
    let expected = [
        (Protocol::Tcp, PortMode::Ingress, 80, Some(number * 1000 + 80)),
        (Protocol::Udp, PortMode::Host, 53, Some(number * 1000 + 53)),
    ];
    assert_eq!(ports, expected);
    let policies = [&spec.update, &spec.rollback].map(|it| {
        let seconds = [it.delay, it.monitor].map(|time| time.as_secs());
        (it.parallelism, seconds, it.failure_action, it.max_failure_ratio_millionths, it.order)
    });
    let expected = [
        (2, [3, 4], FailureAction::Rollback, 250_000, Some(UpdateOrder::StartFirst)),
        (3, [5, 6], FailureAction::Continue, 500_000, Some(UpdateOrder::StopFirst)),
    ];
    assert_eq!(policies, expected);

    let (task, restart) = (&spec.task, &spec.task.restart);
    let limits = (task.limits.cpu_nanos, task.limits.memory_bytes, task.limits.pids);
    assert_eq!(limits, (Some(1_500_000_000), Some(64 << 20), Some(50)));
    assert_eq!((task.reservations.cpu_nanos, task.reservations.memory_bytes), (250_000_000, 32 << 20));
    assert_eq!(
        (restart.condition, restart.delay.as_secs(), restart.max_attempts, restart.window.as_secs()),
        (RestartCondition::OnFailure, 7, 4, 90)
    );
    let constraints: Vec<String> = task.placement.constraints.iter().map(ToString::to_string).collect();
    assert_eq!(constraints.concat().replace(' ', ""), "node.labels.never==trueengine.labels.disk!=slow");
    assert_eq!(task.placement.max_replicas_per_node, Some(1));
}

fn check_container(spec: &ServiceSpec, prefix: &str) {
    let it = &spec.task.container;
    let lists = [&it.entrypoint, &it.args, &it.env, &it.groups, &it.cap_add, &it.cap_drop];
    assert_eq!(lists.map(|list| list.join(" ")), ["/entry", "argument", "A=1 B=2", "44", "NET_RAW", "CHOWN"]);
    let texts = [&it.workdir, &it.user, &it.hostname, &it.stop_signal].map(|text| text.as_deref().unwrap());
    assert_eq!(texts, ["/work", "1000:1001", "h{{.Task.Slot}}", "USR1"]);
    assert!(it.read_only && it.init && it.stop_grace_period == Duration::from_secs(21));
    assert_eq!((&*it.labels["tier"], &*it.sysctls["net.core.somaxconn"]), ("back", "77"));
    assert_eq!((it.ulimits[0].soft, it.ulimits[0].hard), (99, 100));
    assert_eq!(it.hosts, [("db".to_owned(), "192.0.2.9".to_owned())]);
    let mounts: Vec<_> = it.mounts.iter().map(|it| (&*it.target, it.kind.clone(), it.read_only)).collect();
    let expected = [
        ("/volume", MountKind::volume(format!("{prefix}-volume")), false),
        ("/bind", MountKind::bind("/srv".into()), true),
        ("/tmpfs", MountKind::tmpfs(Some(1 << 20), None), false),
    ];
    assert_eq!(mounts, expected);
}
