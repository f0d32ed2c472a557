//! Benchmarks of `swarm-bench`, one module each. A benchmark checks its own results and fails if they are wrong.

pub mod ageing;
pub mod backup;
pub mod balance;
pub mod build;
pub mod commit;
pub mod dashboard;
pub mod distance;
pub mod docker_api;
pub mod docker_engine;
pub mod exec;
pub mod failover;
pub mod fleet;
mod grpc_client;
mod host_programs;
pub mod idle;
pub mod ingress;
pub mod logs;
pub mod moves;
pub mod network;
pub mod node_loss;
pub mod outliers;
pub mod overview;
pub mod peer_distribution;
mod peers;
pub mod placement;
pub mod preview;
pub mod ready;
pub mod rebuild;
pub mod scheduler;
pub mod secret;
pub mod shop;
pub mod start;
pub mod store;
pub mod submit;
pub mod undo;
pub mod up;
pub mod visitors;
pub mod volume;
pub mod wake;

pub mod managers;
pub mod operator;
pub mod process;
pub mod programs;
pub mod statistics;

use std::time::Duration;

use anyhow::Context;
use comfy_table::{Table, presets};
use serde_json::{Map, Value};

use statistics::{Timings, rounded};

#[derive(Debug)]
pub struct Report {
    pub table: Table,
    pub metrics: Map<String, Value>,
    /// Wrong results that the benchmark counted. `swarm-bench` prints the report and then fails.
    pub errors: Vec<String>,
}

impl Report {
    pub fn new(columns: &[&str]) -> Self {
        let mut table = Table::new();
        table.load_style(presets::NOTHING).set_header(columns);
        Self { table, metrics: Map::new(), errors: Vec::new() }
    }

    /// Adds a table row: the measured quantity, its value, and details such as the sample size.
    pub fn row(&mut self, label: &str, value: String, details: String) {
        self.table.add_row([label.to_owned(), value, details]);
    }

    /// Adds a row with both medians and their ratio, and the metrics `KEY_s`, `docker_KEY_s` and `KEY_ratio`.
    fn compare_with_docker(
        &mut self,
        label: &str,
        key: &str,
        ours: &[Duration],
        docker: &[Duration],
    ) -> anyhow::Result<()> {
        let details = format!("median of {}, load average {}", ours.len(), process::load_average());
        let median =
            |times: &[Duration]| Timings::new(times.to_vec()).map(|it| it.median_s()).context("no round");
        let (ours, docker) = (median(ours)?, median(docker)?);
        let ratio = rounded(ours / docker);
        self.row(label, format!("{ours:.2} s, Docker {docker:.2} s, ratio {ratio:.2}"), details);
        self.metric(format!("{key}_s"), ours);
        self.metric(format!("docker_{key}_s"), docker);
        self.metric(format!("{key}_ratio"), ratio);
        Ok(())
    }

    pub fn metric(&mut self, name: impl Into<String>, value: impl Into<Value>) {
        self.metrics.insert(name.into(), value.into());
    }
}
