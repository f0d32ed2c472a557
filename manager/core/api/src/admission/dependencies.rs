//! Rejects dependency cycles, in which services would wait for each other forever.

use std::collections::{BTreeMap, VecDeque};

use swarm_model::{ServiceSpec, SpecError};

use super::Admission;
use crate::views::ApiError;

impl Admission<'_> {
    pub(super) fn check_dependency_cycle(
        &self,
        spec: &ServiceSpec,
        current: Option<&ServiceSpec>,
    ) -> Result<(), ApiError> {
        if current.is_some_and(|current| current.depends_on == spec.depends_on) {
            return Ok(());
        }
        // Maps each visited service to the service that depends on it.
        let mut dependents: BTreeMap<&str, &str> = BTreeMap::new();
        let mut next = VecDeque::from([spec]);
        while let Some(waiting) = next.pop_front() {
            for name in waiting.depends_on.keys() {
                if *name == spec.name {
                    return Err(cycle_error(&spec.name, &waiting.name, &dependents));
                }
                if !dependents.contains_key(name.as_str()) {
                    dependents.insert(name, &waiting.name);
                    next.extend(self.store.service_by_name(name).map(|service| &*service.spec));
                }
            }
        }
        Ok(())
    }
}

fn cycle_error(name: &str, last: &str, dependents: &BTreeMap<&str, &str>) -> ApiError {
    let path = std::iter::successors(Some(last), |at| dependents.get(at).copied().filter(|at| *at != name));
    let mut path: Vec<&str> = path.collect();
    path.reverse();
    path.retain(|at| *at != name);
    let path: String = path.iter().map(|at| format!(" -> {at}")).collect();
    let reason = format!("dependency cycle: {name}{path} -> {name}");
    ApiError::Invalid(SpecError::Invalid { field: "depends-on", reason })
}
