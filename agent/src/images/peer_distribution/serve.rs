//! Serves an image's metadata (index, manifest, configuration) and chunks to peers.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use swarm_image::{Descriptor, Digest};
use tokio::io::AsyncReadExt;
use tokio::time::Instant;

use super::chunks::ChunkSet;
use super::wire::{
    NO_CHUNK, REPLY_YES, REQUEST_CHUNK, REQUEST_DOCUMENTS, TICKET_BYTES, read, with_timeout, write,
};
use super::{ImageChunks, PeerDistribution, SharedImage};
use crate::node_call::IncomingConnection;

/// The maximum number of concurrent chunk uploads. More uploads would delay each chunk and its forwarding.
pub const MAX_UPLOADS: usize = 8;
/// How long a request waits for a wanted chunk to arrive. Each empty response costs another round trip.
const CHUNK_WAIT: Duration = Duration::from_millis(400);
/// The delay before replying that the image's manifest is not stored yet. Short, as manifests arrive first.
const DOCUMENTS_WAIT: Duration = Duration::from_millis(20);
/// A connection without a request for this long is closed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

impl PeerDistribution {
    /// Serves a peer's requests for one image until the peer disconnects.
    pub async fn serve(self: Arc<Self>, mut call: IncomingConnection) -> io::Result<()> {
        let Ok(_permit) = self.connection_permits.try_acquire() else { return Ok(()) };
        let image: [u8; 32] = read(&mut call, 32).await?.try_into().expect("so many were read");
        let ticket = read(&mut call, TICKET_BYTES).await?;
        let Some(image) = self.find_image(Digest::from(image)) else { return Ok(()) };
        if super::has_slow_link() || !self.accepts_ticket(&image, &ticket).await {
            return Ok(());
        }
        write(&mut call, &[REPLY_YES]).await?;
        loop {
            let request = tokio::time::timeout(IDLE_TIMEOUT, call.read_u8()).await;
            let Ok(Ok(request)) = request else { return Ok(()) };
            let chunks = image.chunks(&self.content);
            match (request, chunks) {
                (REQUEST_DOCUMENTS, None) => {
                    tokio::time::sleep(DOCUMENTS_WAIT).await;
                    write(&mut call, &[0]).await?;
                }
                (REQUEST_DOCUMENTS, Some(chunks)) => {
                    self.send_documents(&mut call, &chunks.documents).await?
                }
                (REQUEST_CHUNK, Some(chunks)) => self.send_chunk(&mut call, &image, chunks).await?,
                _ => {
                    return Err(io::Error::other(
                        "protocol error: another node sent an unknown image request",
                    ));
                }
            }
        }
    }

    async fn send_documents(
        &self,
        call: &mut IncomingConnection,
        documents: &[Descriptor],
    ) -> io::Result<()> {
        write(call, &[u8::try_from(documents.len()).map_err(io::Error::other)?]).await?;
        for document in documents {
            let bytes =
                self.read_blob_range(document.digest, 0, document.size.try_into().map_err(io::Error::other)?);
            let bytes = bytes.await?;
            let length = u32::try_from(bytes.len()).map_err(io::Error::other)?;
            write(call, &length.to_be_bytes()).await?;
            write(call, &bytes).await?;
        }
        Ok(())
    }

    async fn send_chunk(
        &self,
        call: &mut IncomingConnection,
        image: &SharedImage,
        chunks: &ImageChunks,
    ) -> io::Result<()> {
        let length = usize::from(with_timeout(call.read_u16()).await?);
        if length > ChunkSet::MAX_BYTES {
            return Err(io::Error::other(
                "protocol error: another node requested too many parts of an image at once",
            ));
        }
        let wanted = ChunkSet(read(call, length).await?);
        let until = Instant::now() + CHUNK_WAIT;
        let permit = tokio::time::timeout_at(until, self.upload_permits.acquire()).await;
        let offer = match &permit {
            Ok(_) => tokio::time::timeout_at(until, image.next_offer(chunks, &wanted)).await.ok(),
            Err(_) => None,
        };
        let Some(chunk) = offer else { return write(call, &NO_CHUNK.to_be_bytes()).await };
        write(call, &chunk.to_be_bytes()).await?;
        if with_timeout(call.read_u8()).await? != REPLY_YES {
            chunks.inventory.lock().cancel_offer(chunk);
            return Ok(());
        }
        let location = chunks.layout.locate(chunk).expect("it is in stock");
        let digest = chunks.layout.blobs[location.blob_index].digest;
        let bytes = self.read_blob_range(digest, location.offset, location.length).await;
        if bytes.is_err() {
            // The blob has been removed in the meantime.
            self.untrack_image(image);
        }
        write(call, &bytes?).await
    }

    async fn read_blob_range(&self, blob: Digest, offset: u64, length: usize) -> io::Result<Vec<u8>> {
        let content = self.content.clone();
        let read = tokio::task::spawn_blocking(move || content.read_part(&blob, offset, length)).await;
        read.map_err(io::Error::other)?.map_err(io::Error::other)
    }
}

impl SharedImage {
    /// Waits until a chunk in `wanted` is stored locally, and returns its index.
    async fn next_offer(&self, chunks: &ImageChunks, wanted: &ChunkSet) -> u32 {
        loop {
            let changed = self.chunks_added.notified();
            if let Some(chunk) = chunks.inventory.lock().pick_offer(wanted, rand::random()) {
                return chunk;
            }
            changed.await;
        }
    }
}
