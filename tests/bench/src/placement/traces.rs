//! Reads the traces of the placement benchmark.

use std::path::Path;

use anyhow::{Context, bail, ensure};
use swarm_model::Resources;

/// The relative units of a trace are scaled so that the mean task uses this much.
pub const MEAN_TASK_BYTES: u64 = 1 << 30;

pub struct Traces {
    pub requests: Vec<Resources>,
    /// Each job's peak bytes in each hour.
    pub jobs: Vec<Vec<u64>>,
}

impl Traces {
    pub fn read(directory: &Path) -> anyhow::Result<Self> {
        let request = |row: Vec<f64>| match row[..] {
            [millis, mib] => {
                Ok(Resources { cpu_nanos: (millis * 1e6) as u64, memory_bytes: (mib as u64) << 20 })
            }
            _ => bail!("requests.csv must have the columns cpu_milli and memory_mib"),
        };
        let requests = read_numbers(&directory.join("requests.csv"), 1, 0)?
            .into_iter()
            .map(request)
            .collect::<anyhow::Result<_>>()?;
        let jobs = read_numbers(&directory.join("memory-use.csv"), 0, 1)?;
        let mean = jobs.iter().map(|job| job.iter().sum::<f64>() / job.len() as f64).sum::<f64>()
            / jobs.len() as f64;
        ensure!(mean > 0.0, "memory-use.csv must have lines with a job's ID and its use in each hour");
        let scale =
            |job: &Vec<f64>| job.iter().map(|it| (it / mean * MEAN_TASK_BYTES as f64) as u64).collect();
        Ok(Self { requests, jobs: jobs.iter().map(scale).collect() })
    }
}

fn read_numbers(path: &Path, header_lines: usize, name_columns: usize) -> anyhow::Result<Vec<Vec<f64>>> {
    let text = std::fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
    let lines = (1..).zip(text.lines()).filter(|(_, line)| !line.trim().is_empty()).skip(header_lines);
    let row = |(number, line): (u32, &str)| {
        let parse = |cell: &str| {
            let value = cell.trim().trim_matches('"').parse().ok().filter(|it| (0.0..1e13).contains(it));
            value.with_context(|| format!("{}:{number}: invalid amount {cell:?}", path.display()))
        };
        line.trim().trim_end_matches(',').split(',').skip(name_columns).map(parse).collect()
    };
    lines.map(row).collect()
}
