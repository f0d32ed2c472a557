//! Tracks the requests of services that can sleep: which services are in use, and which have only just woken.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

use crate::protocol::Report;

/// How many requests a service gets at once while it warms up. Listen backlogs can be as short as 5.
const WARM_UP_TURNS: usize = 8;
/// How long new requests take turns after the first connection, because a burst can outlast the wake.
const WARM_UP_TIME: Duration = Duration::from_secs(2);

/// The services that can sleep, by ID.
#[derive(Default)]
pub struct Demands {
    services: HashMap<String, Arc<ServiceDemand>>,
    /// Notified when a report must not wait for the next tick.
    pub is_urgent: Arc<Notify>,
    /// Whether the last report listed a service.
    was_in_use: bool,
}

pub struct ServiceDemand {
    open_requests: AtomicUsize,
    /// Whether a request has started or ended since the last tick.
    is_used: AtomicBool,
    /// Whether the last report listed the service.
    is_reported: AtomicBool,
    is_urgent: Arc<Notify>,
    stage: Mutex<WakeStage>,
    turns: Arc<Semaphore>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum WakeStage {
    /// A request found no backend, and no backend has accepted a connection since.
    Waking,
    WarmAt(Instant),
}

/// Keeps a service awake until it is dropped.
pub struct OpenRequest(Arc<ServiceDemand>);

impl Demands {
    pub fn of_service(&mut self, service: String) -> Arc<ServiceDemand> {
        let create = || ServiceDemand {
            open_requests: AtomicUsize::new(0),
            is_used: AtomicBool::new(false),
            is_reported: AtomicBool::new(false),
            is_urgent: self.is_urgent.clone(),
            stage: Mutex::new(WakeStage::WarmAt(Instant::now())),
            turns: Arc::new(Semaphore::new(WARM_UP_TURNS)),
        };
        self.services.entry(service).or_insert_with(|| Arc::new(create())).clone()
    }

    /// Counts a stream that may have started before its service could sleep.
    pub fn mark_used(&self, service: &str) {
        self.services.get(service).into_iter().for_each(|it| it.is_used.store(true, SeqCst));
    }

    /// Reports the services in use. An empty report is returned only once in a row.
    pub fn report(&mut self) -> Option<Report> {
        self.report_with(|is_used| is_used.load(SeqCst))
    }

    /// Like [`Self::report`], and starts a new period.
    pub fn report_tick(&mut self) -> Option<Report> {
        self.services.retain(|_, it| Arc::strong_count(it) > 1);
        self.report_with(|is_used| is_used.swap(false, SeqCst))
    }

    fn report_with(&mut self, read: impl Fn(&AtomicBool) -> bool) -> Option<Report> {
        let mut used = BTreeSet::new();
        for (id, service) in &self.services {
            let is_used = read(&service.is_used) || service.open_requests.load(SeqCst) > 0;
            service.is_reported.store(is_used, SeqCst);
            used.extend(is_used.then(|| id.clone()));
        }
        let was_in_use = std::mem::replace(&mut self.was_in_use, !used.is_empty());
        (was_in_use || self.was_in_use).then_some(Report::Demand(used))
    }
}

impl ServiceDemand {
    pub fn open_request(self: &Arc<Self>) -> OpenRequest {
        self.open_requests.fetch_add(1, SeqCst);
        if !self.is_used.swap(true, SeqCst) && !self.is_reported.load(SeqCst) {
            self.is_urgent.notify_one();
        }
        OpenRequest(self.clone())
    }

    /// Records that a request found no backend. Only the first such request causes a report.
    pub fn request_wake(&self) {
        if std::mem::replace(&mut *self.stage.lock(), WakeStage::Waking) != WakeStage::Waking {
            self.is_urgent.notify_one();
        }
    }

    pub fn record_connection(&self) {
        let mut stage = self.stage.lock();
        if *stage == WakeStage::Waking {
            *stage = WakeStage::WarmAt(Instant::now() + WARM_UP_TIME);
        }
    }

    pub fn is_warm(&self) -> bool {
        matches!(*self.stage.lock(), WakeStage::WarmAt(at) if at <= Instant::now())
    }

    /// Waits, in order of arrival, until the service may get one more request.
    pub async fn take_turn(&self) -> OwnedSemaphorePermit {
        self.turns.clone().acquire_owned().await.expect("the semaphore is never closed")
    }
}

impl Drop for OpenRequest {
    fn drop(&mut self) {
        self.0.is_used.store(true, SeqCst);
        self.0.open_requests.fetch_sub(1, SeqCst);
    }
}
