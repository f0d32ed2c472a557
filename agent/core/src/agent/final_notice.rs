//! The agent's last message, which tells the managers that the node has left the cluster or that its host powers off.
//!
//! Without it, the managers treat the node as running until it times out. A graceful leave therefore repeats it in each
//! new session until the leader confirms it: a demotion or a leader change closes the session at about this time. A
//! forced leave and a host shutdown must work without any manager, so they end at the first failed connection.

use std::time::Duration;

use swarm_model::{AgentMessage, ShutdownNotice, Timestamp};

use super::AgentCore;
use crate::interface::{CloseReason, Effect, SessionId};
use crate::timers::Timer;

/// How long a graceful leave waits for the confirmation. This covers an election and the search for the new leader.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a forced leave or a host shutdown waits for the confirmation.
const SHORT_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FinalNotice {
    NotDue,
    Unconfirmed {
        sent_in: Option<SessionId>,
    },
    /// The leader confirmed the notice, the node was removed, or the agent gave up.
    Finished,
}

impl AgentCore {
    /// Whether the driver may stop the agent after [`crate::Event::FinalNoticeDue`].
    pub fn is_final_notice_finished(&self) -> bool {
        self.final_notice == FinalNotice::Finished
    }

    pub(super) fn start_final_notice(&mut self, now: Timestamp) {
        let is_graceful = self.is_leaving_gracefully();
        if self.dialer.is_removed() || !is_graceful && self.dialer.current_session().is_none() {
            return self.finish_final_notice();
        }
        self.final_notice = FinalNotice::Unconfirmed { sent_in: None };
        let timeout = if is_graceful { LEAVE_TIMEOUT } else { SHORT_TIMEOUT };
        self.timers.set(Timer::FinalNotice, now + timeout);
    }

    /// Sends the notice once per session. Called at the end of each batch, after the task statuses.
    pub(super) fn send_final_notice(&mut self, effects: &mut Vec<Effect>) {
        let FinalNotice::Unconfirmed { sent_in } = self.final_notice else { return };
        let Some(session) = self.dialer.active_session().filter(|it| sent_in != Some(*it)) else { return };
        // The leader ignores the notice in a session that the agent has not confirmed with another message.
        for message in [self.heartbeat(), AgentMessage::Leaving] {
            effects.push(Effect::Send { session, message });
        }
        self.final_notice = FinalNotice::Unconfirmed { sent_in: Some(session) };
    }

    /// Checks whether the end of `session` settles the notice. The leader confirms it by closing the session.
    pub(super) fn settles_final_notice(&self, session: SessionId, reason: &CloseReason) -> bool {
        let FinalNotice::Unconfirmed { sent_in } = self.final_notice else { return false };
        match reason {
            CloseReason::Left => sent_in == Some(session),
            CloseReason::Removed => true,
            CloseReason::NotLeader { .. } => false,
            CloseReason::Failed(_) => !self.is_leaving_gracefully(),
        }
    }

    pub(super) fn on_final_notice_timeout(&mut self) {
        if self.is_leaving_gracefully() {
            tracing::warn!(
                "no manager confirmed that this node has left the cluster; `swarmctl node rm` needs \
                 --force until the managers mark the node as down"
            );
        }
        self.finish_final_notice();
    }

    pub(super) fn finish_final_notice(&mut self) {
        self.final_notice = FinalNotice::Finished;
        self.timers.clear(Timer::FinalNotice);
        // A new registration would mark the node as ready again.
        self.timers.clear(Timer::Connect);
    }

    fn is_leaving_gracefully(&self) -> bool {
        self.shutdown.as_ref().is_some_and(|shutdown| shutdown.notice == ShutdownNotice::Leave)
    }
}
