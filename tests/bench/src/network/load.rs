//! Load clients and an echo server. Each side uses one thread, to avoid measuring mostly the kernel's scheduler.

use std::io;
use std::net::{Ipv6Addr, SocketAddr};
use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use futures_util::future::try_join_all;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Runtime};

use super::Options;

/// The payload of each request and response.
const MESSAGE: [u8; 64] = [b'x'; 64];
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs an echo server in this thread's network namespace until the returned runtime is dropped.
pub fn serve(ports: Range<u16>) -> io::Result<Runtime> {
    let runtime = Builder::new_multi_thread().worker_threads(1).enable_io().build()?;
    for port in ports {
        let listener = runtime.block_on(TcpListener::bind((Ipv6Addr::UNSPECIFIED, port)))?;
        runtime.spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(echo(stream));
            }
        });
    }
    Ok(runtime)
}

async fn echo(mut stream: TcpStream) -> io::Result<()> {
    let mut message = MESSAGE;
    loop {
        stream.read_exact(&mut message).await?;
        stream.write_all(&message).await?;
    }
}

/// Counts the requests that complete during one measurement. Fails if any request fails.
pub fn count_requests(to: SocketAddr, keep_alive: bool, options: &Options) -> anyhow::Result<u64> {
    let length = Duration::from_millis(options.millis);
    let deadline = Instant::now() + length;
    let completed = Builder::new_current_thread().enable_all().build()?.block_on(async {
        let clients = try_join_all((0..options.clients).map(|_| run_client(to, keep_alive, deadline)));
        tokio::time::timeout(length + RESPONSE_TIMEOUT, clients).await.context(to)?
    })?;
    Ok(completed.into_iter().sum::<u64>().max(1))
}

async fn run_client(to: SocketAddr, keep_alive: bool, deadline: Instant) -> anyhow::Result<u64> {
    let (mut open, mut completed) = (None, 0);
    while Instant::now() < deadline {
        let mut stream = match open.take().filter(|_| keep_alive) {
            Some(stream) => stream,
            None => TcpStream::connect(to).await.context(to)?,
        };
        let mut response = [0; MESSAGE.len()];
        stream.write_all(&MESSAGE).await?;
        stream.read_exact(&mut response).await?;
        ensure!(response == MESSAGE, "another answer came");
        completed += 1;
        open = Some(stream);
    }
    Ok(completed)
}
