//! Chooses the segments to delete, so that services share the budget with max-min fairness. It performs no I/O.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use super::segment::Segment;

/// The segments of one service and format with their sizes, newest first.
#[derive(Default)]
struct Queue {
    segments: Vec<(Segment, u64)>,
    bytes: u64,
}

/// Returns the segments that have expired, and those that must go for the rest to fit in `budget_bytes`.
///
/// The largest service always pays. While the total exceeds the budget, that service exceeds its fair share. The same
/// rule divides a service's share between its output and its access log, so requests cannot evict all of its output.
pub fn select_evicted(
    segments: Vec<(Segment, u64)>,
    budget_bytes: u64,
    expiry_micros: u64,
) -> Vec<(Segment, u64)> {
    let (mut evicted, mut kept): (Vec<_>, Vec<_>) =
        segments.into_iter().partition(|(segment, _)| segment.newest_micros < expiry_micros);
    kept.sort_by_key(|(segment, _)| Reverse((segment.newest_micros, segment.id)));
    let mut services: BTreeMap<String, [Queue; 2]> = BTreeMap::new();
    for (segment, bytes) in kept {
        let queue = &mut services.entry(segment.origin.service.clone()).or_default()
            [segment.origin.format() as usize];
        queue.bytes += bytes;
        queue.segments.push((segment, bytes));
    }
    let mut services: Vec<[Queue; 2]> = services.into_values().collect();
    let size = |queues: &[Queue; 2]| queues[0].bytes + queues[1].bytes;
    let mut total_bytes: u64 = services.iter().map(size).sum();
    let mut by_size: BinaryHeap<(u64, usize)> = services.iter().map(size).zip(0..).collect();
    while total_bytes > budget_bytes
        && let Some((service_bytes, index)) = by_size.pop()
        && let Some(queue) = services[index].iter_mut().max_by_key(|queue| queue.bytes)
        && let Some((segment, bytes)) = queue.segments.pop()
    {
        queue.bytes -= bytes;
        total_bytes -= bytes;
        by_size.push((service_bytes - bytes, index));
        evicted.push((segment, bytes));
    }
    evicted
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};
    use swarm_model::TaskId;

    use super::*;
    use crate::log_history::Origin;

    fn segment(service: usize, is_access: bool, time: u64) -> Segment {
        let task = (!is_access).then(|| (TaskId::from_u128(time.into()), 1));
        let origin = Origin { service: service.to_string(), task };
        Segment {
            origin,
            stack: None,
            id: time,
            length: 0,
            oldest_micros: 0,
            newest_micros: time,
            path: Default::default(),
            packed_at: None,
        }
    }

    /// Computes the max-min share by its definition: the highest cap under which all services fit in the budget.
    fn fair_share(sizes: &[u64], budget: u64) -> u64 {
        let caps: Vec<u64> = (0..=budget).collect();
        caps.partition_point(|cap| sizes.iter().map(|size| size.min(cap)).sum::<u64>() <= budget) as u64 - 1
    }

    #[test]
    fn a_flood_evicts_nothing_from_a_service_within_its_fair_share() {
        let mut evictions = 0;
        for seed in 0..60 {
            let mut random = StdRng::seed_from_u64(seed);
            let (count, budget) = (random.random_range(2..8_usize), random.random_range(0..600_u64));
            let mut stored: Vec<(Segment, u64)> = Vec::new();
            for time in 1..150 {
                let service = if random.random_bool(0.7) { 0 } else { random.random_range(1..count) };
                stored.push((segment(service, random.random_bool(0.3), time), random.random_range(1..40)));
                let size = |service: usize| -> u64 {
                    stored.iter().filter(|it| it.0.origin.service == service.to_string()).map(|it| it.1).sum()
                };
                let sizes: Vec<u64> = (0..count).map(size).collect();
                let share = fair_share(&sizes, budget);
                let evicted = select_evicted(stored.clone(), budget, 0);
                stored.retain(|(kept, _)| evicted.iter().all(|(gone, _)| gone.id != kept.id));
                let total: u64 = stored.iter().map(|it| it.1).sum();
                assert!(total <= budget, "seed {seed}");
                assert!(evicted.last().is_none_or(|last| total + last.1 > budget), "seed {seed}: too many");
                for (gone, _) in &evicted {
                    assert!(sizes[gone.origin.service.parse::<usize>().unwrap()] > share, "seed {seed}");
                    let queue = |it: &Segment| (it.origin.service.clone(), it.origin.format());
                    assert!(
                        stored.iter().all(|(it, _)| queue(it) != queue(gone) || it.id > gone.id),
                        "seed {seed}"
                    );
                }
                evictions += evicted.len();
            }
        }
        assert!(evictions > 1_000);
    }

    #[test]
    fn expired_segments_go_first_and_requests_do_not_evict_the_output() {
        let output = [1, 2].map(|time| (segment(0, false, time), 10));
        let requests = (3..8).map(|time| (segment(0, true, time), 10));
        let evicted = select_evicted(output.into_iter().chain(requests).collect(), 30, 2);
        assert_eq!(evicted.iter().map(|(segment, _)| segment.id).collect::<Vec<_>>(), [1, 3, 4, 5]);
    }
}
