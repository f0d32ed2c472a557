//! Measures how long sites stop after a fault, for visitors who wait as long as a browser would.

use std::collections::BTreeSet;
use std::sync::mpsc;
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::client::{Site, Visit};
use crate::Report;

pub const VISITOR_TIMEOUT: Duration = Duration::from_secs(60);
/// A visit that takes longer counts towards the outage.
const SLOW_VISIT: Duration = Duration::from_secs(3);
const WARM_UP: Duration = Duration::from_secs(7);
const QUIET_PERIOD: Duration = Duration::from_secs(10);
const MAX_OUTAGE: Duration = Duration::from_secs(120);

pub struct Outage {
    started: Instant,
    visits: Vec<Visit>,
}

/// Runs `fault` under load, and waits until all sites have worked for a while.
pub fn measure(sites: &[Site], rate: u32, fault: impl FnOnce()) -> Vec<Outage> {
    let started = Instant::now() + WARM_UP;
    let outages: Vec<_> = sites.iter().map(|_| Mutex::new(Outage { started, visits: Vec::new() })).collect();
    thread::scope(|scope| {
        let (_senders, stops): (Vec<_>, Vec<_>) = sites.iter().map(|_| mpsc::channel()).unzip();
        for ((site, outage), stop) in sites.iter().zip(&outages).zip(stops) {
            scope.spawn(move || site.send_visitors(rate, &stop, &|it| outage.lock().visits.push(it)));
        }
        sleep(WARM_UP);
        fault();
        let finished = Instant::now();
        let works = |outage: &Mutex<Outage>| {
            let outage = outage.lock();
            let since = outage.last_bad_visit().unwrap_or(finished).max(finished);
            outage.visits.iter().filter(|it| it.due > since).count() as u64
                >= QUIET_PERIOD.as_secs() * u64::from(rate)
        };
        while finished.elapsed() < MAX_OUTAGE && !outages.iter().all(works) {
            sleep(Duration::from_millis(500));
        }
    });
    outages.into_iter().map(Mutex::into_inner).collect()
}

impl Outage {
    fn last_bad_visit(&self) -> Option<Instant> {
        self.visits
            .iter()
            .filter(|it| it.ended >= self.started && (it.result.is_err() || it.ended - it.due > SLOW_VISIT))
            .map(|it| it.due)
            .max()
    }

    /// The time from the fault to the first response after the last bad visit, or `None` if there was none.
    pub fn seconds(&self) -> Option<f64> {
        let Some(last) = self.last_bad_visit() else { return Some(0.0) };
        let back = self
            .visits
            .iter()
            .filter(|it| it.due > last && it.ended >= self.started)
            .map(|it| it.ended)
            .min()?;
        Some((back - self.started).as_secs_f64())
    }

    /// Returns the acknowledged writes whose keys are not among the lines of `stored`.
    pub fn lost_writes(&self, stored: &str) -> Vec<&Visit> {
        let stored: BTreeSet<&str> = stored.lines().collect();
        self.visits
            .iter()
            .filter(|it| it.result.is_ok() && it.key.as_deref().is_some_and(|key| !stored.contains(key)))
            .collect()
    }

    pub fn add_row(
        &self,
        report: &mut Report,
        [event, site]: [&str; 2],
        lost: usize,
        mut errors: Vec<String>,
    ) {
        let failures = self.visits.iter().filter_map(|it| it.result.as_ref().err());
        let longest = self.visits.iter().map(|it| it.ended - it.due).max().unwrap_or_default();
        let row = [
            event.to_owned(),
            site.to_owned(),
            format!("{} of {}", failures.clone().count(), self.visits.len()),
            format!("{:.1} s", longest.as_secs_f64()),
            self.seconds().map_or("lasting".to_owned(), |it| format!("{it:.1} s")),
            lost.to_string(),
            String::new(),
            errors.is_empty().to_string(),
            Vec::from_iter(failures.map(String::as_str).collect::<BTreeSet<_>>()).join("; "),
        ];
        errors.extend(self.seconds().is_none().then(|| "the site stays down".to_owned()));
        eprintln!("{} {errors:?}", row.join(" | "));
        report.table.add_row(row);
        report.errors.extend(errors.iter().map(|it| format!("{event} {site}: {it}")));
    }
}
