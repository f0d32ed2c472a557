//! Ctrl-C handling. Once a SIGINT handler is installed, the signal no longer kills the process, so a fallback task
//! exits whenever no caller is waiting for the signal.

use std::sync::Once;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::signal::unix::{Signal, SignalKind, signal};

/// The shell's exit code for SIGINT: 128 plus the signal number.
pub const EXIT_INTERRUPTED: i32 = 130;

static FALLBACK_STARTED: Once = Once::new();
/// Whether a caller of [`wait_for_ctrl_c`] received the latest signal.
static WAS_HANDLED: AtomicBool = AtomicBool::new(false);

pub async fn wait_for_ctrl_c() {
    let Ok(mut signals) = signal(SignalKind::interrupt()) else { return std::future::pending().await };
    FALLBACK_STARTED.call_once(|| {
        if let Ok(signals) = signal(SignalKind::interrupt()) {
            tokio::spawn(exit_if_unhandled(signals));
        }
    });
    signals.recv().await;
    super::plugin_signal::record_own_signal();
    WAS_HANDLED.store(true, Ordering::Relaxed);
}

async fn exit_if_unhandled(mut signals: Signal) {
    while signals.recv().await.is_some() {
        // The signal also woke any caller of `wait_for_ctrl_c`, which must run first to set `WAS_HANDLED`.
        tokio::task::yield_now().await;
        if !WAS_HANDLED.swap(false, Ordering::Relaxed) {
            std::process::exit(EXIT_INTERRUPTED);
        }
    }
}
