//! Measures how the time of a first deployment grows with the number of services.

use anyhow::{Context, ensure};

use super::Application;
use crate::Report;
use crate::process::{load_average, settle};
use crate::statistics::{Timings, rounded};

/// Each deployment gets a new cluster, and the sizes take turns.
pub(super) fn run(sizes: &[u32], rounds: u32) -> anyhow::Result<Report> {
    let mut samples = vec![Vec::new(); sizes.len()];
    for _ in 0..rounds {
        for (&size, times) in sizes.iter().zip(&mut samples) {
            let application = Application::prepare(size);
            settle();
            times.push(application.up());
            let running = application.tasks().matches(" Running").count();
            ensure!(running == size as usize, "`up` returned while {running} of {size} tasks ran");
            application.remove();
        }
    }
    let (mut report, mut medians) = (Report::new(&["UP", "FIGURE", "OF"]), Vec::new());
    for (size, times) in sizes.iter().zip(samples) {
        let median = Timings::new(times).context("no round")?.median_s();
        let details = format!("median of {rounds}, load average {}", load_average());
        report.row(&format!("{size} services from nothing"), format!("{median:.2} s"), details);
        report.metric(format!("first_{size}_s"), median);
        medians.push(median);
    }
    if let [first, .., last] = medians[..] {
        report.row("last size against the first", format!("ratio {:.2}", last / first), String::new());
        report.metric("size_ratio", rounded(last / first));
    }
    Ok(report)
}
