//! The tasks that the proxies have ejected. Each proxy decides for itself, and repeats its ejections in every report.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use swarm_model::{Ejection, EjectionReason, RouteTraffic, ServiceId, Task, TaskId, Timestamp};

use super::serving::ServingTasks;
use crate::store::Store;

/// An ejection ends when no proxy has reported it for this long. That also bridges a brief readmission.
const REPORT_TTL: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub struct EjectedTask {
    pub since: Timestamp,
    /// The first evidence and the time of the last report, by port and reason.
    reports: BTreeMap<(u16, EjectionReason), (Ejection, Timestamp)>,
}

impl EjectedTask {
    pub fn evidence(&self) -> impl Iterator<Item = &Ejection> {
        self.reports.values().map(|(ejection, _)| ejection)
    }
}

#[derive(Debug, Default)]
pub struct Ejections(BTreeMap<ServiceId, BTreeMap<TaskId, EjectedTask>>);

impl Ejections {
    /// Adds one entry of a proxy's report, and returns the tasks whose evidence has changed.
    pub fn record(
        &mut self,
        entry: &RouteTraffic,
        serving: &ServingTasks,
        store: &Store,
        now: Timestamp,
    ) -> Vec<TaskId> {
        let Some(service) = store.service(entry.service).filter(|_| !entry.ejections.is_empty()) else {
            return Vec::new();
        };
        let running = store.tasks_of_service(service.id).filter(|it| serving.is_running(it.id));
        let by_address: BTreeMap<_, _> = running.filter_map(|it| Some((it.address?, it.id))).collect();
        let ports: BTreeSet<u16> = service.revisions.values().flat_map(|it| it.route_ports()).collect();
        let (tasks, mut changed) = (self.0.entry(service.id).or_default(), Vec::new());
        for ejection in entry.ejections.iter().filter(|it| ports.contains(&it.address.port())) {
            // Proxies may disagree, so the limit applies again to the sum of their ejections.
            let is_allowed =
                |id: &&TaskId| tasks.contains_key(id) || tasks.len() < ejection.limit(by_address.len());
            let Some(&id) = by_address.get(ejection.address.ip()).filter(is_allowed) else { continue };
            let task =
                tasks.entry(id).or_insert_with(|| EjectedTask { since: now, reports: BTreeMap::new() });
            let key = (ejection.address.port(), ejection.reason);
            changed.extend((!task.reports.contains_key(&key)).then_some(id));
            task.reports.entry(key).or_insert((*ejection, now)).1 = now;
        }
        changed
    }

    /// Ends outdated ejections, and returns the tasks whose evidence has changed.
    pub fn expire(&mut self, serving: &ServingTasks, now: Timestamp) -> Vec<TaskId> {
        let mut changed = Vec::new();
        self.0.retain(|_, tasks| {
            tasks.retain(|id, task| {
                let count = task.reports.len();
                task.reports.retain(|_, (_, at)| now.since(*at) < REPORT_TTL && serving.is_running(*id));
                changed.extend((task.reports.len() < count).then_some(*id));
                !task.reports.is_empty()
            });
            !tasks.is_empty()
        });
        changed
    }

    pub fn evidence(&self, task: &Task) -> impl Iterator<Item = &Ejection> {
        self.0.get(&task.service).and_then(|it| it.get(&task.id)).into_iter().flat_map(EjectedTask::evidence)
    }

    /// Lists the ejected tasks that `store` shows and that should still run.
    pub fn tasks<'a>(&'a self, store: &'a Store) -> impl Iterator<Item = (&'a Task, &'a EjectedTask)> {
        self.0
            .values()
            .flatten()
            .filter_map(|(id, ejected)| Some((&**store.task(*id).filter(|it| it.is_live())?, ejected)))
    }
}
