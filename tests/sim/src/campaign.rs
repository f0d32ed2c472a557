//! Runs a range of seeds on several threads.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use super::{Mutation, RunResult, run};

#[derive(Debug)]
pub struct CampaignReport {
    pub runs: u64,
    pub elapsed: Duration,
    pub simulated_time: Duration,
    pub log_entries: u64,
    pub responses: u64,
    /// The failed run with the lowest seed, among the runs that finished.
    pub failure: Option<RunResult>,
    committed_commands: std::collections::BTreeSet<&'static str>,
}

const MIN_RUNS_FOR_COVERAGE: u64 = 200;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// Runs the seeds until one fails. Calls `progress` periodically with the number of runs and the elapsed time.
pub fn run_seeds(
    range: std::ops::Range<u64>,
    jobs: usize,
    mutation: Option<Mutation>,
    progress: impl Fn(u64, Duration) + Sync,
) -> CampaignReport {
    let started = Instant::now();
    let next = AtomicU64::new(range.start);
    let last_progress = Mutex::new(started);
    let report = Mutex::new(CampaignReport {
        runs: 0,
        elapsed: Duration::ZERO,
        simulated_time: Duration::ZERO,
        log_entries: 0,
        responses: 0,
        failure: None,
        committed_commands: [].into(),
    });
    std::thread::scope(|scope| {
        for _ in 0..jobs.max(1) {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    let failed =
                        |report: &CampaignReport| report.failure.as_ref().is_some_and(|it| it.seed < seed);
                    if seed >= range.end || report.lock().is_ok_and(|report| failed(&report)) {
                        return;
                    }
                    let outcome = run(seed, mutation, false);
                    let Ok(mut report) = report.lock() else { return };
                    report.add(outcome);
                    let Ok(mut last_progress) = last_progress.lock() else { return };
                    if last_progress.elapsed() >= PROGRESS_INTERVAL {
                        *last_progress = Instant::now();
                        progress(report.runs, started.elapsed());
                    }
                }
            });
        }
    });
    let mut report = report.into_inner().expect("no thread panics: runs catch");
    report.elapsed = started.elapsed();
    report
}

impl CampaignReport {
    /// Returns the commands that no run has committed, if there were enough runs to expect all.
    pub fn missing_commands(&self) -> Vec<String> {
        if self.runs < MIN_RUNS_FOR_COVERAGE {
            Vec::new()
        } else {
            crate::workload::commands::missing(&self.committed_commands)
        }
    }

    pub fn has_passed(&self) -> bool {
        self.failure.is_none() && self.missing_commands().is_empty()
    }

    fn add(&mut self, outcome: RunResult) {
        self.runs += 1;
        self.committed_commands.extend(&outcome.committed_commands);
        self.simulated_time += outcome.simulated_time;
        self.log_entries += outcome.log_entries;
        self.responses += outcome.responses;
        let lower = self.failure.as_ref().is_none_or(|failure| outcome.seed < failure.seed);
        if outcome.violation.is_some() && lower {
            self.failure = Some(outcome);
        }
    }
}
