//! Docker passes no signal on to a plugin. It closes a socket instead, which this module turns into SIGTERM.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rustix::process::{Signal, getpid, kill_process};
use tokio::io::AsyncReadExt;
use tokio::net::UnixStream;

const SOCKET_ENV_VAR: &str = "DOCKER_CLI_PLUGIN_SOCKET";
/// A shell or systemd may signal this process too. A second signal would kill containers that are stopping.
const OWN_SIGNAL_WAIT: Duration = Duration::from_millis(500);

static WAS_SIGNALLED: AtomicBool = AtomicBool::new(false);

/// Call this after catching a signal that ends the command.
pub fn record_own_signal() {
    WAS_SIGNALLED.store(true, Ordering::Relaxed);
}

pub async fn forward() {
    let Ok(name) = std::env::var(SOCKET_ENV_VAR) else { return };
    let address = name.strip_prefix('@').map_or_else(|| name.clone(), |it| format!("\0{it}"));
    let Ok(mut socket) = UnixStream::connect(address).await else { return };
    while socket.read_u8().await.is_ok() {}
    tokio::time::sleep(OWN_SIGNAL_WAIT).await;
    if !WAS_SIGNALLED.load(Ordering::Relaxed) {
        let _ = kill_process(getpid(), Signal::TERM);
    }
}
