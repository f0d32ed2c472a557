//! The sending side of the core's event queue.

use swarm_agent_core::Event;
use tokio::sync::mpsc;

/// Where an executor sends the answers of its operations. Clones lead to the same agent.
#[derive(Debug, Clone)]
pub struct Answers {
    events: mpsc::Sender<Event>,
}

impl Answers {
    pub(crate) fn new(events: mpsc::Sender<Event>) -> Self {
        Self { events }
    }

    /// Sends an answer from anywhere inside the async runtime, without waiting. An agent that has ended needs none.
    pub fn post(&self, event: Event) {
        if let Err(mpsc::error::TrySendError::Full(event)) = self.events.try_send(event) {
            let events = self.events.clone();
            tokio::spawn(async move {
                let _ = events.send(event).await;
            });
        }
    }

    /// Sends an answer and waits for room: the sender is to be slowed down by a busy agent.
    pub(crate) async fn send(&self, event: Event) {
        let _ = self.events.send(event).await;
    }

    /// Sends news that may be lost: what comes next says more.
    pub fn post_lossy(&self, event: Event) {
        let _ = self.events.try_send(event);
    }
}
