//! Watches containers for changes, without gaps when the leader changes.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use axum::http::StatusCode;
use swarm_client::standalone::{is_standalone, never_started, newest_task};
use swarm_client::watch::WatchOptions;
use swarm_proto::v1;
use swarm_proto::v1::watch_event::Event;
use tonic::Status;

use crate::cluster::Cluster;
use crate::container::Container;
use crate::error::{Error, Result};

const RECONNECT_TIMEOUT: Duration = Duration::from_secs(60);
const RECONNECT_DELAY: Duration = Duration::from_millis(250);

pub struct Watch {
    cluster: Cluster,
    source: swarm_client::Watch,
    /// The events of a batch apply one by one, so that a wait sees each state.
    events: VecDeque<Event>,
    /// A container template without a task for each service, by service ID. New tasks are added to a copy of it.
    services: BTreeMap<String, Container>,
    pub containers: BTreeMap<String, Container>,
    changes: VecDeque<ContainerChange>,
}

/// A container before and after a change. `None` means that the container does not exist.
pub struct ContainerChange {
    pub before: Option<Container>,
    pub after: Option<Container>,
}

fn is_unavailable(status: &Status) -> bool {
    Error::from(status.clone()).status == StatusCode::SERVICE_UNAVAILABLE
}

/// Retries a call while no manager is available, for at most `RECONNECT_TIMEOUT`.
pub async fn reconnect<T, F: Future<Output = tonic::Result<T>>>(call: impl Fn() -> F) -> Result<T> {
    tokio::time::sleep(RECONNECT_DELAY).await;
    Ok(swarm_client::retry_for(RECONNECT_TIMEOUT, is_unavailable, call).await?)
}

impl Watch {
    /// Starts watching the containers of a service, or all containers if `service_id` is empty.
    pub async fn open(cluster: &Cluster, service_id: &str) -> Result<Self> {
        let options = WatchOptions {
            service_id: service_id.to_owned(),
            needs_each_change: true,
            keeps_known_status: true,
            open_timeout: Duration::ZERO,
            reopen_timeout: RECONNECT_TIMEOUT,
            may_retry: is_unavailable,
            ..Default::default()
        };
        let source = swarm_client::Watch::open(cluster, options).await?;
        let (services, containers, events, changes) = Default::default();
        let mut watch = Self { cluster: cluster.clone(), source, events, services, containers, changes };
        watch.source.state_as_events().into_iter().for_each(|event| watch.apply(event));
        watch.changes = VecDeque::new();
        Ok(watch)
    }

    pub async fn next(&mut self) -> Result<ContainerChange> {
        loop {
            if let Some(change) = self.changes.pop_front() {
                return Ok(change);
            }
            match self.events.pop_front() {
                Some(event) => self.apply(event),
                None => self.events = self.source.next().await?.into(),
            }
        }
    }

    /// Waits until the container meets the condition. Returns `None` if the container is removed first.
    pub async fn wait_until(
        &mut self,
        id: &str,
        condition: impl Fn(&Container) -> bool,
    ) -> Result<Option<Container>> {
        while self.containers.get(id).is_some_and(|container| !condition(container)) {
            self.next().await?;
        }
        Ok(self.containers.get(id).cloned())
    }

    fn apply(&mut self, event: Event) {
        match event {
            Event::Service(service) => {
                let service = Container::from_service(Arc::new(self.cluster.redact_service(service)), None);
                if is_standalone(&service.service) {
                    let task = self.containers.get(service.id()).and_then(|known| known.task.clone());
                    self.set_container(Container { task, ..service.clone() });
                }
                self.services.insert(service.service.id.clone(), service);
            }
            Event::Task(task) => self.set_task(task),
            Event::RemovedServiceId(id) | Event::RemovedTaskId(id) => {
                self.services.remove(&id);
                self.changes.extend(
                    self.containers.remove(&id).map(|it| ContainerChange { before: Some(it), after: None }),
                );
            }
            Event::Node(_) | Event::RemovedNodeId(_) | Event::Synced(_) | Event::Batch(_) => {}
        }
    }

    fn set_task(&mut self, task: v1::Task) {
        let known = self.containers.get(&task.id).or_else(|| self.containers.get(&task.service_id));
        let Some(known) = known.or_else(|| self.services.get(&task.service_id)) else { return };
        let task = if known.is_standalone() && never_started(&task) {
            known.task.clone().filter(|known| known.id != task.id)
        } else {
            newest_task(known.task.iter().chain([&task])).cloned()
        };
        let after = Container {
            service: Arc::clone(&known.service),
            spec: Arc::clone(&known.spec),
            slot: task.as_ref().map_or(1, |it| it.slot),
            task,
        };
        self.set_container(after);
    }

    fn set_container(&mut self, after: Container) {
        let before = self.containers.insert(after.id().to_owned(), after.clone());
        self.changes.push_back(ContainerChange { before, after: Some(after) });
    }
}
