//! Benchmarks the search of one node's log history against `zstdgrep` on the same compressed data.

use std::fs::{self, File};
use std::io::{BufWriter, Write};
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Instant;

use anyhow::{Context, ensure};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use swarm_agent::log_history::{HistoryLimits, LiveTask, LogHistory, Query, Search, SearchEvent};
use swarm_model::{LogSearch, TaskId};
use swarm_runtime::LogLimits;
use swarm_runtime::logs::{LinePrefix, Stream, file_path};
use swarm_tests::e2e::output;

use super::Report;
use super::process::{load_average, peak_memory_bytes};
use super::statistics::{Timings, rounded};

const SERVICE: &str = "web";
const LINES_PER_ERROR: u64 = 10_000;
/// The name of each case, its pattern, and whether it ignores case. Each pattern matches only the error lines.
const CASES: [(&str, &str, bool); 3] = [
    ("literal", "connection refused", false),
    ("ignore_case", "Connection Refused", true),
    ("regex", "status=5[0-9]{2} .*(refused|timed out)", false),
];

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Size of the logs before compression, in MiB
    #[arg(long, default_value_t = 1024, value_parser = clap::value_parser!(u64).range(1..=65_536))]
    size_mib: u64,
    /// Runs of each search; the median counts
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
}

pub fn run(options: &Options) -> anyhow::Result<Report> {
    let directory = tempfile::tempdir()?;
    let (stored, joined) = (directory.path().join("history"), directory.path().join("all.zst"));
    let limits = HistoryLimits { max_bytes: u64::MAX, ..HistoryLimits::default() };
    let history = Arc::new(LogHistory::open(stored.clone(), directory.path().join("proxy"), limits));
    let errors = fill(&history, directory.path(), options.size_mib << 20)?;
    // With one file, zstdgrep starts its processes only once.
    let mut all = File::create(&joined)?;
    for segment in fs::read_dir(stored.join(SERVICE))? {
        std::io::copy(&mut File::open(segment?.path())?, &mut all)?;
    }
    all.sync_all()?;

    let (mut report, mut worst_ratio) = (Report::new(&["search", "time / zstdgrep's", "details"]), 0.0_f64);
    for (name, pattern, ignore_case) in CASES {
        let (mut ours, mut theirs) = (Vec::new(), Vec::new());
        for _ in 0..options.rounds {
            let started = Instant::now();
            let found = search(&history, pattern, ignore_case)?;
            ours.push(started.elapsed());
            let started = Instant::now();
            let by_zstdgrep = zstdgrep(&joined, pattern, ignore_case)?;
            theirs.push(started.elapsed());
            ensure!(
                [found, by_zstdgrep] == [errors; 2],
                "{name}: {found} matches, zstdgrep {by_zstdgrep}, expected {errors}"
            );
        }
        let median_ms = |times| Timings::new(times).map(|it| it.median_ms()).context("no rounds");
        let (ours, theirs) = (median_ms(ours)?, median_ms(theirs)?);
        worst_ratio = worst_ratio.max(ours / theirs);
        report.row(name, format!("{:.2}", ours / theirs), format!("{ours:.0} ms, zstdgrep {theirs:.0} ms"));
        report.metric(format!("{name}_ms"), rounded(ours));
        report.metric(format!("{name}_zstdgrep_ms"), rounded(theirs));
    }
    let peak_mib = peak_memory_bytes(std::process::id())? as f64 / f64::from(1 << 20);
    let details = format!(
        "{} MiB, {} MiB compressed; {}",
        options.size_mib,
        all.metadata()?.len() >> 20,
        load_average()
    );
    report.row("worst (lower is better)", format!("{worst_ratio:.2}"), details);
    report.row(
        "peak memory",
        format!("{peak_mib:.1} MiB"),
        "the whole process, including archiving".to_owned(),
    );
    report.metric("vs_zstdgrep", rounded(worst_ratio));
    report.metric("peak_memory_mib", rounded(peak_mib));
    Ok(report)
}

/// Archives `bytes` of request logs, as one full log file per task. Returns the number of error lines.
fn fill(history: &LogHistory, directory: &Path, bytes: u64) -> anyhow::Result<u64> {
    let (mut random, mut count, mut line) = (StdRng::seed_from_u64(1), 0_u64, Vec::new());
    let (file_bytes, start) =
        (LogLimits::default().file_bytes, jiff::Timestamp::now() - jiff::SignedDuration::from_hours(48));
    for number in 0..bytes.div_ceil(file_bytes) {
        let mut file = BufWriter::new(File::create(file_path(directory, 0))?);
        let mut remaining = file_bytes.min(bytes - number * file_bytes);
        while remaining > 0 {
            let (level, status, message) = match count % LINES_PER_ERROR {
                0 => ("error", 502, "upstream connection refused"),
                _ => ("info", [200, 200, 304, 404][random.random_range(0..4_usize)], "request completed"),
            };
            let text = format!(
                "level={level} method=GET path=/api/{}/{} status={status} duration_ms={} request_id={:016x} msg=\"{message}\"",
                ["orders", "users", "cart", "search"][random.random_range(0..4_usize)],
                random.random_range(0..100_000),
                random.random_range(1..900),
                random.random::<u64>(),
            );
            let time = start + jiff::SignedDuration::from_nanos(count.cast_signed() * 123_457);
            line.clear();
            LinePrefix::new(time, Stream::Stdout).append(&mut line, false, text.as_bytes());
            file.write_all(&line)?;
            remaining = remaining.saturating_sub(line.len() as u64);
            count += 1;
        }
        file.flush()?;
        let (id, service, log_directory) =
            (TaskId::from_u128(number.into()), SERVICE.to_owned(), directory.to_owned());
        history.add_task(LiveTask { id, service, stack: None, slot: 1, log_directory, is_archived: true });
        history.remove_task(id);
    }
    Ok(count.div_ceil(LINES_PER_ERROR))
}

fn search(history: &Arc<LogHistory>, pattern: &str, ignore_case: bool) -> anyhow::Result<u64> {
    let (service, pattern) = (SERVICE.to_owned(), pattern.to_owned());
    let search = LogSearch { service, pattern, ignore_case, output: true, ..LogSearch::default() };
    let mut matches = 0;
    Search::new(Arc::clone(history), Query { search, ..Query::default() })?.read(&mut |event| {
        matches += u64::from(matches!(event, SearchEvent::Line(..)));
        Ok(())
    })?;
    Ok(matches)
}

fn zstdgrep(file: &Path, pattern: &str, ignore_case: bool) -> anyhow::Result<u64> {
    let mut command = Command::new("zstdgrep");
    // The C locale is grep's fastest.
    command.env("LC_ALL", "C").arg("-E").args(ignore_case.then_some("-i")).arg(pattern).arg(file);
    Ok(output(&mut command)?.lines().count() as u64)
}
