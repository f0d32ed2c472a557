//! Draws a line plot with labelled axes that fit its data. A period without data is a gap in the line.

use maud::{Html, html};

const SECOND_MICROS: u64 = 1_000_000;
/// The time axis reaches from the oldest point to now, within these limits.
const MIN_SPAN_MICROS: u64 = 60 * SECOND_MICROS;
const MAX_SPAN_MICROS: u64 = 3600 * SECOND_MICROS;
const TIME_STEPS_SECONDS: [u64; 6] = [30, 60, 120, 300, 600, 1200];
/// The most intervals between ticks. More labels would overlap on a phone.
const MAX_TIME_INTERVALS: u64 = 3;
const MAX_VALUE_INTERVALS: f64 = 4.0;
/// The relative error that is ignored in values, so that the `f32` nearest to 0.1 still fits under the tick 0.1.
const TOLERANCE: f64 = 1e-6;
/// The size in SVG units. The style sheet stretches the plot.
const WIDTH: f64 = 360.0;
const HEIGHT: f64 = 100.0;

/// When the points of a history were sampled. Both fields are in microseconds.
#[derive(Debug, Clone, Copy)]
pub struct Sampling {
    /// The time between two points.
    pub step_micros: u64,
    /// The current time on the leader's clock.
    pub now_micros: u64,
}

impl Sampling {
    pub fn is_current(self, at: u64) -> bool {
        self.is_adjacent(at, self.now_micros)
    }

    /// Whether the two times are close enough that no sample is missing between them.
    fn is_adjacent(self, earlier: u64, later: u64) -> bool {
        later.saturating_sub(earlier) <= self.step_micros.saturating_add(self.step_micros / 2)
    }

    /// Returns a point's age in microseconds, or `None` if it is too old to be drawn.
    fn age(self, at: u64) -> Option<u64> {
        Some(self.now_micros.saturating_sub(at)).filter(|age| *age <= MAX_SPAN_MICROS)
    }
}

#[derive(Debug, Clone, Copy)]
pub enum Unit {
    Cpus,
    Bytes,
    PerSecond,
    /// A fraction from 0 to 1, shown as a percentage.
    Share,
    Seconds,
}

impl Unit {
    /// The minimum for the top of the axis, so that the noise of an idle service stays flat.
    fn min_peak(self) -> f64 {
        match self {
            Self::Cpus => 0.1,
            Self::Bytes => 1024.0 * 1024.0,
            Self::PerSecond => 1.0,
            Self::Share | Self::Seconds => 0.05,
        }
    }

    /// Returns the size and the suffix of the multiple in which an axis up to `peak` is labelled.
    fn multiple(self, peak: f64) -> (f64, &'static str) {
        match self {
            Self::Cpus => (1.0, " CPU"),
            Self::Bytes if peak >= 1024_f64.powi(4) => (1024_f64.powi(4), " TiB"),
            Self::Bytes if peak >= 1024_f64.powi(3) => (1024_f64.powi(3), " GiB"),
            Self::Bytes => (1024_f64.powi(2), " MiB"),
            Self::PerSecond if peak >= 1e4 => (1e3, "k/s"),
            Self::PerSecond => (1.0, "/s"),
            Self::Share => (0.01, "%"),
            Self::Seconds if peak >= 1.0 => (1.0, " s"),
            Self::Seconds => (1e-3, " ms"),
        }
    }
}

#[derive(Debug, Default)]
pub struct Line {
    pub class: Option<String>,
    /// The tooltip.
    pub label: Option<String>,
    /// Times in microseconds, oldest first. A time without a value extends the time axis, so that related plots align.
    pub points: Vec<(u64, Option<f32>)>,
}

/// An axis from 0 to `end`, and the position and label of each tick.
struct Axis {
    end: f64,
    ticks: Vec<(f64, String)>,
}

impl Axis {
    /// Returns the axis of values up to `peak`. Ticks are 1, 2 or 5 times a power of ten apart.
    fn for_values(unit: Unit, peak: f64) -> Self {
        let peak = peak.max(unit.min_peak());
        let (size, suffix) = unit.multiple(peak);
        let top = peak / size * (1.0 - TOLERANCE);
        let min_step = top / MAX_VALUE_INTERVALS;
        let power = 10_f64.powf(min_step.log10().floor());
        let steps = [1.0, 2.0, 5.0].map(|factor| factor * power);
        let step = steps.into_iter().find(|step| *step >= min_step).unwrap_or(10.0 * power);
        let intervals = (top / step).ceil();
        let values = (0..=intervals as u32).map(|index| f64::from(index) * step);
        // Rounding turns 0.15000000000000002 into 0.15.
        let ticks = values.map(|value| (value * size, format!("{}{suffix}", (value * 1e3).round() / 1e3)));
        Self { end: intervals * step * size, ticks: ticks.collect() }
    }

