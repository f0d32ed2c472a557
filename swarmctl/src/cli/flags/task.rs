//! The single-value flags that mean the same on `service create` and `service update`.

use std::time::Duration;

use clap::{Args, ValueEnum};
use swarm_proto::v1;

use super::health::HealthFlags;
use super::mode;
use crate::cli::parse;

#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum RestartConditionArg {
    Any,
    OnFailure,
    None,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum FailureActionArg {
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
    /// Start a new task on another node immediately
    Replace,
    /// Wait for the node to return with its data
    Wait,
    /// For shared storage: start a new task on another node once the old task can no longer write
    Fence,
    /// Like fence, with the newest warm copy of the volume; see volume create --warm-copy
    Warm,
}

#[derive(Debug, Default, Args)]
pub struct TaskFlags {
    /// Number of tasks; for a job, the number of tasks that must succeed
    #[arg(long)]
    pub replicas: Option<u32>,
    /// Maximum number of a job's tasks that run at once (0: no limit)
    #[arg(long, value_name = "N")]
    pub max_concurrent: Option<u32>,
    /// Maximum number of tasks per node (0: no limit)
    #[arg(long, value_name = "N")]
    replicas_max_per_node: Option<u32>,
    /// CPU limit, e.g. 0.5
    #[arg(long, value_parser = parse::cpus, value_name = "CPUS")]
    limit_cpu: Option<u64>,
    /// Memory limit, e.g. 512m
    #[arg(long, value_parser = parse::bytes, value_name = "BYTES")]
    limit_memory: Option<u64>,
    /// Limit of processes and threads (0: the default, 4096)
    #[arg(long, value_name = "N")]
    limit_pids: Option<u64>,
    /// Size limit of the container's writable layer, e.g. 2g; named volumes do not count (0: no limit)
    #[arg(long, value_parser = parse::bytes, value_name = "BYTES")]
    limit_disk: Option<u64>,
    /// CPUs to reserve on the node, e.g. 0.5
    #[arg(long, value_parser = parse::cpus, value_name = "CPUS")]
    reserve_cpu: Option<u64>,
    /// Memory to reserve on the node, e.g. 512m
    #[arg(long, value_parser = parse::bytes, value_name = "BYTES")]
    reserve_memory: Option<u64>,
    /// When to restart a task that has exited [default: any]
    #[arg(long, value_enum)]
    pub restart_condition: Option<RestartConditionArg>,
    /// Initial delay of the restart backoff [default: 5s]
    #[arg(long, value_parser = parse::duration, value_name = "DURATION")]
    restart_delay: Option<Duration>,
    /// Maximum number of restarts (0: no limit)
    #[arg(long, value_name = "N")]
    restart_max_attempts: Option<u64>,
    /// Time window in which restarts count towards the maximum
    #[arg(long, value_parser = parse::duration, value_name = "DURATION")]
    restart_window: Option<Duration>,
    /// Time a task must run before the restart delay is reset and an exit with code 0 is no longer reported as a failure, e.g. 10s [default: 10m]
    #[arg(long, value_name = "DURATION", value_parser = parse::duration)]
    restart_backoff_reset: Option<Duration>,
    /// Action when a task's node is down: replace the task at once, wait for the node, fence (replace the task once it can no longer write), or warm (like fence, using a standby copy of the volume) [default: fence with an NFS mount, wait with a writable volume or bind mount, otherwise replace]
    #[arg(long, value_enum)]
    on_node_loss: Option<OnNodeLoss>,
    /// Number of tasks to update at once (0: all) [default: 1]
    #[arg(long, value_name = "N")]
    update_parallelism: Option<u64>,
    /// Delay between batches of an update
    #[arg(long, value_parser = parse::duration, value_name = "DURATION")]
    update_delay: Option<Duration>,
    /// Action when an update fails [default: rollback]
    #[arg(long, value_enum)]
    update_failure_action: Option<FailureActionArg>,
    /// Time for which each new task is monitored for failure [default: 5s]
    #[arg(long, value_parser = parse::duration, value_name = "DURATION")]
    update_monitor: Option<Duration>,
    /// Fraction of tasks that may fail during an update, from 0 to 1
    #[arg(long, value_name = "RATIO")]
    update_max_failure_ratio: Option<f64>,
    /// Whether the new task starts before the old task stops [default: start-first, unless the service has a volume, a host port or a limit of replicas per node]
    #[arg(long, value_enum)]
    update_order: Option<Order>,
    /// Number of tasks to roll back at once (0: all) [default: 1]
    #[arg(long, value_name = "N")]
    rollback_parallelism: Option<u64>,
    /// Delay between batches of a rollback
    #[arg(long, value_parser = parse::duration, value_name = "DURATION")]
    rollback_delay: Option<Duration>,
    /// Action when a rollback fails [default: pause]
    #[arg(long, value_enum)]
    rollback_failure_action: Option<FailureActionArg>,
    /// Time for which each task is monitored for failure during a rollback
    #[arg(long, value_parser = parse::duration, value_name = "DURATION")]
    rollback_monitor: Option<Duration>,
    /// Fraction of tasks that may fail during a rollback, from 0 to 1
    #[arg(long, value_name = "RATIO")]
    rollback_max_failure_ratio: Option<f64>,
    /// Whether the old version starts before the new version stops
    #[arg(long, value_enum)]
    rollback_order: Option<Order>,
    /// Do not resolve the image tag to a digest at the registry
    #[arg(long)]
    pub no_resolve_image: bool,
    #[command(flatten)]
    health: HealthFlags,
}

