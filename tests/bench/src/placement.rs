//! `swarm-bench placement`: fills clusters with services from traces, until a node runs out of memory or a reservation
//! fits nowhere. The manager's core and two baseline rules get the same arrivals.

mod baselines;
mod real_core;
mod replay;
mod traces;

use std::path::PathBuf;

use swarm_model::Resources;

use self::baselines::{Baseline, Rule};
use self::real_core::RealCore;
use self::replay::{Case, Outcome, Placer};
use self::traces::Traces;
use super::Report;

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Directory with requests.csv and memory-use.csv
    #[arg(long, value_name = "DIR")]
    data: PathBuf,
    /// Cluster sizes
    #[arg(long, value_delimiter = ',', default_value = "3,5,10,50", value_parser = clap::value_parser!(u32).range(1..=200))]
    nodes: Vec<u32>,
    /// Runs of each case [default: 400 up to 5 nodes, 100 for 10, and at least 20]
    #[arg(long, value_parser = clap::value_parser!(u32).range(2..=100_000))]
    runs: Option<u32>,
}

pub fn run(options: &Options) -> anyhow::Result<Report> {
    let traces = Traces::read(&options.data)?;
    let mut report = Report::new(&[
        "CASE",
        "FULL %",
        "STANDARD ERROR",
        "BY TASK COUNT",
        "KUBERNETES",
        "MOVES PER 100 STARTS",
    ]);
    for case in [Case::Unreserved, Case::Reserved, Case::HalfReserved] {
        for (mix, halves) in [("equal", [2, 2, 2]), ("mixed", [2, 1, 4])] {
            for nodes in options.nodes.iter().copied() {
                let Resources { cpu_nanos, memory_bytes } = case.standard_node();
                let size = |halves: u64| Resources {
                    cpu_nanos: cpu_nanos / 2 * halves,
                    memory_bytes: memory_bytes / 2 * halves,
                };
                let sizes: Vec<Resources> =
                    halves.into_iter().cycle().take(nodes as usize).map(size).collect();
                let runs = (0..options.runs.unwrap_or((10_000 / nodes.pow(2)).clamp(20, 400))).map(|seed| {
                    let replay = |placer: &mut dyn Placer| case.replay(&traces, &sizes, seed.into(), placer);
                    let baseline = |rule| replay(&mut Baseline::new(rule, &sizes));
                    Ok([
                        replay(&mut RealCore::new(&sizes)?)?,
                        baseline(Rule::TaskCount)?,
                        baseline(Rule::Kubernetes)?,
                    ])
                });
                add_case(
                    &mut report,
                    &format!("{}_{mix}_{nodes}", case.name()),
                    &runs.collect::<anyhow::Result<Vec<_>>>()?,
                );
            }
        }
    }
    Ok(report)
}

fn add_case(report: &mut Report, name: &str, runs: &[[Outcome; 3]]) {
    let mean = |value: &dyn Fn(&[Outcome; 3]) -> f64| runs.iter().map(value).sum::<f64>() / runs.len() as f64;
    let [ours, task_count, kubernetes] = [0, 1, 2].map(|rule| mean(&|run| run[rule].full_percent));
    let error = (mean(&|run| (run[0].full_percent - ours).powi(2)) / (runs.len() - 1) as f64).sqrt();
    let moves = 100.0 * mean(&|run| run[0].moves.into()) / mean(&|run| run[0].starts.into()).max(1.0);
    let figures = [
        ("", ours),
        ("_standard_error", error),
        ("_task_count", task_count),
        ("_kubernetes", kubernetes),
        ("_moves_per_100_starts", moves),
    ];
    report
        .table
        .add_row([name.to_owned()].into_iter().chain(figures.map(|(_, value)| format!("{value:.1}"))));
    figures.into_iter().for_each(|(suffix, value)| {
        report.metric(format!("{name}{suffix}"), (value * 100.0).round() / 100.0)
    });
}
