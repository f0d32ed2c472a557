//! Parses and formats sizes and durations as Docker does.
//!
//! `parse-size` and `humantime` differ from Docker: both reject `.5`, the first rounds, and the second reads `5M` as months.

use std::time::Duration;

/// Parses a size such as `1.5g`, `512m` or `64kb` into bytes.
pub fn parse_size(text: &str) -> Option<u64> {
    let lower = text.to_ascii_lowercase();
    let end = lower.find(|part: char| !part.is_ascii_digit() && part != '.').unwrap_or(lower.len());
    let (digits, unit) = lower.split_at(end);
    let unit = unit.strip_prefix(' ').unwrap_or(unit);
    let unit = unit.strip_suffix('b').unwrap_or(unit);
    let power = match unit.strip_suffix('i').unwrap_or(unit) {
        "" => 0,
        "k" => 1,
        "m" => 2,
        "g" => 3,
        "t" => 4,
        "p" => 5,
        _ => return None,
    };
    let bytes = digits.parse::<f64>().ok()? * 1024_f64.powi(power);
    (bytes < u64::MAX as f64).then_some(bytes as u64)
}

const NANOS_PER_UNIT: [(&str, u64); 10] = [
    ("ns", 1),
    ("us", 1_000),
    ("µs", 1_000),
    ("μs", 1_000),
    ("ms", 1_000_000),
    ("s", 1_000_000_000),
    ("m", 60_000_000_000),
    ("h", 3_600_000_000_000),
    ("d", 86_400_000_000_000),
    ("w", 604_800_000_000_000),
];

/// Parses a duration such as `1m30s`, `1.5h` or `2d`. A negative duration is invalid.
pub fn parse_duration(text: &str) -> Option<Duration> {
    u64::try_from(parse_nanos(text)?).ok().map(Duration::from_nanos)
}

/// Like [`parse_duration`], but returns nanoseconds, which may be negative.
pub fn parse_nanos(text: &str) -> Option<i64> {
    let (negative, mut rest) = match text.strip_prefix('-') {
        Some(rest) => (true, rest),
        None => (false, text.strip_prefix('+').unwrap_or(text)),
    };
    if rest == "0" {
        return Some(0);
    }
    if rest.is_empty() {
        return None;
    }
    let mut total = 0_i64;
    while !rest.is_empty() {
        let is_digit = |part: char| part.is_ascii_digit() || part == '.';
        let (number, after) = rest.split_at(rest.find(|part| !is_digit(part))?);
        let (unit, after) = after.split_at(after.find(is_digit).unwrap_or(after.len()));
        let (_, nanoseconds) = NANOS_PER_UNIT.into_iter().find(|(name, _)| *name == unit)?;
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        // Further decimals are worth less than a nanosecond.
        let fraction = fraction.get(..18).unwrap_or(fraction);
        let digits: u128 =
            format!("{whole}{fraction}").parse().ok().filter(|_| number.matches('.').count() < 2)?;
        let sum = digits.checked_mul(nanoseconds.into())? / 10_u128.pow(fraction.len() as u32);
        total = total.checked_add(i64::try_from(sum).ok()?)?;
        rest = after;
    }
    Some(if negative { -total } else { total })
}

/// Rewrites a duration, which may be negative, as Go prints it.
pub fn normalize_duration(text: &str) -> Option<String> {
    let nanos = parse_nanos(text)?;
    let sign = if nanos < 0 { "-" } else { "" };
    Some(format!("{sign}{}", format_duration(Duration::from_nanos(nanos.unsigned_abs()), Notation::Go)))
}

/// A way to write 90 minutes in Go's syntax. Stored texts and released output depend on each.
#[derive(Clone, Copy)]
pub enum Notation {
    /// `1h30m0s`, as Go prints it.
    Go,
    /// `1h30m`, to the millisecond.
    Compact,
    /// `90m`.
    SingleUnit,
}

pub fn format_duration(time: Duration, notation: Notation) -> String {
    let total = time.as_secs();
    let (hours, minutes) = (total / 3_600, total / 60 % 60);
    let rest = Duration::new(total % 60, time.subsec_nanos());
    let seconds = format!("{}.{:09}", rest.as_secs(), rest.subsec_nanos());
    let seconds = seconds.trim_end_matches('0').trim_end_matches('.');
    match notation {
        _ if time.is_zero() => "0s".to_owned(),
        Notation::Go if hours > 0 => format!("{hours}h{minutes}m{seconds}s"),
        Notation::Go if minutes > 0 => format!("{minutes}m{seconds}s"),
        Notation::SingleUnit if rest.is_zero() && minutes == 0 => format!("{hours}h"),
        Notation::SingleUnit if rest.is_zero() => format!("{}m", total / 60),
        // Below a minute, Rust's `Debug` text equals Go's.
        Notation::Go | Notation::SingleUnit => format!("{time:?}"),
        Notation::Compact => {
            let parts =
                [(hours, "h"), (minutes, "m"), (total % 60, "s"), (time.subsec_millis().into(), "ms")];
            parts
                .iter()
                .filter(|(count, _)| *count > 0)
                .map(|(count, unit)| count.to_string() + unit)
                .collect()
        }
    }
}

