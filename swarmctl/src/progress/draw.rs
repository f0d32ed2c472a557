//! Draws a [`ServiceProgress`] on stderr: updated in place on a terminal, and as plain lines otherwise.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use swarm_model::terminal_text::escape;
use swarm_model::{PortMode, PortRange, Stack};
use swarm_proto::v1;

use super::convergence::{Goal, GoalStatus, STALL_NOTICE_DELAY, ServiceProgress};
use super::task_status;

/// Services with more slots show only a count instead of one line per slot.
const MAX_SLOT_LINES: usize = 20;
/// The terminal lines needed besides the per-replica lines: one for the total and one for the cursor.
const RESERVED_LINES: usize = 2;
const BAR_WIDTH: usize = 10;

pub struct ProgressDisplay {
    mode: DisplayMode,
    area: LiveArea,
    /// The progress line and stall reason that were last printed for each service, by index.
    last_printed: BTreeMap<usize, (String, Option<String>)>,
}

#[derive(PartialEq, Eq)]
enum DisplayMode {
    Quiet,
    Plain,
    Terminal,
}

impl ProgressDisplay {
    pub fn new(quiet: bool) -> Self {
        let mode = match (quiet, can_redraw()) {
            (true, _) => DisplayMode::Quiet,
            (false, true) => DisplayMode::Terminal,
            (false, false) => DisplayMode::Plain,
        };
        Self { mode, area: LiveArea::default(), last_printed: BTreeMap::new() }
    }

    pub fn update(&mut self, services: &[ServiceProgress], goal: Goal, elapsed: Duration) {
        match self.mode {
            DisplayMode::Quiet => {}
            DisplayMode::Plain => {
                for (number, progress) in services.iter().enumerate() {
                    let name = match services {
                        [_] if !goal.stops_tasks() => "overall progress: ".to_owned(),
                        [_] => String::new(),
                        _ => format!("{}: ", short_name(progress)),
                    };
                    self.print_plain(number, &name, progress, goal);
                }
            }
            DisplayMode::Terminal => {
                let frame = match services {
                    [] => return,
                    [only] => single_service_frame(only, goal, elapsed),
                    all => multi_service_frame(all, goal, elapsed),
                };
                self.area.redraw(&frame);
            }
        }
    }

    fn print_plain(&mut self, number: usize, name: &str, progress: &ServiceProgress, goal: Goal) {
        let (line, reason) = (overall_progress(progress, goal), overdue_stall_reason(progress));
        let (last, last_reason) = self.last_printed.entry(number).or_default();
        if line != *last {
            eprintln!("{name}{line}");
            *last = line;
        }
        if reason.is_some() && reason != *last_reason {
            eprintln!("{}", reason.as_deref().unwrap_or_default());
            *last_reason = reason;
        }
    }

    /// Leaves the last drawn lines on the screen.
    pub fn finish(&mut self) {
        self.area = LiveArea::default();
    }

    /// Removes the current frame from the terminal. The next update draws it again.
    pub fn erase(&mut self) {
        self.area.redraw(&[]);
    }

    /// Prints the final line. Its duration ends at the last change, so it excludes the monitor period.
    pub fn print_summary(&self, progress: &ServiceProgress, goal: Goal, started: Instant) {
        if self.mode == DisplayMode::Quiet {
            return;
        }
        let name = progress.service.spec.as_ref().map(|spec| spec.name.as_str()).unwrap_or_default();
        let seconds = progress.changed_at().duration_since(started).as_secs_f64();
        match goal {
            Goal::Stopped => eprintln!("{name}  stopped   {seconds:.1} s"),
            Goal::Removed => eprintln!("{name}  removed   {seconds:.1} s"),
            Goal::Running | Goal::Updated => {
                let nodes = progress.node_hostnames();
                let nodes = if nodes.len() > 5 { format!("{} nodes", nodes.len()) } else { nodes.join(" ") };
                let replicas = progress.replicas();
                let ports = describe_ports(&progress.service.ports);
                let exited = progress.slots().into_iter().flatten().filter(|task| task.has_ended()).count();
                let label = match exited {
                    _ if progress.is_job() => "completed".to_owned(),
                    0 => "running".to_owned(),
                    _ if exited >= progress.done_count() => "exited".to_owned(),
                    _ => format!("started, {exited} exited"),
                };
                eprintln!(
                    "{name}  {}/{replicas} {label}   {nodes}   {seconds:.1} s{ports}",
                    progress.done_count()
                );
            }
        }
    }
}

