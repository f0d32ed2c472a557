//! Measures `volume rm` and `volume undo`, for one volume size and two numbers of files.

use std::fs;
use std::time::Instant;

use anyhow::{Context, ensure};
use swarm_tests::e2e::Cluster;

use super::Report;
use super::statistics::Timings;

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Size of the volume
    #[arg(long, default_value_t = 1024, value_parser = clap::value_parser!(u32).range(1..=1 << 16))]
    mib: u32,
    /// Number of files; a second volume has ten times as many
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(100..=1_000_000))]
    files: u32,
    #[arg(long, default_value_t = 9, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    runs: u32,
}

pub fn run(options: &Options) -> anyhow::Result<Report> {
    let (cluster, mut report) = (Cluster::start(1).with_busybox(), Report::new(&["UNDO", "MEDIAN", "OF"]));
    for (keys, files) in [
        (["remove_ms", "undo_ms"], options.files),
        (["remove_tenfold_ms", "undo_tenfold_ms"], options.files * 10),
    ] {
        cluster.ctl_ok("run --mount source=data,target=/data busybox:1 true");
        cluster.wait_stdout("volume ls -q --filter dangling=true", |it| it.contains("data"));
        let directory = cluster.data(1).join("volumes/data");
        let content = vec![1; ((options.mib as usize) << 20) / files as usize];
        (0..files).try_for_each(|number| fs::write(directory.join(number.to_string()), &content))?;
        rustix::fs::syncfs(fs::File::open(&directory)?)?;
        let mut commands =
            [("volume rm data", 0, Vec::new()), ("volume undo data", files as usize, Vec::new())];
        for _ in 0..options.runs {
            for (command, files_after, times) in &mut commands {
                let started = Instant::now();
                cluster.ctl_ok(*command);
                times.push(started.elapsed());
                ensure!(
                    fs::read_dir(&directory).map_or(0, Iterator::count) == *files_after,
                    "{command} returned early"
                );
            }
        }
        for ((command, _, times), key) in commands.into_iter().zip(keys) {
            let times = Timings::new(times).context("no run")?;
            let details =
                format!("{} MiB in {files} files, longest {:.0} ms", options.mib, times.percentile_ms(100));
            report.row(command, format!("{:.0} ms", times.median_ms()), details);
            report.metric(key, times.median_ms());
        }
        cluster.ctl_ok("volume rm --purge data");
    }
    cluster.finish();
    Ok(report)
}