    /// Returns the axis of ages up to `oldest`, in microseconds.
    fn for_ages(oldest: u64) -> Self {
        let span = oldest.max(MIN_SPAN_MICROS);
        let seconds = span / SECOND_MICROS;
        let step = TIME_STEPS_SECONDS.into_iter().find(|step| seconds / step <= MAX_TIME_INTERVALS);
        let step = step.expect("the last step covers the longest span");
        let ticks = (0..=seconds / step).map(|index| {
            let label = match index * step {
                0 => "now".to_owned(),
                age if step < 60 => format!("−{age} s"),
                age => format!("−{} min", age / 60),
            };
            ((index * step * SECOND_MICROS) as f64, label)
        });
        Self { end: span as f64, ticks: ticks.collect() }
    }

    /// Returns a position's distance from the axis's end, where the whole axis is `length` long.
    fn offset(&self, position: f64, length: f64) -> String {
        format!("{:.0}", (length * (1.0 - position / self.end)).clamp(0.0, length))
    }
}

pub fn line_plot(name: &str, summary: &str, unit: Unit, sampling: Sampling, lines: &[Line]) -> Html {
    let ages = lines.iter().flat_map(|line| &line.points).filter_map(|(at, _)| sampling.age(*at));
    let x = Axis::for_ages(ages.max().unwrap_or(0));
    let values = lines.iter().flat_map(|line| drawn_points(line, sampling)).map(|(_, value)| value);
    let y = Axis::for_values(unit, values.fold(0.0, f64::max));
    html! {
        section.plot {
            h2 { (name) " " span { (summary) } }
            figure role="img" aria-label={ "Plot of " (name) ": " (summary) } {
                svg viewBox={ "0 0 " (WIDTH) " " (HEIGHT) } preserveAspectRatio="none" {
                    @for (value, _) in &y.ticks {
                        line x2=(WIDTH) y1=(y.offset(*value, HEIGHT)) y2=(y.offset(*value, HEIGHT)) {}
                    }
                    @for (age, _) in &x.ticks {
                        line x1=(x.offset(*age, WIDTH)) x2=(x.offset(*age, WIDTH)) y1=(HEIGHT) y2=(HEIGHT + 4.0) {}
                    }
                    @for line in lines {
                        path class=[&line.class] d=(svg_path(line, sampling, &x, &y)) {
                            @if let Some(label) = &line.label { title { (label) } }
                        }
                    }
                }
                // The labels are HTML, because text in the SVG would be stretched.
                @for (value, label) in &y.ticks {
                    span.value-tick style={ "top:" (y.offset(*value, 100.0)) "%" } { (label) }
                }
                @for (age, label) in &x.ticks {
                    span.time-tick style={ "left:" (x.offset(*age, 100.0)) "%" } { (label) }
                }
            }
        }
    }
}

fn drawn_points(line: &Line, sampling: Sampling) -> impl Iterator<Item = (u64, f64)> {
    let recent = line.points.iter().filter(move |(at, _)| sampling.age(*at).is_some());
    recent.filter_map(|(at, value)| Some((*at, f64::from(value.filter(|value| value.is_finite())?))))
}

