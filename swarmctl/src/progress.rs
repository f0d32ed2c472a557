//! Shows the live progress of services towards a goal, based on the managers' watch stream.
//!
//! Both the display and the decision that a command has succeeded or failed are functions of [`ServiceProgress`].

mod canary;
mod convergence;
mod draw;
mod outages;
pub mod published_ports;
mod readiness;
pub mod route_auth;
pub mod route_urls;
mod task_status;

use std::ops::Range;
use std::pin::Pin;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt, StreamExt};
use swarm_client::watch::{Watch, WatchOptions};
use swarm_model::ReadinessPolicy;
use swarm_proto::v1;
use swarm_proto::v1::watch_event::Event;
use tokio::time::Interval;
use tokio_stream::StreamMap;

use crate::cli::WaitArgs;
use crate::connection::client::Client;
use crate::connection::wait_until::WaitUntil;
use crate::display::interrupt::wait_for_ctrl_c;
use crate::failure::{Failure, FailureCode, Result};
use convergence::GoalStatus;
pub use convergence::{Goal, ServiceProgress};
use draw::ProgressDisplay;
pub use draw::{LiveArea, can_redraw, max_progress_lines};
pub use outages::{check_running, warn_of_port_conflicts};
pub use readiness::{describe_closed_port, warn_of_waived_ports};
pub use task_status::{TASK_STATES, reason as task_reason, state_name as task_state, unhealthy_reason};

/// How often the progress is redrawn and checked for a stall.
const REDRAW_INTERVAL: Duration = Duration::from_millis(250);

/// More services are drawn only every [`REDRAW_INTERVAL`], because drawing all of them at each event takes quadratic time.
const MAX_INSTANTLY_DRAWN: usize = 20;

/// How long all tasks must run unchanged to count as started. A bad command usually fails within this time.
pub const SETTLE_TIME: Duration = Duration::from_millis(250);

/// Extra waiting time for a task to start, and for the rollback that follows a missed readiness deadline.
const DEADLINE_MARGIN: Duration = Duration::from_mins(1);

/// Waits until the service reaches the goal, or its canary update waits for traffic or an operator.
///
/// Fails on a timeout, a rollback or an unreachable goal. Ctrl-C stops the wait, but not the operation.
pub async fn wait(client: &Client, service: &v1::Service, goal: Goal, args: &WaitArgs) -> Result<()> {
    wait_until(client, service, goal, args, WaitUntil::Monitored).await
}

/// Like [`wait`], but [`WaitUntil::Ready`] skips the last monitor period if no new task has restarted.
pub async fn wait_until(
    client: &Client,
    service: &v1::Service,
    goal: Goal,
    args: &WaitArgs,
    until: WaitUntil,
) -> Result<()> {
    let name = service.name().to_owned();
    let subject = WaitSubject { details_command: next_command_hint(&name, goal), name };
    let mut watcher = ProgressWatcher::start(client, vec![service.clone()], goal, subject, args).await?;
    loop {
        watcher.next().await?;
        let progress = &watcher.services[0];
        if is_goal_reached(progress, goal)? {
            watcher.finish_with_warnings();
            return Ok(());
        }
        if until == WaitUntil::Ready && watcher.is_unchanged() && progress.is_ready_after(service) {
            watcher.finish_with_warnings();
            if goal == Goal::Updated && !args.quiet {
                let name = service.name().to_owned();
                eprintln!(
                    "the new tasks are still monitored for failures; check the result with: swarmctl explain service {name}"
                );
            }
            return Ok(());
        }
    }
}

