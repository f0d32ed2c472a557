//! Tests of the balancing rules with generated traffic. `BALANCE_SEEDS` sets the number of seeds.

mod traffic;

use rand::RngExt;
use rand::rngs::SmallRng;

use self::traffic::Behaviour::{self, Fails, Hangs, Healthy, Slow};
use self::traffic::{GET, POST, Request, Site};
use super::{Outcome, RequestClass, RequestTarget};

type Mix = fn(u64, &mut SmallRng) -> Request;

const FAULTS: [Behaviour; 4] = [Fails(100), Fails(50), Slow, Hangs];
const MIXED: Mix = |_, rng| if rng.random() { GET } else { POST };
const BAD: Request = Request { is_bad: true, ..GET };
const LONG_POLL: Request = Request { work_ms: 20_000, ..GET };

fn seeds() -> std::ops::Range<u64> {
    0..std::env::var("BALANCE_SEEDS").map_or(5, |it| it.parse().unwrap())
}

#[test]
fn after_five_seconds_bad_replicas_harm_at_most_one_request_in_a_hundred() {
    let mixes: [Mix; 3] = [|_, _| GET, |_, _| POST, MIXED];
    for (bad, replicas, rate) in [(1, 2, 40), (1, 3, 40), (2, 6, 40), (2, 6, 80), (1, 3, 300)] {
        for (fault, (mix_number, mix)) in
            FAULTS.into_iter().flat_map(|it| mixes.into_iter().enumerate().map(move |mix| (it, mix)))
        {
            let (mut harmed, mut requests) = (0, 0);
            for seed in seeds() {
                let mut site = Site::new(seed, replicas);
                site.run(seed % 2 * 11, 20, mix);
                site.behaviours[..bad].fill(fault);
                site.run(5, rate, mix);
                let tally = site.run(20, rate, mix);
                assert!(
                    tally.has_ejected && site.ejected().iter().all(|it| *it < bad),
                    "seed {seed}: {fault:?} {tally:?}"
                );
                assert!(mix_number != 1 || tally.retries == 0);
                (harmed, requests) = (harmed + tally.failed.max(tally.delayed), requests + tally.requests);
            }
            assert!(
                harmed * 100 <= requests,
                "{bad} of {replicas}, {rate}/s, {fault:?}, mix {mix_number}: {harmed}"
            );
        }
    }
}

#[test]
fn no_pattern_of_requests_ejects_a_healthy_replica() {
    let mut ejections = Vec::new();
    for seed in 0..seeds().end * 40 {
        let mut site = Site::new(seed, [2, 3, 6, 12][seed as usize % 4]);
        let rng = &mut site.rng;
        let odd = [BAD, LONG_POLL, Request { work_ms: 1_000, ..POST }][rng.random_range(0..3)];
        let (period, rate) = (rng.random_range(2..200), [2, 20, 200][rng.random_range(0..3)]);
        let (burst, percent) = (rng.random_range(0..period), [0, 2, 30][rng.random_range(0..3)]);
        let is_sticky = rng.random_ratio(1, 4);
        let tally = site.run(2_000 / rate, rate, |number, rng| {
            if number % period < burst || rng.random_ratio(percent, 100) {
                Request { client: is_sticky.then_some(0), ..odd }
            } else {
                Request { client: is_sticky.then(|| rng.random_range(1..5)), ..GET }
            }
        });
        ejections.extend(tally.has_ejected.then_some(seed));
    }
    assert_eq!(ejections, [0; 0]);
}

#[test]
fn a_bad_replica_is_found_among_bad_requests_and_returns_when_it_recovers() {
    let mixes: [Mix; 4] = [
        |_, _| POST,
        |_, _| Request { work_ms: 600, ..GET },
        |_, rng| if rng.random_ratio(1, 10) { LONG_POLL } else { GET },
        |_, rng| if rng.random_ratio(1, 10) { BAD } else { GET },
    ];
    for (seed, fault) in seeds().flat_map(|seed| FAULTS.map(|it| (seed, it))) {
        for (number, mix) in mixes.into_iter().enumerate() {
            let mut site = Site::new(seed, 3);
            site.behaviours[0] = fault;
            assert!(site.run(60, 40, mix).has_ejected, "seed {seed}, {fault:?}, mix {number}");
            site.behaviours[0] = Healthy;
            site.run(240, 10, mix);
            let tally = site.run(30, 40, mix);
            assert!(
                !tally.has_ejected && tally.attempts[&0] > 200,
                "seed {seed}, {fault:?}, mix {number}: {tally:?}"
            );
        }
    }
}

#[test]
fn shared_errors_are_not_amplified_and_only_the_option_retries_them() {
    for (seed, has_option) in seeds().flat_map(|seed| [(seed, false), (seed, true)]) {
        let mut site = Site::new(seed, 3);
        site.behaviours.fill(Fails(30));
        site.has_retry_option = has_option;
        let tally = site.run(100, 100, |_, _| GET);
        let (failed, retries) = if has_option { (2_000, 2_010) } else { (3_200, 0) };
        assert!(
            !tally.has_ejected && tally.failed <= failed && tally.retries <= retries,
            "seed {seed}: {tally:?}"
        );
        site.run(1, 0, MIXED);
        assert_eq!(site.run(5, 40, |_, _| POST).retries, 0);
    }
}

