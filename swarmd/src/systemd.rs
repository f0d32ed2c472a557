//! Reports the daemon's state to systemd (`Type=notify`) and queries the reason for a shutdown, if systemd runs.

use std::future::Future;
use std::pin::pin;
use std::process::Stdio;
use std::time::Duration;

use sd_notify::NotifyState;
use swarm_model::ShutdownNotice;
use tokio::process::Command;

/// The timeout for querying the system state. It is generous, because systemd is busiest during a shutdown.
const QUERY_TIMEOUT: Duration = Duration::from_secs(30);
/// How often the stop timeout is extended. Each extension lasts for `TIMEOUT_EXTENSION_MICROS`.
const EXTENSION_INTERVAL: Duration = Duration::from_secs(5);
const TIMEOUT_EXTENSION_MICROS: u32 = 20_000_000;

/// Whether the daemon runs under systemd, which restarts it when it exits.
pub fn is_supervised() -> bool {
    std::env::var_os("NOTIFY_SOCKET").is_some()
}

pub fn notify_ready() {
    notify(NotifyState::Ready);
}

pub fn notify_stopping() {
    notify(NotifyState::Stopping);
}

/// Extends systemd's stop timeout during `work`, because containers' grace periods may exceed any fixed timeout.
pub async fn with_extended_timeout<T>(work: impl Future<Output = T>) -> T {
    let mut work = pin!(work);
    loop {
        notify(NotifyState::ExtendTimeoutUsec(TIMEOUT_EXTENSION_MICROS));
        tokio::select! {
            done = &mut work => return done,
            () = tokio::time::sleep(EXTENSION_INTERVAL) => {}
        }
    }
}

/// Returns whether the whole host is shutting down, or only the daemon, which may be restarted shortly.
pub async fn shutdown_kind() -> ShutdownNotice {
    let mut command = Command::new("systemctl");
    command.arg("is-system-running").stdin(Stdio::null()).kill_on_drop(true);
    let answer = tokio::time::timeout(QUERY_TIMEOUT, command.output())
        .await
        .unwrap_or_else(|elapsed| Err(elapsed.into()));
    match answer.as_ref().map(|answer| answer.stdout.trim_ascii()) {
        Ok(b"stopping") => ShutdownNotice::Shutdown,
        Ok(b"") | Err(_) => {
            tracing::warn!(
                ?answer,
                "cannot determine from systemd whether the host is shutting down; leaving tasks running"
            );
            ShutdownNotice::Restart
        }
        Ok(_) => ShutdownNotice::Restart,
    }
}

fn notify(state: NotifyState<'_>) {
    if let Err(error) = sd_notify::notify(std::slice::from_ref(&state)) {
        tracing::warn!(%error, "cannot report swarmd's state ({state}) to systemd; the unit's status may be out of date");
    }
}
