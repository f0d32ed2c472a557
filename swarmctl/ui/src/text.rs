//! Formats times, sizes and counts for display, and sanitizes untrusted text.

use jiff::Timestamp;
use jiff::tz::TimeZone;
use swarm_model::terminal_text::is_terminal_control;
pub use swarm_model::terminal_text::strip as sanitize;

/// The maximum age of a time that is shown with its weekday. For an older time, the weekday is ambiguous.
const WEEKDAY_MAX_AGE_SECONDS: i64 = 6 * 24 * 3600;

#[derive(Debug, Clone)]
pub struct Clock {
    pub now: Timestamp,
    pub zone: TimeZone,
}

impl Clock {
    pub fn local() -> Self {
        Self { now: Timestamp::now(), zone: TimeZone::system() }
    }

    /// Formats Unix time in microseconds as `13:11`, `Tue 16:40` or `9 Dec 17:52`. Returns an empty string for 0.
    pub fn format_time(&self, micros: u64) -> String {
        let Some(time) = timestamp(micros) else { return String::new() };
        let (then, today) =
            (time.to_zoned_datetime(self.zone.clone()), self.now.to_zoned_datetime(self.zone.clone()));
        let pattern = match (today.date() == then.date(), self.now.duration_since(time).as_secs().abs()) {
            (true, _) => "%H:%M",
            (false, ..WEEKDAY_MAX_AGE_SECONDS) => "%a %H:%M",
            (false, _) => "%-d %b %H:%M",
        };
        then.strftime(pattern).to_string()
    }

    /// Formats a time of day with seconds, e.g. `13:16:58`.
    pub fn format_seconds(&self, micros: u64) -> String {
        let time = timestamp(micros).map(|time| time.to_zoned_datetime(self.zone.clone()));
        time.map_or_else(String::new, |time| time.strftime("%H:%M:%S").to_string())
    }

    /// Formats a date, e.g. `9 Dec`.
    pub fn format_date(&self, micros: u64) -> String {
        let time = timestamp(micros).map(|time| time.to_zoned_datetime(self.zone.clone()));
        time.map_or_else(String::new, |time| time.strftime("%-d %b").to_string())
    }

    /// Formats a time with its full date, e.g. `9 Dec 2026 17:52`.
    pub fn format_full_time(&self, micros: u64) -> String {
        let time = timestamp(micros).map(|time| time.to_zoned_datetime(self.zone.clone()));
        time.map_or_else(String::new, |time| time.strftime("%-d %b %Y %H:%M").to_string())
    }

    pub fn now_micros(&self) -> u64 {
        u64::try_from(self.now.as_microsecond()).unwrap_or(0)
    }
}

fn timestamp(micros: u64) -> Option<Timestamp> {
    let micros = i64::try_from(micros).ok().filter(|micros| *micros > 0)?;
    Timestamp::from_microsecond(micros).ok()
}

/// Formats a size, e.g. `14 GiB`, `1.5 GiB` or `512 MiB`.
#[expect(clippy::cast_precision_loss, reason = "three digits are shown")]
pub fn format_memory(bytes: u64) -> String {
    let (unit, size) = if bytes >= 1 << 30 { ("GiB", 1u64 << 30) } else { ("MiB", 1 << 20) };
    let value = bytes as f64 / size as f64;
    if value < 100.0 && unit == "GiB" {
        format!("{} {unit}", (value * 10.0).floor() / 10.0)
    } else {
        format!("{} {unit}", value.floor())
    }
}

/// Like [`format_memory`], but shows a small size in KiB, rounded up.
pub fn format_size(bytes: u64) -> String {
    if bytes < 1 << 20 { format!("{} KiB", bytes.div_ceil(1 << 10)) } else { format_memory(bytes) }
}

/// Formats a duration, e.g. `6h` or `1h 30m`.
pub fn format_interval(milliseconds: u64) -> String {
    format!("{:#}", jiff::SignedDuration::from_millis(i64::try_from(milliseconds).unwrap_or(i64::MAX)))
}

