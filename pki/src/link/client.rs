//! The client's end of a link, which reconnects.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{LazyLock, Mutex, PoisonError};
use std::time::Duration;

use ring::rand::{SystemRandom, generate};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};

use super::pump::{HEARTBEAT_INTERVAL, Pump, is_closed};
use super::{Hello, Transport};

const REDIAL_DELAY: Duration = Duration::from_millis(500);

static WAS_LOST: AtomicBool = AtomicBool::new(false);
/// When the newest link of this process last received something.
static RECEIVED_AT: Mutex<Option<watch::Receiver<Instant>>> = Mutex::new(None);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RedialError {
    Unreachable,
    /// The host responds, but its daemon does not.
    Refused,
    /// Other managers respond, so the fault is not on this side.
    Gone,
}

fn random_id() -> u128 {
    u128::from_be_bytes(generate(&SystemRandom::new()).expect("the system provides random bytes").expose())
}

/// Identifies this process to [`super::has_vanished`].
pub fn client_tag() -> u128 {
    static TAG: LazyLock<u128> = LazyLock::new(random_id);
    *TAG
}

/// Whether a link of this process has timed out.
pub fn was_lost() -> bool {
    WAS_LOST.load(Ordering::Relaxed)
}

/// Whether the link is silent but may still resume, so that a missing response says nothing about the cluster.
pub fn is_stalled() -> bool {
    let received_at = RECEIVED_AT.lock().unwrap_or_else(PoisonError::into_inner);
    received_at
        .as_ref()
        .is_some_and(|it| it.has_changed().is_ok() && it.borrow().elapsed() > 2 * HEARTBEAT_INTERVAL)
}

/// Dial and [`open`] a link in here. It must send heartbeats while the command blocks, e.g. on a full pipe.
pub async fn on_link_thread<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> T {
    static RUNTIME: LazyLock<std::io::Result<Runtime>> =
        LazyLock::new(|| Builder::new_multi_thread().worker_threads(1).enable_all().build());
    match &*RUNTIME {
        Ok(runtime) => runtime.spawn(work).await.expect("the runtime never stops"),
        Err(_) => work.await,
    }
}

/// Starts a link on `transport`, without a round trip. `redial` must reach the same daemon.
pub fn open<F>(
    mut transport: Transport,
    resume_timeout: Duration,
    mut redial: impl FnMut() -> F + Send + 'static,
) -> Transport
where
    F: Future<Output = Result<Transport, RedialError>> + Send,
{
    let (mut pump, application) = Pump::new();
    *RECEIVED_AT.lock().unwrap_or_else(PoisonError::into_inner) = Some(pump.received_at.subscribe());
    let mut hello = Hello { link: random_id(), client: client_tag(), resume_timeout, is_resumed: false };
    tokio::spawn(async move {
        let (opened_at, mut _previous) = (*pump.received_at.borrow(), None);
        loop {
            let session = async {
                hello.write(&mut transport).await?;
                pump.run(&mut transport).await
            };
            let Err(error) = session.await else { break };
            let received_at = *pump.received_at.borrow();
            if received_at == opened_at && is_closed(&error) {
                break;
            }
            match timeout_at(received_at + resume_timeout, reconnect(&mut redial, is_closed(&error))).await {
                // The old connection stays open, because the daemon takes its end for the end of this process.
                Ok(Some(next)) => _previous = Some(std::mem::replace(&mut transport, next)),
                Ok(None) => break,
                Err(_) => break WAS_LOST.store(true, Ordering::Relaxed),
            }
            hello.is_resumed = true;
        }
        WAS_LOST.fetch_or(pump.silence.end() + HEARTBEAT_INTERVAL >= resume_timeout, Ordering::Relaxed);
        pump.finish().await;
    });
    Box::new(application)
}

async fn reconnect<F>(redial: &mut impl FnMut() -> F, was_closed: bool) -> Option<Transport>
where
    F: Future<Output = Result<Transport, RedialError>>,
{
    sleep(REDIAL_DELAY / 5).await;
    loop {
        match redial().await {
            Ok(transport) => return Some(transport),
            Err(RedialError::Gone) => return None,
            Err(RedialError::Refused) if was_closed => return None,
            Err(RedialError::Refused | RedialError::Unreachable) => sleep(REDIAL_DELAY).await,
        }
    }
}
