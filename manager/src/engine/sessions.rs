//! Routes messages to the agents' open sessions. An agent whose queue is full is disconnected.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use swarm_manager_core::api::ApiError;
use swarm_manager_core::interface::{CloseReason, Event, SessionId};
use swarm_model::{AgentMessage, ManagerMessage, NodeId};
use tokio::sync::mpsc;

use super::Engine;

/// How long agents may take to connect to a new leader. They normally need a second or two.
const AGENT_RECONNECT_WINDOW: Duration = Duration::from_secs(3);
/// The maximum number of queued messages per agent. Updates are merged before sending, so this lasts minutes.
const MAX_QUEUED_MESSAGES: usize = 256;

type SessionSender = mpsc::Sender<Result<ManagerMessage, CloseReason>>;

#[derive(Clone, Default)]
pub struct Sessions(Arc<SessionTable>);

#[derive(Default)]
struct SessionTable {
    last_id: AtomicU64,
    /// Each session's node and sender. A session without a node gets only the core's messages.
    open_sessions: Mutex<HashMap<SessionId, (Option<NodeId>, SessionSender)>>,
    leader_since: Mutex<Option<Instant>>,
}

/// One agent's session with this manager. Dropping the value closes the session.
#[derive(Debug)]
pub struct AgentSession {
    id: SessionId,
    engine: Engine,
    /// The messages for the agent. An error is the last item; an end without one means the agent was too slow.
    pub messages: mpsc::Receiver<Result<ManagerMessage, CloseReason>>,
}

impl AgentSession {
    pub fn id(&self) -> SessionId {
        self.id
    }

    pub async fn send(&self, message: AgentMessage) -> Result<(), ApiError> {
        self.engine.send_event(Event::SessionMessage { session: self.id, message }).await
    }
}

impl Drop for AgentSession {
    fn drop(&mut self) {
        self.engine.0.sessions.unregister(self.id);
        self.engine.send_event_now(Event::SessionClosed { session: self.id });
    }
}

impl Sessions {
    pub fn open(&self, node: Option<NodeId>, engine: Engine) -> AgentSession {
        let id = SessionId(self.0.last_id.fetch_add(1, Ordering::Relaxed) + 1);
        let (outgoing, messages) = mpsc::channel(MAX_QUEUED_MESSAGES);
        self.0.open_sessions.lock().insert(id, (node, outgoing));
        AgentSession { id, engine, messages }
    }

    pub fn send_message(&self, session: SessionId, message: ManagerMessage) {
        let mut table = self.0.open_sessions.lock();
        if let Some((_, outgoing)) = table.get(&session)
            && outgoing.try_send(Ok(message)).is_err()
        {
            table.remove(&session);
        }
    }

    pub fn try_send_to_node(&self, node: NodeId, message: ManagerMessage) -> bool {
        // A superseded session may linger briefly. The newest session has the highest ID.
        let session = self
            .0
            .open_sessions
            .lock()
            .iter()
            .filter(|(_, (other, _))| *other == Some(node))
            .map(|(id, _)| *id)
            .max();
        let Some(session) = session else { return false };
        self.send_message(session, message);
        self.0.open_sessions.lock().contains_key(&session)
    }

    pub fn record_election(&self) {
        *self.0.leader_since.lock() = Some(Instant::now());
    }

    /// Whether an agent without a session may still be connecting, because this manager has only just become leader.
    pub fn awaits_agents(&self) -> bool {
        let since = *self.0.leader_since.lock();
        since.is_some_and(|since| since.elapsed() < AGENT_RECONNECT_WINDOW)
    }

    pub fn close(&self, session: SessionId, reason: CloseReason) {
        if let Some((_, outgoing)) = self.0.open_sessions.lock().remove(&session) {
            let _ = outgoing.try_send(Err(reason));
        }
    }

    pub fn unregister(&self, session: SessionId) {
        self.0.open_sessions.lock().remove(&session);
    }

    pub fn clear(&self) {
        self.0.open_sessions.lock().clear();
    }
}
