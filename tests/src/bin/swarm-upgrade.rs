//! `swarm-upgrade`: a rolling upgrade to this version and back, under load. `tools/test-upgrade` builds both versions.

use std::process::ExitCode;

use clap::Parser;
use swarm_tests::supervisor::supervise;
use swarm_tests::upgrade;

/// Upgrades a cluster of three managers and two workers on this machine, turns back, and upgrades it again (root)
#[derive(Debug, Parser)]
#[command(version)]
struct Arguments {
    #[command(flatten)]
    options: upgrade::Options,
}

fn main() -> anyhow::Result<ExitCode> {
    let options = Arguments::parse().options;
    supervise(|| run(&options))
}

fn run(options: &upgrade::Options) -> anyhow::Result<()> {
    let (writes, requests) = upgrade::run(options, |line| eprintln!("{line}"))?;
    println!(
        "upgraded, back, and upgraded: {writes} acknowledged writes, none lost; {requests} requests, none failed"
    );
    Ok(())
}
