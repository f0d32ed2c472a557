//! Rejects requests that a leader with an older release would accept while silently dropping unknown fields.

use std::sync::{Arc, OnceLock};

use prost::Message;
use swarm_manager_core::unsupported_feature;
use swarm_model::{STATE_FORMAT, Scope, ServiceSpec};
use swarm_proto::v1;
use tonic::Status;

use crate::engine::Engine;

/// Checks forwarded requests until the upgrade has finished, after which no older leader can exist.
#[derive(Clone, Default)]
pub struct OlderLeaderCheck {
    upgrade_finished: Arc<OnceLock<()>>,
}

impl OlderLeaderCheck {
    /// Rejects a call that uses a feature that some node lacks. `message` is the body without its gRPC header.
    pub async fn check(&self, engine: &Engine, path: &str, message: &[u8]) -> Result<(), Status> {
        if self.upgrade_finished.get().is_some() {
            return Ok(());
        }
        let spec = match path {
            "/swarm.v1.Services/Create" => {
                v1::CreateServiceRequest::decode(message).ok().and_then(|request| request.spec)
            }
            "/swarm.v1.Services/Update" => {
                v1::UpdateServiceRequest::decode(message).ok().and_then(|request| request.spec)
            }
            _ => None,
        };
        let network =
            (path == "/swarm.v1.Networks/Create").then(|| v1::CreateNetworkRequest::decode(message));
        let network = network.and_then(Result::ok).unwrap_or_default();
        let uses_ipv6 = network.ipv6 || !network.ipv6_subnet.is_empty();
        let has_scope = path == "/swarm.v1.Operators/Invite"
            && v1::InviteOperatorRequest::decode(message).is_ok_and(|request| request.scope.is_some());
        // An invalid spec is left for the leader to reject.
        let spec = spec.and_then(|spec| ServiceSpec::try_from(spec).ok());
        if spec.is_none() && !uses_ipv6 && !network.encrypted && !has_scope {
            return Ok(());
        }
        let state = engine.local_state().await.ok();
        let cluster = state.as_ref().and_then(|state| state.capture.cluster());
        // An older leader would create an account without limits, so an unknown format is rejected too.
        if has_scope && cluster.is_none_or(|cluster| cluster.format < Scope::FORMAT) {
            return Err(upgrade_required("--stack"));
        }
        let Some(cluster) = cluster else { return Ok(()) };
        if cluster.format >= STATE_FORMAT {
            let _ = self.upgrade_finished.set(());
        }
        if uses_ipv6 && cluster.format < 9 {
            return Err(upgrade_required("network create --ipv6"));
        }
        if network.encrypted && cluster.format < 10 {
            return Err(upgrade_required("network create --opt encrypted"));
        }
        let part = spec.and_then(|spec| unsupported_feature(&spec, cluster.format));
        part.map_or(Ok(()), |part| Err(upgrade_required(part)))
    }
}

fn upgrade_required(feature: &str) -> Status {
    Status::failed_precondition(format!(
        "cannot use {feature} until all nodes are upgraded; at least one node runs an older swarmd \
         or was only just upgraded. Nothing was changed; upgrade all nodes (see `swarmctl node ls`), \
         then retry"
    ))
}

pub fn unknown_call_status() -> Status {
    upgrade_required("this command")
}
