//! What agents report of their tasks: the newest status per task, in memory only.

use std::collections::BTreeMap;
use std::time::Duration;

use swarm_model::{HealthState, TaskId, TaskState, TaskStatus, Timestamp};

/// Of each text that an agent sends; the rest is cut off.
const MAX_TEXT_BYTES: usize = 1_024;

/// The newest report of one task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Observed {
    pub status: TaskStatus,
    /// When it reached this state, by the leader's clock.
    pub since: Timestamp,
    /// When it began to run: as its agent says, else when this leader first saw it.
    pub running_since: Option<Timestamp>,
    /// When its health state last changed, by the leader's clock.
    pub health_since: Timestamp,
}

/// What a report changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Seen {
    /// Nothing: it is older than what is known, or the same.
    Stale,
    /// The state is the same, its description is newer.
    Detail,
    /// The state rose.
    Rose,
}

#[derive(Debug, Default)]
pub(crate) struct Observations {
    tasks: BTreeMap<TaskId, Observed>,
}

impl Observations {
    pub fn get(&self, task: TaskId) -> Option<&Observed> {
        self.tasks.get(&task)
    }

    pub fn state(&self, task: TaskId) -> Option<TaskState> {
        self.tasks.get(&task).map(|observed| observed.status.state)
    }

    pub fn is_unhealthy(&self, task: TaskId) -> bool {
        self.tasks.get(&task).is_some_and(|observed| observed.status.health == Some(HealthState::Unhealthy))
    }

    /// States only rise: what is lower than what is known came late.
    pub fn note(&mut self, task: TaskId, mut status: TaskStatus, now: Timestamp) -> Seen {
        cut(&mut status.message);
        cut(&mut status.error);
        let runs = status.state == TaskState::Running;
        // Taken out: else each time that an agent says the same would be news.
        let ran = status.ran.take();
        let running_since = ran.or(runs.then_some(Duration::ZERO)).map(|ran| now - ran);
        let since = running_since.filter(|_| runs).unwrap_or(now);
        let Some(known) = self.tasks.get_mut(&task) else {
            self.tasks.insert(task, Observed { status, since, running_since, health_since: now });
            return Seen::Rose;
        };
        if status.state < known.status.state || status == known.status || known.status.state.is_final() {
            return Seen::Stale;
        }
        let rose = status.state > known.status.state;
        if status.health != known.status.health {
            known.health_since = now;
        }
        known.status = status;
        if !rose {
            return Seen::Detail;
        }
        known.since = since;
        known.running_since = known.running_since.or(running_since);
        Seen::Rose
    }

    pub fn forget(&mut self, task: TaskId) {
        self.tasks.remove(&task);
    }

    #[cfg(test)]
    pub fn len(&self) -> usize {
        self.tasks.len()
    }
}

/// Containers have their say in it, and it ends on operators' terminals.
fn cut(text: &mut String) {
    if text.contains(char::is_control) {
        *text = text.replace(|c: char| c.is_control() && c != '\n', " ");
    }
    if text.len() > MAX_TEXT_BYTES {
        text.truncate(text.floor_char_boundary(MAX_TEXT_BYTES));
        text.shrink_to_fit();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> Timestamp {
        Timestamp::from_micros(millis * 1_000)
    }

    fn status(state: TaskState, message: &str) -> TaskStatus {
        TaskStatus {
            state,
            at: at(0),
            message: message.to_owned(),
            error: String::new(),
            exit_code: None,
            oom_killed: false,
            pid: None,
            health: None,
            ran: None,
            denied_registry: None,
            restarts: None,
        }
    }

    #[test]
    fn states_only_rise() {
        let task = TaskId::from_u128(1);
        let mut seen = Observations::default();
        assert_eq!(seen.note(task, status(TaskState::Preparing, "pulling 10 %"), at(1)), Seen::Rose);
        assert_eq!(seen.note(task, status(TaskState::Preparing, "pulling 20 %"), at(2)), Seen::Detail);
        assert_eq!(seen.get(task).map(|it| it.since), Some(at(1)));
        assert_eq!(seen.note(task, status(TaskState::Running, ""), at(3)), Seen::Rose);
        assert_eq!(seen.note(task, status(TaskState::Ready, ""), at(4)), Seen::Stale);
        assert_eq!(seen.note(task, status(TaskState::Failed, ""), at(5)), Seen::Rose);
        assert_eq!(seen.note(task, status(TaskState::Failed, "again"), at(6)), Seen::Stale);
        assert_eq!(seen.get(task).and_then(|it| it.running_since), Some(at(3)));
        seen.forget(task);
        assert_eq!(seen.len(), 0);
    }

    #[test]
    fn no_text_commands_a_terminal() {
        let task = TaskId::from_u128(1);
        let mut seen = Observations::default();
        seen.note(task, status(TaskState::Failed, "\u{1b}[2Jbad\nnews"), at(1));
        assert_eq!(seen.get(task).unwrap().status.message, " [2Jbad\nnews");
    }

    #[test]
    fn long_texts_are_cut_at_a_character() {
        let task = TaskId::from_u128(1);
        let mut seen = Observations::default();
        seen.note(task, status(TaskState::Failed, &"é".repeat(5_000)), at(1));
        let message = &seen.get(task).unwrap().status.message;
        assert_eq!(message.len(), 1_024);
    }
}
