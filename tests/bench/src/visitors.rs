//! Measures what the visitors of ordinary Compose applications see during releases, drains, scale-downs and the loss of a
//! server, and whether the cluster reports the truth. `docs/internals/benchmarks.md` describes the method.

pub mod adopt;
mod client;
mod docker;
mod etcd;
mod examples;
mod files;
mod hosts;
mod losses;
mod observe;
mod outage;
mod row;
mod shops;
mod summary;

use std::fmt;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, ensure};
use clap::ValueEnum;
use swarm_tests::e2e::output;
use swarm_tests::programs::{BUSYBOX, POSTGRES, Program};

use self::files::Shape;
use super::Report;
use super::process::load_average;

/// The containers see only the programs in `/usr`.
pub const PROGRAMS: [Program; 10] = [
    BUSYBOX,
    POSTGRES,
    Program::debian("/usr/sbin/nginx", "nginx"),
    Program::debian("/usr/bin/gunicorn", "gunicorn"),
    Program::debian("/usr/bin/redis-server", "redis-server"),
    Program::debian("/usr/bin/etcd", "etcd-server"),
    Program::debian("/usr/bin/patroni", "patroni"),
    Program::debian("/usr/sbin/haproxy", "haproxy"),
    Program::debian("/usr/sbin/keepalived", "keepalived"),
    Program::debian("mkfs.ext4", "e2fsprogs"),
];

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Only these shapes: the routed service, the replicas and an optional health check, e.g. app-1,nginx-2-check
    #[arg(long, value_delimiter = ',', value_parser = Shape::parse)]
    shapes: Vec<Shape>,
    /// Only these events
    #[arg(long, value_delimiter = ',')]
    events: Vec<Event>,
    /// Requests per second to each site
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=50))]
    rate: u32,
    /// Directory with the swarmd and swarmctl to measure [default: the directory of swarm-bench]
    #[arg(long, value_name = "DIRECTORY")]
    programs: Option<PathBuf>,
    /// Leave out the comparison with Docker Compose
    #[arg(long)]
    no_docker: bool,
    /// Copy the daemons' logs to this directory after the last event
    #[arg(long, value_name = "DIRECTORY")]
    logs: Option<PathBuf>,
}

/// The events run in this order. The drain needs the first placement, and the migration cannot be undone.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
enum Event {
    Drain,
    Good,
    ScaleDown,
    Bad,
    Migration,
    EtcdImage,
    EtcdDrain,
    PowerCut,
    Partition,
    FrozenDisk,
    ReadOnlyDisk,
    Patroni,
}

impl Event {
    /// Whether the event should fail no request.
    fn is_harmless(self) -> bool {
        matches!(self, Self::Drain | Self::Good | Self::ScaleDown)
    }

    fn is_for_etcd(self) -> bool {
        matches!(self, Self::EtcdImage | Self::EtcdDrain)
    }

    fn announce(self) {
        eprintln!("{:.0} event {self}, load average {}", jiff::Timestamp::now(), load_average());
    }
}

impl fmt::Display for Event {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.to_possible_value().expect("no event is hidden").get_name())
    }
}

/// Panics if a site does not work before an event, or its database cannot be read afterwards.
pub fn run(options: &Options) -> anyhow::Result<Report> {
    output(Command::new("/usr/bin/python3").args(["-c", "import flask, psycopg2, redis"])).context(
        "Python modules not found; run apt-get install python3-flask python3-psycopg2 python3-redis",
    )?;
    for program in options.programs.iter().flat_map(|it| [it.join("swarmd"), it.join("swarmctl")]) {
        ensure!(program.is_file(), "{} not found", program.display());
    }
    let shapes = select(Shape::all(), &options.shapes);
    let events = select(Event::value_variants().iter().copied(), &options.events);
    let (changes, faults) = events.split_at(events.partition_point(|it| *it < Event::PowerCut));
    let rows = if changes.is_empty() { Vec::new() } else { run_changes(options, &shapes, changes)? };
    let mut report = summary::summarize(&rows);
    if !faults.is_empty() {
        losses::run(options, faults, &mut report)?;
    }
    Ok(report)
}

fn run_changes(options: &Options, shapes: &[Shape], events: &[Event]) -> anyhow::Result<Vec<row::Row>> {
    let (etcd_events, shop_events): (Vec<Event>, Vec<Event>) = events.iter().partition(|it| it.is_for_etcd());
    let cluster = hosts::start(options.programs.as_deref(), hosts::NODES, 1);
    let images: Vec<PathBuf> = files::images()?.iter().map(|image| cluster.load(image)).collect();
    let mut rows = Vec::new();
    if !shop_events.is_empty() {
        rows.extend(shops::run(&cluster, shapes, &shop_events, options.rate));
    }
    if !etcd_events.is_empty() {
        rows.extend(etcd::run(&cluster, &etcd_events, options.rate));
    }
    if let Some(directory) = &options.logs {
        cluster.copy_logs(directory);
    }
    if events.contains(&Event::Good) && !options.no_docker {
        rows.extend(docker::run(&cluster, &images, shapes, options.rate)?);
    }
    cluster.finish();
    Ok(rows)
}

fn select<T: PartialEq>(all: impl Iterator<Item = T>, selected: &[T]) -> Vec<T> {
    all.filter(|it| selected.is_empty() || selected.contains(it)).collect()
}
