//! Copies a new image to a majority of the managers, so that it survives any failure that the replicated state survives.

use std::collections::BTreeSet;
use std::time::Duration;

use backon::{ConstantBuilder, Retryable};
use futures_util::stream::{FuturesUnordered, StreamExt, TryStreamExt};
use swarm_errors::chain;
use swarm_image::Digest;
use swarm_manager_core::api::ListVoters;
use swarm_model::NodeId;
use swarm_proto::v1;
use swarm_proto::v1::images_client::ImagesClient;

use super::garbage::stored_blobs;
use super::{ImageError, Images, MAX_BLOB_FETCHES};

/// The time limit per manager is this value plus the image's transfer time at `MIN_BYTES_PER_SECOND`.
const BASE_TIMEOUT: Duration = Duration::from_secs(30);
const MIN_BYTES_PER_SECOND: u64 = 8 << 10;
/// The number of attempts to copy an image to one manager, enough to outlast that manager's restart.
const MAX_COPY_ATTEMPTS: usize = 4;
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

impl Images {
    /// Returns when a majority of voters, including this one, has the images on disk. The caller must hold `gc_lock`.
    pub(super) async fn copy_to_majority(&self, roots: BTreeSet<Digest>) -> Result<(), ImageError> {
        let peers = self.0.peers.other_managers();
        if peers.is_empty() {
            return Ok(());
        }
        let voters = self.0.engine.query(ListVoters).await?;
        let managers = voters.len();
        let needed = managers / 2 + 1;
        let content = self.0.content.clone();
        let blobs = tokio::task::spawn_blocking(move || stored_blobs(&content, roots)).await;
        let blobs = &blobs.map_err(|_| ImageError::Interrupted)?;
        let copies = peers.iter().filter_map(|(node, address)| {
            let hostname = &voters.iter().find(|it| it.node.id == *node)?.node.engine.hostname;
            Some((*node, address.clone(), hostname.clone()))
        });
        let mut pending = FuturesUnordered::new();
        for (node, address, hostname) in copies.collect::<Vec<_>>() {
            pending.push(async move {
                self.copy_to_manager(node, &address, blobs)
                    .await
                    .map_err(|reason| format!("{hostname}: {reason}"))
            });
        }
        let (mut stored, mut failures) = (1, Vec::new());
        while stored < needed {
            match pending.next().await {
                Some(Ok(())) => stored += 1,
                Some(Err(failure)) => failures.push(failure),
                None => return Err(ImageError::NoMajority { stored, managers, failures }),
            }
        }
        Ok(())
    }

    async fn copy_to_manager(
        &self,
        node: NodeId,
        address: &str,
        blobs: &[(Digest, u64)],
    ) -> Result<(), String> {
        let bytes: u64 = blobs.iter().map(|(_, size)| size).sum();
        let limit = BASE_TIMEOUT + Duration::from_secs(bytes / MIN_BYTES_PER_SECOND);
        let delays = ConstantBuilder::new().with_delay(RETRY_INTERVAL).with_max_times(MAX_COPY_ATTEMPTS - 1);
        let attempts = (|| self.request_copies(node, address, blobs)).retry(delays).sleep(tokio::time::sleep);
        let copied = tokio::time::timeout(limit, attempts).await;
        copied.unwrap_or_else(|_| Err(format!("timed out after {} s", limit.as_secs())))
    }

    /// Makes a manager fetch each blob by requesting an empty byte range of it.
    async fn request_copies(
        &self,
        node: NodeId,
        address: &str,
        blobs: &[(Digest, u64)],
    ) -> Result<(), String> {
        let channel = self.0.peers.dial(node, address).await.map_err(|error| chain(&error))?;
        let digests: Vec<Result<Digest, String>> = blobs.iter().map(|(digest, _)| Ok(*digest)).collect();
        let request = move |digest: Digest| {
            let mut client = ImagesClient::new(channel.clone());
            async move {
                let request =
                    v1::GetBlobRequest { digest: digest.to_string(), own_only: false, parts: vec![0, 0] };
                client.get_blob(request).await.map(drop).map_err(|status| match status.code() {
                    tonic::Code::NotFound => {
                        "that manager cannot fetch or store the image; check its free disk space".to_owned()
                    }
                    _ => status.message().to_owned(),
                })
            }
        };
        futures_util::stream::iter(digests).try_for_each_concurrent(MAX_BLOB_FETCHES, request).await
    }
}
