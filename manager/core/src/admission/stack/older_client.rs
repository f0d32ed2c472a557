//! Rejects a deployment from an older client that would remove service options which it does not support.

use swarm_model::{DockerApiAccess, STATE_FORMAT, ServiceSpec};

use super::DeployStack;
use crate::store::format_versions::unsupported_feature;
use crate::store::{Store, stack_of};
use crate::views::ApiError;

/// The state format of the oldest release that has `swarmctl up`.
const OLDEST_CLIENT_FORMAT: u32 = 12;
/// The state format of the first client that sends a preliminary dry run to learn the images' `VOLUME` paths.
const DRAFT_FORMAT: u32 = 13;

/// Returns the state format of the client.
pub(super) fn check(store: &Store, request: &DeployStack) -> Result<u32, ApiError> {
    let format = request.client.supported_format.unwrap_or_else(|| inferred_format(request));
    let services = request.spec.services.iter().filter(|_| format < STATE_FORMAT);
    let by_name = services.clone().filter_map(|spec| store.service_by_name(&spec.name));
    // A renamed service would lose the rules of its routes too.
    let by_route = services.flat_map(|spec| &spec.routes).flat_map(|route| store.services_at_address(route));
    let mut current = by_name.chain(by_route.filter(|it| {
        stack_of(&it.spec.labels) == Some(request.spec.name.as_str())
            && it.spec.routes.iter().any(|route| !route.rules.is_empty())
    }));
    // Ignore `stopped`: every deployment starts a stopped service, so an older client loses nothing.
    current.try_for_each(|it| {
        check_client_format(&ServiceSpec { stopped: false, ..(*it.spec).clone() }, format)
    })?;
    Ok(format)
}

/// Fails if a client of this `format` cannot express the `current` spec. The error names the first unsupported option.
pub fn check_client_format(current: &ServiceSpec, format: u32) -> Result<(), ApiError> {
    // Ignore the default Docker API access: the manager sets it again, so an older client cannot remove it.
    let mut explicit = current.clone();
    explicit.task.container.docker_api.take_if(|access| *access == DockerApiAccess::Restricted);
    // Ignore new dependency conditions: an older client keeps them, or substitutes one that waits longer.
    explicit.downgrade_dependencies();
    let Some(part) = unsupported_feature(&explicit, format) else { return Ok(()) };
    Err(ApiError::FailedPrecondition(format!(
        "service {} uses {part}, which this client version does not support and would remove: nothing was \
         changed; upgrade swarmctl to the managers' version and retry",
        current.name
    )))
}

/// Infers the format of a released client, which does not send it, from the options that the request uses. A client of
/// format 13 sets the primary network of each service that has a network.
fn inferred_format(request: &DeployStack) -> u32 {
    let oldest = if request.client.is_draft { DRAFT_FORMAT } else { OLDEST_CLIENT_FORMAT };
    let knows_all =
        |format: &u32| request.spec.services.iter().all(|it| unsupported_feature(it, *format).is_none());
    (oldest..STATE_FORMAT).find(knows_all).unwrap_or(STATE_FORMAT)
}