/// Waits until the services have run unchanged for [`SETTLE_TIME`], or have passed their monitor period.
pub async fn wait_settled(client: &Client, services: Vec<v1::Service>, args: &WaitArgs) -> Result<()> {
    let goal = |service: &v1::Service| match service.update.as_ref().map(v1::UpdateStatus::state) {
        Some(v1::update_status::State::Updating) => Goal::Updated,
        Some(_) | None => Goal::Running,
    };
    let goals: Vec<Goal> = services.iter().map(goal).collect();
    let name = match &services[..] {
        [] => return Ok(()),
        [only] => only.name().to_owned(),
        _ => "a service".to_owned(),
    };
    let subject = WaitSubject { name, details_command: "swarmctl status".to_owned() };
    let mut watcher = ProgressWatcher::start(client, services, Goal::Running, subject, args).await?;
    loop {
        watcher.next().await?;
        let mut are_reached = true;
        for (progress, goal) in watcher.services.iter().zip(&goals) {
            are_reached &= is_goal_reached(progress, *goal)?;
        }
        if are_reached || watcher.has_settled() {
            watcher.finish();
            return Ok(());
        }
    }
}

/// Whether the goal is reached, or a canary awaits traffic or promotion. Fails if the goal is unreachable.
fn is_goal_reached(progress: &ServiceProgress, goal: Goal) -> Result<bool> {
    let name = progress.service.name().to_owned();
    match progress.goal_status(goal, Instant::now()) {
        GoalStatus::InProgress => Ok(!goal.stops_tasks() && canary::is_canary_waiting(progress)),
        GoalStatus::Reached => Ok(true),
        GoalStatus::RolledBack(message) => {
            let summary = format!("the update of {name} failed and was rolled back");
            Err(Failure::new(FailureCode::RolledBack, summary).cause(message))
        }
        GoalStatus::Failed(reason) => {
            Err(Failure::failed(format!("{name} failed to reach its desired state"))
                .cause(reason)
                .hint(next_command_hint(&name, goal)))
        }
    }
}

fn next_command_hint(name: &str, goal: Goal) -> String {
    match goal {
        Goal::Running => format!("swarmctl explain service {name}   or: swarmctl service logs {name}"),
        Goal::Updated => format!("swarmctl explain service {name}   or: swarmctl service rollback {name}"),
        Goal::Stopped => format!("swarmctl service ps {name}"),
        Goal::Removed => "swarmctl task ls".to_owned(),
    }
}

/// The name of the awaited object and a command that shows its details, both for error messages.
pub struct WaitSubject {
    pub name: String,
    pub details_command: String,
}

/// The changes of a watch, each with whether the watch is current afterwards.
type Changes = BoxStream<'static, (tonic::Result<Vec<Event>>, bool)>;

/// Watches services and draws their progress. The caller decides when to stop.
pub struct ProgressWatcher {
    goal: Goal,
    subject: WaitSubject,
    services: Vec<ServiceProgress>,
    /// The watches, keyed by the indices of their services in `services`.
    changes: StreamMap<Range<usize>, Changes>,
    /// The watches that are reconnecting.
    interrupted: Vec<Range<usize>>,
    display: ProgressDisplay,
    started_at: Instant,
    deadline: Instant,
    settle_time: Duration,
    redraw_ticks: Interval,
    ctrl_c: Pin<Box<dyn Future<Output = ()> + Send>>,
}

impl ProgressWatcher {
    pub async fn start(
        client: &Client,
        services: Vec<v1::Service>,
        goal: Goal,
        subject: WaitSubject,
        args: &WaitArgs,
    ) -> Result<Self> {
        let mut watcher = Self::new(services, goal, subject, args);
        let open = |it: &ServiceProgress| {
            let service_id = it.service.id.clone();
            Watch::open(client, WatchOptions { service_id, needs_each_change: true, ..Default::default() })
        };
        for (index, watch) in join_all(watcher.services.iter().map(open)).await.into_iter().enumerate() {
            match watch {
                Ok(watch) => watcher.add_watch(index..index + 1, watch)?,
                Err(status) => watcher.apply(index..index + 1, Err(status))?,
            }
        }
        Ok(watcher)
    }

