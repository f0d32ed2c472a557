//! `swarm-chaos`: injects faults into a real cluster under load. Exits with 1 if the cluster does not survive a fault.

use std::process::ExitCode;

use clap::Parser;
use swarm_tests::chaos;
use swarm_tests::supervisor::supervise;

/// Strikes a cluster of three managers and two workers on this machine with faults, and checks what it does (root)
#[derive(Debug, Parser)]
#[command(version)]
struct Arguments {
    #[command(flatten)]
    options: chaos::Options,
}

fn main() -> anyhow::Result<ExitCode> {
    let options = Arguments::parse().options;
    supervise(|| run(&options))
}

fn run(options: &chaos::Options) -> anyhow::Result<()> {
    let summary = chaos::run(options, |line| eprintln!("{line}"))?;
    println!(
        "{} faults survived: {} acknowledged writes, none lost; {} requests; slowest to be whole again: {}, {:.1} s",
        summary.faults,
        summary.writes,
        summary.requests,
        summary.slowest.0,
        summary.slowest.1.as_secs_f64(),
    );
    Ok(())
}
