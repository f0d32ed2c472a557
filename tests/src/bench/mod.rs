//! Benchmarks of `swarm-bench`, one module each. A benchmark checks its own results and fails if they are wrong.

pub mod backup;
pub mod balance;
pub mod build;
pub mod commit;
pub mod dashboard;
pub mod docker_api;
mod docker_engine;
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
pub mod volume;
pub mod wake;

pub mod managers;
pub mod operator;
pub mod process;
pub mod statistics;

use comfy_table::{Table, presets};
use serde_json::{Map, Value};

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

    pub fn metric(&mut self, name: impl Into<String>, value: impl Into<Value>) {
        self.metrics.insert(name.into(), value.into());
    }
}
