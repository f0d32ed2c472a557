//! `swarm-bench scheduler`: services with reservations, constraints and spread preferences are placed on clusters of
//! three sizes; then single tasks are replaced. Every placement is recorded, and checked outside of the timing.

mod check;
mod measure;
mod workload;

use serde_json::Value;

use super::Report;
use measure::{Measurement, measure};

/// The node counts of the clusters, and their suffixes in metric names.
const SIZES: [(u32, &str); 3] = [(1_000, "1k"), (10_000, "10k"), (100_000, "100k")];

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Tasks to place on each cluster
    #[arg(long, default_value_t = 1_000_000)]
    tasks: u32,
    /// Tasks of each service
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(1..))]
    replicas: u32,
    /// Tasks to replace one by one afterwards
    #[arg(long, default_value_t = 50_000)]
    replacements: u32,
}

/// Fails at the first placement that the checker rejects.
pub fn run(options: &Options) -> anyhow::Result<Report> {
    let columns = ["nodes", "tasks", "placements/s", "replacements/s", "slowest plan", "nodes in", "checked"];
    let mut report = Report::new(&columns);
    for (nodes, name) in SIZES {
        let measured = measure(nodes, options.tasks, options.replicas, options.replacements)?;
        let Measurement {
            placements_per_s,
            replacements_per_s,
            slowest_plan,
            add_nodes_time,
            fully_compared,
        } = measured;
        report.table.add_row([
            nodes.to_string(),
            options.tasks.to_string(),
            format!("{placements_per_s:.0}"),
            format!("{replacements_per_s:.0}"),
            format!("{:.1} ms", slowest_plan.as_secs_f64() * 1e3),
            format!("{:.0} ms", add_nodes_time.as_secs_f64() * 1e3),
            format!("all, {fully_compared} against every node"),
        ]);
        report.metric(format!("placements_per_s_{name}"), Value::from(placements_per_s.round() as u64));
        report.metric(format!("replacements_per_s_{name}"), Value::from(replacements_per_s.round() as u64));
    }
    Ok(report)
}
