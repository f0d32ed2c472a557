//! Copies a volume between two disks over TCP while programs write to it, and measures how long the writers must stop.

use std::net::{TcpListener, TcpStream};
use std::time::Instant;

use anyhow::{Context, ensure};
use swarm_volume::{
    ChangeDetection, Destination, DetectionMethod, NextCopyStep, Options as SendOptions, Sender, next_step,
    receive,
};
use swarm_volume_trial::{Disk, FileSystem, Layout, WriteMethod, Writers, differences};

use super::Report;
use super::process::load_average;
use super::statistics::{Timings, rounded};

/// The disk size as a percentage of the volume size, which allows for file system overhead.
const DISK_PERCENT: u64 = 120;

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Size of the volume
    #[arg(long, default_value_t = 1024, value_parser = clap::value_parser!(u64).range(16..=1 << 20))]
    mib: u64,
    /// Written to it meanwhile, to random places: a third each by write, through memory and past the cache
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=10_000))]
    mb_per_second: u64,
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    moves: u32,
    /// Find changes by reading everything, as on file systems other than ext4 and XFS
    #[arg(long)]
    hashing: bool,
}

pub fn run(options: &Options) -> anyhow::Result<Report> {
    let (mut last_rounds, mut pauses, mut report) =
        (Vec::new(), Vec::new(), Report::new(&["VOLUME", "FIGURE", "OF"]));
    for number in 1..=options.moves {
        let disk = || Disk::new(FileSystem::Ext4, Layout::WholeDisk, options.mib * DISK_PERCENT / 100 + 64);
        let (from, to) = (disk()?, disk()?);
        let volume = from.path().join("volume");
        std::fs::create_dir(&volume)?;
        let write_modes = [WriteMethod::Write, WriteMethod::Map, WriteMethod::Direct];
        let writers =
            Writers::start(&volume, &write_modes, options.mib << 20, options.mb_per_second * 1_000_000)?;
        let listener = TcpListener::bind(("127.0.0.1", 0))?;
        let stream = TcpStream::connect(listener.local_addr()?)?;
        stream.set_nodelay(true)?;
        let directory = to.path();
        let receiver = std::thread::spawn(move || {
            let to = Destination {
                directory: &directory,
                name: "data",
                id: "1",
                keep_free_bytes: 0,
                free_up_space: None,
            };
            receive(listener.accept()?.0, to).context("the volume did not arrive")
        });
        let detection = if options.hashing { ChangeDetection::Hashing } else { ChangeDetection::Auto };
        let mut sender =
            Sender::start(&volume, stream, &SendOptions { detection, ..SendOptions::default() })?;
        ensure!(
            options.hashing || *sender.detection_method() == DetectionMethod::Trace,
            "no trace: {:?}",
            sender.detection_method()
        );
        let mut rounds = Vec::new();
        let mut sent_bytes = 0;
        while next_step(&rounds) == NextCopyStep::CopyAgain {
            let round = sender.run_round()?;
            rounds.push(round.duration);
            sent_bytes += round.sent_bytes;
        }
        writers.stop()?;
        let stopped = Instant::now();
        let last = sender.run_last_round()?;
        sender.commit()?;
        pauses.push(stopped.elapsed());
        last_rounds.push(last.duration);
        receiver.join().map_err(|_| anyhow::anyhow!("the other side panicked"))??;
        let found = differences(&volume, &to.path().join("data"))?;
        ensure!(found.is_empty(), "the copy differs: {found:?}");
        let details =
            format!("{} MiB sent in {} rounds", (sent_bytes + last.sent_bytes) >> 20, rounds.len() + 1);
        let duration = format!("{:.2} s", last.duration.as_secs_f64());
        report.row(&format!("move {number}, last round"), duration, details);
    }
    let (last_rounds, pauses) =
        (Timings::new(last_rounds).context("no move")?, Timings::new(pauses).context("no move")?);
    let details = format!("{} moves, load average {}", last_rounds.count(), load_average());
    report.row("last round, median", format!("{:.2} s", rounded(last_rounds.median_ms() / 1e3)), details);
    report.metric("last_round_median_ms", last_rounds.median_ms());
    report.row("  longest", format!("{:.2} s", rounded(last_rounds.percentile_ms(100) / 1e3)), String::new());
    report.metric("last_round_longest_ms", last_rounds.percentile_ms(100));
    let until = "from the last write until the copy is complete".to_owned();
    report.row("pause, longest", format!("{:.2} s", rounded(pauses.percentile_ms(100) / 1e3)), until);
    report.metric("pause_longest_ms", pauses.percentile_ms(100));
    Ok(report)
}
