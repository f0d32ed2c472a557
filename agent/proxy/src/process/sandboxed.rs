//! The proxy process: takes the supervisor's descriptors, enters the sandbox and serves until it has drained.

use std::io::{self, Read, Write};
use std::num::NonZero;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;

use anyhow::Context;
use tokio::net::{TcpListener, UnixListener};
use tokio::sync::{Notify, mpsc};
use tokio_util::sync::CancellationToken;

use super::child::{DRAIN_MESSAGE, PING_MESSAGE, READY_MESSAGE};
use super::sandbox;
use super::sockets::Sockets;
use crate::proxy::ACCEPT_RETRY_DELAY;
use crate::{Limits, Listeners, Proxy, ProxyConfig};

pub fn run(log_directory: &Path) -> anyhow::Result<()> {
    let channel = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    serve(&channel, log_directory).inspect_err(|error| {
        let _ = (&channel).write_all(format!("{error:#}").as_bytes());
    })
}

fn serve(mut channel: &UnixStream, log_directory: &Path) -> anyhow::Result<()> {
    let sockets = Sockets::receive(channel)?;
    // This reads the cgroup's CPU quota, which is not visible after chroot.
    let threads = std::thread::available_parallelism().map_or(1, NonZero::get);
    sandbox::enter(sockets.netns, log_directory)?;

    let (drain, pings) = (CancellationToken::new(), Arc::new(Notify::new()));
    let (supervisor, requested, pinged) = (channel.try_clone()?, drain.clone(), Arc::clone(&pings));
    std::thread::Builder::new().spawn(move || watch_supervisor(supervisor, &requested, &pinged))?;
    let (log_directory, routing_table_file) = ("/".into(), sockets.table.into());
    let config = ProxyConfig { limits: Limits::DEFAULT, threads, log_directory, routing_table_file };
    let proxy = Proxy::new(config).context("cannot start the worker threads")?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().enable_time().build()?;
    runtime.block_on(async {
        let (agents, control) = mpsc::channel(1);
        let http = TcpListener::from_std(sockets.http.into())?;
        let https = TcpListener::from_std(sockets.https.into())?;
        let accept = accept_agents(UnixListener::from_std(sockets.control.into())?, agents);
        tokio::spawn(drain.clone().run_until_cancelled_owned(accept));
        channel.write_all(&[READY_MESSAGE])?;
        tokio::spawn(echo_pings(channel.try_clone()?, pings));
        proxy.serve(Listeners { http, https, control }, drain).await;
        Ok(())
    })
}

fn watch_supervisor(mut channel: UnixStream, drain: &CancellationToken, pings: &Notify) {
    let mut command = [0];
    while channel.read_exact(&mut command).is_ok() {
        match command {
            [DRAIN_MESSAGE] => drain.cancel(),
            [PING_MESSAGE] => pings.notify_one(),
            _ => {}
        }
    }
    std::process::exit(1);
}

/// Runs on the thread that accepts connections, which in turn watches the worker threads.
async fn echo_pings(mut channel: UnixStream, pings: Arc<Notify>) {
    loop {
        pings.notified().await;
        let _ = channel.write_all(&[PING_MESSAGE]);
    }
}

/// Accepts connections from root only. An abstract socket has no file permissions, so the peer's user is checked.
async fn accept_agents(listener: UnixListener, agents: mpsc::Sender<tokio::net::UnixStream>) {
    loop {
        match listener.accept().await {
            Ok((stream, _)) if stream.peer_cred().is_ok_and(|it| it.uid() == 0) => {
                drop(agents.send(stream).await)
            }
            Ok(_) => {}
            Err(_) => tokio::time::sleep(ACCEPT_RETRY_DELAY).await,
        }
    }
}