impl TaskFlags {
    pub fn apply(&self, spec: &mut v1::ServiceSpec) {
        self.replicas.into_iter().for_each(|replicas| mode::scale(spec, replicas));
        self.max_concurrent.into_iter().for_each(|max| mode::limit_concurrency(spec, max));
        set_if_given(
            &mut spec.on_node_loss,
            self.on_node_loss.map(|policy| match policy {
                OnNodeLoss::Replace => v1::OnNodeLoss::Replace as i32,
                OnNodeLoss::Wait => v1::OnNodeLoss::Wait as i32,
                OnNodeLoss::Fence => v1::OnNodeLoss::Fence as i32,
                OnNodeLoss::Warm => v1::OnNodeLoss::Warm as i32,
            }),
        );
        self.apply_update(spec.update.get_or_insert_default());
        // Without rollback flags the policy stays absent, so that the managers' default applies.
        let mut rollback = spec.rollback.unwrap_or_default();
        self.apply_rollback(&mut rollback);
        if spec.rollback.is_some() || rollback != v1::UpdatePolicy::default() {
            spec.rollback = Some(rollback);
        }
        let task = spec.task.get_or_insert_default();
        self.apply_resources(task);
        self.apply_restart(task.restart.get_or_insert_default());
        set_if_given(
            &mut task.placement.get_or_insert_default().max_replicas_per_node,
            self.replicas_max_per_node,
        );
        self.health.apply(task.container.get_or_insert_default());
    }

    fn apply_resources(&self, task: &mut v1::TaskSpec) {
        let limits = task.limits.get_or_insert_default();
        set_if_given(&mut limits.cpu_nanos, self.limit_cpu);
        set_if_given(&mut limits.memory_bytes, self.limit_memory);
        set_if_given(&mut limits.pids, self.limit_pids);
        set_if_given(&mut limits.disk_bytes, self.limit_disk);
        let reservations = task.reservations.get_or_insert_default();
        set_if_given(&mut reservations.cpu_nanos, self.reserve_cpu);
        set_if_given(&mut reservations.memory_bytes, self.reserve_memory);
    }

    fn apply_restart(&self, restart: &mut v1::RestartPolicy) {
        use v1::restart_policy::Condition as Wire;
        set_if_given(
            &mut restart.condition,
            self.restart_condition.map(|condition| match condition {
                RestartConditionArg::Any => Wire::Any as i32,
                RestartConditionArg::OnFailure => Wire::OnFailure as i32,
                RestartConditionArg::None => Wire::None as i32,
            }),
        );
        set_optional(&mut restart.delay_micros, self.restart_delay.map(to_micros));
        set_if_given(&mut restart.max_attempts, self.restart_max_attempts);
        set_if_given(&mut restart.window_micros, self.restart_window.map(to_micros));
        set_if_given(&mut restart.backoff_reset_micros, self.restart_backoff_reset.map(to_micros));
    }

    fn apply_update(&self, policy: &mut v1::UpdatePolicy) {
        set_optional(&mut policy.parallelism, self.update_parallelism);
        set_if_given(&mut policy.delay_micros, self.update_delay.map(to_micros));
        set_if_given(&mut policy.failure_action, self.update_failure_action.map(action_to_proto));
        set_optional(&mut policy.monitor_micros, self.update_monitor.map(to_micros));
        set_if_given(&mut policy.max_failure_ratio, self.update_max_failure_ratio);
        set_if_given(&mut policy.order, self.update_order.map(order_to_proto));
    }

    fn apply_rollback(&self, policy: &mut v1::UpdatePolicy) {
        set_optional(&mut policy.parallelism, self.rollback_parallelism);
        set_if_given(&mut policy.delay_micros, self.rollback_delay.map(to_micros));
        set_if_given(&mut policy.failure_action, self.rollback_failure_action.map(action_to_proto));
        set_optional(&mut policy.monitor_micros, self.rollback_monitor.map(to_micros));
        set_if_given(&mut policy.max_failure_ratio, self.rollback_max_failure_ratio);
        set_if_given(&mut policy.order, self.rollback_order.map(order_to_proto));
    }
}

fn set_if_given<T>(field: &mut T, value: Option<T>) {
    if let Some(value) = value {
        *field = value;
    }
}

fn set_optional<T>(field: &mut Option<T>, value: Option<T>) {
    if value.is_some() {
        *field = value;
    }
}

pub(super) fn to_micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

fn action_to_proto(action: FailureActionArg) -> i32 {
    use v1::update_policy::FailureAction;
    match action {
        FailureActionArg::Pause => FailureAction::Pause as i32,
        FailureActionArg::Continue => FailureAction::Continue as i32,
        FailureActionArg::Rollback => FailureAction::Rollback as i32,
    }
}

fn order_to_proto(order: Order) -> i32 {
    match order {
        Order::StopFirst => v1::update_policy::Order::StopFirst as i32,
        Order::StartFirst => v1::update_policy::Order::StartFirst as i32,
    }
}
