//! An API client for benchmarks, which creates services and waits for their tasks to run.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use swarm_model::STATE_FORMAT;
use swarm_proto::v1;
use swarm_proto::v1::watch_event::Event;
use tonic::Streaming;
use tonic::transport::Channel;

/// The timeout for operations that take seconds at worst. A cluster that needs longer is stuck.
const WAIT_TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// List responses are large, because each list is a single message.
const MAX_MESSAGE_BYTES: usize = 256 << 20;

#[derive(Debug, Clone)]
pub struct Operator {
    channel: Channel,
}

/// A service whose tasks all run.
#[derive(Debug)]
pub struct Service {
    id: String,
    replicas: u32,
    /// The time from the create request until the last task was reported as running.
    pub startup_time: Duration,
    watch: Streaming<v1::WatchEvent>,
}

impl Operator {
    pub async fn connect(socket: &Path) -> anyhow::Result<Self> {
        let channel = swarm_tests::e2e::connect(socket).await;
        let channel = channel.with_context(|| format!("cannot connect to {}", socket.display()))?;
        Ok(Self { channel })
    }

    pub fn channel(&self) -> Channel {
        self.channel.clone()
    }

    /// The number of log entries that the leader has applied.
    pub async fn log_entries(&self) -> anyhow::Result<u64> {
        Ok(self.cluster().await?.raft_applied)
    }

    /// The Raft term, which increases with each election.
    pub async fn term(&self) -> anyhow::Result<u64> {
        Ok(self.cluster().await?.raft_term)
    }

    async fn cluster(&self) -> anyhow::Result<v1::Cluster> {
        let mut clusters = v1::clusters_client::ClustersClient::new(self.channel.clone());
        Ok(clusters.get(v1::GetClusterRequest {}).await?.into_inner())
    }

    pub async fn worker_token(&self) -> anyhow::Result<String> {
        let mut clusters = v1::clusters_client::ClustersClient::new(self.channel.clone());
        let request = v1::GetJoinTokenRequest { role: v1::NodeRole::Worker.into() };
        Ok(clusters.get_join_token(request).await?.into_inner().token)
    }

    pub async fn wait_for_nodes(&self, count: usize) -> anyhow::Result<()> {
        let mut nodes = v1::nodes_client::NodesClient::new(self.channel.clone())
            .max_decoding_message_size(MAX_MESSAGE_BYTES);
        let deadline = Instant::now() + WAIT_TIMEOUT;
        loop {
            let requested_at = Instant::now();
            let list = nodes.list(v1::ListNodesRequest {}).await?.into_inner().nodes;
            let ready = list.iter().filter(|node| node.state() == v1::NodeState::Ready).count();
            if ready >= count {
                return Ok(());
            }
            if Instant::now() > deadline {
                bail!("only {ready} of {count} nodes are ready");
            }
            // Listing thousands of nodes is expensive enough to distort the measurement.
            tokio::time::sleep(POLL_INTERVAL.max(requested_at.elapsed() * 10)).await;
        }
    }

    /// Creates a service and waits until all of its tasks run.
    pub async fn run_service(&self, spec: v1::ServiceSpec, replicas: u32) -> anyhow::Result<Service> {
        let watch = self.watch_services().await?;
        let started = Instant::now();
        let mut services = v1::services_client::ServicesClient::new(self.channel.clone());
        let request = v1::CreateServiceRequest { spec: Some(spec), request_id: String::new() };
        let created =
            services.create(request).await?.into_inner().service.context("no service in the answer")?;
        let mut service = Service { id: created.id, replicas, startup_time: Duration::ZERO, watch };
        service.wait_for_running(|running| running >= replicas).await?;
        service.startup_time = started.elapsed();
        Ok(service)
    }

