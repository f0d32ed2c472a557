//! What the managers say of an image that several nodes need: who has pieces of it, by what to check them, and who takes it from
//! its source.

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

use super::super::from_managers::ask_any;
use crate::manager_connections::Managers;

/// For an answer. Without one, the image comes from its source.
const ANSWER_LIMIT: Duration = Duration::from_secs(3);
/// The number of a piece and its hash.
const HASH_BYTES: usize = 36;
/// In one call.
pub const MAX_HASHES: usize = 4_096;

/// The talk with the managers about one image.
#[derive(Clone)]
pub struct Tracker {
    managers: Managers,
    image: Digest,
    pub ticket: Bytes,
    known: u32,
}

/// What they say.
#[derive(Debug)]
pub struct News {
    /// This node is to take the image from its source.
    pub pull: bool,
    /// Nodes and the numbers of their address blocks.
    pub peers: Vec<(NodeId, u16)>,
    /// Of pieces by their numbers.
    pub hashes: Vec<(u32, Digest)>,
    /// Number of hashes that the managers have.
    pub total: u32,
    /// Until they are to be asked again.
    pub pause: Duration,
    /// They know nothing of what was said before.
    pub is_new: bool,
}

impl Tracker {
    pub fn new(managers: Managers, image: Digest) -> Self {
        Self { managers, image, ticket: Bytes::new(), known: 0 }
    }

    /// `pieces`: of the whole image; 0: not known yet. `None`: this node has to see for itself.
    ///
    /// # Errors
    /// No manager answers.
    pub async fn ask(
        &mut self,
        stage: Stage,
        pieces: u32,
        hashes: &[(u32, Digest)],
    ) -> Result<Option<News>, String> {
        let written = hashes.iter().flat_map(|(piece, hash)| {
            let bytes: [u8; HASH_BYTES] = std::array::from_fn(|at| match at {
                0..4 => piece.to_be_bytes()[at],
                _ => hash.to_bytes()[at - 4],
            });
            bytes
        });
        let request = ShareImageRequest {
            digest: self.image.to_string(),
            platform: Platform::current().to_string(),
            stage: stage.into(),
            ticket: self.ticket.clone(),
            known: self.known,
            hashes: written.collect::<Vec<u8>>().into(),
            pieces,
        };
        let answer = ask_any(&self.managers, |channel| share(channel, request.clone()).boxed()).await?;
        Ok(answer.map(|answer| self.read(answer)))
    }

    fn read(&mut self, answer: ShareImageResponse) -> News {
        let is_new = self.ticket != answer.ticket;
        if is_new {
            (self.ticket, self.known) = (answer.ticket, 0);
        }
        let hashes = answer.hashes.chunks_exact(HASH_BYTES).filter_map(|bytes| {
            let (piece, hash) = bytes.split_first_chunk()?;
            Some((u32::from_be_bytes(*piece), <[u8; 32]>::try_from(hash).ok()?.into()))
        });
        let hashes: Vec<(u32, Digest)> = hashes.collect();
        self.known += u32::try_from(hashes.len()).unwrap_or(0);
        let peers = answer.peers.into_iter();
        News {
            pull: answer.pull,
            peers: peers
                .filter_map(|it| Some((it.node_id.parse().ok()?, it.index.try_into().ok()?)))
                .collect(),
            hashes,
            total: answer.total,
            pause: Duration::from_millis(answer.pause_ms.into()),
            is_new,
        }
    }
}

async fn share(channel: Channel, request: ShareImageRequest) -> Result<ShareImageResponse, Status> {
    let mut client = ImagesClient::new(channel);
    let answer = tokio::time::timeout(ANSWER_LIMIT, client.share(request)).await;
    let answer = answer.map_err(|_| Status::deadline_exceeded("timed out waiting for the manager"))?;
    answer.map(tonic::Response::into_inner).map_err(|status| match status.code() {
        // It is of an earlier version, or does not know this node's build.
        Code::PermissionDenied | Code::Unimplemented => Status::not_found(status.message()),
        _ => status,
    })
}
