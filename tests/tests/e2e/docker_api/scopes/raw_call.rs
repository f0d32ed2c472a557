//! Calls any gRPC operation with encoded messages.

use std::time::Duration;

use bytes::{Buf, BufMut};
use futures_util::{StreamExt, stream};
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

/// Some streams never end, so a call is over after this long without a message.
const QUIET_PERIOD: Duration = Duration::from_millis(500);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);

pub struct RawResponse {
    pub code: Code,
    /// All messages, and the status text.
    pub bytes: Vec<u8>,
}

impl RawResponse {
    /// An image that is hidden in the store is then looked up in its registry, which the test cannot reach.
    pub fn is_hidden_or_denied(&self) -> bool {
        matches!(self.code, Code::PermissionDenied | Code::NotFound)
            || String::from_utf8_lossy(&self.bytes).contains("is not in the cluster's image store")
    }
}

/// What a call waits for before its quiet period starts.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Wait {
    FirstMessage,
    /// There is no quiet period, so an error that follows progress messages is never missed.
    End,
}

pub async fn call(channel: &Channel, operation: &str, messages: &[Vec<u8>], wait: Wait) -> RawResponse {
    let mut bytes = Vec::new();
    let exchange = async {
        let mut client = tonic::client::Grpc::new(channel.clone());
        client.ready().await.unwrap();
        let path = format!("/swarm.v1.{operation}").parse().unwrap();
        // A task stream is cancelled when the client's side ends.
        let is_held_open = operation.starts_with("TaskStreams/") && operation != "TaskStreams/Call";
        let held = stream::pending().take(usize::from(is_held_open));
        let request = Request::new(stream::iter(messages.to_vec()).chain(held));
        let mut responses = client.streaming(request, path, RawCodec).await?.into_inner();
        let mut timeout = RESPONSE_TIMEOUT;
        let mut stop_at = tokio::time::Instant::now() + timeout;
        while let Ok(message) = tokio::time::timeout_at(stop_at, responses.message()).await {
            let Some(message) = message? else { break };
            bytes.extend(message);
            // The limit is set once, because some streams never pause.
            if wait != Wait::End && std::mem::take(&mut timeout) > QUIET_PERIOD {
                stop_at = tokio::time::Instant::now() + QUIET_PERIOD;
            }
        }
        Ok::<(), Status>(())
    };
    let outcome = tokio::time::timeout(RESPONSE_TIMEOUT * 2, exchange).await.expect(operation);
    let status = outcome.err().unwrap_or_else(|| Status::ok(""));
    bytes.extend(status.message().bytes());
    RawResponse { code: status.code(), bytes }
}

struct RawCodec;

impl Codec for RawCodec {
    type Encode = Vec<u8>;
    type Decode = Vec<u8>;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for RawCodec {
    type Item = Vec<u8>;
    type Error = Status;

    fn encode(&mut self, message: Vec<u8>, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put_slice(&message);
        Ok(())
    }
}

impl Decoder for RawCodec {
    type Item = Vec<u8>;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Vec<u8>>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining()).to_vec()))
    }
}
