//! The retry delays for reaching a backup destination.

use std::time::Duration;

use backon::{BackoffBuilder, ExponentialBackoff, ExponentialBuilder};

const MAX_RETRIES: usize = 5;
/// The delay doubles with each retry, for a total of 31 s.
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(if cfg!(test) { 10 } else { 1000 });

pub(crate) fn retry_delays() -> ExponentialBackoff {
    ExponentialBuilder::new().with_min_delay(FIRST_RETRY_DELAY).with_max_times(MAX_RETRIES).build()
}