fn single_service_frame(progress: &ServiceProgress, goal: Goal, elapsed: Duration) -> Vec<String> {
    let label = if goal.stops_tasks() { "" } else { "overall progress: " };
    let mut frame =
        vec![format!("{label}{}   {:.1} s", overall_progress(progress, goal), elapsed.as_secs_f64())];
    let slots = progress.slots();
    if !goal.stops_tasks() && slots.len() <= max_progress_lines() {
        frame.extend((1..).zip(&slots).map(|(number, slot)| slot_line(number, slots.len(), *slot)));
    } else {
        frame.extend(overdue_stall_reason(progress));
    }
    frame
}

/// Returns the lines to draw, one per service. If not all fit, unfinished services come first.
fn multi_service_frame(services: &[ServiceProgress], goal: Goal, elapsed: Duration) -> Vec<String> {
    let now = Instant::now();
    let is_done = |progress: &&ServiceProgress| progress.goal_status(goal, now) == GoalStatus::Reached;
    let done = services.iter().filter(is_done).count();
    let total = format!("{done} of {} services   {:.1} s", services.len(), elapsed.as_secs_f64());
    let mut shown: Vec<&ServiceProgress> = services.iter().collect();
    let max_services = max_progress_lines().saturating_sub(1).max(1);
    if shown.len() > max_services {
        shown.sort_by_key(is_done);
        shown.truncate(max_services);
    }
    let width = shown.iter().map(|progress| short_name(progress).chars().count()).max().unwrap_or(0);
    let line = |progress: &&ServiceProgress| {
        format!("{:width$}  {}", short_name(progress), service_line(progress, goal))
    };
    shown.iter().map(line).chain([total]).collect()
}

/// Formats a service's progress, e.g. `====------ 2/5 preparing on node-3: pulling`.
fn service_line(progress: &ServiceProgress, goal: Goal) -> String {
    if goal.stops_tasks() {
        return overall_progress(progress, goal);
    }
    let (done, replicas) = (progress.done_count(), progress.replicas() as usize);
    let filled = (done * BAR_WIDTH).checked_div(replicas).unwrap_or(BAR_WIDTH).min(BAR_WIDTH);
    let bar = format!("{}{}", "=".repeat(filled), "-".repeat(BAR_WIDTH - filled));
    let condition = progress.canary_message().map_or_else(|| progress.status_summary(), str::to_owned);
    format!("{bar}  {done}/{replicas}  {condition}")
}

fn short_name(progress: &ServiceProgress) -> &str {
    let Some(spec) = &progress.service.spec else { return "" };
    let stack = spec.labels.get(Stack::LABEL).map_or("", String::as_str);
    let short = spec.name.strip_prefix(stack).and_then(|name| name.strip_prefix('_'));
    short.filter(|_| !stack.is_empty()).unwrap_or(&spec.name)
}

/// Whether stderr is a terminal that supports redrawing in place.
pub fn can_redraw() -> bool {
    !ProgressDrawTarget::stderr().is_hidden()
}

/// Returns how many replica lines can be redrawn. The cursor cannot move above the top of the terminal.
pub fn max_progress_lines() -> usize {
    let height = rustix::termios::tcgetwinsize(std::io::stderr()).map_or(0, |size| usize::from(size.ws_row));
    if height == 0 { MAX_SLOT_LINES } else { height.saturating_sub(RESERVED_LINES).min(MAX_SLOT_LINES) }
}

/// Lines on stderr that are redrawn in place. The last frame stays on the screen.
pub struct LiveArea(ProgressBar);

