//! Reports the replacement of a volume to its hold, which keeps the volume's services stopped. See ADR 43.

use std::io;
use std::time::Duration;

use backon::{ConstantBuilder, Retryable};
use swarm_model::VolumeHold;
use swarm_proto::v1::volumes_client::VolumesClient;
use swarm_proto::v1::{HoldEvent, UpdateHoldRequest};
use tokio::runtime::Handle;
use tokio::time::{sleep, timeout};
use tonic::Code;
use tonic::transport::Channel;

const REPORT_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_millis(200);

#[derive(Clone)]
pub struct HoldReporter {
    id: Option<String>,
    channel: Channel,
    runtime: Handle,
}

impl HoldReporter {
    /// Without an ID, nothing is reported.
    pub fn new(id: Option<String>, channel: Channel) -> Self {
        Self { id, channel, runtime: Handle::current() }
    }

    /// Renews the hold while `stream` is served. If a report is lost, the hold times out.
    pub async fn renew_during<T>(&self, stream: impl Future<Output = T>) -> T {
        let renewals = async {
            loop {
                sleep(VolumeHold::RENEWAL_INTERVAL).await;
                let _ = self.report(HoldEvent::Renew, "").await;
            }
        };
        let result = tokio::select! { result = stream => result, never = renewals => never };
        let _ = self.report(HoldEvent::StreamEnded, "").await;
        result
    }

    pub fn report_blocking(&self, event: HoldEvent, volume: &str) -> io::Result<()> {
        self.runtime.block_on(self.report(event, volume))
    }

    async fn report(&self, event: HoldEvent, volume: &str) -> io::Result<()> {
        let Some(id) = self.id.clone() else { return Ok(()) };
        let request = UpdateHoldRequest { id, event: event.into(), volume: volume.to_owned() };
        let send =
            || async { VolumesClient::new(self.channel.clone()).report_to_hold(request.clone()).await };
        let attempts =
            send.retry(ConstantBuilder::new().with_delay(RETRY_DELAY).without_max_times()).sleep(sleep);
        let result =
            timeout(REPORT_TIMEOUT, attempts.when(|status| status.code() == Code::Unavailable)).await;
        let result = result.map_err(|_| io::Error::other("timed out waiting for the managers"))?;
        result.map(drop).map_err(|it| io::Error::other(it.message().to_owned()))
    }
}
