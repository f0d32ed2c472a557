//! The queries for stacks, with their services, networks, volumes, secrets and configs.

use std::collections::BTreeMap;
use std::sync::Arc;

use swarm_model::{FileKind, Stack, StackState};

use super::{Query, QueryInput};
use crate::store::{Store, stack_of};
use crate::views::{ApiError, StackView, lookup};

#[derive(Debug, Clone)]
pub struct ListStacks;

impl Query for ListStacks {
    type Response = Vec<StackView>;
    const ANY_MANAGER_SERVES: bool = true;

    fn execute(self, input: &QueryInput<'_>) -> Result<Vec<StackView>, ApiError> {
        Ok(stack_views(input.store, input.store.stacks()))
    }
}

#[derive(Debug, Clone)]
pub struct GetStack(pub String);

impl Query for GetStack {
    type Response = StackView;
    const ANY_MANAGER_SERVES: bool = true;

    fn execute(self, input: &QueryInput<'_>) -> Result<StackView, ApiError> {
        Ok(stack_view(input.store, lookup::stack(input.store, &self.0)?))
    }
}

pub fn stack_view(store: &Store, stack: &Arc<Stack>) -> StackView {
    stack_views(store, [stack].into_iter()).pop().expect("one for each")
}

/// Builds the views in one pass over all objects, regardless of the number of stacks.
fn stack_views<'a>(store: &Store, stacks: impl Iterator<Item = &'a Arc<Stack>>) -> Vec<StackView> {
    let empty = |stack: &'a Arc<Stack>| {
        let view = StackView {
            stack: Arc::clone(stack),
            services: Vec::new(),
            networks: Vec::new(),
            volumes: Vec::new(),
            files: Vec::new(),
        };
        (stack.name.as_str(), view)
    };
    let mut views: BTreeMap<&str, StackView> = stacks.map(empty).collect();
    let mut with_stack = |labels: &BTreeMap<String, String>, with_stack: &mut dyn FnMut(&mut StackView)| {
        if let Some(view) = stack_of(labels).and_then(|name| views.get_mut(name)) {
            with_stack(view);
        }
    };
    for service in store.services() {
        with_stack(&service.spec.labels, &mut |view| view.services.push(Arc::clone(service)));
    }
    for service in store.terminating_services() {
        with_stack(&service.spec.labels, &mut |view| {
            if view.stack.status.state == StackState::Removing {
                view.services.push(Arc::clone(service));
            }
        });
    }
    for network in store.networks() {
        with_stack(&network.spec.labels, &mut |view| view.networks.push(network.spec.name.clone()));
    }
    for volume in store.volumes().filter(|volume| !volume.removed) {
        with_stack(&volume.labels, &mut |view| view.volumes.push(volume.name.clone()));
    }
    for file in store.files().filter(|file| file.kind != FileKind::Registry) {
        with_stack(&file.labels, &mut |view| view.files.push((file.kind, file.name.clone())));
    }
    views.into_values().collect()
}
