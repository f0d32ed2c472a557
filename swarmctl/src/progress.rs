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

use std::pin::Pin;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use futures_util::{Stream, StreamExt};
use swarm_model::ReadinessPolicy;
use swarm_proto::v1;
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
pub use draw::{can_redraw, max_progress_lines, redraw};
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

/// A stream of watch events. A `None` item marks the end of the watch.
type Events = Pin<Box<dyn Stream<Item = Option<v1::WatchEvent>> + Send>>;

type OpenedWatch = std::result::Result<tonic::Response<tonic::Streaming<v1::WatchEvent>>, tonic::Status>;

async fn open_watch(client: &Client, service_id: String) -> OpenedWatch {
    let request = v1::WatchRequest { services: true, tasks: true, service_id, ..Default::default() };
    client.retry(|| async { client.watch().watch(request.clone()).await }).await
}

/// Watches services and draws their progress. The caller decides when to stop.
pub struct ProgressWatcher<'a> {
    client: &'a Client,
    goal: Goal,
    subject: WaitSubject,
    services: Vec<ServiceProgress>,
    /// The event streams, keyed by the service's index in `services`.
    events: StreamMap<usize, Events>,
    display: ProgressDisplay,
    started_at: Instant,
    deadline: Instant,
    settle_time: Duration,
    redraw_ticks: Interval,
    ctrl_c: Pin<Box<dyn Future<Output = ()> + Send>>,
}

impl<'a> ProgressWatcher<'a> {
    pub async fn start(
        client: &'a Client,
        services: Vec<v1::Service>,
        goal: Goal,
        subject: WaitSubject,
        args: &WaitArgs,
    ) -> Result<Self> {
        let started_at = Instant::now();
        // Without --timeout, wait past the readiness deadline, at which the managers decide the result.
        let deadline = services.iter().map(readiness::timeout).max().filter(|_| !goal.stops_tasks());
        let timeout = match deadline.filter(|_| args.timeout == ReadinessPolicy::DEFAULT_TIMEOUT) {
            Some(deadline) => args.timeout.max(deadline + DEADLINE_MARGIN),
            None => args.timeout,
        };
        let mut watcher = Self {
            client,
            goal,
            subject,
            services: services.into_iter().map(ServiceProgress::new).collect(),
            events: StreamMap::new(),
            display: ProgressDisplay::new(args.quiet),
            started_at,
            deadline: started_at + timeout,
            settle_time: SETTLE_TIME,
            redraw_ticks: tokio::time::interval(REDRAW_INTERVAL),
            ctrl_c: Box::pin(wait_for_ctrl_c()),
        };
        let watches =
            join_all(watcher.services.iter().map(|it| open_watch(client, it.service.id.clone()))).await;
        watches.into_iter().enumerate().try_for_each(|(index, watch)| watcher.add_watch(index, watch))?;
        Ok(watcher)
    }

    pub fn set_settle_time(&mut self, time: Duration) {
        self.settle_time = time;
    }

    /// Waits for the next change or redraw, once the initial state has arrived. Fails on a timeout or Ctrl-C.
    pub async fn next(&mut self) -> Result<()> {
        loop {
            let settles_at = self.settles_at().filter(|at| *at > Instant::now());
            let mut draws = self.services.len() <= MAX_INSTANTLY_DRAWN;
            tokio::select! {
                Some((number, event)) = self.events.next() => match event {
                    Some(event) => self.services[number].apply(event, Instant::now()),
                    // The leader changed or this client fell behind, so restart the watch.
                    None => {
                        tokio::time::sleep(REDRAW_INTERVAL).await;
                        self.services[number] = ServiceProgress::new(self.services[number].service.clone());
                        let watch = open_watch(self.client, self.services[number].service.id.clone()).await;
                        self.add_watch(number, watch)?;
                    }
                },
                _ = self.redraw_ticks.tick() => draws = true,
                () = tokio::time::sleep_until(settles_at.unwrap_or(self.deadline).into()), if settles_at.is_some() => {}
                () = tokio::time::sleep_until(self.deadline.into()) => return Err(self.timeout_failure()),
                () = &mut self.ctrl_c => {
                    let failure = Failure::failed("stopped watching; the operation continues in the background");
                    return Err(failure.hint(&self.subject.details_command));
                }
            }
            if self.has_initial_state() {
                if draws {
                    self.draw();
                }
                return Ok(());
            }
        }
    }

    fn has_initial_state(&self) -> bool {
        self.services.iter().all(|progress| progress.has_initial_state)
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

    fn add_watch(&mut self, index: usize, watch: OpenedWatch) -> Result<()> {
        match watch {
            Ok(events) => {
                let end = futures_util::stream::once(std::future::ready(None));
                let events = events.into_inner().map(std::result::Result::ok).chain(end);
                self.events.insert(index, Box::pin(events));
                Ok(())
            }
            // The service and its tasks were removed before the watch started.
            Err(status) if self.goal == Goal::Removed && status.code() == tonic::Code::NotFound => {
                self.services[index].mark_removed();
                Ok(())
            }
            Err(status) => Err(status.into()),
        }
    }

    /// Ends the display, and prints a summary if only one service was watched.
    fn finish_with_warnings(self) {
        let tasks: Vec<v1::Task> = self.services.iter().flat_map(ServiceProgress::tasks).cloned().collect();
        self.finish();
        warn_of_waived_ports(&tasks);
    }

    pub fn finish(mut self) {
        if self.services.len() > MAX_INSTANTLY_DRAWN && self.has_initial_state() {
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
