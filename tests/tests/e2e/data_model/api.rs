//! The model test's gRPC calls: reading the cluster's state, and deploying as an older client would.

use std::collections::BTreeMap;

use swarm_proto::v1;
use swarm_proto::v1::networks_client::NetworksClient;
use swarm_proto::v1::services_client::ServicesClient;
use swarm_proto::v1::stacks_client::StacksClient;
use swarm_proto::v1::volumes_client::VolumesClient;
use swarm_tests::e2e::{Cluster, Output, eventually};
use tokio::runtime::{Builder, Runtime};
use tonic::Status;

use super::project::{STACK, STATELESS_SERVICE};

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
        let runtime = runtime();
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

    /// Deploys the same services with a new variable, and without the fields that a client of `format` does not know.
    pub fn deploy_as_older_client(&self, cluster: &Cluster, format: u32, step: usize) -> Output {
        let mut services: Vec<_> = self.services.values().cloned().collect();
        services.iter_mut().for_each(|spec| self.downgrade(spec, format, step));
        let mounts =
            services.iter().filter_map(|it| it.task.as_ref()?.container.as_ref()).flat_map(|it| &it.mounts);
        let kinds: Vec<_> = mounts.filter_map(|mount| mount.kind.clone()).collect();
        let volumes = self
            .volumes
            .iter()
            .filter(|(name, _)| kinds.contains(&v1::mount::Kind::VolumeName((*name).clone())));
        let volumes = volumes.map(|(name, (labels, _))| v1::CreateVolumeRequest {
            name: name.clone(),
            labels: labels.clone(),
            scope: v1::VolumeScope::Single as i32,
            ..Default::default()
        });
        let volumes = volumes.collect();
        let spec = v1::StackSpec { name: STACK.to_owned(), volumes, services, ..Default::default() };
        let (code, stderr) = match runtime().block_on(deploy(cluster, spec)) {
            Ok(()) => (0, String::new()),
            Err(status) if status.code() == tonic::Code::FailedPrecondition => {
                (1, status.message().to_owned())
            }
            Err(status) => panic!("the older client's request is invalid: {status}"),
        };
        Output { code, stdout: String::new(), stderr }
    }

    fn downgrade(&self, spec: &mut v1::ServiceSpec, format: u32, step: usize) {
        (spec.stopped, spec.readiness) = (false, None);
        let task = spec.task.get_or_insert_default();
        let container = task.container.get_or_insert_default();
        container.env.retain(|variable| !variable.starts_with("OLDER="));
        container.env.push(format!("OLDER={step}"));
        if format >= 13 {
            return;
        }
        // Before format 13, an anonymous volume belonged to its task, and the agent handled an image's `VOLUME`.
        container.mounts.retain(|mount| mount.target != "/image");
        for mount in &mut container.mounts {
            if let Some(v1::mount::Kind::VolumeName(name)) = &mut mount.kind
                && self.volumes.get(name).is_some_and(|(labels, _)| labels.contains_key("swarm.anonymous"))
            {
                name.clear();
            }
        }
        task.restart.get_or_insert_default().in_place = false;
    }
}

async fn deploy(cluster: &Cluster, mut spec: v1::StackSpec) -> Result<(), Status> {
    let channel = cluster.channel(1).await;
    let networks = NetworksClient::new(channel.clone()).list(v1::ListNetworksRequest {}).await?;
    let names = networks.into_inner().networks.into_iter().map(|network| network.name);
    let own = names.filter(|name| name.starts_with(STACK));
    spec.networks = own.map(|name| v1::CreateNetworkRequest { name, ..Default::default() }).collect();
    StacksClient::new(channel)
        .deploy(v1::DeployStackRequest { spec: Some(spec), ..Default::default() })
        .await?;
    Ok(())
}

/// Waits until the deployment of an older client has ended.
pub fn await_deployment(cluster: &Cluster) {
    let runtime = runtime();
    eventually("the deployment ends", || {
        let request = v1::GetStackRequest { name: STACK.to_owned() };
        match runtime.block_on(async { StacksClient::new(cluster.channel(1).await).get(request).await }) {
            Ok(stack) if stack.get_ref().state() == v1::stack::State::Done => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
}

fn runtime() -> Runtime {
    Builder::new_current_thread().enable_all().build().expect("a runtime")
}
