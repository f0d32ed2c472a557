//! Tests `x-swarm.autoscale` and `x-swarm.canary`.

use swarm_compose::cluster::{LocalPathKind, Stack};
use swarm_compose::open;

use crate::cases::{MemoryFiles, request};

/// Translates a service with `policy`, which starts at line 6, column 7. `keys` is one more line of the service.
fn stack(policy: &str, keys: &str) -> Result<Stack, String> {
    let text = format!(
        "services:\n  web:\n    image: web\n    x-swarm:\n      routes: ['a.test:80']\n      {policy}\n    {keys}\n"
    );
    let files = MemoryFiles([("/app/compose.yaml".to_owned(), text)].into());
    let project = open(&request(), &files).unwrap();
    Stack::new(&project, &|_: &str, _: bool| LocalPathKind::Missing).map_err(|error| error.to_string())
}

#[test]
fn the_count_starts_at_min_unless_replicas_is_set() {
    let policy = "autoscale: {min: 2, max: '${MAX:-9}', cpu: 0.5, concurrency: 50, scale_down_after: 1m}";
    for (keys, replicas) in [("", 2), ("deploy: {replicas: 4}", 4)] {
        let stack = stack(policy, keys).unwrap();
        let spec = &stack.services["web"].spec;
        assert_eq!(
            spec.autoscale.unwrap().to_string(),
            "min=2,max=9,cpu=0.5,concurrency=50,scale-down-after=60s"
        );
        assert_eq!(spec.mode.slot_count(), Some(replicas));
    }
}

#[test]
fn sleep_is_a_period_or_a_mapping() {
    for (policy, expected) in
        [("sleep: 15m", "900s"), ("sleep: {after: 72h, whole_stack: true}", "259200s, whole stack")]
    {
        assert_eq!(stack(policy, "").unwrap().services["web"].spec.sleep.unwrap().to_string(), expected);
    }
}

#[test]
fn a_canary_has_defaults() {
    for (policy, expected) in [
        ("canary: {}", "steps=5:25:50,interval=60s,promote=auto"),
        (
            "canary: {steps: [10, 60], interval: 5s, promote: manual}",
            "steps=10:60,interval=5s,promote=manual",
        ),
    ] {
        let stack = stack(policy, "scale: 2").unwrap();
        assert_eq!(stack.services["web"].spec.canary.as_ref().unwrap().to_string(), expected);
    }
}

#[test]
fn a_pre_start_job_has_no_policies() {
    let policies = "autoscale: {min: 2, max: 3, cpu: 1}\n      canary: {}";
    let stack = stack(policies, "pre_start: [{command: [migrate]}]").unwrap();
    let job = &stack.services["web-pre-start-1"].spec;
    assert!(job.autoscale.is_none() && job.canary.is_none());
}

#[test]
fn an_autoscaled_service_is_not_a_single_container() {
    let mut stack = stack("autoscale: {max: 3, cpu: 1}", "").unwrap();
    stack.apply_container_defaults();
    assert!(!stack.services["web"].spec.task.container.keep_unhealthy);
}

#[test]
fn errors_name_the_line_and_key() {
    for (policy, column, expected) in [
        ("autoscale: {min: 0}", 19, "autoscale.min is invalid: the autoscaler keeps at least one replica"),
        ("autoscale: {idle: 5m}", 19, "autoscale.idle is invalid: the autoscaler keeps at least one replica"),
        ("idle: 5m", 7, "idle is invalid: the autoscaler keeps at least one replica"),
        ("autoscale: {cpu: 1}", 7, "autoscale has no max"),
        ("autoscale: {max: 2}", 7, "autoscale is invalid: needs a target: cpu, concurrency or both"),
        ("canary: {step: 5}", 16, "canary.step is an unknown key"),
        ("sleep: 0s", 7, "sleep has the invalid value \"0s\""),
        ("sleep: {whole_stack: true}", 7, "sleep has no after"),
        ("sleep: {after: 1m, all: true}", 26, "sleep.all is an unknown key"),
        ("canary: {steps: [9, 5]}", 27, "canary.steps has the invalid value \"5\""),
        ("canary: {interval: 0s}", 16, "canary.interval has the invalid value \"0s\""),
        ("canary: {}", 7, "canary is invalid: needs at least two replicas, one for each version"),
    ] {
        let expected = format!("compose.yaml:6:{column}: services.web.x-swarm.{expected}");
        assert_eq!(stack(policy, "").unwrap_err(), expected);
    }
}
