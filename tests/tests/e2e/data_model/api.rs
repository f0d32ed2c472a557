//! Reads the cluster's state for the model test, through gRPC.

use std::collections::BTreeMap;

use swarm_proto::v1;
use swarm_proto::v1::services_client::ServicesClient;
use swarm_proto::v1::stacks_client::StacksClient;
use swarm_proto::v1::volumes_client::VolumesClient;
use swarm_tests::e2e::{Cluster, eventually};
use tokio::runtime::Builder;
use tonic::Status;

use super::project::STATELESS_SERVICE;

/// The cluster state that a rejected step must not change.
#[derive(Debug, PartialEq)]
pub struct DeployedState {
    revision: Option<u64>,
    services: BTreeMap<String, v1::ServiceSpec>,
    volumes: BTreeMap<String, (BTreeMap<String, String>, Option<v1::VolumeDirectory>)>,
}

impl DeployedState {
    /// Reads the state, once the daemon responds and no rollback or removal is in progress.
    pub fn read(cluster: &Cluster) -> Self {
        let runtime = Builder::new_current_thread().enable_all().build().expect("a runtime");
        eventually("the stack settles", || runtime.block_on(Self::get(cluster)).map_err(|it| it.to_string()))
    }

    async fn get(cluster: &Cluster) -> Result<Self, Status> {
        let channel = cluster.channel(1).await;
        let stacks = StacksClient::new(channel.clone()).list(v1::ListStacksRequest {}).await?;
        let stack = stacks.get_ref().stacks.first();
        if stack.is_some_and(|it| {
            matches!(it.state(), v1::stack::State::RollingBack | v1::stack::State::Removing)
        }) {
            return Err(Status::unavailable(format!("{stack:?}")));
        }
        let services = ServicesClient::new(channel.clone()).list(v1::ListServicesRequest {}).await?;
        let specs = services.into_inner().services.into_iter().filter_map(|service| service.spec);
        let volumes = VolumesClient::new(channel).list(v1::ListVolumesRequest {}).await?.into_inner().volumes;
        let volumes = volumes.into_iter().filter(|volume| !volume.removed);
        Ok(Self {
            revision: stack.map(|stack| stack.revision),
            services: specs.map(|spec| (spec.name.clone(), spec)).collect(),
            volumes: volumes.map(|volume| (volume.name, (volume.labels, volume.directory))).collect(),
        })
    }

    /// The service with the data, under its current name.
    pub fn service(&self) -> Option<&v1::ServiceSpec> {
        self.services.values().find(|spec| spec.name != STATELESS_SERVICE)
    }

    pub fn should_run(&self) -> bool {
        self.service().is_some_and(|spec| {
            let mode = spec.mode.as_ref().and_then(|mode| mode.mode.as_ref());
            !spec.stopped && matches!(mode, Some(v1::service_mode::Mode::Replicated(it)) if it.replicas > 0)
        })
    }
}
