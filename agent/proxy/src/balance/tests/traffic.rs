//! A seeded open-loop traffic generator on a simulated clock.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::{Duration, Instant};

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::balance::{Balancer, Candidates, Choice, Outcome, RequestClass, Visitor};
use crate::protocol::Backend;

const CLIENT_TIMEOUT_MS: u64 = 2_000;

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Behaviour {
    Healthy,
    /// Fails this percentage of the requests at once.
    Fails(u32),
    Slow,
    Hangs,
}

#[derive(Clone, Copy)]
pub struct Request {
    pub class: RequestClass,
    /// The time that a healthy replica needs.
    pub work_ms: u64,
    /// Whether every replica fails the request.
    pub is_bad: bool,
    /// The number of a sticky client. Client n belongs to replica n modulo the number of replicas.
    pub client: Option<usize>,
}

pub const GET: Request =
    Request { class: RequestClass::Repeatable, work_ms: 50, is_bad: false, client: None };
pub const POST: Request = Request { class: RequestClass::Unrepeatable, ..GET };

struct Flight {
    request: Request,
    choice: Choice,
    arrived_ms: u64,
    /// The remaining outcomes with their times, last first.
    outcomes: Vec<(u64, Outcome)>,
}

#[derive(Debug, Default)]
pub struct Tally {
    pub requests: u32,
    pub failed: u32,
    /// The requests that took more than 1.5 times as long as on a healthy replica.
    pub delayed: u32,
    pub retries: u32,
    pub attempts: BTreeMap<usize, u32>,
    pub has_ejected: bool,
}

pub struct Site {
    pub balancer: Balancer,
    pub behaviours: Vec<Behaviour>,
    pub has_retry_option: bool,
    pub rng: SmallRng,
    start: Instant,
    now_ms: u64,
    in_flight: [usize; 16],
    /// The attempts in flight, by the time of their next outcome and a tie-breaker.
    flights: BTreeMap<(u64, u64), Flight>,
    tally: Tally,
    tally_from_ms: u64,
}

impl Site {
    pub fn new(seed: u64, replicas: usize) -> Self {
        let (balancer, behaviours, has_retry_option, now_ms, in_flight, flights, tally, tally_from_ms) =
            Default::default();
        let (rng, start) = (SmallRng::seed_from_u64(seed), Instant::now());
        let mut site = Self {
            balancer,
            behaviours,
            has_retry_option,
            rng,
            start,
            now_ms,
            in_flight,
            flights,
            tally,
            tally_from_ms,
        };
        site.deploy(&vec![1; replicas], None);
        site
    }

    pub fn now(&self) -> Instant {
        self.start + Duration::from_millis(self.now_ms)
    }

    /// Sets the replicas' revisions. As in the proxy, the new balancer gets no outcomes of earlier requests.
    pub fn deploy(&mut self, revisions: &[u64], canary: Option<u64>) {
        let backend =
            |(port, &revision)| Backend { address: SocketAddrV4::new(Ipv4Addr::LOCALHOST, port), revision };
        let backends: Vec<_> = (0..).zip(revisions).map(backend).collect();
        self.balancer = self.balancer.successor(&backends, canary, self.now());
        self.behaviours.resize(revisions.len(), Behaviour::Healthy);
        (self.flights, self.in_flight) = Default::default();
    }

    pub fn ejected(&self) -> Vec<usize> {
        self.balancer.ejections(self.now()).map(|(_, it)| it.address.port().into()).collect()
    }

    /// Sends `rate` requests per second at random times. `next` gets each request's number.
    pub fn run(
        &mut self,
        seconds: u64,
        rate: u64,
        mut next: impl FnMut(u64, &mut SmallRng) -> Request,
    ) -> Tally {
        self.tally_from_ms = self.now_ms;
        let period = self.now_ms..self.now_ms + seconds * 1_000;
        let mut arrivals: Vec<u64> =
            (0..seconds * rate).map(|_| self.rng.random_range(period.clone())).collect();
        arrivals.sort_unstable();
        for (number, at) in (0..).zip(arrivals) {
            self.advance_to(at);
            let request = next(number, &mut self.rng);
            self.tally.requests += 1;
            self.send(request, at, None);
        }
        self.advance_to(period.end);
        std::mem::take(&mut self.tally)
    }

