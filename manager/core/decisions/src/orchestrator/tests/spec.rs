//! Builds service specs from text such as `replicas=3 image=v2 parallelism=2 order=stop-first`.

use std::time::Duration;

use swarm_model::{
    FailureAction, Mount, MountKind, OnNodeLoss, PortMode, PortSpec, RestartCondition, ServiceMode,
    ServiceSpec, UpdateOrder, UpdatePolicy,
};

use swarm_fixtures::{ingress_port, spec};

pub fn default_spec(name: &str) -> ServiceSpec {
    let mut spec = spec(name);
    set(&mut spec, "image=v1");
    spec
}

pub fn set(spec: &mut ServiceSpec, word: &str) {
    let (key, value) = word.split_once('=').unwrap_or((word, ""));
    if let Some(key) = key.strip_prefix("rollback.") {
        return set_policy(&mut spec.rollback, key, value);
    }
    let restart = &mut spec.task.restart;
    match key {
        "mode" => spec.mode = ServiceMode::Global,
        "replicas" => spec.mode = ServiceMode::Replicated { replicas: value.parse().unwrap() },
        "image" => spec.task.container.image.name = value.to_owned(),
        "force" => spec.task.force_update += 1,
        "memory" => spec.task.limits.memory_bytes = Some(value.parse::<u64>().unwrap() << 20),
        "platform" => spec.task.placement.max_replicas_per_node = Some(value.parse().unwrap()),
        "volume" => spec.task.container.mounts.push(Mount {
            kind: MountKind::volume(value.to_owned()),
            target: "/data".to_owned(),
            read_only: false,
        }),
        "node-loss" => {
            spec.on_node_loss = Some(match value {
                "replace" => OnNodeLoss::Replace,
                "wait" => OnNodeLoss::Wait,
                "fence" => OnNodeLoss::Fence,
                other => panic!("on node loss: {other}"),
            });
        }
        "host-port" => {
            spec.ports.push(PortSpec { mode: PortMode::Host, ..ingress_port(value.parse().unwrap()) })
        }
        "restart" => {
            restart.condition = match value {
                "any" => RestartCondition::Any,
                "on-failure" => RestartCondition::OnFailure,
                "none" => RestartCondition::None,
                other => panic!("restart condition {other}"),
            }
        }
        "restart-delay" => restart.delay = parse_duration(value),
        "max-attempts" => restart.max_attempts = value.parse().unwrap(),
        "window" => restart.window = parse_duration(value),
        key => set_policy(&mut spec.update, key, value),
    }
}

fn set_policy(policy: &mut UpdatePolicy, key: &str, value: &str) {
    match key {
        "parallelism" => policy.parallelism = value.parse().unwrap(),
        "delay" => policy.delay = parse_duration(value),
        "monitor" => policy.monitor = parse_duration(value),
        "max-failures" => {
            let percent: u32 = value.strip_suffix('%').unwrap().parse().unwrap();
            policy.max_failure_ratio_millionths = percent * 10_000;
        }
        "action" => {
            policy.failure_action = match value {
                "pause" => FailureAction::Pause,
                "continue" => FailureAction::Continue,
                "rollback" => FailureAction::Rollback,
                other => panic!("failure action {other}"),
            }
        }
        "order" => {
            policy.order = match value {
                "stop-first" => Some(UpdateOrder::StopFirst),
                "start-first" => Some(UpdateOrder::StartFirst),
                other => panic!("order {other}"),
            }
        }
        other => panic!("no part of a spec is called {other}"),
    }
}

pub fn parse_duration(text: &str) -> Duration {
    let split = text.find(|c: char| c.is_alphabetic()).expect("a duration has a unit");
    let number: u64 = text[..split].parse().unwrap();
    Duration::from_millis(match &text[split..] {
        "ms" => number,
        "s" => number * 1_000,
        "m" => number * 60_000,
        "h" => number * 3_600_000,
        unit => panic!("unit {unit}"),
    })
}
