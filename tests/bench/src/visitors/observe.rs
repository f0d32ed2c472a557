//! Records the visits and the status of several sites, from before an event until they have settled.

use std::sync::mpsc;
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde_json::Value;
use swarm_tests::e2e::{Cluster, Output};

use super::client::{Site, Visit};

/// The cluster sees a working site with visitors for this long before each event.
const WARM_UP: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// A site has settled after this long without a failed request, a problem or an operation in progress.
const QUIET_PERIOD: Duration = Duration::from_secs(10);
/// The observation ends at most this long after the event's commands.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The part of `swarmctl status` that concerns one stack.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Status {
    Well,
    InProgress,
    Problem(String),
    /// The output is not JSON, or contradicts the exit code.
    Invalid,
}

impl Status {
    fn of(output: &Output, stack: &str) -> Self {
        let [json]: [Value; 1] = serde_json::from_str(&output.stdout).unwrap_or_default();
        if json["Problems"].as_array().is_none_or(|it| it.is_empty() != (output.code == 0)) {
            return Self::Invalid;
        }
        let names_stack = |entry: &&Value| {
            let subjects = entry["Others"].as_array().into_iter().flatten().chain([&entry["Subject"]]);
            subjects.filter_map(|it| it["Name"].as_str()?.split('_').next()).any(|it| it == stack)
        };
        let find = |list: &str| json[list].as_array()?.iter().find(names_stack);
        match (find("Problems"), find("UnderWay")) {
            (Some(problem), _) => Self::Problem(format!("{}: {}", problem["State"], problem["Cause"])),
            (None, Some(_)) => Self::InProgress,
            (None, None) => Self::Well,
        }
    }
}

#[derive(Debug)]
pub struct Observation {
    /// The start of the event, after the warm-up.
    pub started: Instant,
    pub ended: Instant,
    pub visits: Vec<Visit>,
    pub statuses: Vec<(Instant, Status)>,
}

impl Observation {
    /// The visits that were sent in the last quiet period. The timeout of an earlier visit is not a current failure.
    pub fn last_visits(&self) -> impl Iterator<Item = &Visit> {
        self.visits.iter().filter(|it| it.due + QUIET_PERIOD >= self.ended)
    }

    fn has_settled(&self) -> bool {
        self.last_visits().any(|it| it.due + POLL_INTERVAL >= self.ended)
            && self.last_visits().all(|it| it.result.is_ok())
            && self.statuses.iter().all(|(at, it)| *at + QUIET_PERIOD < self.ended || *it == Status::Well)
    }
}

/// Runs `event` under load. Returns its result, and an observation for each site. Without a cluster, no status is read.
pub fn observe<T: Send>(
    cluster: Option<&Cluster>,
    sites: &[Site],
    rate: u32,
    event: impl FnOnce() -> T + Send,
) -> (T, Vec<Observation>) {
    let started = Instant::now() + WARM_UP;
    let empty = |_| Mutex::new(Observation { started, ended: started, visits: vec![], statuses: vec![] });
    let observations: Vec<_> = sites.iter().map(empty).collect();
    let poll = || {
        sleep(POLL_INTERVAL);
        let (now, output) = (Instant::now(), cluster.map(|it| it.ctl("status --format json")));
        for (site, observation) in sites.iter().zip(&observations) {
            let mut observation = observation.lock();
            observation.ended = now;
            observation.statuses.extend(output.as_ref().map(|it| (now, Status::of(it, &site.stack))));
        }
    };
    let result = thread::scope(|scope| {
        // Dropping the senders stops the visitors, also after a panic.
        let (_senders, stops): (Vec<_>, Vec<_>) = sites.iter().map(|_| mpsc::channel()).unzip();
        for ((site, observation), stop) in sites.iter().zip(&observations).zip(stops) {
            scope.spawn(move || site.send_visitors(rate, &stop, &|it| observation.lock().visits.push(it)));
        }
        sleep(WARM_UP);
        let event = scope.spawn(event);
        while !event.is_finished() {
            poll();
        }
        let (result, finished) = (event.join().expect("the event's commands run"), Instant::now());
        let have_settled = || observations.iter().all(|it| it.lock().has_settled());
        while finished.elapsed() < if have_settled() { QUIET_PERIOD } else { SETTLE_TIMEOUT } {
            poll();
        }
        result
    });
    (result, observations.into_iter().map(Mutex::into_inner).collect())
}
