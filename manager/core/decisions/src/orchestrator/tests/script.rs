//! Interprets text scenarios: unindented lines are commands, and indented lines are their expected output.

use std::fmt::Write as _;

use swarm_model::{
    DataOwner, DesiredState, NodeId, ServiceMode, TaskId, TaskState, TaskStatus, Timestamp, UpdateState,
};

use super::super::{ServicePlan, StatusReason, TaskAction, UnmetDependency};
use super::spec;
use super::world::{START, SimNodeState, World, status};

/// The number of plans after one command at which the scenario counts as an endless loop.
const MAX_DECISIONS: usize = 1_000;

pub fn check_scenario(name: &str, text: &str) {
    let mut runner = ScenarioRunner::default();
    let mut actual = String::new();
    for line in text.lines() {
        if line.starts_with(' ') {
            continue;
        }
        actual.push_str(line);
        actual.push('\n');
        if !line.is_empty() && !line.starts_with('#') {
            for happened in runner.run_command(line) {
                writeln!(actual, "  {happened}").unwrap();
            }
        }
    }
    assert!(actual == text, "scenario {name} goes another way; it is now:\n=====\n{actual}=====");
}

#[derive(Default)]
struct ScenarioRunner {
    nodes: u128,
    world: Option<World>,
    /// Whether agents reach each desired state immediately.
    auto_agents: bool,
    status_reasons: Vec<StatusReason>,
    lines: Vec<String>,
}

impl ScenarioRunner {
    fn run_command(&mut self, line: &str) -> Vec<String> {
        let mut words = line.split_whitespace();
        let verb = words.next().unwrap();
        let args: Vec<&str> = words.collect();
        match verb {
            "nodes" => self.nodes = args[0].parse().unwrap(),
            "service" => {
                let mut spec = spec::default_spec(args[0]);
                args[1..].iter().for_each(|word| spec::set(&mut spec, word));
                self.world = Some(World::new(spec, if self.nodes == 0 { 3 } else { self.nodes }));
                self.decide();
            }
            "agents" => {
                self.auto_agents = args[0] == "obey";
                self.decide();
            }
            "settle" => {
                let before = std::mem::replace(&mut self.auto_agents, true);
                self.decide();
                self.auto_agents = before;
            }
            "advance" => self.advance(spec::parse_duration(args[0])),
            "show" => self.log_tasks(),
            verb => {
                self.apply_change(verb, &args);
                self.decide();
            }
        }
        std::mem::take(&mut self.lines)
    }

    fn world(&mut self) -> &mut World {
        self.world.as_mut().expect("the scenario begins with a service")
    }

    fn apply_change(&mut self, verb: &str, args: &[&str]) {
        let world = self.world.as_mut().expect("the scenario begins with a service");
        match verb {
            "observe" => {
                let state = TaskState::ALL.into_iter().find(|state| state.name() == args[1]).unwrap();
                let pid = (args.get(2) == Some(&"container")).then_some(7);
                world.report(find_task(world, args[0]), TaskStatus { pid, ..status(state, None, "") });
            }
            "exit" => {
                let code: i32 = args[1].parse().unwrap();
                let state = if code == 0 { TaskState::Complete } else { TaskState::Failed };
                let mut report = status(state, Some(code), "");
                report.oom_killed = args.get(2) == Some(&"oom");
                world.report(find_task(world, args[0]), report);
            }
            "reject" => {
                world.report(
                    find_task(world, args[0]),
                    status(TaskState::Rejected, None, &args[1..].join(" ")),
                );
            }
            "scale" => {
                let mut spec = (*world.service.spec).clone();
                spec.mode = ServiceMode::Replicated { replicas: args[0].parse().unwrap() };
                world.change_spec(spec);
            }
            "update" => {
                let mut spec = (*world.service.spec).clone();
                args.iter().for_each(|word| spec::set(&mut spec, word));
                world.change_spec(spec);
            }
            "rollback" => world.roll_back_manually(args[0].parse().unwrap()),
            "node" => {
                let is = match args[1] {
                    "ready" => SimNodeState::Ready,
                    "draining" => SimNodeState::Draining,
                    "mismatch" => SimNodeState::Mismatch,
                    "down" => SimNodeState::Down(world.now),
                    "gone" => SimNodeState::Gone,
                    "unknown" => SimNodeState::Unknown,
                    other => panic!("a node is not {other}"),
                };
                world.set_node(NodeId::from_u128(args[0][1..].parse().unwrap()), is);
                world.place();
            }
            "leader" => world.change_leader(),
            "relocate" => {
                let slot = args[0].parse().unwrap();
                world.service.data.insert(slot, DataOwner { node: None, epoch: 1 });
                world.place();
            }
            "room" => {
                world.has_capacity = args[0] == "yes";
                world.place();
            }
            "broken" => drop(world.failing_images.insert(args[0].to_owned(), args[1].parse().unwrap())),
            "mended" => drop(world.failing_images.remove(args[0])),
            "missing" => drop(world.missing_images.insert(args[0].to_owned())),
            "waits" => world.waits.start_blocker = parse_dependency(&args.join(" "), "no more"),
            "comes-after" => world.waits.update_blocker = parse_dependency(&args.join(" "), "nothing"),
            "remove" => world.removed = true,
            other => panic!("no command is called {other}"),
        }
    }

