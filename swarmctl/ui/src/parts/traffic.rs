//! Plots of a service's requests in the last hour, with one line per route and revision.

use maud::{Html, html};
use swarm_proto::v1::TrafficHistory;
use swarm_proto::v1::traffic_history::{Point, Series};

use super::plot::{Line, Sampling, Unit, line_plot};
use crate::text::{pluralize, sanitize};

/// The number of line colours. The style sheet combines them with the dash styles into 12 line styles.
const COLOUR_COUNT: usize = 3;
const DASH_STYLE_COUNT: usize = 4;

struct PlottedMetric {
    name: &'static str,
    value: fn(&Point) -> Option<f32>,
    format: fn(f32) -> String,
    unit: Unit,
}

const PLOTTED_METRICS: [PlottedMetric; 3] = [
    PlottedMetric {
        name: "Requests",
        value: |point| Some(point.requests_per_second),
        format: |rate| format!("{rate:.2}/s"),
        unit: Unit::PerSecond,
    },
    PlottedMetric {
        name: "5xx responses",
        value: |point| (point.requests_per_second > 0.0).then_some(point.error_share),
        format: |share| format!("{:.1}%", share * 100.0),
        unit: Unit::Share,
    },
    PlottedMetric { name: "p95 latency", value: p95_seconds, format: format_latency, unit: Unit::Seconds },
];

/// The upper bound of the slowest finite latency bucket.
const MAX_LATENCY_SECONDS: f32 = 10.0;

/// Returns the p95 latency. A value beyond the last histogram bucket is drawn at that bucket's bound.
fn p95_seconds(point: &Point) -> Option<f32> {
    (point.requests_per_second > 0.0).then_some(point.p95_seconds.min(MAX_LATENCY_SECONDS.next_up()))
}

fn format_latency(seconds: f32) -> String {
    if seconds > MAX_LATENCY_SECONDS {
        format!("over {MAX_LATENCY_SECONDS} s")
    } else {
        format!("≤ {:.0} ms", seconds * 1e3)
    }
}

/// Renders the request plots, hidden until there is traffic. `now` is the leader's time in microseconds.
pub fn traffic_plots(history: Option<&TrafficHistory>, now: u64) -> Html {
    let history = history.filter(|it| !it.series.is_empty());
    html! {
        div.split.even #traffic hidden[history.is_none()] {
            @if let Some(history) = history {
                @let sampling = Sampling { step_micros: history.step, now_micros: now };
                @for quantity in &PLOTTED_METRICS { (plot(quantity, &history.series, sampling)) }
                (legend(history, sampling))
            }
        }
    }
}

fn plot(quantity: &PlottedMetric, all: &[Series], sampling: Sampling) -> Html {
    let peak = all.iter().flat_map(|it| &it.points).filter_map(quantity.value).reduce(f32::max);
    let summary = peak.map(quantity.format).map_or_else(|| "no data".to_owned(), |it| format!("peak {it}"));
    let lines = all.iter().enumerate().map(|(index, series)| Line {
        class: Some(line_style(index)),
        label: Some(series_label(series)),
        points: series.points.iter().map(|point| (point.at, (quantity.value)(point))).collect(),
    });
    line_plot(quantity.name, &summary, quantity.unit, sampling, &lines.collect::<Vec<_>>())
}

fn legend(history: &TrafficHistory, sampling: Sampling) -> Html {
    html! {
        section.legend {
            h2 { "Routes" }
            ul.plain {
                @for (index, series) in history.series.iter().enumerate() {
                    li {
                        svg viewBox="0 0 36 8" aria-hidden="true" { path class=(line_style(index)) d="M1 4H35" {} }
                        (series_label(series)) " " span.soft { (current_values(series, sampling)) }
                    }
                }
                @if history.omitted_series > 0 {
                    li.soft { "Not shown: " (pluralize(history.omitted_series as usize, "line")) " with fewer requests" }
                }
            }
        }
    }
}

fn current_values(series: &Series, sampling: Sampling) -> String {
    let Some(point) = series.points.last().filter(|point| sampling.is_current(point.at)) else {
        return "no current data".to_owned();
    };
    let values = PLOTTED_METRICS.iter().filter_map(|it| (it.value)(point).map(it.format));
    values.collect::<Vec<_>>().join(", ")
}

fn series_label(series: &Series) -> String {
    match series.revision {
        0 => format!("{}, reached no task", sanitize(&series.route)),
        revision => format!("{}, revision {revision}", sanitize(&series.route)),
    }
}

fn line_style(index: usize) -> String {
    format!("colour{} dash{}", index % COLOUR_COUNT, index % DASH_STYLE_COUNT)
}

#[cfg(test)]
mod tests {
    use super::*;

    const STEP: u64 = 30_000_000;

    fn series(route: &str, revision: u64, values: &[(f32, f32, f32)]) -> Series {
        let points =
            values.iter().zip(118_u64..).map(|(&(requests_per_second, error_share, p95_seconds), step)| {
                Point { at: step * STEP, requests_per_second, error_share, p95_seconds }
            });
        Series { route: route.to_owned(), revision, points: points.collect() }
    }

    fn page(series: Vec<Series>) -> String {
        traffic_plots(Some(&TrafficHistory { step: STEP, series, omitted_series: 2 }), 120 * STEP)
            .into_string()
    }

    #[test]
    fn each_revision_has_a_line_and_idle_periods_have_no_latency() {
        let old = series("a.example", 1, &[(4.0, 0.0, 0.1), (0.0, 0.0, 0.005), (2.0, 0.5, 0.05)]);
        let page = page(vec![old, series("a.example", 2, &[(1.0, 0.0, 0.1)])]);
        for expected in [
            r#"class="colour0 dash0" d="M0 0h0L180 100L360 50""#,
            r#"class="colour1 dash1" d="M0 75h0""#,
            r#"d="M0 0h0M360 50h0""#,
            "peak 4.00/s",
            "2.00/s, 50.0%, ≤ 50 ms",
            "a.example, revision 2",
            "no current data",
            "Not shown: 2 lines",
        ] {
            assert!(page.contains(expected), "{expected}: {page}");
        }
    }

    #[test]
    fn a_latency_above_all_bounds_is_drawn_at_the_top() {
        let page = page(vec![series("a.example", 1, &[(0.5, 0.0, f32::INFINITY)])]);
        assert!(page.contains("peak over 10 s") && page.contains(r#"d="M0 0h0""#), "{page}");
        assert!(page.contains(r#"top:0%">10 s<"#), "{page}");
    }

    #[test]
    fn routes_are_escaped() {
        let page = page(vec![series("a/<script>\u{202e}", 0, &[(1.0, 1.0, 0.005)])]);
        assert!(page.contains("a/&lt;script&gt;, reached no task") && !page.contains("<script"), "{page}");
    }

    #[test]
    fn a_service_without_requests_has_no_plots() {
        let page = page(Vec::new());
        assert!(page.contains(" hidden") && !page.contains("<svg"), "{page}");
    }
}
