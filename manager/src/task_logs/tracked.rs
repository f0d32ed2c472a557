//! The tasks of a log subscription, and how far each was read. This module performs no I/O.

use std::collections::{BTreeMap, BTreeSet};

use swarm_manager_core::api::TaskView;
use swarm_model::{NodeId, TaskId, TaskState};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ReadState {
    /// The logs must be requested from the task's node.
    Due,
    /// The logs are arriving in response to the log request with this ID.
    Reading(u64),
    Unreachable,
    Finished,
}

#[derive(Debug, Clone)]
pub struct TrackedTask {
    pub node: NodeId,
    pub hostname: String,
    pub service_name: String,
    pub slot: u32,
    /// The timestamp of the last entry, or 0 before the first.
    pub last_entry_time: u64,
    read_state: ReadState,
}

#[derive(Debug, Default)]
pub struct TrackedTasks {
    tasks: BTreeMap<TaskId, TrackedTask>,
    /// The tasks that have not exited, including unassigned ones.
    unfinished_tasks: BTreeSet<TaskId>,
    /// Every task that the subscription has ever seen.
    seen: BTreeSet<TaskId>,
}

#[derive(Debug, PartialEq, Eq)]
pub struct NodeLogQuery {
    pub node: NodeId,
    pub tasks: BTreeSet<TaskId>,
    /// The timestamp to resume from, or 0 to start at the beginning of the requested range.
    pub last_entry_time: u64,
}

impl TrackedTasks {
    /// Tracks a task. Its logs are requested only after its agent has accepted it and therefore knows the task.
    pub fn observe(&mut self, view: &TaskView) {
        let task = &view.task;
        self.seen.insert(task.id);
        if task.outcome.is_some() || view.status.state.is_final() {
            self.unfinished_tasks.remove(&task.id);
        } else {
            self.unfinished_tasks.insert(task.id);
        }
        let Some(node) = task.node else { return };
        if view.status.state >= TaskState::Accepted {
            self.tasks.entry(task.id).or_insert_with(|| TrackedTask {
                node,
                hostname: view.node_hostname.to_string(),
                service_name: view.service_name.to_string(),
                slot: task.slot,
                last_entry_time: 0,
                read_state: ReadState::Due,
            });
        }
    }

    /// Handles a task that the managers have removed. A read in progress continues.
    pub fn forget(&mut self, task: TaskId) {
        self.unfinished_tasks.remove(&task);
        if self.tasks.get(&task).is_some_and(|known| !matches!(known.read_state, ReadState::Reading(_))) {
            self.tasks.remove(&task);
        }
    }

    /// Returns the log requests that must be sent. Tasks with the same node and resume time share one request.
    pub fn due_queries(&self) -> Vec<NodeLogQuery> {
        let mut queries: BTreeMap<(NodeId, u64), BTreeSet<TaskId>> = BTreeMap::new();
        for (id, task) in self.tasks.iter().filter(|(_, task)| task.read_state == ReadState::Due) {
            queries.entry((task.node, task.last_entry_time)).or_default().insert(*id);
        }
        let query = |((node, last_entry_time), tasks)| NodeLogQuery { node, tasks, last_entry_time };
        queries.into_iter().map(query).collect()
    }

    pub fn mark_reading(&mut self, tasks: &BTreeSet<TaskId>, route: u64) {
        self.set_state(tasks, ReadState::Reading(route));
    }

    pub fn mark_unreachable(&mut self, tasks: &BTreeSet<TaskId>) {
        self.set_state(tasks, ReadState::Unreachable);
    }

    fn set_state(&mut self, tasks: &BTreeSet<TaskId>, progress: ReadState) {
        for task in tasks {
            if let Some(task) = self.tasks.get_mut(task) {
                task.read_state = progress;
            }
        }
    }

    /// Marks a log request's tasks as read and returns them. The caller marks them unreachable if the stream broke.
    pub fn finish_request(&mut self, route: u64) -> BTreeSet<TaskId> {
        let mut route_tasks = BTreeSet::new();
        for (id, task) in &mut self.tasks {
            if task.read_state == ReadState::Reading(route) {
                task.read_state = ReadState::Finished;
                route_tasks.insert(*id);
            }
        }
        route_tasks
    }

    pub fn retry_unreachable(&mut self) {
        for task in self.tasks.values_mut().filter(|task| task.read_state == ReadState::Unreachable) {
            task.read_state = ReadState::Due;
        }
    }

    pub fn unfinished_subset(&self, tasks: &BTreeSet<TaskId>) -> BTreeSet<TaskId> {
        tasks.intersection(&self.unfinished_tasks).copied().collect()
    }

    pub fn task_mut(&mut self, task: TaskId) -> Option<&mut TrackedTask> {
        self.tasks.get_mut(&task)
    }

    /// Whether any task's logs are being read or must still be requested.
    pub fn is_busy(&self) -> bool {
        let busy = |task: &TrackedTask| matches!(task.read_state, ReadState::Due | ReadState::Reading(_));
        self.tasks.values().any(busy)
    }

