//! The result of a benchmark: a table for people, and metrics for programs.

use std::time::Duration;

use anyhow::Context;
use comfy_table::{Table, presets};
use serde_json::{Map, Value};

use crate::process::load_average;
use crate::statistics::{Timings, rounded};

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
    pub fn compare_with_docker(
        &mut self,
        label: &str,
        key: &str,
        ours: &[Duration],
        docker: &[Duration],
    ) -> anyhow::Result<()> {
        let details = format!("median of {}, load average {}", ours.len(), load_average());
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
