//! Backs up databases under write load without hooks, restores and checks each backup, and measures the pause.

mod database;
mod writer;

use std::fs;
use std::time::Duration;

use anyhow::{Context, ensure};
use swarm_tests::e2e::{Cluster, Output};
use swarm_tests::programs::{BUSYBOX, Program};

use super::Report;
use super::process::load_average;
use super::statistics::Timings;
use database::Database;
pub use database::Engine;
use writer::{Writer, check_writes};

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Backups to restore and check, divided among the databases
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(0..=100_000))]
    pub rounds: u32,
    /// Size of each database in MiB
    #[arg(long, default_value_t = 32, value_parser = clap::value_parser!(u64).range(1..=16_384))]
    pub size: u64,
    /// Further rounds with large databases, which measure the pause; divided among the databases
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(0..=1_000))]
    pub pause_rounds: u32,
    /// Size of each large database in MiB
    #[arg(long, default_value_t = 1024, value_parser = clap::value_parser!(u64).range(1..=16_384))]
    pub pause_size: u64,
    /// Most transactions per second during a backup; each changes ten random rows
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub transactions: u32,
    /// Databases to run, separated by commas
    #[arg(long, value_enum, value_delimiter = ',', default_value = "postgres,mariadb,sqlite")]
    pub databases: Vec<Engine>,
}

impl Options {
    pub fn programs(&self) -> Vec<Program> {
        self.databases.iter().map(|it| it.program()).chain([BUSYBOX]).collect()
    }
}

/// One backup and its restore.
struct Round {
    /// The pause that `volume backup` reported.
    pause: Option<Duration>,
    /// The duration of the client's slowest transaction during the backup.
    stall: Duration,
    error: Option<String>,
}

pub fn run(options: &Options) -> anyhow::Result<Report> {
    ensure!(options.rounds + options.pause_rounds > 0, "--rounds and --pause-rounds are both 0");
    let cluster = Cluster::start(1).with_busybox();
    let mut report = Report::new(&["BACKUP", "FIGURE", "OF"]);
    let delay = Duration::from_secs(1) / options.transactions;
    let mut run_part = |name: &str, count: u32, mib: u64| {
        let mut all = Vec::new();
        for (index, &engine) in options.databases.iter().enumerate() {
            let share = (count as usize).saturating_sub(index).div_ceil(options.databases.len());
            let service = format!("{name}-{}-{index}", engine.name());
            let rounds = run_rounds(&Database { cluster: &cluster, engine, service, mib }, share, delay)?;
            add_rows(&mut report, &format!("{}, {mib} MiB", engine.name()), &rounds);
            all.extend(rounds);
        }
        anyhow::Ok(all)
    };
    let small = run_part("small", options.rounds, options.size)?;
    let large = run_part("large", options.pause_rounds, options.pause_size)?;
    cluster.finish();
    let restores = small.len() + large.len();
    if let Some((pauses, stalls)) = timings(&large) {
        report.metric("pause_ms", pauses.percentile_ms(100));
        report.metric("stall_ms", stalls.percentile_ms(100));
    }
    report.errors = small.into_iter().chain(large).filter_map(|round| round.error).collect();
    let failed = report.errors.len();
    report.row("failed restores", failed.to_string(), format!("{restores}, load average {}", load_average()));
    report.metric("restores", restores);
    report.metric("restores_failed", failed);
    Ok(report)
}

/// The pauses and the stalls of the rounds, or `None` if no backup reported a pause.
fn timings(rounds: &[Round]) -> Option<(Timings, Timings)> {
    let pauses = Timings::new(rounds.iter().filter_map(|round| round.pause).collect());
    pauses.zip(Timings::new(rounds.iter().map(|round| round.stall).collect()))
}

fn add_rows(report: &mut Report, label: &str, rounds: &[Round]) {
    if rounds.is_empty() {
        return;
    }
    let failed = rounds.iter().filter(|round| round.error.is_some()).count();
    report.row(&format!("{label}: failed restores"), failed.to_string(), rounds.len().to_string());
    let Some((pauses, stalls)) = timings(rounds) else { return };
    for (label, times) in [("  longest pause", pauses), ("  longest stall of a client", stalls)] {
        let median = format!("median {:.0} ms", times.median_ms());
        report.row(label, format!("{:.0} ms", times.percentile_ms(100)), median);
    }
}

fn run_rounds(database: &Database, count: usize, delay: Duration) -> anyhow::Result<Vec<Round>> {
    if count == 0 {
        return Ok(Vec::new());
    }
    database.start()?;
    let mut writer = Writer::start(database, delay)?;
    let rounds = (1..=count).map(|number| run_round(database, &mut writer, number));
    let rounds = rounds.collect::<anyhow::Result<_>>().with_context(|| database.service.clone())?;
    drop(writer);
    database.remove();
    Ok(rounds)
}

/// Fails only if the original database does. A bad backup is recorded in the round.
fn run_round(database: &Database, writer: &mut Writer, number: usize) -> anyhow::Result<Round> {
    let copy = Database { service: format!("{}-round-{number}", database.service), ..*database };
    let place = database.cluster.path(&copy.service);
    fs::create_dir(&place)?;
    let volume = database.volume(database.engine.directories()[0]);
    let backup = writer.during(|| database.cluster.ctl(&["volume", "backup", &volume, "--to", &place]))?;
    let pause = reported_pause(&backup.result);
    let check = || {
        let Output { code, stdout, stderr } = &backup.result;
        let is_consistent = !stdout.contains("not consistent") && !stderr.contains("not consistent");
        ensure!(*code == 0 && is_consistent, "the backup failed: {stdout}{stderr}");
        ensure!(pause.is_some(), "the backup reported no pause: {stdout}{stderr}");
        restore(database, &copy, &place)?;
        copy.start()?;
        copy.check_integrity()?;
        check_writes(&copy, backup.acknowledged)
    };
    let error = check().err().map(|error| format!("{}: {error:#}", copy.service));
    copy.remove();
    fs::remove_dir_all(&place)?;
    Ok(Round { pause, stall: backup.longest_stall, error })
}

fn reported_pause(output: &Output) -> Option<Duration> {
    let (_, rest) =
        [&output.stdout, &output.stderr].iter().find_map(|it| it.split_once("tasks were paused for "))?;
    rest.split_once(" ms")?.0.parse().ok().map(Duration::from_millis)
}

/// Restores each volume of `copy` from the only backup in `place` of the same volume of `original`.
fn restore(original: &Database, copy: &Database, place: &str) -> anyhow::Result<()> {
    for directory in original.engine.directories() {
        let (source, target) = (original.volume(directory), copy.volume(directory));
        let output = copy
            .cluster
            .ctl(&format!("volume restore {target} --of {source} --node node-1 --from '{place}'"));
        ensure!(output.code == 0, "the restore of {source} failed: {}", output.stderr);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn databases_under_write_load_are_restored_with_all_acknowledged_writes() {
        let databases = vec![Engine::Postgres, Engine::Mariadb, Engine::Sqlite];
        let options =
            Options { rounds: 3, size: 2, pause_rounds: 0, pause_size: 0, transactions: 20, databases };
        let report = run(&options).unwrap();
        assert!(report.errors.is_empty(), "{}", report.errors.join("\n"));
        assert_eq!(report.metrics["restores"], 3);
    }
}
