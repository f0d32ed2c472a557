//! Relays one TCP connection between an operator and a port inside a task's network namespace.

use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::AsFd;
use std::time::Duration;

use bytes::Bytes;
use swarm_model::TaskId;
use swarm_network::tcp_socket_within;
use swarm_proto::task_stream::{CHUNK_BYTES, QUEUE_CAPACITY, Window};
use swarm_proto::v1 as wire;
use swarm_proto::v1::from_task::Message as TaskReply;
use swarm_proto::v1::to_task::Message as TaskRequest;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::mpsc;
use tonic::{Status, Streaming};

use super::{StreamContext, StreamHalves, reject, send_message, start_rejection, wait_for_close};
use crate::listeners::listen_addresses;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

type Outbound = mpsc::Sender<wire::FromTask>;

pub async fn connect(
    node: &StreamContext,
    task: TaskId,
    port: u32,
    halves: StreamHalves,
) -> Result<(), Status> {
    let (summary, container) = match node.find_container(task).await {
        Ok(found) => found,
        Err(rejection) => return reject(halves, rejection).await,
    };
    let _awake = node.managers.keep_awake(&summary.assignment);
    let task_name = format!("{}.{}", summary.service_name, summary.slot);
    let opened =
        if port == 0 { Ok(None) } else { connect_to_port(container.init_pid(), port).await.map(Some) };
    let socket = match opened {
        Ok(socket) => socket,
        Err(error) => {
            let reason = format!("cannot connect to port {port} of {task_name}: {error}");
            return reject(halves, start_rejection(reason)).await;
        }
    };
    let (mut inbound, outbound) = halves;
    let begun =
        wire::TaskStreamBegun { task_name, node_hostname: node.hostname.to_string(), terminal: false };
    send_message(&outbound, TaskReply::Begun(begun)).await;
    if let Some(socket) = socket {
        relay(socket, &mut inbound, &outbound).await?;
    }
    drop(outbound);
    wait_for_close(inbound).await;
    Ok(())
}

/// Relays data until both directions are closed, the connection fails or the operator disconnects.
async fn relay(
    mut socket: TcpStream,
    inbound: &mut Streaming<wire::ToTask>,
    outbound: &Outbound,
) -> Result<(), Status> {
    let window = Window::default();
    let (reader, writer) = socket.split();
    let (input, chunks) = mpsc::channel(QUEUE_CAPACITY);
    let copy = async {
        // A failed write must not discard a response that the server sent before it closed the connection.
        let write = async { write_input(chunks, writer, outbound).await.or(Ok(())) };
        tokio::try_join!(write, read_output(reader, &window, outbound))
    };
    tokio::select! {
        result = receive(inbound, input, &window) => result,
        // The operator detects a failure by the missing `Ended` message.
        _ = copy => Ok(()),
    }
}

/// Connects to `port` in the network namespace of `pid`, at the address on which the container listens.
async fn connect_to_port(pid: i32, port: u32) -> io::Result<TcpStream> {
    let port = u16::try_from(port).map_err(|_| io::ErrorKind::InvalidInput)?;
    let bound = tokio::task::spawn_blocking(move || listen_addresses(pid, port)).await?;
    let loopback = IpAddr::from(Ipv4Addr::LOCALHOST);
    let address = bound.into_iter().min_by_key(|ip| (!ip.is_loopback(), *ip)).unwrap_or(loopback);
    match connect_in_netns(pid, SocketAddr::new(address, port)).await {
        // Fall back to IPv4, because a server can bind `::` even if IPv6 is disabled in its network namespace.
        Err(_) if address.is_ipv6() => connect_in_netns(pid, SocketAddr::new(loopback, port)).await,
        opened => opened,
    }
}

async fn connect_in_netns(pid: i32, address: SocketAddr) -> io::Result<TcpStream> {
    let create = move || tcp_socket_within(File::open(format!("/proc/{pid}/ns/net"))?.as_fd(), address.ip());
    let socket = TcpSocket::from_std_stream(tokio::task::spawn_blocking(create).await??.into());
    let stream = tokio::time::timeout(CONNECT_TIMEOUT, socket.connect(address)).await??;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Handles the operator's messages until a disconnect. Never waits for the server, so acknowledgements are not held up.
async fn receive(
    inbound: &mut Streaming<wire::ToTask>,
    input: mpsc::Sender<Bytes>,
    window: &Window,
) -> Result<(), Status> {
    let mut input = Some(input);
    while let Some(message) = inbound.message().await? {
        match message.message {
            Some(TaskRequest::Input(chunk)) => {
                let sent = input.as_ref().map(|input| input.try_send(chunk));
                if let Some(Err(mpsc::error::TrySendError::Full(_))) = sent {
                    return Err(Status::resource_exhausted(
                        "protocol error: the client sent data faster than the node allows",
                    ));
                }
            }
            Some(TaskRequest::InputEnd(_)) => input = None,
            Some(TaskRequest::Taken(chunks)) => window.release(chunks),
            _ => {
                return Err(Status::invalid_argument(
                    "protocol error: the client sent an unexpected message during port forwarding",
                ));
            }
        }
    }
    Ok(())
}

async fn write_input(
    mut chunks: mpsc::Receiver<Bytes>,
    mut writer: WriteHalf<'_>,
    outbound: &Outbound,
) -> io::Result<()> {
    while let Some(chunk) = chunks.recv().await {
        writer.write_all(&chunk).await?;
        send_message(outbound, TaskReply::Taken(1)).await;
    }
    writer.shutdown().await
}

async fn read_output(mut reader: ReadHalf<'_>, window: &Window, outbound: &Outbound) -> io::Result<()> {
    let mut chunk = vec![0; CHUNK_BYTES];
    while let length @ 1.. = reader.read(&mut chunk).await? {
        window.acquire().await;
        send_message(outbound, TaskReply::Stdout(Bytes::copy_from_slice(&chunk[..length]))).await;
    }
    send_message(outbound, TaskReply::Ended(wire::TaskCommandEnded { exit_code: 0 })).await;
    Ok(())
}