fn svg_path(line: &Line, sampling: Sampling, x: &Axis, y: &Axis) -> String {
    let mut previous = None;
    let segments = drawn_points(line, sampling).map(|(at, value)| {
        let age = sampling.now_micros.saturating_sub(at);
        let (x, y) = (x.offset(age as f64, WIDTH), y.offset(value, HEIGHT));
        let continues = previous.replace(at).is_some_and(|earlier| sampling.is_adjacent(earlier, at));
        // `h0` draws a lone point as a dot.
        if continues { format!("L{x} {y}") } else { format!("M{x} {y}h0") }
    });
    segments.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn labels(axis: &Axis) -> String {
        axis.ticks.iter().map(|(_, label)| label.as_str()).collect::<Vec<_>>().join(", ")
    }

    #[test]
    fn value_ticks_are_round_in_the_displayed_unit() {
        const MIB: f32 = 1024.0 * 1024.0;
        for (unit, peak, expected) in [
            (Unit::Cpus, 0.0, "0 CPU, 0.05 CPU, 0.1 CPU"),
            (Unit::Cpus, 0.1, "0 CPU, 0.05 CPU, 0.1 CPU"),
            (Unit::Cpus, 0.11, "0 CPU, 0.05 CPU, 0.1 CPU, 0.15 CPU"),
            (Unit::Cpus, 4.0, "0 CPU, 1 CPU, 2 CPU, 3 CPU, 4 CPU"),
            (Unit::Cpus, 4.01, "0 CPU, 2 CPU, 4 CPU, 6 CPU"),
            (Unit::Bytes, 0.0, "0 MiB, 0.5 MiB, 1 MiB"),
            (Unit::Bytes, 250.0 * MIB, "0 MiB, 100 MiB, 200 MiB, 300 MiB"),
            (Unit::Bytes, 1100.0 * MIB, "0 GiB, 0.5 GiB, 1 GiB, 1.5 GiB"),
            (Unit::Bytes, 2.0 * MIB * MIB, "0 TiB, 0.5 TiB, 1 TiB, 1.5 TiB, 2 TiB"),
            (Unit::PerSecond, 870.0, "0/s, 500/s, 1000/s"),
            (Unit::PerSecond, 25_000.0, "0k/s, 10k/s, 20k/s, 30k/s"),
            (Unit::Share, 0.0, "0%, 2%, 4%, 6%"),
            (Unit::Share, 1.0, "0%, 50%, 100%"),
            (Unit::Seconds, 0.25, "0 ms, 100 ms, 200 ms, 300 ms"),
            (Unit::Seconds, 2.5, "0 s, 1 s, 2 s, 3 s"),
        ] {
            assert_eq!(labels(&Axis::for_values(unit, f64::from(peak))), expected, "{unit:?} {peak}");
        }
    }

    #[test]
    fn every_peak_fits_its_axis_and_fills_more_than_half_of_it() {
        for unit in [Unit::Cpus, Unit::Bytes, Unit::PerSecond, Unit::Share, Unit::Seconds] {
            for peak in (0..500).map(|exponent| unit.min_peak() * 1.07_f64.powi(exponent)) {
                let axis = Axis::for_values(unit, peak);
                let fits = (0.5..=1.0 + 2.0 * TOLERANCE).contains(&(peak / axis.end));
                assert!(fits && (3..=5).contains(&axis.ticks.len()), "{peak}: {}", labels(&axis));
            }
        }
    }

    #[test]
    fn time_ticks_are_round_and_reach_back_to_the_oldest_point() {
        for (seconds, expected) in [
            (0, "now, −30 s, −60 s"),
            (119, "now, −30 s, −60 s, −90 s"),
            (120, "now, −1 min, −2 min"),
            (300, "now, −2 min, −4 min"),
            (1000, "now, −5 min, −10 min, −15 min"),
            (1200, "now, −10 min, −20 min"),
            (3599, "now, −20 min, −40 min"),
            (3600, "now, −20 min, −40 min, −60 min"),
        ] {
            assert_eq!(labels(&Axis::for_ages(seconds * SECOND_MICROS)), expected, "{seconds}");
        }
    }

    #[test]
    fn any_history_is_drawn_inside_the_frame() {
        let sampling = Sampling { step_micros: 30 * SECOND_MICROS, now_micros: 6000 * SECOND_MICROS };
        for (case, points, expected) in [
            ("no point", vec![], ""),
            ("one point", vec![(6000, 1.0)], "M360 0h0"),
            ("all zero", vec![(5940, 0.0), (5970, 0.0), (6000, 0.0)], "M0 100h0L180 100L360 100"),
            ("a gap", vec![(5880, 1.0), (5910, 2.0), (5970, 1.0)], "M0 50h0L90 0M270 50h0"),
            ("too old", vec![(0, 9.0), (5970, 1.0)], "M180 0h0"),
            ("in the future", vec![(7000, 1.0)], "M360 0h0"),
            ("invalid", vec![(5940, f32::NAN), (5970, f32::INFINITY), (6000, -1.0)], "M360 100h0"),
        ] {
            let points = points.into_iter().map(|(at, value)| (at * SECOND_MICROS, Some(value))).collect();
            let plot = line_plot("CPU", "", Unit::Cpus, sampling, &[Line { points, ..Line::default() }])
                .into_string();
            assert!(plot.contains(&format!(r#" d="{expected}""#)), "{case}: {plot}");
            assert!(plot.contains(r#"top:100%">0 CPU<"#) && plot.contains(r#"left:100%">now<"#), "{plot}");
        }
    }
}
