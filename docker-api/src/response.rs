//! Response bodies: JSON, streams, and connections that are upgraded to raw input and output.

use std::io;
use std::time::Duration;

use axum::body::Body;
use axum::http::StatusCode;
use axum::http::header::{CONNECTION, CONTENT_TYPE, UPGRADE};
use axum::response::IntoResponse;
use bytes::Bytes;
use hyper_util::rt::TokioIo;
use serde::Serialize;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use crate::call::{ApiCall, ApiVersion};
use crate::error::Result;

pub const JSON_CONTENT_TYPE: &str = "application/json";
pub const TAR_CONTENT_TYPE: &str = "application/x-tar";
const MAX_QUEUED_CHUNKS: usize = 16;
/// How often an idle upgraded connection is checked for a disconnect, which EOF on its input does not prove.
const DISCONNECT_CHECK_INTERVAL: Duration = Duration::from_secs(2);

pub type Input = Box<dyn AsyncRead + Send + Unpin>;

pub fn json(value: impl Serialize) -> Result {
    Ok(([(CONTENT_TYPE, JSON_CONTENT_TYPE)], json_line(&value)).into_response())
}

pub fn created(value: impl Serialize) -> Result {
    Ok((StatusCode::CREATED, json(value)?).into_response())
}

pub fn empty(status: StatusCode) -> Result {
    Ok(status.into_response())
}

fn json_line(value: &impl Serialize) -> Vec<u8> {
    let mut line = serde_json::to_vec(value).expect("Docker's types have only string keys");
    line.push(b'\n');
    line
}

/// The body of a streamed response. Its producer is cancelled when the client disconnects.
#[derive(Clone)]
pub struct Output(mpsc::Sender<io::Result<Bytes>>);

#[derive(Clone, Copy)]
pub enum Stream {
    Stdout = 1,
    Stderr = 2,
    /// A frame of this type makes Docker clients stop reading and report its text as an error.
    Error = 3,
}

/// The streams of a process that a client receives, and their format.
#[derive(Clone, Copy)]
pub struct Framing {
    /// The output of a terminal has no frame headers.
    pub tty: bool,
    pub stdout: bool,
    pub stderr: bool,
}

impl Framing {
    pub fn content_type(self, version: ApiVersion) -> &'static str {
        if self.tty || version < ApiVersion(1, 42) {
            "application/vnd.docker.raw-stream"
        } else {
            "application/vnd.docker.multiplexed-stream"
        }
    }
}

impl Output {
    pub fn discard() -> Self {
        Self(mpsc::channel(1).0)
    }

    pub async fn send_bytes(&self, bytes: impl Into<Bytes>) {
        let _ = self.0.send(Ok(bytes.into())).await;
    }

    pub async fn send_json(&self, value: impl Serialize) {
        self.send_bytes(json_line(&value)).await;
    }

    pub async fn send_frame(&self, framing: Framing, stream: Stream, data: &[u8]) {
        let is_wanted = match stream {
            Stream::Stdout => framing.stdout,
            Stream::Stderr => framing.stderr,
            Stream::Error => true,
        };
        if !is_wanted || data.is_empty() {
            return;
        }
        let length = u32::try_from(data.len()).expect("a gRPC message is smaller").to_be_bytes();
        let header = [[stream as u8, 0, 0, 0], length];
        self.send_bytes([if framing.tty { &[] } else { header.as_flattened() }, data].concat()).await;
    }

    /// Writes a line from the server, not the process, to the client's stderr.
    pub async fn send_notice(&self, framing: Framing, text: &str) {
        let line = [text, if framing.tty { "\r\n" } else { "\n" }].concat();
        self.send_frame(Framing { stderr: true, ..framing }, Stream::Stderr, line.as_bytes()).await;
    }
}

/// Sends the headers now, and the body as it is produced. An error truncates the body, which the client notices.
pub fn stream<F>(content_type: &'static str, produce: impl FnOnce(Output) -> F) -> Result
where
    F: Future<Output = Result<()>> + Send + 'static,
{
    let (sender, chunks) = mpsc::channel(MAX_QUEUED_CHUNKS);
    let producing = produce(Output(sender.clone()));
    tokio::spawn(async move {
        tokio::select! {
            () = sender.closed() => {}
            result = producing => if let Err(error) = result {
                let _ = sender.send(Err(io::Error::other(error.message))).await;
            },
        }
    });
    Ok(([(CONTENT_TYPE, content_type)], Body::from_stream(ReceiverStream::new(chunks))).into_response())
}

/// Upgrades the connection to raw input and output. A client that requested no upgrade only receives the output.
pub fn hijack<F>(
    mut call: ApiCall,
    framing: Framing,
    run: impl FnOnce(ApiCall, Input, Output) -> F + Send + 'static,
) -> Result
where
    F: Future<Output = ()> + Send + 'static,
{
    let content_type = framing.content_type(call.version);
    let Some(upgrade) = call.upgrade.take() else {
        return stream(content_type, |output| async move {
            run(call, Box::new(tokio::io::empty()), output).await;
            Ok(())
        });
    };
    tokio::spawn(async move {
        let Ok(connection) = upgrade.await else { return };
        let (reader, writer) = tokio::io::split(TokioIo::new(connection));
        let (sender, chunks) = mpsc::channel(MAX_QUEUED_CHUNKS);
        let running = async {
            run(call, Box::new(reader), Output(sender)).await;
            Ok(())
        };
        let _ = tokio::try_join!(running, write_all(chunks, writer));
    });
    let headers = [(CONTENT_TYPE, content_type), (CONNECTION, "Upgrade"), (UPGRADE, "tcp")];
    Ok((StatusCode::SWITCHING_PROTOCOLS, headers).into_response())
}

async fn write_all(
    mut chunks: mpsc::Receiver<io::Result<Bytes>>,
    mut writer: impl AsyncWrite + Unpin,
) -> io::Result<()> {
    loop {
        match tokio::time::timeout(DISCONNECT_CHECK_INTERVAL, chunks.recv()).await {
            Ok(Some(chunk)) => writer.write_all(&chunk?).await?,
            Ok(None) => return writer.shutdown().await,
            // An empty write fails if the client has closed its socket.
            Err(_) => writer.write(&[]).await.map(drop)?,
        }
    }
}
