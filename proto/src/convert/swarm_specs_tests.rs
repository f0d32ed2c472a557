//! Tests that every kind of spec with which Docker Swarm runs tasks is accepted.

use swarm_model as model;

use crate::v1 as wire;
use crate::v1::service_mode::{Global, GlobalJob, Mode};

type Change = fn(&mut wire::ServiceSpec);

fn task(spec: &mut wire::ServiceSpec) -> &mut wire::TaskSpec {
    spec.task.get_or_insert_default()
}

fn container(spec: &mut wire::ServiceSpec) -> &mut wire::ContainerSpec {
    task(spec).container.get_or_insert_default()
}

fn convert(change: impl FnOnce(&mut wire::ServiceSpec)) -> Result<model::ServiceSpec, String> {
    let mut spec = wire::ServiceSpec { name: "web".to_owned(), ..Default::default() };
    container(&mut spec).image = Some(wire::ImageRef { name: "web".to_owned(), ..Default::default() });
    change(&mut spec);
    model::ServiceSpec::try_from(spec).map_err(|error| swarm_errors::chain(&error))
}

fn host_port(published: u32) -> wire::PortSpec {
    wire::PortSpec { target: 80, published, mode: wire::port_spec::Mode::Host.into(), ..Default::default() }
}

fn job_that_always_restarts(spec: &mut wire::ServiceSpec) {
    spec.mode = Some(wire::ServiceMode { mode: Some(Mode::GlobalJob(GlobalJob {})) });
    task(spec).restart.get_or_insert_default().set_condition(wire::restart_policy::Condition::Any);
}

fn unclean_secret(spec: &mut wire::ServiceSpec) {
    let (kind, source, target) = (wire::FileKind::Secret.into(), "key".to_owned(), "./a//b".to_owned());
    container(spec).files =
        vec![wire::FileUse { kind, source, target, mode: Some(777), ..Default::default() }];
}

/// Each change, and the start of its warning, if any.
#[rustfmt::skip]
const ACCEPTED: &[(Change, &str)] = &[
    (|it| {
        it.mode = Some(wire::ServiceMode { mode: Some(Mode::Global(Global {})) });
        task(it).placement.get_or_insert_default().max_replicas_per_node = 1;
    }, "--replicas-max-per-node has no effect"),
    (|it| task(it).placement.get_or_insert_default().preferences = vec!["spread=node.hostname".into()],
        "--placement-pref spread=node.hostname has no effect"),
    (|it| task(it).placement.get_or_insert_default().preferences = vec!["spread=com.example.zone".into()],
        "--placement-pref spread=com.example.zone has no effect"),
    (|it| it.rollback.get_or_insert_default().set_failure_action(wire::update_policy::FailureAction::Rollback),
        "--rollback-failure-action rollback has no effect"),
    (|it| {
        task(it).limits.get_or_insert_default().memory_bytes = 8 << 20;
        task(it).reservations.get_or_insert_default().memory_bytes = 16 << 20;
    }, "--reserve-memory exceeds"),
    (|it| {
        task(it).limits.get_or_insert_default().cpu_nanos = 1 << 20;
        task(it).reservations.get_or_insert_default().cpu_nanos = 1 << 30;
    }, "--reserve-cpu exceeds"),
    (|it| { container(it).host_network = true; it.ports = vec![host_port(80)] }, "--publish has no effect"),
    (|it| container(it).dns = vec!["192.0.2.1".into(); 4], "--dns has more than three"),
    (|it| container(it).networks = vec![wire::NetworkUse { name: "back".into(), aliases: vec!["*.test".into()] }],
        "network alias \"*.test\""),
    (|it| it.ports = vec![host_port(0), host_port(0)], ""),
    (|it| container(it).health.get_or_insert_default().interval_micros = 9_999 * 3_600_000_000, ""),
    (|it| {
        let form = Some(wire::command::Form::Shell(String::new()));
        let test = wire::health_check::Test::Command(wire::Command { form });
        container(it).health.get_or_insert_default().test = Some(test);
    }, ""),
    (|it| {
        let kind = Some(wire::mount::Kind::Tmpfs(wire::mount::Tmpfs { size_bytes: 0, mode: Some(1 << 20), ..Default::default() }));
        container(it).mounts = vec![wire::Mount { target: "/t".into(), kind, ..Default::default() }];
    }, ""),
    (job_that_always_restarts, ""),
    (unclean_secret, ""),
];

#[test]
fn specs_that_run_in_docker_swarm_are_accepted_with_a_warning_if_a_setting_has_no_effect() {
    for (row, (change, warning)) in ACCEPTED.iter().enumerate() {
        let spec = convert(change).unwrap_or_else(|error| panic!("row {row}: {error}"));
        let warnings = spec.ineffective_settings();
        assert_eq!(warnings.len(), usize::from(!warning.is_empty()), "row {row}: {warnings:?}");
        assert!(warnings.concat().starts_with(warning), "row {row}: {warnings:?}");
        assert_eq!(convert(|it| *it = (&spec).into()), Ok(spec), "row {row}");
    }
}

#[test]
fn values_are_stored_as_docker_swarm_applies_them() {
    let job = convert(job_that_always_restarts).unwrap();
    assert_eq!(job.task.restart.condition, model::RestartCondition::OnFailure);
    let path = "/run/secrets/a/b".to_owned();
    assert_eq!(
        convert(unclean_secret).unwrap().task.container.files[0].target,
        model::FileTarget::Path { path, uid: 0, gid: 0, mode: 0o411, writable: false }
    );
}

#[test]
fn literal_text_is_not_validated_as_a_template_and_is_stored_only_if_needed() {
    let with = |variable: &str, literal_text| {
        let spec = convert(|it| {
            container(it).env = vec![variable.to_owned()];
            container(it).literal_text = literal_text;
        });
        spec.map(|spec| spec.task.container.literal_text).ok()
    };
    assert_eq!(with("A={{ user.name }}", false), None);
    assert_eq!(with("A={{ user.name }}", true), Some(true));
    assert_eq!(with("A=1", true), Some(false));
}
