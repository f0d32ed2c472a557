//! The daemon's end of links. Only the caller that opened a link can resume it.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::sync::mpsc;
use tokio::time::{timeout, timeout_at};
use tokio_stream::{Stream, StreamExt};
use tonic::transport::server::Connected;

use super::pump::{CLOSE, Pump, is_closed};
use super::{ByteStream, Hello, MAGIC, Transport};
use crate::accept::{Connections, HANDSHAKE_TIMEOUT};
use crate::caller::{Caller, Connection};

const MAX_RESUME_TIMEOUT: Duration = Duration::from_secs(120);
/// Further links work, but cannot be resumed.
const MAX_LINKS: usize = 128;
/// A client that has sent nothing by then may be waiting for the HTTP/2 settings.
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(10);

/// The clients whose links have most recently timed out.
static VANISHED: Mutex<VecDeque<u128>> = Mutex::new(VecDeque::new());

/// Whether the client's calls have ended because it was out of reach for too long, and not because it has exited.
pub fn has_vanished(client: u128) -> bool {
    VANISHED.lock().unwrap_or_else(PoisonError::into_inner).contains(&client)
}

struct Links {
    open: Mutex<BTreeMap<u128, (Caller, mpsc::Sender<Transport>)>>,
    accepted: mpsc::Sender<Connection<Transport>>,
}

/// Yields each link once, and all other connections as they are.
pub fn accept_links<S: ByteStream + 'static>(
    mut connections: impl Stream<Item = io::Result<Connection<S>>> + Send + Unpin + 'static,
) -> Connections<Transport> {
    let (accepted, ready) = mpsc::channel(1);
    let links = Arc::new(Links { open: Mutex::default(), accepted });
    let accept_task = tokio::spawn(async move {
        while let Some(Ok(connection)) = connections.next().await {
            tokio::spawn(Arc::clone(&links).serve(connection.replace_stream(|it| Box::new(it) as Transport)));
        }
    });
    Connections { ready, accept_task }
}

impl Links {
    async fn serve(self: Arc<Self>, connection: Connection<Transport>) -> Option<()> {
        let (caller, is_revoked) = (connection.connect_info(), connection.is_limited());
        if !matches!(caller, Caller::Root | Caller::Operator(_)) {
            return self.accepted.send(connection).await.ok();
        }
        let mut stream = None;
        let rules = connection.replace_stream(|it| stream = Some(BufReader::new(it)));
        let mut stream = stream?;
        let first = timeout(FIRST_BYTE_TIMEOUT, stream.fill_buf()).await;
        let is_link = matches!(first, Ok(Ok([byte, ..])) if *byte == MAGIC[0]);
        let mut transport: Transport = Box::new(stream);
        if !is_link {
            return self.accepted.send(rules.replace_stream(|()| transport)).await.ok();
        }
        let hello = timeout(HANDSHAKE_TIMEOUT, Hello::read(&mut transport)).await.ok()?.ok()?;
        if hello.is_resumed {
            let link = self.open.lock().unwrap_or_else(PoisonError::into_inner).get(&hello.link).cloned();
            let mut refused = match link.filter(|(owner, _)| *owner == caller && !is_revoked) {
                Some((_, link)) => link.send(transport).await.err()?.0,
                None => transport,
            };
            refused.write_all(&CLOSE).await.and(refused.flush().await).ok()?;
            // Unread data would reset the connection before the client has the reply.
            return timeout(HANDSHAKE_TIMEOUT, tokio::io::copy(&mut refused, &mut tokio::io::sink()))
                .await
                .ok()
                .map(drop);
        }
        let (pump, application) = Pump::new();
        // Revocation and the connection's lifetime apply to the whole link.
        self.accepted.send(rules.replace_stream(|()| Box::new(application) as Transport)).await.ok()?;
        carry(pump, transport, hello, self.register(hello.link, caller)).await;
        Some(())
    }

    fn register(&self, link: u128, caller: Caller) -> mpsc::Receiver<Transport> {
        let ((sender, transports), mut open) =
            (mpsc::channel(1), self.open.lock().unwrap_or_else(PoisonError::into_inner));
        open.retain(|_, (_, it)| !it.is_closed());
        if open.len() < MAX_LINKS {
            open.entry(link).or_insert((caller, sender));
        }
        transports
    }
}

async fn carry(
    mut pump: Pump,
    mut transport: Transport,
    hello: Hello,
    mut transports: mpsc::Receiver<Transport>,
) {
    loop {
        let result = tokio::select! {
            result = pump.run(&mut transport) => result,
            Some(next) = transports.recv() => {
                transport = next;
                continue;
            }
        };
        drop(transport);
        if result.err().is_none_or(|error| is_closed(&error)) {
            break;
        }
        let deadline = *pump.received_at.borrow() + hello.resume_timeout.min(MAX_RESUME_TIMEOUT);
        let Ok(Some(next)) = timeout_at(deadline, transports.recv()).await else {
            let mut vanished = VANISHED.lock().unwrap_or_else(PoisonError::into_inner);
            vanished.push_front(hello.client);
            vanished.truncate(MAX_LINKS);
            break;
        };
        transport = next;
    }
    pump.finish().await;
}
