//! Session streams between agents and managers. Each direction delivers in order and stalls while it is blocked, as TCP
//! does. The streams of a process are reset when it exits.

use std::collections::VecDeque;

use swarm_agent_core as agent;
use swarm_manager_core::interface::{Event, SessionId};
use swarm_model::{AgentMessage, CertificateReport, ManagerMessage, Registration, Timestamp};

use super::world::{SimEvent, World};

#[derive(Debug, Clone)]
pub enum ToManager {
    Register(Registration),
    Message(AgentMessage),
    Closed,
}

#[derive(Debug, Clone)]
#[expect(clippy::large_enum_variant, reason = "most values are messages")]
pub enum ToAgent {
    Message(ManagerMessage),
    Closed(agent::CloseReason),
}

#[derive(Debug)]
pub struct StreamHalf<T> {
    /// The items in transit, with their arrival times.
    pub queue: VecDeque<(Timestamp, T)>,
    busy_until: Timestamp,
    /// Whether the receiver has closed the stream or exited.
    pub is_closed: bool,
}

impl<T> Default for StreamHalf<T> {
    fn default() -> Self {
        Self { queue: VecDeque::new(), busy_until: Timestamp::ZERO, is_closed: false }
    }
}

impl<T> StreamHalf<T> {
    /// Queues an item and returns its arrival time, which is never before that of an earlier item.
    pub fn push(&mut self, at: Timestamp, item: T) -> Timestamp {
        let at = at.max(self.busy_until);
        self.busy_until = at;
        self.queue.push_back((at, item));
        at
    }

    pub fn pop_due(&mut self, now: Timestamp) -> Option<T> {
        if self.queue.front()?.0 > now {
            return None;
        }
        self.queue.pop_front().map(|(_, item)| item)
    }
}

/// A session stream. Its key in `World::streams` is the manager's session ID.
#[derive(Debug)]
pub struct SessionStream {
    pub host: usize,
    pub agent_incarnation: u32,
    /// The agent's ID for this session.
    pub session: agent::SessionId,
    pub manager: usize,
    pub manager_incarnation: u32,
    pub to_manager: StreamHalf<ToManager>,
    pub to_agent: StreamHalf<ToAgent>,
}

impl World {
    /// Opens a stream from the host's agent to a manager, and returns its key in `World::streams`.
    pub fn open_stream(&mut self, host: usize, manager: usize, session: agent::SessionId) -> u64 {
        self.log(&format!("agent {host} has a session with manager {manager}"));
        let stream = SessionStream {
            host,
            agent_incarnation: self.hosts[host].incarnation,
            session,
            manager,
            manager_incarnation: self.managers[manager].incarnation,
            to_manager: StreamHalf::default(),
            to_agent: StreamHalf::default(),
        };
        self.next_stream += 1;
        self.streams.insert(self.next_stream, stream);
        self.next_stream
    }

    pub fn queue_to_manager(&mut self, id: u64, item: ToManager) {
        let at = self.now + self.network.latency();
        if let Some(stream) = self.streams.get_mut(&id) {
            let at = stream.to_manager.push(at, item);
            self.schedule_at(at, SimEvent::DeliverToManager { stream: id });
        }
    }

    pub fn queue_to_agent(&mut self, id: u64, item: ToAgent) {
        let at = self.now + self.network.latency();
        if let Some(stream) = self.streams.get_mut(&id) {
            let at = stream.to_agent.push(at, item);
            self.schedule_at(at, SimEvent::DeliverToAgent { stream: id });
        }
    }

    pub fn deliver_to_manager(&mut self, id: u64) {
        while let Some(stream) = self.streams.get_mut(&id) {
            // A blocked direction stalls until `resume_streams` is called.
            if !self.network.reaches(stream.host, stream.manager) {
                return;
            }
            let Some(item) = stream.to_manager.pop_due(self.now) else { return };
            let (manager, incarnation, host) = (stream.manager, stream.manager_incarnation, stream.host);
            if stream.to_manager.is_closed {
                continue;
            }
            let session = SessionId(id);
            let event = match item {
                ToManager::Register(registration) => {
                    Event::SessionOpened { session, node: self.hosts[host].node, registration }
                }
                ToManager::Message(message) => Event::SessionMessage { session, message },
                ToManager::Closed => {
                    stream.to_manager.is_closed = true;
                    stream.to_agent.is_closed = true;
                    Event::SessionClosed { session }
                }
            };
            self.notify_manager(manager, incarnation, event);
        }
    }

    pub fn deliver_to_agent(&mut self, id: u64) {
        while let Some(stream) = self.streams.get_mut(&id) {
            if !self.network.reaches(stream.manager, stream.host) {
                return;
            }
            let Some(item) = stream.to_agent.pop_due(self.now) else { return };
            let (host, incarnation, session) = (stream.host, stream.agent_incarnation, stream.session);
            if stream.to_agent.is_closed {
                continue;
            }
            let event = match item {
                ToAgent::Message(ManagerMessage::ProbeHosts(targets)) => {
                    self.probe_for_leader(host, id, targets.iter().map(|it| it.node).collect(), false);
                    continue;
                }
                // The last line of a simulated root certificate is its digest.
                ToAgent::Message(ManagerMessage::TrustedRoots(roots)) => {
                    let report = CertificateReport {
                        root_digest: roots.lines().last().unwrap_or_default().to_owned(),
                        ..Default::default()
                    };
                    self.queue_to_manager(id, ToManager::Message(AgentMessage::Certificate(report)));
                    continue;
                }
                ToAgent::Message(message) => agent::Event::SessionMessage { session, message },
                ToAgent::Closed(reason) => {
                    stream.to_agent.is_closed = true;
                    if let Some(agent) = &mut self.hosts[host].agent
                        && agent.stream == Some(id)
                    {
                        agent.stream = None;
                    }
                    agent::Event::SessionClosed { session, reason }
                }
            };
            self.notify_agent(host, incarnation, event);
        }
    }

    /// Delivers the messages of stalled streams, and drops the streams that are closed in both directions.
    pub fn resume_streams(&mut self) {
        let ids: Vec<u64> = self.streams.keys().copied().collect();
        for id in ids {
            self.deliver_to_manager(id);
            self.deliver_to_agent(id);
        }
        self.streams.retain(|_, stream| !(stream.to_manager.is_closed && stream.to_agent.is_closed));
    }

    /// Resets a connection, and notifies both ends.
    pub fn break_stream(&mut self, id: u64) {
        self.queue_to_manager(id, ToManager::Closed);
        self.queue_to_agent(id, ToAgent::Closed(agent::CloseReason::Failed("connection reset".to_owned())));
    }
}
