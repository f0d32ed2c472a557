//! Caches the task specs that are sent to agents, so that all tasks of a revision share one.

use std::collections::BTreeMap;
use std::sync::Arc;

use swarm_model::{Service, ServiceId, TaskSpec};

#[derive(Debug, Default)]
pub(super) struct TaskSpecs(BTreeMap<ServiceId, BTreeMap<u64, Arc<TaskSpec>>>);

impl TaskSpecs {
    pub fn get(&mut self, service: &Service, revision: u64) -> Option<Arc<TaskSpec>> {
        let specs = self.0.entry(service.id).or_default();
        if let Some(spec) = specs.get(&revision) {
            return Some(Arc::clone(spec));
        }
        let spec = Arc::new(service.task_spec(revision)?.clone());
        specs.retain(|revision, _| service.revisions.contains_key(revision));
        specs.insert(revision, Arc::clone(&spec));
        Some(spec)
    }

    pub fn forget_service(&mut self, service: ServiceId) {
        self.0.remove(&service);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use swarm_fixtures::service;

    #[test]
    fn a_spec_is_shared_while_its_revision_is_stored_and_freed_afterwards() {
        let (mut specs, mut service) = (TaskSpecs::default(), service(1, "web", Vec::new()));
        let sent = Vec::from_iter((1..=20).map(|revision| {
            service.revisions = [revision - 1, revision].map(|it| (it, service.spec.clone())).into();
            Arc::downgrade(&specs.get(&service, revision).unwrap())
        }));
        assert_eq!(sent.iter().position(|it| it.strong_count() > 0), Some(18));
        assert!(Arc::ptr_eq(&specs.get(&service, 19).unwrap(), &sent[18].upgrade().unwrap()));
        specs.forget_service(service.id);
        assert!(sent.iter().all(|it| it.strong_count() == 0));
    }
}
