//! Formats times, sizes, names and bars for display.

use jiff::ZonedDateTime;
use swarm_proto::v1;

use super::super::state::TopState;

const GIB: u64 = 1 << 30;
const TIB: u64 = 1 << 40;

fn to_local_time(micros: u64, state: &TopState) -> Option<ZonedDateTime> {
    let micros = i64::try_from(micros).ok().filter(|micros| *micros > 0)?;
    Some(jiff::Timestamp::from_microsecond(micros).ok()?.to_zoned_datetime(state.time_zone.clone()))
}

/// Formats a time in the shortest form that is unambiguous now, e.g. `13:11`, `Tue 03:12` or `11 Dec`.
pub fn short_time(micros: u64, state: &TopState) -> String {
    let (Some(then), Some(now)) = (to_local_time(micros, state), to_local_time(state.overview.at, state))
    else {
        return String::new();
    };
    let days = now.date().duration_since(then.date()).as_hours() / 24;
    let form = match days {
        0 => "%H:%M",
        -6..=6 => "%a %H:%M",
        _ if now.year() == then.year() => "%-d %b",
        _ => "%-d %b %Y",
    };
    then.strftime(form).to_string()
}

/// Formats the time of the latest cluster status update as `HH:MM:SS`.
pub fn overview_time(state: &TopState) -> String {
    to_local_time(state.overview.at, state)
        .map(|now| now.strftime("%H:%M:%S").to_string())
        .unwrap_or_default()
}

pub fn time_of_day(micros: u64, state: &TopState) -> String {
    to_local_time(micros, state).map(|time| time.strftime("%H:%M:%S").to_string()).unwrap_or_default()
}

#[expect(clippy::cast_precision_loss, reason = "one digit is shown")]
pub fn format_memory(bytes: u64) -> String {
    match bytes {
        0 => "0 GiB".to_owned(),
        1..GIB => format!("{} MiB", bytes >> 20),
        _ if bytes >= 10 * TIB => format!("{} TiB", bytes / TIB),
        _ if bytes.is_multiple_of(GIB) || bytes >= 10 * GIB => format!("{} GiB", bytes / GIB),
        _ => format!("{:.1} GiB", (bytes as f64 / GIB as f64 * 10.0).floor() / 10.0),
    }
}

/// Formats reserved and total memory, e.g. `368 of 528 GiB`.
pub fn format_usage(reserved: u64, total: u64) -> String {
    let (reserved, total) = (format_memory(reserved), format_memory(total));
    let unit = total.rsplit_once(' ').map_or("", |(_, unit)| unit);
    format!("{} of {total}", reserved.strip_suffix(unit).unwrap_or(&reserved).trim_end())
}

pub fn strip_stack_prefix<'a>(name: &'a str, stack: &str) -> &'a str {
    let short = name.strip_prefix(stack).and_then(|name| name.strip_prefix('_'));
    short.filter(|_| !stack.is_empty()).unwrap_or(name)
}

/// Returns the reserved fraction of a node's memory or CPU, whichever is higher.
#[expect(clippy::cast_precision_loss, reason = "it becomes a bar of some characters")]
pub fn reserved_fraction(node: &v1::NodeSummary) -> f64 {
    let (total, reserved) = (node.total.unwrap_or_default(), node.reserved.unwrap_or_default());
    let share = |reserved: u64, total: u64| if total == 0 { 0.0 } else { reserved as f64 / total as f64 };
    let memory = share(reserved.memory_bytes, total.memory_bytes);
    memory.max(share(reserved.cpu_nanos, total.cpu_nanos)).min(1.0)
}

/// Returns the fraction `share` of `length`, rounded to the nearest integer.
#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    clippy::cast_precision_loss,
    reason = "between 0 and the length"
)]
pub fn filled_length(share: f64, length: usize) -> usize {
    ((share.clamp(0.0, 1.0) * length as f64).round() as usize).min(length)
}

/// Draws a usage bar, e.g. `█████░░░`.
pub fn usage_bar(share: f64, length: usize) -> String {
    let full = filled_length(share, length);
    "█".repeat(full) + &"░".repeat(length - full)
}

/// Draws one character per slot. If the slots do not all fit, an evenly spaced sample is shown.
pub fn slot_bar(service: &v1::ServiceSummary, max_width: usize) -> String {
    let count = service.slots.len();
    let shown = count.min(max_width);
    (0..shown).map(|at| slot_symbol(service, &service.slots[at * count / shown.max(1)]).0).collect()
}

pub fn is_updating(service: &v1::ServiceSummary) -> bool {
    use v1::service_summary::State::{Updated, Watched};
    service.slots.iter().any(|slot| matches!(slot.state(), Updated | Watched))
}

pub fn slot_symbol(service: &v1::ServiceSummary, slot: &v1::service_summary::Slot) -> (char, &'static str) {
    use v1::service_summary::State;
    match slot.state() {
        State::Runs if is_updating(service) => ('░', "running"),
        State::Runs => ('█', "running"),
        State::Waits => ('◐', "waiting"),
        State::Bad => ('✕', "failing"),
        State::Watched => ('▓', "monitored"),
        State::Updated => ('█', "updated"),
        State::Done => ('✓', "done"),
    }
}
