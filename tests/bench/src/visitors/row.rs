//! Computes the figures of one site in one event, and compares the cluster's reports with what the visitors saw.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use swarm_tests::e2e::Output;

use super::Event;
use super::files::{Front, Release, Shape};
use super::observe::{Observation, Status};

/// `status` may lag behind the visitors by this many periods.
const LAG_PERIODS: u32 = 3;
const PERIOD: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Subject {
    Shop(Shape),
    Docker(Shape),
    Etcd,
}

impl Subject {
    pub fn name(self) -> String {
        match self {
            Self::Shop(shape) => shape.to_string(),
            Self::Docker(shape) => format!("docker-{shape}"),
            Self::Etcd => "etcd".to_owned(),
        }
    }

    pub fn is_shop_behind(self, front: Front) -> bool {
        matches!(self, Self::Shop(shape) if shape.front == front)
    }
}

/// The state of a site after an event.
pub struct Outcome<'a> {
    /// The event's first failed command, or its last command.
    pub command: &'a Output,
    /// The release that the site should serve.
    pub expected: Release,
    /// Whether the command should fail, and leave the previous release.
    pub is_rejected: bool,
    /// Whether the tasks have moved, or have the number or the image that the event asked for.
    pub has_expected_tasks: bool,
    /// The keys in the database, one per line.
    pub stored: &'a str,
}

#[derive(Debug)]
pub struct Row {
    pub event: Event,
    pub subject: Subject,
    pub requests: usize,
    /// The number of failed requests of each kind.
    pub failures: BTreeMap<String, usize>,
    pub longest_wait: Duration,
    pub error_seconds: usize,
    pub lost_writes: usize,
    pub exit_code: i32,
    pub false_reports: Vec<String>,
    pub wrong_outcome: Option<String>,
}

impl Row {
    pub fn new(event: Event, subject: Subject, observation: &Observation, outcome: &Outcome<'_>) -> Self {
        let visits = || observation.visits.iter().filter(|it| it.ended >= observation.started);
        let (mut failures, mut seconds) = (BTreeMap::new(), BTreeSet::new());
        for (due, kind) in visits().filter_map(|it| Some((it.due, it.result.clone().err()?))) {
            *failures.entry(kind).or_default() += 1;
            seconds.insert(due.saturating_duration_since(observation.started).as_secs());
        }
        let stored: BTreeSet<&str> = outcome.stored.lines().collect();
        let written =
            observation.visits.iter().filter(|it| it.result.is_ok()).filter_map(|it| it.key.as_deref());
        let (exit_code, wrong_outcome) = (outcome.command.code, wrong_outcome(observation, outcome));
        let has_succeeded = !outcome.is_rejected && wrong_outcome.is_none();
        let false_exit = (has_succeeded != (exit_code == 0)).then(|| format!("exit code {exit_code}"));
        if exit_code != 0 && !outcome.is_rejected {
            eprintln!("{event} {}: exit code {exit_code}\n{}", subject.name(), outcome.command.stderr);
        }
        Self {
            event,
            subject,
            requests: visits().count(),
            failures,
            longest_wait: visits().map(|it| it.ended - it.due).max().unwrap_or_default(),
            error_seconds: seconds.len(),
            lost_writes: written.filter(|key| !stored.contains(key)).count(),
            exit_code,
            false_reports: false_exit.into_iter().chain(false_status(observation)).collect(),
            wrong_outcome,
        }
    }

    pub fn failed(&self) -> usize {
        self.failures.values().sum()
    }

    pub fn failed_percent(&self) -> f64 {
        self.failed() as f64 * 100.0 / self.requests.max(1) as f64
    }
}

fn wrong_outcome(observation: &Observation, outcome: &Outcome<'_>) -> Option<String> {
    match observation
        .last_visits()
        .map(|it| it.result.as_deref())
        .find(|it| *it != Ok(outcome.expected.tag()))
    {
        Some(Ok(release)) => Some(format!("ends on the {release} release")),
        Some(Err(_)) => Some("still fails".to_owned()),
        None => (!outcome.has_expected_tasks).then(|| "ends with the wrong tasks".to_owned()),
    }
}

