//! Tests of route traffic statistics.

use super::*;

fn web() -> ServiceId {
    ServiceId::from_u128(1)
}

/// Successes take up to 5 ms, and errors take more than 10 s.
fn requests(successes: u64, errors: u64) -> RequestStats {
    let mut latency = [0; 12];
    (latency[0], latency[11]) = (successes, errors);
    RequestStats { responses: [0, successes, 0, 0, errors], latency, ..RequestStats::default() }
}

fn record(store: &TrafficStore, step: u32, revisions: impl IntoIterator<Item = (u64, RequestStats)>) {
    let routes = revisions.into_iter().map(|(revision, it)| ("a.example".to_owned(), revision, it)).collect();
    let view = TrafficView {
        service: web(),
        service_name: "web".to_owned(),
        stack: String::new(),
        routes,
        ejected: [].into(),
    };
    store.0.lock().record(vec![view], Timestamp::ZERO + SAMPLE_INTERVAL * step);
}

fn rates(store: &TrafficStore) -> Vec<f32> {
    store.history(web()).series[0].points.iter().map(|point| point.requests_per_second).collect()
}

#[test]
fn a_point_covers_the_requests_since_the_previous_sample() {
    let store = TrafficStore::default();
    record(&store, 1, [(1, requests(30, 0))]);
    record(&store, 2, [(1, requests(75, 15))]);
    record(&store, 4, [(1, requests(255, 15))]);
    let values = |it: &TrafficPoint| (it.requests_per_second, it.error_share, it.p95_seconds);
    let points: Vec<_> = store.history(web()).series[0].points.iter().map(values).collect();
    assert_eq!(points, [(1.0, 0.0, 0.005), (2.0, 0.25, f32::INFINITY), (3.0, 0.0, 0.005)]);
    assert!(store.history(ServiceId::from_u128(0)).series.is_empty());
}

#[test]
fn counters_that_restart_count_from_zero() {
    let store = TrafficStore::default();
    record(&store, 1, [(1, requests(300, 0))]);
    record(&store, 2, [(1, requests(60, 0))]);
    record(&store, 3, []);
    record(&store, 4, [(1, requests(90, 0))]);
    assert_eq!(rates(&store), [10.0, 2.0, 3.0]);
}

#[test]
fn history_covers_one_hour_and_then_expires() {
    let store = TrafficStore::default();
    for step in 0..200 {
        record(&store, step, [(1, requests(step.into(), 0))]);
    }
    assert_eq!(rates(&store).len(), 120);
    record(&store, 400, []);
    assert!(store.0.lock().series.is_empty());
}

#[test]
fn stored_and_returned_series_are_bounded() {
    let (store, limit) = (TrafficStore::default(), MAX_SERIES as u64);
    record(&store, 1, (1..=limit + 10).map(|revision| (revision, requests(revision, 0))));
    assert_eq!(store.0.lock().series.len(), MAX_SERIES);
    let history = store.history(web());
    let revisions: Vec<_> = history.series.iter().map(|it| it.revision).collect();
    assert_eq!(revisions, (limit - 11..=limit).collect::<Vec<_>>());
    assert_eq!(history.omitted_series, MAX_SERIES - MAX_RETURNED_SERIES);
}

#[test]
fn a_series_skipped_by_a_full_table_does_not_start_with_a_spike() {
    let (store, limit) = (TrafficStore::default(), MAX_SERIES as u64);
    record(&store, 1, (1..=limit).map(|revision| (revision, requests(1, 0))));
    for step in 200..203 {
        record(&store, step, [(0, requests(u64::from(step) * 30, 0))]);
    }
    assert_eq!(rates(&store), [1.0]);
}
