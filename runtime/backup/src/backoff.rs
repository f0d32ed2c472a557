//! The pauses between attempts to reach a destination.

use std::time::Duration;

const RETRIES: u32 = 5;
/// Doubles with each retry: 31 s in total.
const FIRST_PAUSE: Duration = Duration::from_millis(if cfg!(test) { 10 } else { 1000 });

pub(crate) fn pauses() -> impl Iterator<Item = Duration> {
    (0..RETRIES).map(|retry| FIRST_PAUSE * 2u32.pow(retry))
}
