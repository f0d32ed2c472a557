//! Runs the autoscaler while any service uses it.

use std::collections::BTreeMap;
use std::time::Duration;

use swarm_model::{Autoscale, NodeState, Service, ServiceId, Timestamp, UpdateState};

use super::timers::{Timer, Timers};
use crate::admission::autoscale::ScaleService;
use crate::observed::ObservedState;
use crate::orchestrator::autoscale::{LoadSample, SAMPLE_INTERVAL, Scaler, ScalingDecision};
use crate::store::Store;

/// The delay before the autoscaler retries a replica count change that the leader's validation rejected.
const RETRY_DELAY: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(crate) struct Autoscalers {
    /// Each service's autoscaler, and the earliest time at which it may change the replica count.
    services: BTreeMap<ServiceId, (Scaler, Timestamp)>,
    next_run: Timestamp,
}

impl Autoscalers {
    /// Starts or stops autoscaling for a service that has changed or is new to this leader.
    pub fn track(&mut self, service: &Service, observed: &mut ObservedState, timers: &mut Timers) {
        observed.traffic.service_changed(service);
        if service.spec.autoscale.is_some() && !service.lifecycle().stops_tasks() {
            self.services.entry(service.id).or_default();
            timers.set(Timer::Autoscale, Some(self.next_run));
        } else {
            self.services.remove(&service.id);
        }
    }

    pub fn forget(&mut self, service: ServiceId, observed: &mut ObservedState) {
        observed.traffic.forget_service(service);
        observed.autoscale_limits.forget(service);
        self.services.remove(&service);
    }

    /// Returns the autoscaler's changes. The result is empty until the next measurement is due.
    pub fn decide(
        &mut self,
        observed: &mut ObservedState,
        timers: &mut Timers,
        store: &Store,
        now: Timestamp,
    ) -> Vec<ScaleService> {
        if self.services.is_empty() || now < self.next_run {
            return Vec::new();
        }
        self.next_run = now + SAMPLE_INTERVAL;
        timers.set(Timer::Autoscale, Some(self.next_run));
        let (traffic, fleet) = (&observed.traffic, &observed.fleet);
        let limits = &mut observed.autoscale_limits;
        let all_proxies_reported = store
            .proxy_placement()
            .nodes()
            .all(|it| fleet.state(it.id) == NodeState::Down || traffic.has_current_report(it.id, now));
        let decide = |(id, (scaler, not_before)): (&ServiceId, &mut (Scaler, Timestamp))| {
            let service = store.service(*id)?;
            let state = service.update.as_ref().map(|update| update.state);
            let load = LoadSample {
                replicas: service.replicas(),
                cpu: traffic.cpu(*id, now),
                concurrency_millis: traffic.concurrency(*id, now),
                all_proxies_reported,
                is_updating: matches!(state, Some(UpdateState::Updating | UpdateState::RollbackStarted)),
            };
            let policy = service.spec.autoscale.as_ref()?;
            // At the maximum replica count, ignore the maximum, to find out how many replicas the load would need.
            let max = if load.replicas == policy.max { u32::MAX } else { policy.max };
            let ScalingDecision { replicas, reason } =
                scaler.decide(&Autoscale { max, ..*policy }, &load, now)?;
            if replicas > policy.max {
                if exceeds_capacity(policy, &load) {
                    limits.record_overload(*id, replicas, reason, now);
                }
                return None;
            }
            (now >= *not_before).then_some(ScaleService { service: *id, replicas, reason })
        };
        self.services.iter_mut().filter_map(decide).collect()
    }

    pub fn postpone(&mut self, service: ServiceId, now: Timestamp) {
        if let Some((_, not_before)) = self.services.get_mut(&service) {
            *not_before = now + RETRY_DELAY;
        }
    }
}

/// Whether the latest load exceeds the replicas' targets. A mean would stay high for a minute after a spike.
fn exceeds_capacity(policy: &Autoscale, load: &LoadSample) -> bool {
    let exceeds = |used: u64, target: u64| used > target.saturating_mul(load.replicas.into());
    policy.concurrency.is_some_and(|target| exceeds(load.concurrency_millis, u64::from(target) * 1_000))
        || policy.cpu_nanos.is_some_and(|target| exceeds(load.cpu.cpu_nanos, target))
}