    /// Plans and lets automatic agents act until nothing changes.
    fn decide(&mut self) {
        for _ in 0..MAX_DECISIONS {
            let plan = self.world().decide();
            self.log_plan(&plan);
            let acted = if self.auto_agents { self.world().run_agents() } else { Vec::new() };
            for (task, state) in &acted {
                let label = &self.world().labels[task];
                let line = format!("{label} is {state}");
                self.lines.push(line);
            }
            if plan.is_empty() && acted.is_empty() {
                return;
            }
        }
        panic!("it does not come to rest; last:\n{}", self.lines[self.lines.len() - 20..].join("\n"));
    }

    /// Advances the clock, and plans at every wake-up time on the way.
    fn advance(&mut self, time: std::time::Duration) {
        let until = self.world().now + time;
        for _ in 0..MAX_DECISIONS {
            let world = self.world();
            let next = world.next_wakeup.filter(|wakeup| *wakeup <= until);
            let lines_before = self.lines.len();
            let world = self.world();
            world.now = next.unwrap_or(until);
            let stamp = format!("at {}:", format_time(world.now));
            self.decide();
            if self.lines.len() > lines_before {
                self.lines.insert(lines_before, stamp);
            }
            if next.is_none() {
                return;
            }
        }
        panic!("wakes up without end");
    }

    fn log_plan(&mut self, plan: &ServicePlan) {
        let world = self.world.as_ref().expect("it decided");
        self.lines.extend(describe_plan(world, plan));
        for reason in plan.status_reasons.iter().filter(|reason| !self.status_reasons.contains(reason)) {
            let mut text = reason.to_string();
            for (id, label) in &world.labels {
                text = text.replace(&id.to_string(), label);
            }
            self.lines.push(format!("note: {text}"));
        }
        self.status_reasons.clone_from(&plan.status_reasons);
    }

    fn log_tasks(&mut self) {
        let world = self.world.as_ref().expect("the scenario begins with a service");
        self.lines.extend(describe_tasks(world));
    }
}

pub fn describe_tasks(world: &World) -> Vec<String> {
    let mut tasks: Vec<_> = world.tasks.values().collect();
    tasks.sort_by_key(|task| (task.slot, task.created_at));
    tasks
        .into_iter()
        .map(|task| {
            let state = match (&task.outcome, world.observed.get(&task.id)) {
                (Some(outcome), _) => outcome.state,
                (None, Some(seen)) => seen.status.state,
                (None, None) if task.node.is_none() => TaskState::Pending,
                (None, None) => TaskState::Assigned,
            };
            format!(
                "{} on {}: revision {}, {state}, wanted {}",
                world.labels[&task.id],
                node_label(task.node),
                task.revision,
                task.desired
            )
        })
        .collect()
}

