//! Delays that double with each failure.

use std::time::Duration;

use backon::{BackoffBuilder, ExponentialBuilder};

/// This many doublings take a millisecond to more than a month.
const MAX_DOUBLINGS: u32 = 32;

/// Returns `min` doubled `doublings` times, to the millisecond, but at most `max`.
pub fn backoff(min: Duration, max: Duration, doublings: u32) -> Duration {
    let delays = ExponentialBuilder::new().with_min_delay(min).with_max_delay(max).without_max_times();
    let delay = delays.build().nth(doublings.min(MAX_DOUBLINGS) as usize).unwrap_or(max);
    // `backon` multiplies in `f32`.
    if delay == max {
        max
    } else {
        Duration::from_millis((delay.as_secs_f64() * 1e3).round() as u64).min(max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_double_exactly_up_to_the_limit() {
        for (min, max) in [(20, 10_000), (100, 300_000), (700, 3_600_000), (120_000, 86_400_000), (9, 5)] {
            let [min, max] = [min, max].map(Duration::from_millis);
            for doublings in (0..40).chain([u32::MAX]) {
                let expected = min.saturating_mul(2_u32.saturating_pow(doublings)).min(max);
                assert_eq!(backoff(min, max, doublings), expected, "{min:?} {doublings}");
            }
        }
    }
}
