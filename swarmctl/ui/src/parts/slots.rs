//! Renders one cell per replica. For more than forty replicas, managers send only counts, which are drawn as one bar.

use maud::{Html, html};
use swarm_proto::v1::ServiceSummary;
use swarm_proto::v1::service_summary::State;

use crate::text::format_count;

fn css_class(state: State) -> &'static str {
    match state {
        State::Runs => "",
        State::Waits => "wait",
        State::Bad => "bad",
        State::Watched => "watch",
        State::Updated => "new",
        State::Done => "done",
    }
}

pub fn compact_slots(service: &ServiceSummary) -> Html {
    html! {
        @if service.slots.is_empty() && service.desired > 0 { (slot_bar(service)) }
        @else { span.slots aria-hidden="true" { @for slot in &service.slots { i class=(css_class(slot.state())) {} } } }
    }
}

pub fn numbered_slots(service: &ServiceSummary) -> Html {
    html! {
        @if service.slots.is_empty() && service.desired > 0 { p { (slot_bar(service)) } }
        @else {
            span.slots.big aria-hidden="true" {
                @for slot in &service.slots { i class=(css_class(slot.state())) { (slot.number) } }
            }
        }
    }
}

fn slot_bar(service: &ServiceSummary) -> Html {
    let share = f64::from(service.running) / f64::from(service.desired.max(1)) * 100.0;
    let class = if service.has_problem { "level bad" } else { "level" };
    html! { span class=(class) aria-hidden="true" style=(format!("--w:{share:.1}")) { (format_count(service.desired as usize)) } }
}

/// Returns e.g. `4 of 6 running`, or the status of a job.
pub fn replica_summary(service: &ServiceSummary) -> String {
    if !service.job.is_empty() {
        return service.job.clone();
    }
    if let Some(label) = service.current_lifecycle().stop_label() {
        return label.to_owned();
    }
    let running = format_count(service.running as usize);
    format!("{running} of {} running", format_count(service.desired as usize))
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::service_summary::Slot;

    use super::*;

    #[test]
    fn forty_replicas_are_cells_and_more_are_one_bar() {
        let slots = vec![Slot { number: 1, state: State::Bad as i32 }, Slot { number: 2, ..Slot::default() }];
        let few = ServiceSummary { running: 1, desired: 2, slots, ..Default::default() };
        assert_eq!(
            compact_slots(&few).into_string(),
            r#"<span class="slots" aria-hidden="true"><i class="bad"></i><i class=""></i></span>"#
        );
        let many = ServiceSummary { running: 750, desired: 1000, ..Default::default() };
        assert!(
            compact_slots(&many).into_string().contains("--w:75.0")
                && replica_summary(&many) == "750 of 1,000 running"
        );
    }
}
