//! A worker writes a byte to stderr now and then while data moves, so that its caller can tell slow from hung.

use std::io::Write;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const REPORT_INTERVAL: Duration = Duration::from_secs(5);

static HAS_PROGRESSED: AtomicBool = AtomicBool::new(false);

pub(crate) fn record() {
    HAS_PROGRESSED.store(true, Ordering::Relaxed);
}

/// Returns when the caller is gone.
pub(crate) fn report_to_caller() {
    while !HAS_PROGRESSED.swap(false, Ordering::Relaxed) || std::io::stderr().write_all(b".").is_ok() {
        std::thread::sleep(REPORT_INTERVAL);
    }
}
