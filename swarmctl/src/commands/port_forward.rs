//! `port-forward`: forwards local TCP ports to ports inside a task. Each connection is one task stream.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::stream::{self, FuturesUnordered, StreamExt};
use swarm_proto::task_stream::{CHUNK_BYTES, QUEUE_CAPACITY, Window};
use swarm_proto::v1;
use swarm_proto::v1::begin_task_stream::What;
use swarm_proto::v1::from_task::Message as FromTask;
use swarm_proto::v1::to_task::{InputEnd, Message as ToTask};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tonic::Streaming;

use super::exec::await_replica;
use crate::cli::PortForwardArgs;
use crate::connection::client::Client;
use crate::connection::task_stream::{TaskSender, new_request_stream, send_to_task};
use crate::failure::{Failure, Result};
use crate::services;

/// The most forwarded connections: half of a node's stream limit, so that `exec` still works. Others wait.
const MAX_CONNECTIONS: usize = 64;
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Runs until it is interrupted. A failed connection is reported and does not affect the others.
pub async fn run(client: &Client, args: PortForwardArgs) -> Result<()> {
    let PortForwardArgs { task, ports } = args;
    let mut listeners = Vec::new();
    for forward in &ports {
        let listener = TcpListener::bind(forward.local).await.map_err(|error| {
            Failure::failed(format!("cannot listen on {}: {error}", forward.local))
                .hint(format!("choose another local port, or use :{} to pick a free port", forward.port))
        })?;
        listeners.push((listener, forward.port));
    }
    // Opening port 0 only checks access, so that the command fails early if no task runs or permission is denied.
    open(client, &task, 0).await?;
    for (listener, port) in &listeners {
        println!("Forwarding from {} -> {port}", listener.local_addr()?);
    }
    let mut clients = stream::select_all(
        listeners
            .iter()
            .map(|(listener, port)| stream::repeat(()).then(move |()| accept(listener, *port)).boxed()),
    );
    let mut connections = FuturesUnordered::new();
    loop {
        tokio::select! {
            Some((socket, peer, port)) = clients.next(), if connections.len() < MAX_CONNECTIONS => {
                let task = &task;
                connections.push(async move { (peer, forward(client, task, port, socket).await) });
            }
            Some((peer, result)) = connections.next() => if let Err(failure) = result {
                eprintln!("warning: connection from {peer} failed: {}", failure.to_one_line());
            },
        }
    }
}

async fn accept(listener: &TcpListener, port: u16) -> (TcpStream, SocketAddr, u16) {
    loop {
        match listener.accept().await {
            Ok((socket, peer)) => return (socket, peer, port),
            Err(_) => tokio::time::sleep(ACCEPT_RETRY_DELAY).await,
        }
    }
}

/// Like [`open_stream`], but wakes a service that is asleep.
async fn open(client: &Client, task: &str, port: u16) -> Result<(TaskSender, Streaming<v1::FromTask>)> {
    let opened = open_stream(client, task, port).await;
    if opened.is_ok() || !services::get(client, task).await.is_ok_and(|it| it.is_asleep()) {
        return opened;
    }
    await_replica(client, task, None).await;
    open_stream(client, task, port).await
}

/// Opens a stream to `port` of a task that the manager chooses. Port 0 only checks that this is possible.
async fn open_stream(
    client: &Client,
    task: &str,
    port: u16,
) -> Result<(TaskSender, Streaming<v1::FromTask>)> {
    let what = Some(What::Connect(v1::ConnectToPort { port: port.into() }));
    let (outbound, queue) = new_request_stream(v1::BeginTaskStream { task: task.to_owned(), what }).await;
    let mut inbound = client.task_streams().exec(queue).await?.into_inner();
    match inbound.message().await?.and_then(|message| message.message) {
        Some(FromTask::Begun(_)) => Ok((outbound, inbound)),
        Some(FromTask::Refused(refused)) => Err(Failure::failed(refused.reason)),
        _ => Err(Failure::failed("the manager disconnected before the forwarded connection was open")),
    }
}

async fn forward(client: &Client, task: &str, port: u16, mut socket: TcpStream) -> Result<()> {
    let result = match open(client, task, port).await {
        Ok((outbound, inbound)) => relay(&mut socket, &outbound, inbound).await,
        Err(failure) => Err(failure),
    };
    if result.is_err() {
        // Closes with a reset, so that the client does not mistake a partial response for a complete one.
        socket.set_zero_linger()?;
    }
    result
}

async fn relay(
    socket: &mut TcpStream,
    outbound: &TaskSender,
    inbound: Streaming<v1::FromTask>,
) -> Result<()> {
    socket.set_nodelay(true)?;
    let window = Window::default();
    let (reader, writer) = socket.split();
    let (output, chunks) = mpsc::channel(QUEUE_CAPACITY);
    let download = async {
        let write = async { write_output(chunks, writer, outbound).await.map_err(Failure::from) };
        tokio::try_join!(receive(inbound, output, &window), write)
    };
    tokio::select! {
        result = download => result.map(drop),
        Err(error) = read_input(reader, &window, outbound) => Err(error.into()),
    }
}

/// Receives the task's data until the stream ends. Never blocks on the local client, which would delay ACKs.
async fn receive(
    mut inbound: Streaming<v1::FromTask>,
    output: mpsc::Sender<Vec<u8>>,
    window: &Window,
) -> Result<()> {
    let mut output = Some(output);
    while let Some(message) = inbound.message().await? {
        match (message.message, &output) {
            (Some(FromTask::Stdout(chunk)), Some(output)) => output.try_send(chunk.into()).map_err(|_| {
                Failure::failed(
                    "internal error: the node sent port-forward data faster than allowed; connection closed",
                )
            })?,
            (Some(FromTask::Ended(_)), _) => output = None,
            (Some(FromTask::Taken(chunks)), _) => window.release(chunks),
            _ => {
                return Err(Failure::failed(
                    "internal error: the node sent an unexpected port-forward message",
                ));
            }
        }
    }
    output.map_or(Ok(()), |_| Err(Failure::failed("the task reset the connection")))
}

async fn write_output(
    mut chunks: mpsc::Receiver<Vec<u8>>,
    mut writer: WriteHalf<'_>,
    outbound: &TaskSender,
) -> io::Result<()> {
    while let Some(chunk) = chunks.recv().await {
        writer.write_all(&chunk).await?;
        send_to_task(outbound, ToTask::Taken(1)).await;
    }
    // This fails only if the client has already closed the connection.
    let _ = writer.shutdown().await;
    Ok(())
}

async fn read_input(mut reader: ReadHalf<'_>, window: &Window, outbound: &TaskSender) -> io::Result<()> {
    let mut chunk = vec![0; CHUNK_BYTES];
    while let length @ 1.. = reader.read(&mut chunk).await? {
        window.acquire().await;
        send_to_task(outbound, ToTask::Input(chunk[..length].to_vec().into())).await;
    }
    send_to_task(outbound, ToTask::InputEnd(InputEnd {})).await;
    Ok(())
}
