//! Rejects requests that a leader with an older release would accept while silently dropping unknown fields.

use std::sync::{Arc, OnceLock};

use prost::Message;
use swarm_manager_core::unsupported_feature;
use swarm_model::{STATE_FORMAT, ServiceSpec};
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
        // An invalid spec is left for the leader to reject.
        let Some(spec) = spec.and_then(|spec| ServiceSpec::try_from(spec).ok()) else { return Ok(()) };
        let state = engine.local_state().await.ok();
        let Some(cluster) = state.as_ref().and_then(|state| state.capture.cluster()) else { return Ok(()) };
        if cluster.format >= STATE_FORMAT {
            let _ = self.upgrade_finished.set(());
        }
        unsupported_feature(&spec, cluster.format).map_or(Ok(()), |part| Err(upgrade_required(part)))
    }
}

fn upgrade_required(feature: &str) -> Status {
    Status::failed_precondition(format!(
        "cannot use {feature} until all nodes are upgraded; at least one node runs an older swarmd \
         or was only just upgraded. Nothing was changed; run `swarmctl cluster upgrade`, \
         then retry"
    ))
}

pub fn unknown_call_status() -> Status {
    upgrade_required("this command")
}
