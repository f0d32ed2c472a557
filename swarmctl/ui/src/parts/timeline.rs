//! The last two weeks of a service: which version ran when, and when tasks failed.

use std::collections::BTreeSet;

use maud::{Html, html};
use swarm_model::Verb;
use swarm_proto::v1;
use swarm_proto::v1::{ObjectKind, TaskState};

use super::tasks::image_version;
use super::{LiveElements, RenderContext};

const DAY_MICROS: u64 = 24 * 3600 * 1_000_000;
const WINDOW_MICROS: u64 = 14 * DAY_MICROS;
const MIN_WIDTH_PERCENT: f64 = 0.3;

/// A period in which one image version ran. `failed` means that the version was rolled back.
#[derive(Debug, PartialEq, Eq)]
struct VersionPeriod {
    since: u64,
    version: String,
    failed: bool,
}

pub fn version_timeline(ctx: &RenderContext<'_>, live: &mut LiveElements, history: &[v1::Event]) -> Html {
    let now = ctx.clock.now_micros();
    let ran = version_periods(history);
    // Managers keep only the newest events, so the timeline starts no earlier than the oldest event.
    let start = history.last().map_or(now, |oldest| oldest.time).max(now.saturating_sub(WINDOW_MICROS));
    let window = TimeWindow { start, length_micros: now.saturating_sub(start).max(1) };
    let failures = failure_positions(history, &window);
    let has_history = ran.len() > 1 || (ran.len() == 1 && !failures.is_empty());
    live.register(html! {
        section #story hidden[!has_history] {
            h2 {
                @if window.length_micros < WINDOW_MICROS { "Since " (ctx.clock.format_time(start)) } @else { "The last two weeks" }
            }
            div.story aria-hidden="true" {
                span { "version" }
                div.lane { @for (at, one) in ran.iter().enumerate() { (render_period(&window, one, ran.get(at + 1))) } }
                span { "failures" }
                div.lane.thin { @for x in &failures { i style=(format!("--x:{:.1}", f64::from(*x) / 10.0)) {} } }
                span {}
                div.axis { (render_time_axis(ctx, &window)) }
            }
        }
    })
}

struct TimeWindow {
    start: u64,
    length_micros: u64,
}

impl TimeWindow {
    /// Returns the position of `time`, in percent from the left edge.
    #[expect(clippy::cast_precision_loss, reason = "a place on a screen")]
    fn position(&self, time: u64) -> f64 {
        (time.saturating_sub(self.start) as f64 / self.length_micros as f64 * 100.0).min(100.0)
    }
}

fn render_period(window: &TimeWindow, ran: &VersionPeriod, next: Option<&VersionPeriod>) -> Html {
    let (from, to) = (window.position(ran.since), next.map_or(100.0, |next| window.position(next.since)));
    let width = (to - from).max(MIN_WIDTH_PERCENT);
    html! {
        @if to > 0.0 {
            a.bad[ran.failed] title=(ran.version) style=(format!("--x:{:.2};--w:{width:.2}", from.min(100.0 - MIN_WIDTH_PERCENT))) {
                @if !ran.failed && width > 3.0 { (ran.version) }
            }
        }
    }
}

fn render_time_axis(look: &RenderContext<'_>, window: &TimeWindow) -> Html {
    let days = window.length_micros > 2 * DAY_MICROS;
    html! {
        @for quarter in 0..4 {
            @let time = window.start + window.length_micros / 4 * quarter;
            span style=(format!("--x:{}", quarter * 25)) { (if days { look.clock.format_date(time) } else { look.clock.format_time(time) }) }
        }
        span style="--x:100" { "now" }
    }
}

/// Returns the version periods, oldest first. `history` is ordered newest first.
fn version_periods(history: &[v1::Event]) -> Vec<VersionPeriod> {
    let mut ran: Vec<VersionPeriod> = Vec::new();
    for event in history.iter().rev().filter(|event| event.kind() == ObjectKind::Service) {
        let Some(details) = &event.details else { continue };
        let image = |image: &str| (!image.is_empty()).then(|| image_version(image).to_owned());
        let (before, Some(after)) = (image(&details.image_before), image(&details.image_after)) else {
            continue;
        };
        if let (true, Some(version)) = (ran.is_empty(), before) {
            ran.push(VersionPeriod { since: 0, version, failed: false });
        }
        if event.verb() == Verb::Rollback
            && let Some(last) = ran.last_mut()
        {
            last.failed = true;
        }
        ran.push(VersionPeriod { since: event.time, version: after, failed: false });
    }
    ran
}

/// Returns the positions of task failures in tenths of a percent, which merges failures that are close together.
fn failure_positions(history: &[v1::Event], window: &TimeWindow) -> BTreeSet<u16> {
    let failed = |event: &&v1::Event| {
        matches!(event.state(), TaskState::Failed | TaskState::Rejected | TaskState::Orphaned)
            && event.time >= window.start
    };
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "0 to 1000")]
    let position = |event: &v1::Event| (window.position(event.time) * 10.0) as u16;
    history.iter().filter(failed).map(position).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rolled_back_version_is_marked() {
        let event = |time, verb: &str, before: &str, after: &str| v1::Event {
            time,
            kind: ObjectKind::Service as i32,
            verb: verb.to_owned(),
            details: Some(v1::EventDetails {
                image_before: before.to_owned(),
                image_after: after.to_owned(),
                ..Default::default()
            }),
            ..Default::default()
        };
        let history = [
            event(4, "update", "", ""),
            event(3, "rollback", "shop/web:2", "shop/web:1"),
            event(2, "update", "shop/web:1", "shop/web:2"),
        ];
        let ran = version_periods(&history);
        let versions: Vec<_> = ran.iter().map(|ran| (ran.since, ran.version.as_str(), ran.failed)).collect();
        assert_eq!(versions, [(0, "1", false), (2, "2", true), (3, "1", false)]);
        assert_eq!(version_periods(&[event(1, "create", "", "nginx:1")])[0].version, "1");
    }
}