impl Default for LiveArea {
    fn default() -> Self {
        let style = ProgressStyle::with_template("{msg}").expect("the template is valid");
        let bar = ProgressBar::no_length().with_style(style);
        // A finished bar draws every change without a rate limit, and draws nothing when it is dropped.
        bar.abandon();
        Self(bar)
    }
}

impl LiveArea {
    pub fn redraw(&self, frame: &[String]) {
        self.0.set_message(escape(&frame.join("\n")).into_owned());
    }

    /// Prints a permanent line above the area.
    pub fn print(&self, line: &str) {
        self.0.println(escape(line));
    }
}

/// Formats where the ports are reachable, e.g. ` :8080 on any node :9000 on the nodes that run its tasks`.
fn describe_ports(ports: &[v1::PortSpec]) -> String {
    let ports = crate::progress::published_ports::from_wire(ports);
    let (host, mesh): (Vec<_>, Vec<_>) =
        PortRange::group(&ports).into_iter().partition(|range| range.first.mode == PortMode::Host);
    let shown = |ranges: Vec<PortRange<'_>>, location: &str| {
        let ports: String = ranges.iter().flat_map(|range| range.endpoints("")).map(|it| it + " ").collect();
        if ports.is_empty() { String::new() } else { format!("   {ports}{location}") }
    };
    shown(mesh, "on any node") + &shown(host, "on the nodes that run its tasks")
}

fn overall_progress(progress: &ServiceProgress, goal: Goal) -> String {
    let stopping = match progress.stopping_count() {
        0 => String::new(),
        count => match progress.stopping_nodes()[..] {
            [node] => format!(", {count} stopping on {node}"),
            _ => format!(", {count} stopping"),
        },
    };
    match goal {
        Goal::Stopped => format!("stopping{stopping}"),
        Goal::Removed => format!("removing{stopping}"),
        Goal::Running | Goal::Updated => {
            let updating = progress.service.update.as_ref().is_some_and(|update| {
                goal == Goal::Updated
                    && update.state() == v1::update_status::State::Updating
                    && progress.done_count() == progress.replicas() as usize
            });
            let verifying = updating || progress.is_monitoring(Instant::now());
            if progress.is_job() {
                let (done, all) = (progress.done_count(), progress.replicas());
                return format!("job progress: {done} out of {all} complete{stopping}");
            }
            if let Some(message) = progress.canary_message() {
                let (done, all) = (progress.done_count(), progress.replicas());
                return format!("{done} out of {all} tasks{stopping}, {message}");
            }
            let verify = if verifying { ", verify: monitoring the new tasks" } else { "" };
            format!("{} out of {} tasks{stopping}{verify}", progress.done_count(), progress.replicas())
        }
    }
}

fn slot_line(number: usize, slots: usize, slot: Option<&v1::Task>) -> String {
    let Some(task) = slot else { return format!("{number}/{slots}: new") };
    let on =
        if task.node_hostname.is_empty() { String::new() } else { format!(" on {}", task.node_hostname) };
    let reason = task_status::reason(task);
    let reason = if reason.is_empty() { String::new() } else { format!(": {reason}") };
    format!("{number}/{slots}: {:<10}{on}{reason}", task_status::state_name(task.state()))
}

fn overdue_stall_reason(progress: &ServiceProgress) -> Option<String> {
    progress.stall_reason().filter(|_| progress.time_since_change(Instant::now()) >= STALL_NOTICE_DELAY)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_mode_ports_are_listed_apart_from_routing_mesh_ports() {
        let ports = |text: &str| crate::cli::parse::ports(text).expect("a port");
        let mut both = ports("8080-8081:80-81");
        both.extend(ports("published=9000,target=90,mode=host"));
        assert_eq!(
            describe_ports(&both),
            "   :8080-8081 on any node   :9000 on the nodes that run its tasks"
        );
        assert_eq!(describe_ports(&[]), "");
    }

    #[test]
    fn control_characters_in_a_frame_are_escaped() {
        let area = LiveArea::default();
        area.redraw(&["\x1b[31m".to_owned(), "b".to_owned()]);
        assert_eq!(area.0.message(), "\\u001b[31m\nb");
    }
}
