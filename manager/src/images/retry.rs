//! Images on their way from or to a registry, whose connection breaks: they are tried again, and go on from what has arrived.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use swarm_image::RegistryError;

/// Before each further attempt.
const PAUSES_S: [u64; 4] = [1, 2, 4, 8];
/// The longest `Retry-After` that an operator waits for.
const MAX_RETRY_AFTER: Duration = Duration::from_mins(1);

/// How long it is tried.
#[derive(Default)]
pub struct Patience {
    attempts: usize,
    has_moved: AtomicBool,
}

impl Patience {
    /// The registry answers, and something moves.
    pub fn note(&self) {
        self.has_moved.store(true, Ordering::Relaxed);
    }

    /// After which pause it is to be tried again. `None`: not any more. A registry that did not answer at all is not waited for: its
    /// name may be wrong.
    pub fn pause(&mut self, error: &RegistryError) -> Option<Duration> {
        let has_moved = std::mem::take(self.has_moved.get_mut());
        let requested = error.retry_after();
        let may_retry = requested.map_or(has_moved && error.is_transient(), |delay| delay <= MAX_RETRY_AFTER);
        let pause = PAUSES_S.get(self.attempts).filter(|_| may_retry)?;
        self.attempts += 1;
        Some(Duration::from_secs(*pause).max(requested.unwrap_or_default()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_sets_the_pause_up_to_a_minute() {
        let pause = |seconds| {
            let (registry, message) = (String::new(), String::new());
            let retry_after = Some(Duration::from_secs(seconds));
            Patience::default().pause(&RegistryError::Unavailable {
                registry,
                status: 429,
                message,
                retry_after,
            })
        };
        assert_eq!([pause(30), pause(61)], [Some(Duration::from_secs(30)), None]);
    }

    #[test]
    fn what_moved_is_tried_again_and_not_for_ever() {
        let registry = || "docker.io".to_owned();
        let broken = RegistryError::Unreachable { registry: registry(), source: "it broke".into() };
        let refused = RegistryError::Refused { registry: registry(), message: String::new() };
        let mut patience = Patience::default();
        assert_eq!(patience.pause(&broken), None, "nobody is there");
        patience.note();
        assert_eq!(patience.pause(&refused), None);
        for pause in PAUSES_S {
            patience.note();
            assert_eq!(patience.pause(&broken), Some(Duration::from_secs(pause)));
        }
        patience.note();
        assert_eq!(patience.pause(&broken), None);
    }
}
