//! Polls for a condition, so that tests need no fixed sleeps.

use std::fmt::Debug;
use std::time::{Duration, Instant};

const MIN_RETRY_DELAY: Duration = Duration::from_millis(100);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The timeout is generous, because it only bounds how long a failing test hangs on a slow machine.
const WAIT_TIMEOUT: Duration = Duration::from_secs(180);

/// Repeats `attempt` until it succeeds. Panics with the last error on timeout.
pub fn eventually<T>(description: &str, mut attempt: impl FnMut() -> Result<T, String>) -> T {
    let start = Instant::now();
    loop {
        match attempt() {
            Ok(value) => return value,
            Err(error) if start.elapsed() > WAIT_TIMEOUT => {
                panic!("{description} did not happen in {WAIT_TIMEOUT:?}: {error}")
            }
            Err(_) => back_off(start),
        }
    }
}

/// Repeats `read` until its result is as expected, and returns that result. Panics with the last result on timeout.
pub fn poll_until<T: Debug>(
    description: &str,
    mut read: impl FnMut() -> T,
    is_expected: impl Fn(&T) -> bool,
) -> T {
    eventually(description, || match read() {
        value if is_expected(&value) => Ok(value),
        value => Err(format!("{value:?}")),
    })
}

/// The result of an attempt for [`eventually`]: an error that shows `state` unless `condition` holds.
pub fn ensure(condition: bool, state: impl Debug) -> Result<(), String> {
    if condition { Ok(()) } else { Err(format!("{state:?}")) }
}

/// Sleeps before the next poll. Most polls start `swarmctl`, so a long wait polls less often to spare the CPU.
pub fn back_off(start: Instant) {
    std::thread::sleep((start.elapsed() / 3).clamp(MIN_RETRY_DELAY, MAX_RETRY_DELAY));
}
