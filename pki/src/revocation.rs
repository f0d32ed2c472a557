//! Nodes and operators that were removed from the cluster, and are rejected although their certificates are valid.
//!
//! Their open connections close at once. New connections are limited in number and lifetime like anonymous ones, so
//! that the gRPC service can reject a call with a reason.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::task::{Context, Waker};

use swarm_model::Id;

/// The IDs of removed nodes and operators. Clones share the same list.
#[derive(Debug, Clone, Default)]
pub struct RevocationList(Arc<Mutex<RevocationTable>>);

#[derive(Debug, Default)]
struct RevocationTable {
    revoked: HashSet<Id>,
    open_connections: HashMap<Id, Vec<Weak<CloseSignal>>>,
}

#[derive(Debug, Default)]
pub(crate) struct CloseSignal {
    triggered: AtomicBool,
    waker: Mutex<Option<Waker>>,
}

impl RevocationList {
    /// Replaces the list, and closes the connections of newly revoked members.
    pub fn set(&self, revoked: impl IntoIterator<Item = Id>) {
        let mut table = self.table();
        table.revoked = revoked.into_iter().collect();
        let RevocationTable { revoked, open_connections } = &mut *table;
        open_connections.retain(|member, connections| {
            let is_allowed = !revoked.contains(member);
            if !is_allowed {
                connections.iter().filter_map(Weak::upgrade).for_each(|signal| signal.trigger());
            }
            is_allowed
        });
    }

    /// Closes a member's open connections. The member may connect again.
    pub fn disconnect(&self, member: Id) {
        let connections = self.table().open_connections.remove(&member).unwrap_or_default();
        connections.iter().filter_map(Weak::upgrade).for_each(|signal| signal.trigger());
    }

    pub fn contains(&self, member: Id) -> bool {
        self.table().revoked.contains(&member)
    }

    /// Registers a member's new connection. Returns `None` if the member is revoked.
    pub(crate) fn register(&self, member: Id) -> Option<Arc<CloseSignal>> {
        let mut table = self.table();
        if table.revoked.contains(&member) {
            return None;
        }
        let connections = table.open_connections.entry(member).or_default();
        connections.retain(|signal| signal.strong_count() > 0);
        let signal = Arc::new(CloseSignal::default());
        connections.push(Arc::downgrade(&signal));
        Some(signal)
    }

    fn table(&self) -> MutexGuard<'_, RevocationTable> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl CloseSignal {
    fn trigger(&self) {
        self.triggered.store(true, Ordering::SeqCst);
        if let Some(waker) = self.waker().take() {
            waker.wake();
        }
    }

    /// Whether the connection must close. If not, the current task is woken when the signal is triggered.
    pub fn is_triggered(&self, context: &Context<'_>) -> bool {
        {
            let mut waker = self.waker();
            if waker.as_ref().is_none_or(|known| !known.will_wake(context.waker())) {
                *waker = Some(context.waker().clone());
            }
        }
        // Check after storing the waker, so that a concurrent trigger is either seen here or wakes the task.
        self.triggered.load(Ordering::SeqCst)
    }

    fn waker(&self) -> MutexGuard<'_, Option<Waker>> {
        self.waker.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