    fn send(&mut self, request: Request, arrived_ms: u64, avoid: Option<usize>) {
        let (now, own) =
            (self.now(), request.client.map(|it| it % self.behaviours.len()).filter(|it| Some(*it) != avoid));
        let candidates =
            Candidates { is_eligible: &|it| Some(it) != avoid, in_flight: &|it| self.in_flight[it] };
        let choice = own.and_then(|it| self.balancer.choose_own(it, request.class, now));
        let mut choice =
            choice.or_else(|| self.balancer.choose(candidates, request.class, now, &mut self.rng)).unwrap();
        // All clients share one address, and each kind of request has its own URL.
        choice.visitor = request
            .client
            .map(|_| Visitor { client: 0, url: Some(request.work_ms + u64::from(request.is_bad)) });
        let response = |millis| (millis, Outcome::Response(Duration::from_millis(millis)));
        let (wait_ms, outcome) = match self.behaviours[choice.index] {
            Behaviour::Hangs => (request.work_ms * 4 + CLIENT_TIMEOUT_MS, Outcome::Unanswered),
            _ if request.is_bad => (1, Outcome::Failed),
            Behaviour::Fails(percent) if self.rng.random_ratio(percent, 100) => (1, Outcome::Failed),
            Behaviour::Slow => response(request.work_ms * 20),
            Behaviour::Healthy | Behaviour::Fails(_) => response(request.work_ms),
        };
        let (late_ms, mut outcomes) =
            (choice.late_after.as_millis() as u64, vec![(self.now_ms + wait_ms, outcome)]);
        outcomes.extend((wait_ms > late_ms).then_some((self.now_ms + late_ms, Outcome::Late)));
        self.in_flight[choice.index] += 1;
        *self.tally.attempts.entry(choice.index).or_default() += 1;
        self.schedule(Flight { request, choice, arrived_ms, outcomes });
    }

    fn schedule(&mut self, flight: Flight) {
        self.flights.insert((flight.outcomes.last().unwrap().0, self.rng.random()), flight);
    }

    fn advance_to(&mut self, end_ms: u64) {
        while let Some(entry) = self.flights.first_entry().filter(|it| it.key().0 <= end_ms) {
            let (mut flight, outcome);
            flight = entry.remove();
            (self.now_ms, outcome) = flight.outcomes.pop().unwrap();
            self.balancer.record(&mut flight.choice, outcome, self.now(), &mut self.rng);
            self.tally.has_ejected |= !self.balancer.ejected.is_empty();
            let has_errors =
                self.behaviours.iter().any(|it| matches!(it, Behaviour::Fails(_) | Behaviour::Hangs));
            let (ejected, replicas) = (self.balancer.ejected.len(), self.behaviours.len().max(3));
            assert!(ejected * 3 <= replicas || has_errors && ejected * 2 < replicas);
            self.continue_after(flight, outcome);
        }
        self.now_ms = end_ms;
    }

    fn continue_after(&mut self, flight: Flight, outcome: Outcome) {
        let Flight { request, choice, arrived_ms, .. } = flight;
        let is_bad = !matches!(outcome, Outcome::Response(_));
        let may_use_option = self.has_retry_option && outcome == Outcome::Failed;
        let is_retried = is_bad && self.balancer.allows_retry(&choice, request.class, may_use_option);
        if outcome == Outcome::Late && !is_retried {
            return self.schedule(flight);
        }
        self.in_flight[choice.index] -= 1;
        if is_retried {
            self.tally.retries += 1;
            self.send(Request { class: RequestClass::Retry, ..request }, arrived_ms, Some(choice.index));
        } else if arrived_ms >= self.tally_from_ms {
            self.tally.failed += u32::from(is_bad);
            self.tally.delayed += u32::from((self.now_ms - arrived_ms) * 2 > request.work_ms * 3);
        }
    }
}
