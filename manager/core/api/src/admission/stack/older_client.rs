//! Rejects a change from an older client, which would remove the service options that it does not support.

use swarm_model::{PREVIOUS_FORMAT, PREVIOUS_RELEASE, STATE_FORMAT, ServiceSpec};

use super::DeployStack;
use crate::store::format_versions::unsupported_feature;
use crate::store::{Store, stack_of};
use crate::views::ApiError;

pub(super) fn check(store: &Store, request: &DeployStack) -> Result<(), ApiError> {
    let format = request.client.supported_format;
    check_release(format)?;
    let services = request.spec.services.iter().filter(|_| format < STATE_FORMAT);
    let by_name = services.clone().filter_map(|spec| store.service_by_name(&spec.name));
    // A renamed service would lose the options of its routes too.
    let by_route = services.flat_map(|spec| &spec.routes).flat_map(|route| store.services_at_address(route));
    let by_route = by_route.filter(|it| stack_of(&it.spec.labels) == Some(request.spec.name.as_str()));
    by_name.chain(by_route).try_for_each(|it| check_client_format(&it.spec, format))
}

/// Fails if a client of this `format` cannot express the `current` spec. The error names the first unsupported option.
pub fn check_client_format(current: &ServiceSpec, format: u32) -> Result<(), ApiError> {
    check_release(format)?;
    let Some(part) = unsupported_feature(current, format) else { return Ok(()) };
    Err(ApiError::FailedPrecondition(format!(
        "service {} uses {part}, which this client version does not support and would remove: nothing was \
         changed; upgrade swarmctl to the managers' version and retry",
        current.name
    )))
}

fn check_release(format: u32) -> Result<(), ApiError> {
    if format >= PREVIOUS_FORMAT {
        return Ok(());
    }
    Err(ApiError::FailedPrecondition(format!(
        "clients older than {PREVIOUS_RELEASE} cannot change services, because they would remove the options that \
         they do not support: nothing was changed; upgrade swarmctl to the managers' version and retry"
    )))
}
