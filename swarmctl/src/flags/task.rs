//! The flags that set one value, and mean the same on creation and on update.

use std::time::Duration;

use clap::{Args, ValueEnum};
use swarm_proto::v1;

use super::health::HealthFlags;
use super::mode;
use crate::parse;

#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum Condition {
    Any,
    OnFailure,
    None,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum Action {
    Pause,
    Continue,
    Rollback,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum Order {
    StopFirst,
    StartFirst,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum OnNodeLoss {
    /// A new task starts elsewhere at once
    Replace,
    /// The task goes on with its data when its node is back; nothing starts elsewhere
    Wait,
    /// Its data is on storage that the nodes share: a new task starts elsewhere once the old one cannot write any more
    Fence,
    /// As fence, with the newest warm copy of its volume: see volume create --warm-copy
    Warm,
}

#[derive(Debug, Default, Args)]
pub struct TaskFlags {
    /// Number of tasks; of a job, how many have to end well
    #[arg(long)]
    pub replicas: Option<u32>,
    /// Most tasks of a job at the same time (0: all)
    #[arg(long, value_name = "N")]
    pub max_concurrent: Option<u32>,
    /// Most tasks per node (0: no limit)
    #[arg(long, value_name = "N")]
    replicas_max_per_node: Option<u32>,
    /// Most CPUs, as 0.5
    #[arg(long, value_parser = parse::cpus, value_name = "CPUS")]
    limit_cpu: Option<u64>,
    /// Most memory, as 512m
    #[arg(long, value_parser = parse::bytes, value_name = "BYTES")]
    limit_memory: Option<u64>,
    /// Most processes and threads (0: the default, 4096)
    #[arg(long, value_name = "N")]
    limit_pids: Option<u64>,
    /// Most that is written to the container's own file system, as 2g (volumes do not count; 0: no limit)
    #[arg(long, value_parser = parse::bytes, value_name = "BYTES")]
    limit_disk: Option<u64>,
    /// CPUs set aside on the node
    #[arg(long, value_parser = parse::cpus, value_name = "CPUS")]
    reserve_cpu: Option<u64>,
    /// Memory set aside on the node
    #[arg(long, value_parser = parse::bytes, value_name = "BYTES")]
    reserve_memory: Option<u64>,
    /// When a task that ended is replaced [default: any]
    #[arg(long, value_enum)]
    pub restart_condition: Option<Condition>,
    /// Base of the back-off between restarts [default: 5s]
    #[arg(long, value_parser = parse::duration, value_name = "DURATION")]
    restart_delay: Option<Duration>,
    /// Restarts before giving up (0: no limit)
    #[arg(long, value_name = "N")]
    restart_max_attempts: Option<u64>,
    /// Time in which attempts are counted
    #[arg(long, value_parser = parse::duration, value_name = "DURATION")]
    restart_window: Option<Duration>,
    /// Run time after which the restart delay is reset and exit code 0 is no failure, e.g. 10s [default: 10m]
    #[arg(long, value_name = "DURATION", value_parser = parse::duration)]
    restart_backoff_reset: Option<Duration>,
    /// What becomes of a task whose node is lost [default: wait with a writable volume or bind mount, else replace]
    #[arg(long, value_enum)]
    on_node_loss: Option<OnNodeLoss>,
    /// Tasks updated at the same time (0: all) [default: 1]
    #[arg(long, value_name = "N")]
    update_parallelism: Option<u64>,
    /// Pause between updates
    #[arg(long, value_parser = parse::duration, value_name = "DURATION")]
    update_delay: Option<Duration>,
    /// What a failed update does [default: rollback]
    #[arg(long, value_enum)]
    update_failure_action: Option<Action>,
    /// How long a new task is watched [default: 5s]
    #[arg(long, value_parser = parse::duration, value_name = "DURATION")]
    update_monitor: Option<Duration>,
    /// Share of failures that is tolerated, 0 to 1
    #[arg(long, value_name = "RATIO")]
    update_max_failure_ratio: Option<f64>,
    /// [default: start-first, unless the service has a volume, a host port or a limit of replicas per node]
    #[arg(long, value_enum)]
    update_order: Option<Order>,
    /// Tasks rolled back at the same time (0: all) [default: 1]
    #[arg(long, value_name = "N")]
    rollback_parallelism: Option<u64>,
    #[arg(long, value_parser = parse::duration, value_name = "DURATION")]
    rollback_delay: Option<Duration>,
    /// What a failed rollback does [default: pause]
    #[arg(long, value_enum)]
    rollback_failure_action: Option<Action>,
    #[arg(long, value_parser = parse::duration, value_name = "DURATION")]
    rollback_monitor: Option<Duration>,
    #[arg(long, value_name = "RATIO")]
    rollback_max_failure_ratio: Option<f64>,
    #[arg(long, value_enum)]
    rollback_order: Option<Order>,
    /// Do not ask the registry for the image's digest
    #[arg(long)]
    pub no_resolve_image: bool,
    #[command(flatten)]
    health: HealthFlags,
}

impl TaskFlags {
    pub fn apply(&self, spec: &mut v1::ServiceSpec) {
        self.replicas.into_iter().for_each(|replicas| mode::scale(spec, replicas));
        self.max_concurrent.into_iter().for_each(|most| mode::limit_concurrency(spec, most));
        set(
            &mut spec.on_node_loss,
            self.on_node_loss.map(|what| match what {
                OnNodeLoss::Replace => v1::OnNodeLoss::Replace as i32,
                OnNodeLoss::Wait => v1::OnNodeLoss::Wait as i32,
                OnNodeLoss::Fence => v1::OnNodeLoss::Fence as i32,
                OnNodeLoss::Warm => v1::OnNodeLoss::Warm as i32,
            }),
        );
        self.apply_update(spec.update.get_or_insert_default());
        // A policy that nothing sets stays absent, so that the managers' default holds.
        let mut rollback = spec.rollback.unwrap_or_default();
        self.apply_rollback(&mut rollback);
        if spec.rollback.is_some() || rollback != v1::UpdatePolicy::default() {
            spec.rollback = Some(rollback);
        }
        let task = spec.task.get_or_insert_default();
        self.apply_resources(task);
        self.apply_restart(task.restart.get_or_insert_default());
        set(&mut task.placement.get_or_insert_default().max_replicas_per_node, self.replicas_max_per_node);
        self.health.apply(task.container.get_or_insert_default());
    }

    fn apply_resources(&self, task: &mut v1::TaskSpec) {
        let limits = task.limits.get_or_insert_default();
        set(&mut limits.cpu_nanos, self.limit_cpu);
        set(&mut limits.memory_bytes, self.limit_memory);
        set(&mut limits.pids, self.limit_pids);
        set(&mut limits.disk_bytes, self.limit_disk);
        let reservations = task.reservations.get_or_insert_default();
        set(&mut reservations.cpu_nanos, self.reserve_cpu);
        set(&mut reservations.memory_bytes, self.reserve_memory);
    }

    fn apply_restart(&self, restart: &mut v1::RestartPolicy) {
        use v1::restart_policy::Condition as Wire;
        set(
            &mut restart.condition,
            self.restart_condition.map(|condition| match condition {
                Condition::Any => Wire::Any as i32,
                Condition::OnFailure => Wire::OnFailure as i32,
                Condition::None => Wire::None as i32,
            }),
        );
        set_some(&mut restart.delay_micros, self.restart_delay.map(micros));
        set(&mut restart.max_attempts, self.restart_max_attempts);
        set(&mut restart.window_micros, self.restart_window.map(micros));
        set(&mut restart.backoff_reset_micros, self.restart_backoff_reset.map(micros));
    }

    fn apply_update(&self, policy: &mut v1::UpdatePolicy) {
        set_some(&mut policy.parallelism, self.update_parallelism);
        set(&mut policy.delay_micros, self.update_delay.map(micros));
        set(&mut policy.failure_action, self.update_failure_action.map(action));
        set_some(&mut policy.monitor_micros, self.update_monitor.map(micros));
        set(&mut policy.max_failure_ratio, self.update_max_failure_ratio);
        set(&mut policy.order, self.update_order.map(order));
    }

    fn apply_rollback(&self, policy: &mut v1::UpdatePolicy) {
        set_some(&mut policy.parallelism, self.rollback_parallelism);
        set(&mut policy.delay_micros, self.rollback_delay.map(micros));
        set(&mut policy.failure_action, self.rollback_failure_action.map(action));
        set_some(&mut policy.monitor_micros, self.rollback_monitor.map(micros));
        set(&mut policy.max_failure_ratio, self.rollback_max_failure_ratio);
        set(&mut policy.order, self.rollback_order.map(order));
    }
}

fn set<T>(field: &mut T, value: Option<T>) {
    if let Some(value) = value {
        *field = value;
    }
}

fn set_some<T>(field: &mut Option<T>, value: Option<T>) {
    if value.is_some() {
        *field = value;
    }
}

pub(super) fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

fn action(action: Action) -> i32 {
    use v1::update_policy::FailureAction;
    match action {
        Action::Pause => FailureAction::Pause as i32,
        Action::Continue => FailureAction::Continue as i32,
        Action::Rollback => FailureAction::Rollback as i32,
    }
}

fn order(order: Order) -> i32 {
    match order {
        Order::StopFirst => v1::update_policy::Order::StopFirst as i32,
        Order::StartFirst => v1::update_policy::Order::StartFirst as i32,
    }
}