/// Formats billionths of a CPU, e.g. as `3.5 CPUs`.
#[expect(clippy::cast_precision_loss, reason = "two digits are shown")]
pub fn format_cpus(nanos: u64) -> String {
    let value = (nanos as f64 / 1e7).floor() / 100.0;
    format!("{value} CPU{}", if (value - 1.0).abs() < 0.001 { "" } else { "s" })
}

/// Formats a number with thousands separators, e.g. `18,240`.
pub fn format_count(number: usize) -> String {
    let digits = number.to_string();
    let mut text = String::new();
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// Formats a number with a pluralized noun, e.g. `1 task` or `231 tasks`.
pub fn pluralize(number: usize, noun: &str) -> String {
    format!("{} {noun}{}", format_count(number), if number == 1 { "" } else { "s" })
}

/// Like [`sanitize`], for a list of changed fields. The managers hide variables and commands in it, but not labels and
/// log options. The end of a value is not marked, so the text ends before the first such value.
pub fn sanitize_changes(text: &str) -> String {
    const FREE_TEXT_FIELDS: [&str; 3] = ["label.", "container-label.", "log-opt."];
    let text = sanitize(text).replace(" -> ", " → ");
    let words: Vec<&str> = text.split(' ').collect();
    match words.iter().position(|word| FREE_TEXT_FIELDS.iter().any(|field| word.starts_with(field))) {
        Some(at) => format!("{} …", words[..=at].join(" ")),
        None => text,
    }
}

/// Removes a service's revision number from the stored reason of a failed update, where it would pass for the stack's.
pub fn without_service_revision(reason: &str) -> String {
    let parts = reason.split_once("update to revision ").and_then(|(before, rest)| {
        Some((before, rest.trim_start_matches(|c: char| c.is_ascii_digit()).strip_prefix(" failed: ")?))
    });
    parts.map_or_else(|| reason.to_owned(), |(before, cause)| format!("{before}{cause}"))
}

/// Whether a command has no control or bidirectional characters, and therefore displays exactly as it runs.
pub fn is_printable(command: &str) -> bool {
    !command.chars().any(|c| c.is_control() || is_terminal_control(c))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_use_the_shortest_unambiguous_format() {
        let clock = Clock { now: "2026-12-17T13:17:00Z".parse().unwrap(), zone: TimeZone::UTC };
        let time = |text: &str| {
            let time: Timestamp = text.parse().unwrap();
            clock.format_time(u64::try_from(time.as_microsecond()).unwrap())
        };
        assert_eq!(time("2026-12-17T09:02:59Z"), "09:02");
        assert_eq!(time("2026-12-15T16:40:00Z"), "Tue 16:40");
        assert_eq!(time("2026-12-09T17:52:00Z"), "9 Dec 17:52");
        assert_eq!(clock.format_time(0), "");
    }

    #[test]
    fn sizes_and_counts_are_short() {
        assert_eq!((format_memory(15 << 30), format_memory(512 << 20), format_memory(3 << 29)), {
            ("15 GiB".to_owned(), "512 MiB".to_owned(), "1.5 GiB".to_owned())
        });
        assert_eq!(
            (format_cpus(1_000_000_000), format_cpus(3_500_000_000)),
            ("1 CPU".to_owned(), "3.5 CPUs".to_owned())
        );
        assert_eq!([7, 999, 1_000, 1_234_567].map(format_count), ["7", "999", "1,000", "1,234,567"]);
    }

    #[test]
    fn control_sequences_are_removed_from_untrusted_text() {
        assert_eq!(sanitize("\u{1b}[31mred\u{1b}[0m \u{1b}]0;title\u{7}a\r\tb\u{202e}c\0"), "red a\tbc");
        assert!(is_printable("swarmctl service rollback 'a b'") && !is_printable("swarmctl \u{202e}x"));
    }
}
