//! A queue that limits how many operations of one kind run at the same time.

use std::collections::VecDeque;

use swarm_model::TaskId;

#[derive(Debug)]
pub(crate) struct OperationQueue {
    limit: usize,
    running_count: usize,
    waiting: VecDeque<TaskId>,
}

impl OperationQueue {
    pub fn new(limit: usize) -> Self {
        Self { limit: limit.max(1), running_count: 0, waiting: VecDeque::new() }
    }

    /// Queues a task. When the task is dequeued, the caller must check that it still needs the operation.
    pub fn enqueue(&mut self, task: TaskId) {
        self.waiting.push_back(task);
    }

    /// Returns the next task if the limit allows. The caller must call [`Self::mark_started`] if the operation starts.
    pub fn dequeue(&mut self) -> Option<TaskId> {
        if self.running_count < self.limit { self.waiting.pop_front() } else { None }
    }

    pub fn waiting_count(&self) -> usize {
        self.waiting.len()
    }

    pub fn mark_started(&mut self) {
        self.running_count += 1;
    }

    pub fn mark_finished(&mut self) {
        assert!(self.running_count > 0, "internal error: an operation finished that was never started");
        self.running_count -= 1;
    }
}