    /// Follows the updates of some of the services that `watch` covers.
    pub fn of_updates(
        watch: Watch,
        services: Vec<v1::Service>,
        subject: WaitSubject,
        args: &WaitArgs,
    ) -> Result<Self> {
        let mut watcher = Self::new(services, Goal::Updated, subject, args);
        watcher.add_watch(0..watcher.services.len(), watch).map(|()| watcher)
    }

    fn new(services: Vec<v1::Service>, goal: Goal, subject: WaitSubject, args: &WaitArgs) -> Self {
        let started_at = Instant::now();
        // Without --timeout, wait past the readiness deadline, at which the managers decide the result.
        let deadline = services.iter().map(readiness::timeout).max().filter(|_| !goal.stops_tasks());
        let timeout = match deadline.filter(|_| args.timeout == ReadinessPolicy::DEFAULT_TIMEOUT) {
            Some(deadline) => args.timeout.max(deadline + DEADLINE_MARGIN),
            None => args.timeout,
        };
        Self {
            goal,
            subject,
            services: services.into_iter().map(ServiceProgress::new).collect(),
            changes: StreamMap::new(),
            interrupted: Vec::new(),
            display: ProgressDisplay::new(args.quiet),
            started_at,
            deadline: started_at + timeout,
            settle_time: SETTLE_TIME,
            redraw_ticks: tokio::time::interval(REDRAW_INTERVAL),
            ctrl_c: Box::pin(wait_for_ctrl_c()),
        }
    }

    pub fn set_settle_time(&mut self, time: Duration) {
        self.settle_time = time;
    }

    /// Waits for the next change or redraw, and until all watches are current. Fails on a timeout or Ctrl-C.
    pub async fn next(&mut self) -> Result<()> {
        loop {
            let settles_at = self.settles_at().filter(|at| *at > Instant::now());
            let mut draws = self.services.len() <= MAX_INSTANTLY_DRAWN;
            tokio::select! {
                Some((indices, (events, is_current))) = self.changes.next() => {
                    // The time without a watch must not count as monitored.
                    if self.interrupted.contains(&indices) {
                        for progress in &mut self.services[indices.clone()] {
                            progress.restart_timers(Instant::now());
                        }
                    }
                    self.interrupted.retain(|it| *it != indices);
                    self.interrupted.extend((events.is_ok() && !is_current).then(|| indices.clone()));
                    self.apply(indices, events)?;
                }
                _ = self.redraw_ticks.tick() => draws = true,
                () = tokio::time::sleep_until(settles_at.unwrap_or(self.deadline).into()), if settles_at.is_some() => {}
                () = tokio::time::sleep_until(self.deadline.into()) => return Err(self.timeout_failure()),
                () = &mut self.ctrl_c => {
                    let failure = Failure::failed("stopped watching; the operation continues in the background");
                    return Err(failure.hint(&self.subject.details_command));
                }
            }
            if self.interrupted.is_empty() {
                if draws {
                    self.draw();
                }
                return Ok(());
            }
        }
    }

    /// Applies the changes that have already arrived, e.g. after an outage of the network.
    pub fn catch_up(&mut self) {
        let until = Instant::now() + REDRAW_INTERVAL;
        while Instant::now() < until && matches!(self.next().now_or_never(), Some(Ok(()))) {}
    }

    fn draw(&mut self) {
        self.display.update(&self.services, self.goal, self.started_at.elapsed());
    }

    /// Whether all services are up and have not changed for the settle time.
    pub fn has_settled(&self) -> bool {
        self.is_unchanged() && self.services.iter().all(ServiceProgress::is_up)
    }

    fn is_unchanged(&self) -> bool {
        self.settles_at().is_none_or(|at| at <= Instant::now())
    }

    fn settles_at(&self) -> Option<Instant> {
        Some(self.services.iter().map(ServiceProgress::changed_at).max()? + self.settle_time)
    }

    /// Whether a service has rolled back since `time`, in microseconds by the managers' clock.
    pub fn has_rolled_back(&self, time: u64) -> bool {
        let mut updates = self.services.iter().filter_map(|progress| progress.service.update.as_ref());
        updates.any(|it| it.state() == v1::update_status::State::RollbackCompleted && it.started_at >= time)
    }

