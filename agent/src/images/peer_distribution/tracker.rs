//! The client of the managers' image tracker, which reports the peers that have chunks of an image, the chunk hashes,
//! and the node that pulls from the source.

use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use swarm_image::{Digest, Platform};
use swarm_model::NodeId;
use swarm_proto::v1::images_client::ImagesClient;
use swarm_proto::v1::share_image_request::Stage;
use swarm_proto::v1::{ShareImageRequest, ShareImageResponse};
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::super::from_managers::try_each_manager;
use crate::manager_connections::Managers;

/// The wait for a manager's response. Without a response, the image is pulled from its source.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// The size of one hash entry: the chunk index (4 bytes) and the chunk's SHA-256.
const HASH_ENTRY_BYTES: usize = 36;
pub const MAX_HASHES_PER_CALL: usize = 4_096;

#[derive(Clone)]
pub struct Tracker {
    managers: Managers,
    image: Digest,
    pub ticket: Bytes,
    hashes_received: u32,
}

#[derive(Debug)]
pub struct TrackerUpdate {
    pub should_pull: bool,
    /// The peers to download from, each with the node index from which its address is derived.
    pub peers: Vec<(NodeId, u16)>,
    /// The newly received chunk hashes, with their chunk indexes.
    pub hashes: Vec<(u32, Digest)>,
    pub total_hashes: u32,
    pub poll_delay: Duration,
    /// Whether the image's access token changed, which means that the managers lost this node's earlier reports.
    pub is_new_ticket: bool,
}

impl Tracker {
    pub fn new(managers: Managers, image: Digest) -> Self {
        Self { managers, image, ticket: Bytes::new(), hashes_received: 0 }
    }

    /// Reports this node's stage and new chunk hashes. `chunk_count` is the image's total, or 0 if unknown. Returns
    /// `None` if this node must fetch the image without peers, and an error if no manager responds.
    pub async fn report(
        &mut self,
        stage: Stage,
        chunk_count: u32,
        hashes: &[(u32, Digest)],
    ) -> Result<Option<TrackerUpdate>, String> {
        let encoded = hashes.iter().flat_map(|(chunk, hash)| {
            let bytes: [u8; HASH_ENTRY_BYTES] = std::array::from_fn(|at| match at {
                0..4 => chunk.to_be_bytes()[at],
                _ => hash.to_bytes()[at - 4],
            });
            bytes
        });
        let request = ShareImageRequest {
            digest: self.image.to_string(),
            platform: Platform::current().to_string(),
            stage: stage.into(),
            ticket: self.ticket.clone(),
            known: self.hashes_received,
            hashes: encoded.collect::<Vec<u8>>().into(),
            pieces: chunk_count,
        };
        let response =
            try_each_manager(&self.managers, |channel| call_share_image(channel, request.clone()).boxed())
                .await?;
        Ok(response.map(|response| self.apply_response(response)))
    }

    fn apply_response(&mut self, response: ShareImageResponse) -> TrackerUpdate {
        let is_new_ticket = self.ticket != response.ticket;
        if is_new_ticket {
            (self.ticket, self.hashes_received) = (response.ticket, 0);
        }
        let hashes = response.hashes.as_chunks::<HASH_ENTRY_BYTES>().0.iter().filter_map(|bytes| {
            let (chunk, hash) = bytes.split_first_chunk()?;
            Some((u32::from_be_bytes(*chunk), <[u8; 32]>::try_from(hash).ok()?.into()))
        });
        let hashes: Vec<(u32, Digest)> = hashes.collect();
        self.hashes_received += u32::try_from(hashes.len()).unwrap_or(0);
        let peers = response.peers.into_iter();
        TrackerUpdate {
            should_pull: response.pull,
            peers: peers
                .filter_map(|it| Some((it.node_id.parse().ok()?, it.index.try_into().ok()?)))
                .collect(),
            hashes,
            total_hashes: response.total,
            poll_delay: Duration::from_millis(response.pause_ms.into()),
            is_new_ticket,
        }
    }
}

async fn call_share_image(
    channel: Channel,
    request: ShareImageRequest,
) -> Result<ShareImageResponse, Status> {
    let mut client = ImagesClient::new(channel);
    let response = tokio::time::timeout(RESPONSE_TIMEOUT, client.share(request)).await;
    let response = response.map_err(|_| Status::deadline_exceeded("timed out waiting for the manager"))?;
    response.map(tonic::Response::into_inner).map_err(|status| match status.code() {
        // Try the next manager, because this one does not handle the image build that runs on this node.
        Code::PermissionDenied => Status::not_found(status.message()),
        _ => status,
    })
}