    /// Scales a service up and waits until `replicas` tasks run. Scaling down is not supported.
    pub async fn scale(&self, service: &mut Service, replicas: u32) -> anyhow::Result<Duration> {
        let started = Instant::now();
        self.set_replicas(&service.id, replicas).await?;
        service.replicas = replicas;
        service.wait_for_running(|running| running >= replicas).await?;
        Ok(started.elapsed())
    }

    /// Sets the replica count without waiting for tasks.
    pub async fn set_replicas(&self, service: &str, replicas: u32) -> anyhow::Result<()> {
        let mut services = v1::services_client::ServicesClient::new(self.channel.clone());
        let current = services.get(v1::GetServiceRequest { service: service.to_owned() }).await?.into_inner();
        let mut spec = current.spec.context("a service has a spec")?;
        let mode = v1::service_mode::Mode::Replicated(v1::service_mode::Replicated { replicas });
        spec.mode = Some(v1::ServiceMode { mode: Some(mode) });
        let version = current.meta.map_or(0, |meta| meta.version);
        let update = v1::UpdateServiceRequest {
            service_id: current.id,
            version,
            spec: Some(spec),
            knows_format: STATE_FORMAT,
            at_once: false,
        };
        services.update(update).await?;
        Ok(())
    }

    /// The running count would hide the exit of a task, because it includes replacements.
    pub async fn check_none_exited(&self, service: &Service) -> anyhow::Result<()> {
        let mut tasks = v1::tasks_client::TasksClient::new(self.channel.clone())
            .max_decoding_message_size(MAX_MESSAGE_BYTES);
        let request =
            v1::ListTasksRequest { service_id: service.id.clone(), ..v1::ListTasksRequest::default() };
        for task in tasks.list(request).await?.into_inner().tasks {
            let status = task.status.unwrap_or_default();
            if status.state() > v1::TaskState::Running {
                bail!("task {}.{} is {:?}: {}", task.service_name, task.slot, status.state(), status.error);
            }
        }
        Ok(())
    }

    /// Waits until the service has lost tasks and then runs all of its replicas again.
    pub async fn wait_for_replacement(&self, service: &mut Service) -> anyhow::Result<()> {
        let replicas = service.replicas;
        service.wait_for_running(|running| running < replicas).await?;
        service.wait_for_running(|running| running >= replicas).await
    }

    /// Removes a service and waits until no task is left in the cluster.
    pub async fn remove(&self, service: Service) -> anyhow::Result<()> {
        let mut services = v1::services_client::ServicesClient::new(self.channel.clone());
        services.remove(v1::RemoveServiceRequest { service_id: service.id }).await?;
        let deadline = Instant::now() + WAIT_TIMEOUT;
        loop {
            match self.cluster().await?.tasks {
                0 => return Ok(()),
                left if Instant::now() > deadline => bail!("{left} tasks are left"),
                _ => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }

    /// Skips the initial state. Tasks are not watched, because 100,000 events would cost more than the measured work.
    async fn watch_services(&self) -> anyhow::Result<Streaming<v1::WatchEvent>> {
        let mut client = v1::watch_client::WatchClient::new(self.channel.clone());
        let request = v1::WatchRequest { services: true, ..v1::WatchRequest::default() };
        let mut watch = client.watch(request).await?.into_inner();
        while !matches!(next_event(&mut watch).await?, Event::Synced(_)) {}
        Ok(watch)
    }
}

impl Service {
    /// Waits until the number of running tasks satisfies `condition`.
    async fn wait_for_running(&mut self, condition: impl Fn(u32) -> bool) -> anyhow::Result<()> {
        loop {
            match next_event(&mut self.watch).await? {
                Event::Service(service) if service.id == self.id && condition(service.running_tasks) => {
                    return Ok(());
                }
                _ => {}
            }
        }
    }
}

async fn next_event(watch: &mut Streaming<v1::WatchEvent>) -> anyhow::Result<Event> {
    let message = tokio::time::timeout(WAIT_TIMEOUT, watch.message())
        .await
        .context("nothing happens in the cluster")??;
    message.and_then(|message| message.event).context("the watch ended")
}