    /// Whether at least `expected` tasks were seen and all of them have exited.
    pub fn all_exited(&self, expected: usize) -> bool {
        self.unfinished_tasks.is_empty() && self.seen.len() >= expected
    }

    /// Returns the host name of the tasks' node and the tasks' names, for a notice.
    pub fn host_and_task_names(&self, tasks: &BTreeSet<TaskId>) -> (String, String) {
        let known: Vec<_> = tasks.iter().filter_map(|task| self.tasks.get(task)).collect();
        let hostname = known.first().map(|task| task.hostname.clone()).unwrap_or_default();
        let names: BTreeSet<String> =
            known.iter().map(|task| format!("{}.{}", task.service_name, task.slot)).collect();
        (hostname, names.into_iter().collect::<Vec<_>>().join(", "))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use swarm_model::{DesiredState, Outcome, ServiceId, Task, TaskStatus, Timestamp};

    use super::*;

    fn view(id: u128, node: Option<u128>, state: TaskState) -> TaskView {
        let outcome = state
            .is_final()
            .then(|| Outcome { exit_code: Some(0), ..Outcome::new(state, Timestamp::ZERO, None) });
        let task = Task {
            id: TaskId::from_u128(id),
            service: ServiceId::from_u128(9),
            slot: 1,
            revision: 1,
            version: 1,
            created_at: Timestamp::ZERO,
            desired_since: Timestamp::ZERO,
            desired: DesiredState::Running,
            node: node.map(NodeId::from_u128),
            address: None,
            not_before: None,
            restarts: 0,
            lease_revoked: false,
            named_resources: [].into(),
            networks: [].into(),
            network_of: None,
            inherited_ports: [].into(),
            expected_ports: [].into(),
            host_ports: Vec::new(),
            hostname: None,
            outcome,
        };
        let status = TaskStatus {
            state,
            at: Timestamp::ZERO,
            message: String::new(),
            error: String::new(),
            exit_code: None,
            oom_killed: false,
            pid: None,
            health: None,
            run_duration: None,
            denied_registry: None,
            is_unstartable: false,
            ports: None,
            failing_check: None,
            exec_started_at: None,
            is_paused: false,
            settings_version: 0,
            restarts: None,
        };
        TaskView {
            task: Arc::new(task),
            status,
            service_name: "web".into(),
            node_hostname: "node-1".into(),
            spec: None,
            networks: Vec::new(),
        }
    }

    fn ids(ids: &[u128]) -> BTreeSet<TaskId> {
        ids.iter().copied().map(TaskId::from_u128).collect()
    }

    #[test]
    fn logs_are_requested_once_the_agent_has_accepted_the_task() {
        let mut tracked = TrackedTasks::default();
        tracked.observe(&view(1, None, TaskState::Pending));
        tracked.observe(&view(2, Some(5), TaskState::Assigned));
        assert!(tracked.due_queries().is_empty() && !tracked.is_busy());
        tracked.observe(&view(2, Some(5), TaskState::Preparing));
        tracked.observe(&view(3, Some(5), TaskState::Running));
        let node = NodeId::from_u128(5);
        assert_eq!(tracked.due_queries(), [NodeLogQuery { node, tasks: ids(&[2, 3]), last_entry_time: 0 }]);
        tracked.mark_reading(&ids(&[2, 3]), 7);
        assert!(tracked.due_queries().is_empty() && tracked.is_busy());
        assert_eq!(tracked.finish_request(7), ids(&[2, 3]));
        tracked.observe(&view(3, Some(5), TaskState::Running));
        assert!(tracked.due_queries().is_empty() && !tracked.is_busy());
    }

    #[test]
    fn a_broken_stream_resumes_from_its_last_entry() {
        let mut tracked = TrackedTasks::default();
        tracked.observe(&view(1, Some(5), TaskState::Running));
        tracked.mark_reading(&ids(&[1]), 7);
        tracked.task_mut(TaskId::from_u128(1)).unwrap().last_entry_time = 42;
        let broken = tracked.finish_request(7);
        tracked.mark_unreachable(&broken);
        assert_eq!(tracked.host_and_task_names(&broken), ("node-1".to_owned(), "web.1".to_owned()));
        assert!(tracked.due_queries().is_empty());
        tracked.retry_unreachable();
        assert_eq!(tracked.due_queries()[0].last_entry_time, 42);
    }

    #[test]
    fn all_exited_holds_when_no_seen_task_is_live() {
        let mut tracked = TrackedTasks::default();
        assert!(!tracked.all_exited(1));
        tracked.observe(&view(1, Some(5), TaskState::Running));
        assert!(!tracked.all_exited(1));
        tracked.observe(&view(1, Some(5), TaskState::Complete));
        assert!(tracked.all_exited(1) && !tracked.all_exited(2));
        tracked.forget(TaskId::from_u128(1));
        assert!(tracked.due_queries().is_empty());
    }
}
