//! Generates write load on a cluster, and checks that no acknowledged write is lost.
//!
//! Each writer increments a label of a dedicated service through the managers' Unix sockets, so followers forward most
//! writes. Every value that a writer reads must lie between its last acknowledged and its last attempted value.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use parking_lot::Mutex;
use swarm_model::STATE_FORMAT;
use swarm_proto::v1;
use swarm_proto::v1::services_client::ServicesClient;
use tokio::sync::Notify;
use tonic::transport::Channel;

use crate::e2e::connect;

/// The label that every write increments.
const LABEL: &str = "write";
/// The timeout for the final read after the load stops.
const FINAL_READ_TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout of one call, so that a hung manager cannot block its client forever.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The delay between the writes of a paced writer.
const PACED_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_millis(5);

#[derive(Debug, Default)]
pub struct WriteStats {
    pub acknowledged: AtomicU64,
    /// The number of acknowledged writes that were missing when the service was read.
    pub lost: AtomicU64,
    /// The number of increments that were read but never written.
    pub phantom: AtomicU64,
    pub stop: AtomicBool,
    /// The time from which writers pause between writes. With `None`, writers never pause.
    paced_from: Mutex<Option<Instant>>,
    wake: Notify,
}

impl WriteStats {
    /// Makes the writers run at full speed for `duration`, and pause between their writes after that.
    pub fn burst(&self, duration: Duration) {
        *self.paced_from.lock() = Some(Instant::now() + duration);
        self.wake.notify_waiters();
    }
}

/// A client that writes to a dedicated service.
#[derive(Debug)]
pub struct Writer {
    name: String,
    sockets: Vec<PathBuf>,
    next_socket: usize,
    client: Option<ServicesClient<Channel>>,
    /// The service as it was last read or written.
    service: v1::Service,
    /// The label value of this writer's last acknowledged write.
    acknowledged: u64,
    attempted: u64,
}

impl Writer {
    /// Creates a writer that uses the first working socket, starting at index `next_socket`.
    pub fn new(name: &str, sockets: Vec<PathBuf>, next_socket: usize) -> Self {
        let (name, service) = (name.to_owned(), v1::Service::default());
        Self { name, sockets, next_socket, client: None, service, acknowledged: 0, attempted: 0 }
    }

    /// Writes until `stop` is set. Fails if the service cannot be read within a minute after that.
    pub async fn write_until_stopped(mut self, stats: Arc<WriteStats>) -> anyhow::Result<()> {
        while !stats.stop.load(Ordering::Relaxed) {
            match self.write().await {
                Ok(()) => {
                    stats.acknowledged.fetch_add(1, Ordering::Relaxed);
                }
                Err(_) => self.verify_after_failure(&stats).await,
            }
            if stats.paced_from.lock().is_some_and(|from| from <= Instant::now()) {
                let _ = tokio::time::timeout(PACED_INTERVAL, stats.wake.notified()).await;
            }
        }
        let deadline = Instant::now() + FINAL_READ_TIMEOUT;
        while let Err(error) = self.read_or_create().await {
            ensure!(Instant::now() < deadline, "{} cannot be read at the end: {error:#}", self.name);
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        self.check(&stats);
        Ok(())
    }

    /// After a failed write, reads the service from the next manager and checks that no acknowledged write is missing.
    async fn verify_after_failure(&mut self, stats: &WriteStats) {
        self.client = None;
        match self.read_or_create().await {
            Ok(()) => self.check(stats),
            Err(_) => tokio::time::sleep(RETRY_DELAY).await,
        }
    }

    fn check(&self, stats: &WriteStats) {
        let value = self.value();
        stats.lost.fetch_add(self.acknowledged.saturating_sub(value), Ordering::Relaxed);
        stats.phantom.fetch_add(value.saturating_sub(self.attempted), Ordering::Relaxed);
    }

    fn value(&self) -> u64 {
        let label = self.service.spec.as_ref().and_then(|spec| spec.labels.get(LABEL));
        label.and_then(|value| value.parse().ok()).unwrap_or(0)
    }

    async fn client(&mut self) -> anyhow::Result<ServicesClient<Channel>> {
        if let Some(client) = &self.client {
            return Ok(client.clone());
        }
        let socket = &self.sockets[self.next_socket % self.sockets.len()];
        self.next_socket += 1;
        let channel =
            connect(socket).await.with_context(|| format!("cannot connect to {}", socket.display()))?;
        let client = ServicesClient::new(channel);
        self.client = Some(client.clone());
        Ok(client)
    }

    /// Reads the service, and creates it on first use.
    pub async fn read_or_create(&mut self) -> anyhow::Result<()> {
        let mut client = self.client().await?;
        let found = client.get(v1::GetServiceRequest { service: self.name.clone() });
        match with_call_timeout(found).await {
            Ok(found) => self.service = found,
            Err(status) if status.code() == tonic::Code::NotFound && self.attempted == 0 => {
                let image =
                    v1::ImageRef { name: "shop/web:1".to_owned(), no_resolve: true, ..Default::default() };
                let spec = Some(service_spec(&self.name, image, 0));
                let request = v1::CreateServiceRequest { spec, request_id: String::new() };
                let created = with_call_timeout(client.create(request)).await?.service;
                self.service = created.context("no service in the answer")?;
            }
            Err(status) => {
                self.client = None;
                return Err(status.into());
            }
        }
        Ok(())
    }

    /// Increments the label. After an error, the write may or may not have been applied.
    pub async fn write(&mut self) -> anyhow::Result<()> {
        if self.service.id.is_empty() {
            self.read_or_create().await?;
        }
        let next = self.value() + 1;
        let mut spec = self.service.spec.clone().context("a service has a spec")?;
        spec.labels.insert(LABEL.to_owned(), next.to_string());
        let version = self.service.meta.map_or(0, |meta| meta.version);
        let update = v1::UpdateServiceRequest {
            service_id: self.service.id.clone(),
            version,
            spec: Some(spec),
            knows_format: STATE_FORMAT,
            at_once: false,
        };
        self.attempted = self.attempted.max(next);
        let mut client = self.client().await?;
        let updated = with_call_timeout(client.update(update)).await?.service;
        self.service = updated.context("no service in the answer")?;
        self.acknowledged = next;
        Ok(())
    }
}

async fn with_call_timeout<T>(
    call: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>,
) -> Result<T, tonic::Status> {
    match tokio::time::timeout(CALL_TIMEOUT, call).await {
        Ok(response) => response.map(tonic::Response::into_inner),
        Err(_) => {
            Err(tonic::Status::deadline_exceeded(format!("no answer for {} s", CALL_TIMEOUT.as_secs())))
        }
    }
}

pub fn service_spec(name: &str, image: v1::ImageRef, replicas: u32) -> v1::ServiceSpec {
    // As PID 1, a program without signal handlers ignores its stop signal. The grace period should not be measured.
    let container =
        v1::ContainerSpec { image: Some(image), stop_grace_period: Some(0), ..v1::ContainerSpec::default() };
    let mode = v1::service_mode::Mode::Replicated(v1::service_mode::Replicated { replicas });
    v1::ServiceSpec {
        name: name.to_owned(),
        mode: Some(v1::ServiceMode { mode: Some(mode) }),
        task: Some(v1::TaskSpec { container: Some(container), ..v1::TaskSpec::default() }),
        ..v1::ServiceSpec::default()
    }
}
