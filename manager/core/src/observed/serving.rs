//! The tasks that count as running, by service. The leader decides which tasks these are.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use swarm_model::{ServiceId, TaskId};

#[derive(Debug, Default)]
pub(crate) struct Serving {
    tasks: BTreeMap<TaskId, (ServiceId, Ipv4Addr)>,
    running: BTreeMap<ServiceId, u32>,
}

impl Serving {
    pub fn running(&self, service: ServiceId) -> u32 {
        self.running.get(&service).copied().unwrap_or(0)
    }

    pub fn contains(&self, task: TaskId) -> bool {
        self.tasks.contains_key(&task)
    }

    pub fn insert(&mut self, task: TaskId, service: ServiceId, address: Ipv4Addr) {
        if self.tasks.insert(task, (service, address)).is_none() {
            *self.running.entry(service).or_default() += 1;
        }
    }

    pub fn remove(&mut self, task: TaskId) -> Option<(ServiceId, Ipv4Addr)> {
        let (service, address) = self.tasks.remove(&task)?;
        if let Some(count) = self.running.get_mut(&service) {
            *count -= 1;
            if *count == 0 {
                self.running.remove(&service);
            }
        }
        Some((service, address))
    }
}