/// Describes the first false status. An operation in progress excuses failures, except in the last status.
fn false_status(observation: &Observation) -> Option<String> {
    observation.statuses.iter().find_map(|(at, status)| {
        let periods = || (0..LAG_PERIODS).map(|number| failed_and_all(observation, *at - PERIOD * number));
        let fails = periods().all(|(failed, all)| failed * 2 > all) && !has_recovered(observation, *at);
        let works = periods().all(|(failed, all)| failed == 0 && all > 0);
        let is_last = *at == observation.ended;
        match status {
            Status::Invalid => Some("status is invalid".to_owned()),
            Status::Well if fails => Some("status passes".to_owned()),
            Status::InProgress if fails && is_last => Some("status stays in progress".to_owned()),
            Status::Problem(problem) if works && is_last => Some(format!("status fails with {problem}")),
            Status::Well | Status::InProgress | Status::Problem(_) => None,
        }
    })
}

fn has_recovered(observation: &Observation, at: Instant) -> bool {
    let mut next = observation.visits.iter().filter(|it| (at..at + PERIOD).contains(&it.due)).peekable();
    next.peek().is_some() && next.all(|it| it.result.is_ok())
}

/// Counts the visits that ended in the period before `end`.
fn failed_and_all(observation: &Observation, end: Instant) -> (usize, usize) {
    let visits = || observation.visits.iter().filter(|it| (end - PERIOD..end).contains(&it.ended));
    (visits().filter(|it| it.result.is_err()).count(), visits().count())
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::super::client::Visit;
    use super::*;

    /// A minute with one write per second, of which the database has only the first two.
    fn row(event: Event, failing: Range<u64>, status: &Status, code: i32) -> Row {
        let started = Instant::now();
        let at = |second| started + Duration::from_secs(second);
        let visit = |second| Visit {
            due: at(second),
            ended: at(second),
            key: Some(second.to_string()),
            result: if failing.contains(&second) { Err("HTTP 500".into()) } else { Ok("first".into()) },
        };
        let statuses = (0..=60).map(|second| (at(second), status.clone())).collect();
        let observation =
            Observation { started, ended: at(60), visits: (0..60).map(visit).collect(), statuses };
        let command = &Output { code, stdout: String::new(), stderr: String::new() };
        let outcome = Outcome {
            command,
            is_rejected: event == Event::Bad,
            expected: Release::First,
            has_expected_tasks: true,
            stored: "0\n1\n",
        };
        Row::new(event, Subject::Etcd, &observation, &outcome)
    }

    #[test]
    fn only_acknowledged_writes_can_be_lost() {
        let row = row(Event::Good, 5..60, &Status::Well, 0);
        assert_eq!((row.lost_writes, row.failed(), row.error_seconds), (3, 55, 55));
    }

    #[test]
    fn a_report_is_false_if_it_contradicts_the_visitors() {
        let problem = Status::Problem(String::new());
        for (event, failing, status, code, expected) in [
            (Event::Good, 0..0, &Status::Well, 0, 0),
            (Event::Good, 0..0, &Status::Well, 1, 1),
            (Event::Good, 0..5, &problem, 0, 1),
            (Event::Bad, 0..20, &Status::Well, 4, 0),
            (Event::Bad, 0..20, &Status::Well, 0, 1),
            (Event::Bad, 0..40, &Status::Well, 4, 1),
            (Event::Bad, 0..60, &problem, 4, 0),
            (Event::Migration, 0..40, &Status::InProgress, 0, 0),
            (Event::Migration, 0..60, &Status::InProgress, 0, 2),
        ] {
            let row = row(event, failing, status, code);
            assert_eq!(row.false_reports.len(), expected, "{status:?}: {row:?}");
        }
    }
}