#[test]
fn sticky_clients_leave_a_failing_or_hung_replica_but_not_a_slow_one() {
    for (seed, fault) in seeds().flat_map(|seed| FAULTS.map(|it| (seed, it))) {
        let mix: Mix = |number, _| Request { client: Some(number as usize), ..GET };
        let mut site = Site::new(seed, 3);
        site.behaviours[0] = fault;
        site.run(10, 30, mix);
        let tally = site.run(20, 30, mix);
        assert!(
            tally.has_ejected && (tally.attempts[&0] == 200) == (fault == Slow),
            "seed {seed}, {fault:?}: {tally:?}"
        );
    }
}

#[test]
fn a_new_replica_starts_slowly_unless_its_peers_are_overloaded() {
    for (rate, percent) in [(300, 3..17), (3_000, 20..40)] {
        let mut site = Site::new(1, 2);
        site.run(10, 10, MIXED);
        site.deploy(&[1; 3], None);
        assert!(percent.contains(&(u64::from(site.run(2, rate, MIXED).attempts[&2]) * 50 / rate)), "{rate}");
        site.run(8, 10, MIXED);
        assert!((280..380).contains(&site.run(10, 100, MIXED).attempts[&2]));
    }
}

#[test]
fn one_slow_response_makes_a_long_wait_normal_until_fast_ones_follow() {
    let mut site = Site::new(1, 1);
    site.run(1, 1, |_, _| LONG_POLL);
    site.run(30, 0, MIXED);
    assert_eq!(site.balancer.longest_normal_wait().as_secs(), 25);
    site.run(10, 10, MIXED);
    assert_eq!(site.balancer.longest_normal_wait().as_secs(), 0);
}

#[test]
fn a_bad_revision_and_a_bad_canary_replica_are_not_hidden() {
    for (revisions, canary) in [([2, 1, 1, 1], None), ([2, 2, 1, 1], Some(2))] {
        for fault in FAULTS {
            let mut site = Site::new(1, 4);
            site.deploy(&revisions, canary);
            site.behaviours[0] = fault;
            let tally = site.run(20, 40, MIXED);
            assert!(!tally.has_ejected && tally.attempts[&0] > 100, "{fault:?}: {tally:?}");
        }
    }
}

#[test]
fn an_ejection_survives_scaling_but_not_the_failure_or_removal_of_its_peers() {
    let mut site = Site::new(1, 3);
    site.behaviours[0] = Fails(100);
    site.run(70, 40, MIXED);
    site.deploy(&[1; 2], None);
    assert_eq!(site.ejected(), [0]);
    site.behaviours = vec![Healthy, Fails(100)];
    site.run(10, 40, MIXED);
    assert_eq!(site.ejected(), [1]);
    site.run(90, 0, MIXED);
    assert_eq!(site.ejected(), [0; 0], "nothing confirms the ejection of an idle site");
    site.behaviours = vec![Fails(100), Healthy];
    site.run(10, 40, MIXED);
    assert_eq!(site.ejected(), [0]);
    site.deploy(&[1], None);
    assert_eq!(site.ejected(), [0; 0]);
}

#[test]
fn any_minority_that_fails_outright_is_ejected_but_only_a_third_that_is_slow() {
    for (bad, replicas) in [(2, 5), (3, 7), (4, 9)] {
        for (seed, fault) in seeds().flat_map(|seed| [Fails(100), Hangs, Slow].map(|it| (seed, it))) {
            let mut site = Site::new(seed, replicas);
            site.run(11, 20, MIXED);
            site.behaviours[..bad].fill(fault);
            site.run(20, 80, MIXED);
            let tally = site.run(20, 80, MIXED);
            let expected = if fault == Slow { replicas / 3 } else { bad };
            assert_eq!(site.ejected().len(), expected, "seed {seed}, {bad} of {replicas}, {fault:?}");
            assert!(tally.failed * 100 <= tally.requests, "seed {seed}, {fault:?}: {tally:?}");
        }
    }
}

#[test]
fn three_stuck_requests_eject_a_replica_unless_they_may_be_long_polls_or_its_peers_wait_too() {
    let (known, unknown) = (RequestTarget::Url(1), RequestTarget::Url(2));
    for (target, waiting, expected) in [
        (known, &[0, 0, 0][..], &[0][..]),
        (RequestTarget::Page, &[0, 0, 0], &[0]),
        (known, &[0, 0], &[]),
        (unknown, &[0, 0, 0], &[]),
        (known, &[0, 1, 0, 0], &[]),
    ] {
        let mut site = Site::new(1, 3);
        let now = site.now();
        let mut send = |index, target, outcomes: &[Outcome]| {
            let mut choice = site.balancer.choose_own(index, RequestClass::Repeatable, now).unwrap();
            choice.target = target;
            outcomes.iter().for_each(|it| site.balancer.record(&mut choice, *it, now, &mut site.rng));
        };
        send(1, known, &[Outcome::Response(std::time::Duration::ZERO)]);
        waiting.iter().for_each(|index| send(*index, target, &[Outcome::Late, Outcome::Unanswered]));
        assert_eq!(site.ejected(), expected, "{target:?} {waiting:?}");
    }
}
