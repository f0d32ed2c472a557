//! Values of `--since`, `--until` and `until=`, in the forms that Docker accepts.

use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use jiff::{Timestamp, ZonedDateTime};

use crate::cli::parse;
use crate::failure::{Failure, Result};

/// Parses a duration, date, time or Unix timestamp into microseconds since the epoch. Earlier times become 0.
pub fn parse_micros(flag: &str, text: &str) -> Result<u64> {
    let time = resolve_time(text, &ZonedDateTime::now()).ok_or_else(|| {
        Failure::usage(format!("{flag}: invalid time {text:?}")).hint(
            "use a duration (10m), a date (2020-01-02), a local time (2020-01-02T03:04:05), \
             an RFC 3339 time (2020-01-02T03:04:05Z) or Unix seconds (1577934245)",
        )
    })?;
    Ok(u64::try_from(time.as_microsecond()).unwrap_or(0))
}

fn resolve_time(text: &str, now: &ZonedDateTime) -> Option<Timestamp> {
    // "0" is also a valid duration, but Docker reads it as the epoch.
    if text.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.') {
        return parse_unix_time(text);
    }
    if let Ok(ago) = parse::duration(text) {
        return now.timestamp().saturating_sub(ago).ok();
    }
    text.parse().ok().or_else(|| date_with_offset(text)).or_else(|| parse_local_time(text, now.time_zone()))
}

fn parse_unix_time(text: &str) -> Option<Timestamp> {
    let (seconds, fraction) = text.split_once('.').unwrap_or((text, "0"));
    let nanos = format!("{fraction:0<9.9}").parse().ok()?;
    Timestamp::new(seconds.parse().ok()?, nanos).ok()
}

/// Parses a date with a UTC offset, e.g. `2020-01-02Z` or `2020-01-02+02:00`.
fn date_with_offset(text: &str) -> Option<Timestamp> {
    let (date, offset) = text.split_at_checked("2020-01-02".len())?;
    offset.starts_with(['Z', '+', '-']).then(|| format!("{date}T00:00:00{offset}").parse().ok())?
}

fn parse_local_time(text: &str, zone: &TimeZone) -> Option<Timestamp> {
    zone.to_timestamp(text.parse::<DateTime>().ok()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resolved(text: &str) -> Option<String> {
        let now: Timestamp = "2021-06-01T12:00:00Z".parse().unwrap();
        resolve_time(text, &now.to_zoned_datetime(TimeZone::fixed(jiff::tz::offset(2))))
            .map(|time| time.to_string())
    }

    #[test]
    fn accepts_dockers_forms() {
        for (text, expected) in [
            ("1h30m", "2021-06-01T10:30:00Z"),
            ("2d12h", "2021-05-30T00:00:00Z"),
            ("20200102T030405.250Z", "2020-01-02T03:04:05.25Z"),
            ("0", "1970-01-01T00:00:00Z"),
            ("1577934245", "2020-01-02T03:04:05Z"),
            ("1577934245.25", "2020-01-02T03:04:05.25Z"),
            ("2020-01-02", "2020-01-01T22:00:00Z"),
            ("2020-01-02Z", "2020-01-02T00:00:00Z"),
            ("2020-01-02-05:00", "2020-01-02T05:00:00Z"),
            ("2020-01-02T03", "2020-01-02T01:00:00Z"),
            ("2020-01-02T03:04", "2020-01-02T01:04:00Z"),
            ("2020-01-02T03:04Z", "2020-01-02T03:04:00Z"),
            ("2020-01-02T03:04:05.5", "2020-01-02T01:04:05.5Z"),
            ("2020-01-02T03:04:05+01:00", "2020-01-02T02:04:05Z"),
        ] {
            assert_eq!(resolved(text).as_deref(), Some(expected), "{text}");
        }
    }

    #[test]
    fn rejects_invalid_times() {
        for text in ["", ".", "1.2.3", "yesterday", "2020-13-01", "2020-01-02T25", "99999999999999999999"] {
            assert_eq!(resolved(text), None, "{text}");
        }
    }
}
