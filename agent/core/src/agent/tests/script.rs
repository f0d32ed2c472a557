//! The interpreter for the text scenarios.

mod effects;
mod events;
mod messages;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::Ipv4Addr;
use std::time::Duration;

use swarm_model::{ClusterId, EngineDescription, NodeId, Platform, Resources, TaskId, Timestamp};

use crate::fake::FakeNode;
use crate::interface::{
    CoreConfig, Effect, Event, FoundContainer, Operation, Parallelism, RecoveredState, SessionId,
};
use crate::{AgentCore, LinkState};
use effects::{show_change, show_message, show_operation, show_statuses};
use events::{exit, parse_event};

pub const CLUSTER: ClusterId = ClusterId::from_u128(1);
pub const NODE: NodeId = NodeId::from_u128(2);

pub fn config() -> CoreConfig {
    let engine = EngineDescription {
        hostname: "n".to_owned(),
        platform: Platform { os: "linux".to_owned(), arch: "amd64".to_owned() },
        resources: Resources::default(),
        labels: BTreeMap::new(),
        data_address: Ipv4Addr::LOCALHOST,
        version: "0".to_owned(),
        generic_resources: [].into(),
        devices: [].into(),
        unsupported_limits: Default::default(),
        memory_limit_bytes: None,
        lacks_ipv6_mtu: false,
    };
    let parallelism = Parallelism { prepare: 2, start: 1, remove: 1 };
    let managers = vec!["m1:1".to_owned()];
    CoreConfig { cluster: CLUSTER, node: NODE, engine, managers, jitter_seed: 1, parallelism }
}

pub fn check(scenario: &str) {
    let mut world = ScenarioRunner::new();
    let mut actual = String::new();
    for line in scenario.lines().map(str::trim).filter(|line| line.starts_with('>')) {
        writeln!(actual, "{line}").unwrap();
        for effect in world.run(line.trim_start_matches('>').trim()) {
            writeln!(actual, "{effect}").unwrap();
        }
    }
    let lines = scenario.lines().map(str::trim).filter(|line| !line.is_empty());
    let expect: String = lines.flat_map(|line| [line, "\n"]).collect();
    assert!(actual == expect, "expected:\n{expect}\nactual:\n{actual}");
}

pub struct ScenarioRunner {
    core: AgentCore,
    disk: FakeNode,
    now: Timestamp,
    session: SessionId,
    is_fresh: bool,
    may_exit: bool,
}

fn task(name: &str) -> TaskId {
    TaskId::from_u128(name.bytes().next().unwrap().into())
}

fn name(task: TaskId) -> char {
    char::from_u32(task.as_u128() as u32).unwrap()
}

impl ScenarioRunner {
    pub fn new() -> Self {
        let now = Timestamp::from_micros(1_000_000);
        Self {
            core: AgentCore::new(config(), RecoveredState::default(), now),
            disk: FakeNode::default(),
            now,
            session: SessionId(0),
            is_fresh: true,
            may_exit: false,
        }
    }

    /// Runs one line of a scenario and returns its effects as text.
    pub fn run(&mut self, line: &str) -> Vec<String> {
        let words: Vec<&str> = line.split_whitespace().collect();
        let mut effects = Vec::new();
        let was_finished = self.core.is_final_notice_finished();
        match words.as_slice() {
            ["begin"] => assert!(std::mem::take(&mut self.is_fresh)),
            ["wait", millis] => self.now = self.now + Duration::from_millis(millis.parse().unwrap()),
            ["pass", millis] => {
                self.advance_time(Duration::from_millis(millis.parse().unwrap()), &mut effects)
            }
            ["measure"] => {
                return self.core.running_tasks().map(|it| format!("measure {}", name(it.task))).collect();
            }
            ["restart"] => self.restart(FakeNode::restart_agent),
            ["power-cut"] => self.restart(FakeNode::cut_power),
            ["reboot"] => self.restart(FakeNode::reboot),
            ["unrecorded", task_name] => self.restart(|disk| {
                disk.add_container(
                    task(task_name),
                    FoundContainer::Running { pid: 7, since: Timestamp::ZERO },
                );
                disk.restart_agent()
            }),
            ["found", task_name, rest @ ..] => {
                self.restart(|disk| recover_with_container(disk, task_name, rest))
            }
            _ => {
                let event = parse_event(self.session, &words);
                self.core.handle(self.now, event, &mut effects);
            }
        }
        self.core.handle(self.now, Event::Wakeup, &mut effects);
        let mut lines: Vec<String> =
            effects.into_iter().flat_map(|effect| self.apply_effect(effect)).collect();
        let may_exit = self.core.pending_shutdown().is_some_and(|shutdown| shutdown.is_complete);
        if std::mem::replace(&mut self.may_exit, may_exit) != may_exit {
            lines.push(if may_exit { "may go" } else { "stays" }.to_owned());
        }
        if self.core.is_final_notice_finished() && !was_finished {
            lines.push("may stop".to_owned());
        }
        lines
    }

