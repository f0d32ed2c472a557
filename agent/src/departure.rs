//! A node that is about to go: how its daemon says so, and learns when it may.

use std::future::Future;

use swarm_agent_core::{Event, Going};
use swarm_model::{Departure, DepartureAnswer};
use tokio::sync::watch;

use crate::answers::Answers;
use crate::status::AgentStatus;

/// The way to one agent.
#[derive(Debug, Clone)]
pub struct Departures {
    answers: Answers,
    status: watch::Receiver<AgentStatus>,
}

impl Departures {
    pub(crate) fn new(answers: Answers, status: watch::Receiver<AgentStatus>) -> Self {
        Self { answers, status }
    }

    /// Has the managers told; `None`: the node stays after all.
    pub fn announce(&self, departure: Option<Departure>) {
        self.answers.post(Event::Depart { departure });
    }

    /// What the managers say of it first. `None`: the agent has ended.
    pub async fn answered(&self) -> Option<DepartureAnswer> {
        self.find(|going| going.answer.clone()).await
    }

    /// Waits until the node may go. Before a restart that is when its managers know; else nothing of it runs any more. `false`:
    /// the agent has ended, or something else came between.
    pub async fn may_go(&self, departure: Departure) -> bool {
        let decided = self.find(move |going| match going.departure == departure {
            true => going.is_over.then_some(true),
            // A leave that was under way gives way to the end of the daemon, and is replaced by it in a moment.
            false => (departure == Departure::Leave).then_some(false),
        });
        decided.await.unwrap_or(false)
    }

    fn find<T>(&self, what: impl Fn(&Going) -> Option<T>) -> impl Future<Output = Option<T>> {
        let mut status = self.status.clone();
        async move {
            let found =
                status.wait_for(|status| status.going.as_ref().and_then(&what).is_some()).await.ok()?;
            found.going.as_ref().and_then(what)
        }
    }
}