#[derive(Clone, Copy)]
pub enum Precision {
    /// E.g. `10 minutes` or `90 seconds`. Status messages store this form.
    Exact,
    /// The largest unit that is still precise enough, e.g. `six minutes`.
    Rounded,
    /// E.g. `5 hours` or `3 days`.
    Hours,
}

pub fn duration_in_words(time: Duration, precision: Precision) -> String {
    let seconds = usize::try_from(time.as_secs()).unwrap_or(usize::MAX);
    match (precision, seconds) {
        (Precision::Exact, 1) => "1 second".to_owned(),
        (Precision::Exact, 61..) if seconds.is_multiple_of(60) => format!("{} minutes", seconds / 60),
        (Precision::Exact, _) => format!("{seconds} seconds"),
        (Precision::Rounded, 0..60) => count_with_noun(seconds.max(1), "second"),
        (Precision::Rounded, 60..7_200) => count_with_noun(seconds / 60, "minute"),
        (Precision::Rounded, 7_200..172_800) => count_with_noun(seconds / 3_600, "hour"),
        (Precision::Rounded, _) => count_with_noun(seconds / 86_400, "day"),
        (Precision::Hours, 0..172_800) => format!("{} hours", seconds / 3_600),
        (Precision::Hours, _) => format!("{} days", seconds / 86_400),
    }
}

/// Spells out numbers up to twelve (`two`), and uses digits above that (`13`).
pub fn number_in_words(number: usize) -> String {
    const NUMBER_WORDS: [&str; 13] = [
        "no", "one", "two", "three", "four", "five", "six", "seven", "eight", "nine", "ten", "eleven",
        "twelve",
    ];
    NUMBER_WORDS.get(number).map_or_else(|| number.to_string(), |word| (*word).to_owned())
}

/// Formats a count with its noun, e.g. `two services`.
pub fn count_with_noun(amount: usize, noun: &str) -> String {
    format!("{} {noun}{}", number_in_words(amount), if amount == 1 { "" } else { "s" })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_use_docker_syntax() {
        for (text, expected) in [
            ("1.5g", Some(1_610_612_736)),
            ("512M", Some(536_870_912)),
            ("64kb", Some(65_536)),
            ("1 GiB", Some(1 << 30)),
            ("10", Some(10)),
            ("10b", Some(10)),
            ("-1", None),
            ("", None),
            (".5k", Some(512)),
            (".", None),
            ("1.2.3", None),
            ("10x", None),
            ("1.1k", Some(1126)),
            ("0.9", Some(0)),
            ("1e", None),
            ("1_000", None),
            ("99999999999g", None),
        ] {
            assert_eq!(parse_size(text), expected, "{text}");
        }
    }

    #[test]
    fn durations_use_docker_syntax() {
        for (text, expected) in [
            ("1.5h", "1h30m0s"),
            ("90s", "1m30s"),
            ("1500ms", "1.5s"),
            ("0", "0s"),
            ("0s", "0s"),
            ("2d", "48h0m0s"),
            ("1m0.25s", "1m0.25s"),
            ("1500us", "1.5ms"),
            ("7ns", "7ns"),
            ("-1s", "-1s"),
            (".5s", "500ms"),
            ("10", "none"),
            ("", "none"),
            ("s", "none"),
            ("1x", "none"),
            ("5M", "none"),
            ("1.2.3s", "none"),
            ("1.s", "1s"),
            ("4.35m", "4m21s"),
            ("1h 30m", "none"),
            ("1m.5s", "1m0.5s"),
            ("0.0001h", "360ms"),
            (".s", "none"),
            ("9999999999999999999h", "none"),
        ] {
            assert_eq!(normalize_duration(text).unwrap_or("none".to_owned()), expected, "{text}");
        }
    }

    #[test]
    fn every_style_keeps_its_released_text() {
        for (millis, expected) in [
            (0, "0s|0s|0s|0 seconds|one second|0 hours"),
            (20, "20ms|20ms|20ms|0 seconds|one second|0 hours"),
            (40_000, "40s|40s|40s|40 seconds|40 seconds|0 hours"),
            (60_500, "1m0.5s|1m500ms|60.5s|60 seconds|one minute|0 hours"),
            (365_000, "6m5s|6m5s|365s|365 seconds|six minutes|0 hours"),
            (5_400_000, "1h30m0s|1h30m|90m|90 minutes|90 minutes|1 hours"),
            (172_800_000, "48h0m0s|48h|48h|2880 minutes|two days|2 days"),
        ] {
            let time = Duration::from_millis(millis);
            let short =
                [Notation::Go, Notation::Compact, Notation::SingleUnit].map(|it| format_duration(time, it));
            let words = [Precision::Exact, Precision::Rounded, Precision::Hours]
                .map(|it| duration_in_words(time, it));
            assert_eq!([short, words].concat().join("|"), expected);
        }
    }
}
