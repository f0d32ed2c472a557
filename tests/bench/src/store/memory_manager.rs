//! A manager core with an in-memory log, whose writes are immediately durable.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, bail};
use bytes::Bytes;
use swarm_manager_core::ManagerCore;
use swarm_manager_core::api::{AnyResponse, ApiError, Request};
use swarm_manager_core::interface::{
    Config, Effect, Event, LogEntry, Persist, RecoveredState, RequestId, SessionId,
};
use swarm_model::{AssignmentsDelta, ManagerMessage, NodeId, Principal, Timestamp};

/// The simulated time per batch. It is short enough that nothing times out during millions of batches.
const BATCH_TIME: Duration = Duration::from_nanos(1_000);

pub struct MemoryManager {
    core: ManagerCore,
    effects: Vec<Effect>,
    now: Timestamp,
    log: MemoryLog,
    next_request: u64,
    /// The assignments for the agents, if the caller has set this to collect them.
    pub assignments: Option<Vec<(SessionId, AssignmentsDelta)>>,
    replies: BTreeMap<RequestId, Result<AnyResponse, ApiError>>,
}

#[derive(Debug, Clone, Default)]
pub struct MemoryLog {
    pub entries: Vec<LogEntry>,
    pub hard_state: Option<Bytes>,
}

fn config() -> Config {
    Config::new(NodeId::from_u128(1), 1, [7; 32])
}

impl MemoryManager {
    /// Starts a core from `log`, and runs until all entries are applied.
    pub fn start(log: MemoryLog) -> anyhow::Result<Self> {
        let mut effects = Vec::new();
        let now = Timestamp::from_micros(1_700_000_000_000_000);
        let recovered = RecoveredState {
            checkpoint: None,
            hard_state: log.hard_state.clone(),
            entries: log.entries.clone(),
        };
        let core = ManagerCore::new(config(), recovered, now, &mut effects).context("start the core")?;
        let mut world =
            Self { core, effects, now, log, next_request: 0, assignments: None, replies: BTreeMap::new() };
        world.run_until_idle();
        Ok(world)
    }

    pub fn into_log(self) -> MemoryLog {
        self.log
    }

    /// Passes an event to the core, and runs until the core is idle.
    pub fn handle_event(&mut self, event: Event) {
        self.handle_batch([event]);
    }

    /// Lets time pass at once. The leader treats a second or more as its own stall, so no node times out.
    pub fn skip(&mut self, time: Duration) {
        self.now = self.now + time;
    }

    pub fn handle_batch(&mut self, events: impl IntoIterator<Item = Event>) {
        events.into_iter().for_each(|event| self.core.handle(self.now, event, &mut self.effects));
        self.run_until_idle();
    }

    pub fn request(&mut self, request: Request) -> anyhow::Result<AnyResponse> {
        self.next_request += 1;
        let id = RequestId(self.next_request);
        self.handle_event(Event::Request { id, caller: Principal::Manager, request });
        match self.replies.remove(&id) {
            Some(reply) => Ok(reply?),
            None => bail!("a request was not answered"),
        }
    }

    fn run_until_idle(&mut self) {
        loop {
            self.now = self.now + BATCH_TIME;
            self.core.handle(self.now, Event::Wakeup, &mut self.effects);
            let mut done = Vec::new();
            for effect in std::mem::take(&mut self.effects) {
                match effect {
                    Effect::Persist(persist) => done.push(self.log.persist(persist)),
                    Effect::Checkpoint(checkpoint) => {
                        done.push(Event::Checkpointed { index: checkpoint.index });
                    }
                    Effect::Reply { id, result } => drop(self.replies.insert(id, result)),
                    Effect::Session { session, message: ManagerMessage::Assignments(delta) } => {
                        if let Some(all) = &mut self.assignments {
                            all.push((session, delta));
                        }
                    }
                    Effect::SendRaft { .. }
                    | Effect::SendSnapshot { .. }
                    | Effect::Session { .. }
                    | Effect::CloseSession { .. }
                    | Effect::TruncateLog { .. }
                    | Effect::Publish(_)
                    | Effect::Leadership(_)
                    | Effect::Members(_)
                    | Effect::RemovedNodes(_)
                    | Effect::Autolock(_)
                    | Effect::Operators(_)
                    | Effect::Work(_)
                    | Effect::AuditAdvanced(_)
                    | Effect::Stop { .. } => {}
                }
            }
            if done.is_empty() {
                return;
            }
            for event in done {
                self.core.handle(self.now, event, &mut self.effects);
            }
        }
    }
}

impl MemoryLog {
    fn persist(&mut self, persist: Persist) -> Event {
        if let Some(first) = persist.entries.first() {
            self.entries.truncate(self.entries.partition_point(|entry| entry.index < first.index));
        }
        self.entries.extend(persist.entries);
        self.hard_state = persist.hard_state.or_else(|| self.hard_state.take());
        Event::Persisted { ready_number: persist.ready_number }
    }

    pub fn bytes(&self) -> u64 {
        self.entries.iter().map(|entry| entry.data.len() as u64).sum()
    }
}
