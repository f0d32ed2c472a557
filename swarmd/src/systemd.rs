//! Tells systemd what the daemon does (`Type=notify`), and learns from it why the daemon is to end. Without systemd it does
//! nothing, and knows nothing.

use std::future::Future;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::pin::pin;
use std::process::Stdio;
use std::time::Duration;

use swarm_model::Departure;
use tokio::process::Command;

/// For systemd to say how it does. It is never busier than when the host goes down.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);
/// How often it is told that the daemon is still at work, and for how long it believes that.
const SIGN_OF_LIFE: Duration = Duration::from_secs(5);
const PATIENCE: Duration = Duration::from_secs(20);

/// Whether systemd runs the daemon, and starts it again when it ends.
pub fn is_there() -> bool {
    std::env::var_os("NOTIFY_SOCKET").is_some()
}

pub fn ready() {
    notify("READY=1");
}

pub fn stopping() {
    notify("STOPPING=1");
}

/// Has systemd wait for as long as the work takes: containers have grace periods of their own, which may be longer than any
/// limit of the unit's.
pub async fn patiently<T>(work: impl Future<Output = T>) -> T {
    let mut work = pin!(work);
    loop {
        notify(&format!("EXTEND_TIMEOUT_USEC={}", PATIENCE.as_micros()));
        tokio::select! {
            done = &mut work => return done,
            () = tokio::time::sleep(SIGN_OF_LIFE) => {}
        }
    }
}

/// Whether the whole host goes down, or only the daemon ends, which may be back in a moment.
pub async fn departure() -> Departure {
    let mut asked = Command::new("systemctl");
    asked.arg("is-system-running").stdin(Stdio::null()).kill_on_drop(true);
    let answer =
        tokio::time::timeout(ANSWER_TIMEOUT, asked.output()).await.unwrap_or_else(|late| Err(late.into()));
    match answer.as_ref().map(|answer| answer.stdout.trim_ascii()) {
        Ok(b"stopping") => Departure::Shutdown,
        Ok(b"") | Err(_) => {
            tracing::warn!(
                ?answer,
                "cannot determine from systemd whether the host is shutting down; leaving tasks running"
            );
            Departure::Restart
        }
        Ok(_) => Departure::Restart,
    }
}

fn notify(state: &str) {
    let Some(path) = std::env::var_os("NOTIFY_SOCKET") else { return };
    let address = match path.as_bytes() {
        [b'@', name @ ..] => SocketAddr::from_abstract_name(name),
        _ => SocketAddr::from_pathname(&path),
    };
    let sent = address.and_then(|address| UnixDatagram::unbound()?.send_to_addr(state.as_bytes(), &address));
    if let Err(error) = sent {
        tracing::warn!(%error, "cannot report swarmd's state ({state}) to systemd; the unit's status may be out of date");
    }
}