    /// Wakes the core at every deadline on the way. The `wait` command instead skips the deadlines, like a stall.
    fn advance_time(&mut self, time: Duration, effects: &mut Vec<Effect>) {
        let end = self.now + time;
        let mut wakeups = 0;
        while let Some(due) = self.core.next_wakeup().filter(|due| *due <= end) {
            wakeups += 1;
            assert!(wakeups < 1_000_000, "the core keeps asking for a wakeup at {due:?}");
            self.now = self.now.max(due);
            self.core.handle(self.now, Event::Wakeup, effects);
        }
        self.now = end;
    }

    fn restart(&mut self, how: impl FnOnce(&mut FakeNode) -> RecoveredState) {
        let recovered = how(&mut self.disk);
        self.core = AgentCore::new(config(), recovered, self.now);
    }

    fn apply_effect(&mut self, effect: Effect) -> Vec<String> {
        match effect {
            Effect::Persist(changes) => {
                let lines = changes.iter().map(show_change).collect();
                self.disk.persist(changes);
                lines
            }
            // This operation follows nearly every exit, so it is hidden. The end-to-end tests check the report.
            Effect::Execute(Operation::PublishDownBackends(_)) => Vec::new(),
            Effect::Execute(Operation::HoldTrash(ids)) if ids.is_empty() => Vec::new(),
            Effect::Execute(operation) => vec![show_operation(&operation)],
            Effect::Connect { session, manager } => {
                self.session = session;
                assert!(matches!(self.core.connection().link, LinkState::Connecting { .. }));
                vec![format!("connect {manager}")]
            }
            Effect::Register { registration, .. } => {
                let shutdown = registration.shutdown_notice.map(|it| format!(", {it:?}").to_lowercase());
                let statuses = show_statuses(&registration.statuses);
                vec![format!("register{statuses}{}", shutdown.unwrap_or_default())]
            }
            Effect::Send { message, .. } => vec![show_message(message)],
            Effect::Disconnect { .. } => vec!["disconnect".to_owned()],
        }
    }
}

fn recover_with_container(disk: &mut FakeNode, name: &str, state: &[&str]) -> RecoveredState {
    let state = match state {
        ["running"] => FoundContainer::Running { pid: 7, since: Timestamp::ZERO },
        ["exited", code] => FoundContainer::Exited(exit(code)),
        other => panic!("no such state: {other:?}"),
    };
    let mut recovered = disk.restart_agent();
    recovered.containers.insert(task(name), state);
    recovered
}

/// The start of most scenarios: an open session with no assigned tasks.
pub const CONNECTED: &str = "
    > begin
    connect m1:1
    > open
    register
    > welcome
    write node epoch=0
    open network 1
    > network-opened
    > full 1.1
    write node epoch=1
";

pub fn connected(scenario: &str) {
    check(&format!("{CONNECTED}{scenario}"));
}

/// Runs `scenario` with a running task `a`. `kind` is empty or a suffix such as `:data`.
pub fn with_task(kind: &str, scenario: &str) {
    connected(&format!(
        "
        > delta 1.1 1.2 a=running{kind}
        write a=running
        prepare a
        > prepared a
        start a
        > started a
        send a=running
        {scenario}"
    ));
}

/// Runs `scenario` while the tasks `a` and `b` are being prepared.
pub fn while_preparing_two(scenario: &str) {
    connected(&format!(
        "
        > delta 1.1 1.2 a=running b=running
        write a=running
        write b=running
        prepare a
        prepare b
        {scenario}"
    ));
}
