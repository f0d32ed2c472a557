//! The input queue of the manager's state machine, drained in batches. The consuming thread is woken only for items
//! that it can handle now, so a thousand writes that wait for the next sync cost one wake-up.

use std::collections::VecDeque;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use swarm_manager_core::WRITE_BATCH_THRESHOLD;
use swarm_manager_core::api::{AnyResponse, ApiError, Request};
use swarm_manager_core::interface::Event;
use swarm_model::Principal;
use tokio::sync::{OwnedSemaphorePermit, oneshot};

pub enum InboxItem {
    Event(Event, Option<OwnedSemaphorePermit>),
    Request(Principal, Request, oneshot::Sender<Result<AnyResponse, ApiError>>, OwnedSemaphorePermit),
    Stop,
}

impl InboxItem {
    fn is_write(&self) -> bool {
        matches!(self, Self::Request(_, Request::Command(_), ..))
    }
}

/// The items that wake the thread that waits on the queue before its timeout.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WakeCondition {
    Anything,
    /// Write requests wake the thread only once enough are queued to fill a batch for one disk sync.
    AnythingButWrites,
}

#[derive(Debug)]
pub struct InboxClosed;

/// A cloneable handle to the queue.
#[derive(Clone, Default)]
pub struct Inbox(Arc<InboxInner>);

#[derive(Default)]
struct InboxInner {
    queue: Mutex<InboxQueue>,
    item_arrived: Condvar,
}

#[derive(Default)]
struct InboxQueue {
    items: VecDeque<InboxItem>,
    non_write_count: usize,
    /// The wake condition of the thread that drains the queue, or `None` while that thread is awake.
    wake_condition: Option<WakeCondition>,
    closed: bool,
}

impl InboxQueue {
    fn should_wake(&self, wake: WakeCondition) -> bool {
        match wake {
            WakeCondition::Anything => !self.items.is_empty(),
            WakeCondition::AnythingButWrites => {
                self.non_write_count > 0 || self.items.len() >= WRITE_BATCH_THRESHOLD
            }
        }
    }
}

impl Inbox {
    pub fn enqueue(&self, item: InboxItem) -> Result<(), InboxClosed> {
        let mut queue = self.lock();
        if queue.closed {
            return Err(InboxClosed);
        }
        queue.non_write_count += usize::from(!item.is_write());
        queue.items.push_back(item);
        let wakes = queue.wake_condition.is_some_and(|wake| queue.should_wake(wake));
        if wakes {
            queue.wake_condition = None;
        }
        drop(queue);
        if wakes {
            self.0.item_arrived.notify_one();
        }
        Ok(())
    }

    /// Waits until `wake` is met or `wait` has elapsed, and returns up to `limit` items.
    pub fn take_batch(&self, limit: usize, wake: WakeCondition, wait: Duration) -> VecDeque<InboxItem> {
        let mut queue = self.lock();
        if !queue.should_wake(wake) && !wait.is_zero() {
            queue.wake_condition = Some(wake);
            let waited =
                self.0.item_arrived.wait_timeout_while(queue, wait, |queue| queue.wake_condition.is_some());
            queue = waited.unwrap_or_else(PoisonError::into_inner).0;
            queue.wake_condition = None;
        }
        let count = limit.min(queue.items.len());
        let rest = queue.items.split_off(count);
        let taken = std::mem::replace(&mut queue.items, rest);
        queue.non_write_count = queue.items.iter().filter(|item| !item.is_write()).count();
        taken
    }

    /// Rejects further items and drops the queued ones, which fails their requests.
    pub fn close(&self) {
        let mut queue = self.lock();
        queue.closed = true;
        let rest = std::mem::take(&mut queue.items);
        drop(queue);
        drop(rest);
    }

    fn lock(&self) -> MutexGuard<'_, InboxQueue> {
        self.0.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use swarm_manager_core::api::SetCertificateLife;
    use swarm_test_support::Deadline;

    use super::*;

    fn peer_lost(peer: u64) -> InboxItem {
        InboxItem::Event(Event::PeerLost { peer }, None)
    }

    async fn write() -> InboxItem {
        let permit = Arc::new(tokio::sync::Semaphore::new(1)).acquire_owned().await.unwrap();
        let request = Request::command(SetCertificateLife { life: Duration::ZERO, for_testing: false });
        InboxItem::Request(Principal::Manager, request, oneshot::channel().0, permit)
    }

    #[tokio::test]
    async fn writes_wait_for_a_non_write_item_or_the_deadline() {
        let inbox = Inbox::default();
        let short_wait = Duration::from_millis(1);
        assert!(inbox.enqueue(write().await).is_ok());
        let started = std::time::Instant::now();
        assert_eq!(inbox.take_batch(9, WakeCondition::AnythingButWrites, short_wait).len(), 1);
        assert!(started.elapsed() >= short_wait);
        assert!(inbox.enqueue(write().await).is_ok() && inbox.enqueue(peer_lost(1)).is_ok());
        assert_eq!(inbox.take_batch(1, WakeCondition::AnythingButWrites, Duration::from_secs(60)).len(), 1);
        assert_eq!(inbox.take_batch(1, WakeCondition::AnythingButWrites, Duration::from_secs(60)).len(), 1);
        let late = write().await;
        let other = inbox.clone();
        let putting = std::thread::spawn(move || drop((other.enqueue(late), other.enqueue(peer_lost(2)))));
        let mut taken = 0;
        let deadline = Deadline::start();
        while taken < 2 {
            deadline.check("both items");
            taken += inbox.take_batch(9, WakeCondition::AnythingButWrites, Duration::from_secs(60)).len();
        }
        putting.join().unwrap();
        inbox.close();
        assert!(inbox.enqueue(peer_lost(3)).is_err());
    }
}
