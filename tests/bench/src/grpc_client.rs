//! A minimal gRPC client. A full client library would distort the results, because clients and managers share CPUs.

use anyhow::{Context, bail, ensure};
use bytes::{BufMut, Bytes, BytesMut};
use h2::client::SendRequest;
use http::{HeaderMap, Request, Uri};
use prost::Message;
use tokio::io::{AsyncRead, AsyncWrite};

/// The HTTP/2 window sizes in bytes, the same as between managers.
const STREAM_WINDOW: u32 = 4 << 20;
const CONNECTION_WINDOW: u32 = 16 << 20;
/// The header that names the operator for whom a manager forwards a call.
const CALLER_HEADER: &str = "swarm-caller";
/// The size of a gRPC message header: a compression flag and the message length.
const FRAME_HEADER_BYTES: usize = 5;

/// Clones share the connection.
#[derive(Clone)]
pub struct GrpcConnection {
    h2: SendRequest<Bytes>,
    address: String,
}

impl GrpcConnection {
    pub async fn handshake(
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        address: &str,
    ) -> anyhow::Result<Self> {
        let (h2, connection) = h2::client::Builder::new()
            .initial_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .handshake(stream)
            .await?;
        tokio::spawn(connection);
        Ok(Self { h2, address: address.to_owned() })
    }

    /// Makes a unary call, posing as a manager that forwards it for its node's root user.
    pub async fn call<A: Message + Default>(&self, path: &str, message: &impl Message) -> anyhow::Result<A> {
        let uri =
            Uri::builder().scheme("http").authority(self.address.as_str()).path_and_query(path).build()?;
        let request = Request::post(uri)
            .header("te", "trailers")
            .header("content-type", "application/grpc")
            .header(CALLER_HEADER, "root bench")
            .body(())?;
        let mut h2 = self.h2.clone().ready().await?;
        let (response, mut body) = h2.send_request(request, false)?;
        body.send_data(encode_frame(message), true)?;
        let response = response.await?;
        let (parts, mut body) = response.into_parts();
        let mut bytes = BytesMut::new();
        while let Some(chunk) = body.data().await {
            let chunk = chunk?;
            body.flow_control().release_capacity(chunk.len())?;
            bytes.extend_from_slice(&chunk);
        }
        let trailers = body.trailers().await?.unwrap_or_default();
        match grpc_status(&parts.headers).or(grpc_status(&trailers)) {
            Some(("0", _)) => {}
            Some((code, message)) => bail!("{path} was answered with code {code}: {message}"),
            None => bail!("{path} was answered without a status"),
        }
        ensure!(bytes.len() >= FRAME_HEADER_BYTES && bytes[0] == 0, "{path} was answered without a message");
        A::decode(&bytes[FRAME_HEADER_BYTES..]).context("the answer cannot be read")
    }
}

fn encode_frame(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut frame = BytesMut::with_capacity(FRAME_HEADER_BYTES + length);
    frame.put_u8(0);
    frame.put_u32(u32::try_from(length).expect("a message of this benchmark is small"));
    message.encode(&mut frame).expect("there is room for it");
    frame.freeze()
}

/// Returns the gRPC status code and message, or `None` if `headers` has no status.
fn grpc_status(headers: &HeaderMap) -> Option<(&str, &str)> {
    let text = |name| headers.get(name).and_then(|value| value.to_str().ok());
    Some((text("grpc-status")?, text("grpc-message").unwrap_or_default()))
}
