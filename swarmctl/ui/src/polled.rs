//! Caches the result of a query and repeats the query in the background, so that a slow one does not block a page.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::cluster_watch::QueryError;

/// How long lists of objects are cached, unless the dashboard runs a command.
pub const LIST_MAX_AGE: Duration = Duration::from_secs(2);
/// How long a page waits for a query that it has started. A later update of the page shows a slower result.
const RESULT_TIMEOUT: Duration = Duration::from_millis(500);

/// The state of a query. Both fields are `None` while the first result is loading.
#[derive(Debug)]
pub struct Fetched<T> {
    /// The latest value, which is kept while the cluster is unavailable.
    pub value: Option<Arc<T>>,
    /// Why the latest query failed.
    pub error: Option<QueryError>,
}

impl<T> Default for Fetched<T> {
    fn default() -> Self {
        Self { value: None, error: None }
    }
}

impl<T> Fetched<Vec<T>> {
    pub fn items(&self) -> &[T] {
        self.value.as_deref().map_or(&[], Vec::as_slice)
    }
}

impl<T> Fetched<T> {
    pub fn is_loading(&self) -> bool {
        self.value.is_none() && self.error.is_none()
    }

    fn record(&mut self, result: Result<T, QueryError>) {
        match result {
            Ok(value) => *self = Self { value: Some(Arc::new(value)), error: None },
            Err(error @ QueryError::Unavailable(_)) => self.error = Some(error),
            Err(error) => *self = Self { value: None, error: Some(error) },
        }
    }
}

#[derive(Default)]
pub struct Polled<T>(Mutex<PollState<T>>);

#[derive(Default)]
struct PollState<T> {
    latest: Fetched<T>,
    /// The time and the version at which the last query started.
    started: Option<(Instant, u64)>,
    /// Holds at most one query.
    running: JoinSet<Result<T, QueryError>>,
}

impl<T: Send + Sync + 'static> Polled<T> {
    /// Returns the latest state. Starts `query` if the previous one is older than `max_age` or had another `version`.
    pub async fn get(
        &self,
        max_age: Duration,
        version: u64,
        query: impl Future<Output = Result<T, QueryError>> + Send + 'static,
    ) -> Fetched<T> {
        let mut state = self.0.lock().await;
        if let Some(Ok(result)) = state.running.try_join_next() {
            state.latest.record(result);
        }
        let is_current = state.started.is_some_and(|(at, then)| then == version && at.elapsed() < max_age);
        if !is_current && state.running.is_empty() {
            state.started = Some((Instant::now(), version));
            state.running.spawn(query);
            let finished = timeout(RESULT_TIMEOUT, state.running.join_next()).await;
            if let Ok(Some(Ok(result))) = finished {
                state.latest.record(result);
            }
        }
        Fetched { value: state.latest.value.clone(), error: state.latest.error.clone() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_value_outlives_an_outage_but_not_the_permission_to_read_it() {
        let polled = Polled::<u32>::default();
        let get = async |version, result| {
            let fetched = polled.get(Duration::MAX, version, std::future::ready(result)).await;
            (fetched.value.as_deref().copied(), fetched.error.is_some())
        };
        assert_eq!(get(1, Ok(7)).await, (Some(7), false));
        assert_eq!(get(1, Ok(8)).await, (Some(7), false), "the same version is not queried again");
        assert_eq!(get(2, Err(QueryError::Unavailable(String::new()))).await, (Some(7), true));
        assert_eq!(get(3, Err(QueryError::Forbidden(String::new()))).await, (None, true));
        assert_eq!(get(4, Ok(9)).await, (Some(9), false));
    }
}