    /// Whether the services make no more progress until a canary update gets traffic or is promoted.
    pub fn is_canary_waiting(&self) -> bool {
        canary::is_rollout_waiting(&self.services, Instant::now())
    }

    /// Describes a new task that fails its health check but keeps running, if any service has one.
    pub fn unhealthy_task(&self) -> Option<String> {
        self.services.iter().find_map(ServiceProgress::unhealthy_task)
    }

    /// Returns the tasks of each service's current revision, including those that have ended.
    pub fn current_tasks(&self) -> impl Iterator<Item = &v1::Task> {
        self.services.iter().flat_map(|it| it.tasks().filter(|task| task.revision == it.service.revision))
    }

    /// Prints lines that stay above the progress display.
    pub fn print_notice(&mut self, notice: &str) {
        self.display.erase();
        eprintln!("{notice}");
    }

    fn add_watch(&mut self, indices: Range<usize>, watch: Watch) -> Result<()> {
        let ids = self.services[indices.clone()].iter().map(|it| &it.service.id);
        let mut events = watch.state_as_events();
        events
            .extend(ids.filter(|id| !watch.services.contains_key(*id)).cloned().map(Event::RemovedServiceId));
        let changes =
            stream::unfold(watch, |mut it| async { Some(((it.next().await, it.is_current()), it)) });
        self.changes.insert(indices.clone(), changes.boxed());
        self.apply(indices, Ok(events))
    }

    fn apply(&mut self, indices: Range<usize>, events: tonic::Result<Vec<Event>>) -> Result<()> {
        let (services, now) = (self.services[indices.clone()].iter_mut(), Instant::now());
        match events {
            Ok(events) => services.for_each(|it| events.iter().for_each(|event| it.apply(event, now))),
            // The service and its tasks were removed before the watch started.
            Err(status) if self.goal == Goal::Removed && status.code() == tonic::Code::NotFound => {
                services.for_each(ServiceProgress::mark_removed);
                self.changes.remove(&indices);
            }
            Err(status) => return Err(status.into()),
        }
        Ok(())
    }

    /// Ends the display, and prints a summary if only one service was watched.
    fn finish_with_warnings(self) {
        let tasks: Vec<v1::Task> = self.services.iter().flat_map(ServiceProgress::tasks).cloned().collect();
        self.finish();
        warn_of_waived_ports(&tasks);
    }

    pub fn finish(mut self) {
        if self.services.len() > MAX_INSTANTLY_DRAWN && self.interrupted.is_empty() {
            self.draw();
        }
        self.display.finish();
        if !self.goal.stops_tasks() && self.services.iter().any(canary::is_canary_waiting) {
            // The notice is printed even with --quiet, because the exit code does not show that the update is
            // unfinished.
            self.services
                .iter()
                .filter_map(canary::canary_wait_notice)
                .for_each(|notice| eprintln!("{notice}"));
            return;
        }
        let incomplete =
            self.services.iter().filter(|it| !self.goal.stops_tasks() && it.has_only_unplaced_left());
        incomplete
            .filter_map(ServiceProgress::stall_reason)
            .for_each(|reason| eprintln!("warning: {reason}"));
        if let [only] = &self.services[..] {
            self.display.print_summary(only, self.goal, self.started_at);
        }
    }

    fn timeout_failure(&self) -> Failure {
        let name = &self.subject.name;
        let failure = Failure::new(
            FailureCode::Timeout,
            format!("timed out waiting for {name}; the operation continues in the background"),
        );
        let failure = failure.hint(&self.subject.details_command);
        let canary = || self.services.iter().find_map(ServiceProgress::canary_message).map(str::to_owned);
        match self.services.iter().find_map(ServiceProgress::stall_reason).or_else(canary) {
            Some(reason) => failure.cause(reason),
            None => failure,
        }
    }
}