pub fn describe_plan(world: &World, plan: &ServicePlan) -> Vec<String> {
    let mut lines = Vec::new();
    if let Some(revision) = plan.rollback_to {
        lines.push(format!("the spec of revision {revision} is restored"));
    }
    if let Some(update) = &plan.update {
        let state = match update.state {
            UpdateState::Updating => "updating",
            UpdateState::Paused => "paused",
            UpdateState::Completed => "completed",
            UpdateState::RollbackStarted => "rollback started",
            UpdateState::RollbackPaused => "rollback paused",
            UpdateState::RollbackCompleted => "rollback completed",
        };
        let (from, to) = (update.from_revision, update.to_revision);
        lines.push(format!("update {state} ({from} -> {to}): {}", update.message));
    }
    lines.extend(plan.actions.iter().map(|action| describe_action(world, action)));
    lines
}

fn describe_action(world: &World, action: &TaskAction) -> String {
    let label = |id: &TaskId| world.labels[id].clone();
    match action {
        TaskAction::Create { id, desired, not_before, restarts, revision, .. } => {
            let mut text = format!("create {} on {}", label(id), node_label(world.tasks[id].node));
            if world.service.revisions.len() > 1 {
                write!(text, ", revision {revision}").unwrap();
            }
            if *desired == DesiredState::Ready {
                text.push_str(", prepared only");
            }
            if let Some(time) = not_before {
                write!(text, ", not before {}", format_time(*time)).unwrap();
            }
            if *restarts > 0 {
                write!(text, ", restart {restarts}").unwrap();
            }
            text
        }
        TaskAction::SetDesired { id, desired } => match desired {
            DesiredState::Running => format!("start {}", label(id)),
            DesiredState::Shutdown => format!("stop {}", label(id)),
            DesiredState::Remove => format!("remove {}", label(id)),
            DesiredState::Ready => format!("prepare {}", label(id)),
        },
        TaskAction::SetUnleased { id, unleased: true } => format!("{} gets no lease any more", label(id)),
        TaskAction::SetUnleased { id, unleased: false } => format!("{} gets its lease again", label(id)),
        TaskAction::Finish { id, outcome } => {
            let mut text = format!("{} ended: {}", label(id), outcome.state);
            if !outcome.reason.is_empty() {
                write!(text, ", {}", outcome.reason).unwrap();
            }
            if let Some(since) = outcome.ran_since {
                write!(text, " (ran {})", format_seconds(outcome.at.since(since))).unwrap();
            }
            text
        }
        TaskAction::Forget { id } => format!("forget {}", label(id)),
    }
}

fn node_label(node: Option<NodeId>) -> String {
    node.map_or("no node".to_owned(), |node| format!("n{}", node.as_u128()))
}

pub fn format_time(time: Timestamp) -> String {
    format!("+{}", format_seconds(time.since(START)))
}

fn format_seconds(duration: std::time::Duration) -> String {
    let tenths = duration.as_millis() / 100;
    let (seconds, fraction) = (tenths / 10, tenths % 10);
    if fraction == 0 { format!("{seconds}s") } else { format!("{seconds}.{fraction}s") }
}

/// Finds a task by label. A label without a letter selects the newest task of its slot.
fn find_task(world: &World, label: &str) -> TaskId {
    let exact = world.labels.iter().find(|(_, known)| *known == label).map(|(id, _)| *id);
    exact.unwrap_or_else(|| {
        let slot: u32 = label.rsplit('.').next().unwrap().parse().expect("a slot's number");
        let tasks = world.tasks.values().filter(|task| task.slot == slot);
        tasks.max_by_key(|task| task.created_at).expect("the slot has a task").id
    })
}

/// Parses `SERVICE: REASON`. Returns `None` if the text equals `none`.
fn parse_dependency(text: &str, none: &str) -> Option<UnmetDependency> {
    (text != none).then(|| {
        let (service, reason) = text.split_once(": ").expect("a service and a reason");
        UnmetDependency { service: service.to_owned(), reason: reason.to_owned() }
    })
}
