//! Plots of a service's CPU and memory usage in the last hour.

use maud::{Html, html};
use swarm_proto::v1::UsageHistory;
use swarm_proto::v1::usage_history::Point;

use super::plot::{Line, Sampling, Unit, line_plot};
use crate::text::format_memory;

struct PlottedMetric {
    name: &'static str,
    value: fn(&Point) -> f32,
    format: fn(f32) -> String,
    unit: Unit,
}

const CPU: PlottedMetric = PlottedMetric {
    name: "CPU",
    value: |point| point.cpu_cores,
    format: |cores| format!("{cores:.2} CPUs"),
    unit: Unit::Cpus,
};
const MEMORY: PlottedMetric = PlottedMetric {
    name: "Memory",
    value: |point| point.memory_bytes,
    format: |bytes| match bytes as u64 {
        bytes @ ..0x10_0000 => format!("{} KiB", bytes >> 10),
        bytes => format_memory(bytes),
    },
    unit: Unit::Bytes,
};

/// Renders the CPU and memory plots, if there is a history. `now` is the leader's time in microseconds.
pub fn usage_plots(history: Option<&UsageHistory>, now: u64) -> Html {
    html! {
        div.split.even #usage hidden[history.is_none()] {
            @if let Some(history) = history { (plot(&CPU, history, now)) (plot(&MEMORY, history, now)) }
        }
    }
}

fn plot(quantity: &PlottedMetric, history: &UsageHistory, now_micros: u64) -> Html {
    let sampling = Sampling { step_micros: history.step, now_micros };
    let peak = history.points.iter().map(quantity.value).reduce(f32::max);
    let current = history.points.last().filter(|point| sampling.is_current(point.at));
    let summary = match (current.map(quantity.value).map(quantity.format), peak.map(quantity.format)) {
        (Some(current), Some(peak)) => format!("{current}, peak {peak}"),
        (None, Some(peak)) => format!("no current data, peak {peak}"),
        (_, None) => "no data".to_owned(),
    };
    let points = history.points.iter().map(|point| (point.at, Some((quantity.value)(point)))).collect();
    line_plot(quantity.name, &summary, quantity.unit, sampling, &[Line { points, ..Line::default() }])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_points_are_a_gap() {
        let step = 30_000_000;
        let point = |steps: u64, cpu_cores| Point { at: steps * step, cpu_cores, ..Point::default() };
        let history = UsageHistory { step, points: vec![point(0, 1.0), point(1, 2.0), point(3, 0.0)] };
        let page = usage_plots(Some(&history), 120 * step).into_string();
        assert!(page.contains(r#"d="M0 50h0L3 0M9 100h0""#), "{page}");
        assert!(page.contains("no current data, peak 2.00 CPUs"), "{page}");
    }
}
