//! Responses that report a temporary failure, and their `Retry-After` header.

use std::time::{Duration, SystemTime};

use reqwest::{Response, StatusCode};

use super::RegistryError;
use super::http::header;

/// A wrong header must not block an image for days.
const MAX_DELAY: Duration = Duration::from_hours(1);
/// The year starts in March here, which makes the leap day its last day.
const MONTHS: [&str; 12] =
    ["Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec", "Jan", "Feb"];
/// From 1 March of the year 0 to 1 January 1970, both included.
const DAYS_TO_EPOCH: u64 = 719_469;

/// A response with status 429 or 5xx.
#[derive(Debug)]
pub(super) struct Busy {
    status: u16,
    retry_after: Option<Duration>,
}

impl Busy {
    pub(super) fn of(response: &Response) -> Option<Self> {
        let status = response.status();
        (status == StatusCode::TOO_MANY_REQUESTS || status.is_server_error()).then(|| {
            let value = header(response.headers(), "retry-after");
            let now = header(response.headers(), "date").and_then(date).unwrap_or_else(SystemTime::now);
            Self { status: status.as_u16(), retry_after: value.and_then(|value| delay(value, now)) }
        })
    }

    pub(super) fn error(self, registry: &str, message: &str) -> RegistryError {
        let Self { status, retry_after } = self;
        RegistryError::Unavailable { registry: registry.into(), status, message: message.into(), retry_after }
    }
}

fn delay(value: &str, now: SystemTime) -> Option<Duration> {
    let delay = match value.parse() {
        Ok(seconds) => Duration::from_secs(seconds),
        Err(_) => date(value)?.duration_since(now).unwrap_or_default(),
    };
    Some(delay.min(MAX_DELAY))
}

/// Parses an HTTP date, e.g. `Thu, 29 Feb 2024 12:00:30 GMT`.
fn date(text: &str) -> Option<SystemTime> {
    let fields: Vec<&str> = text.split([' ', ':']).collect();
    let [_, day, month, year, hour, minute, second, "GMT"] = fields[..] else { return None };
    let number = |text: &str| text.parse::<u16>().ok().map(u64::from);
    let month = MONTHS.iter().position(|name| *name == month)? as u64;
    let year = number(year)?.checked_sub(month / 10)?;
    let days = year * 365 + year / 4 - year / 100 + year / 400 + (153 * month + 2) / 5 + number(day)?;
    let hours = days.checked_sub(DAYS_TO_EPOCH)? * 24 + number(hour)?;
    Some(SystemTime::UNIX_EPOCH + Duration::from_secs((hours * 60 + number(minute)?) * 60 + number(second)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_seconds_or_a_date() {
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(1_709_251_190);
        for (value, seconds) in [
            ("7", Some(7)),
            ("18446744073709551615", Some(3600)),
            ("Thu, 29 Feb 2024 23:59:55 GMT", Some(5)),
            ("Fri, 01 Mar 2024 00:01:00 GMT", Some(70)),
            ("Thu, 01 Jan 1970 00:00:00 GMT", Some(0)),
            ("Sat, 01 Jan 0000 00:00:00 GMT", None),
            ("-1", None),
        ] {
            assert_eq!(delay(value, now), seconds.map(Duration::from_secs), "{value}");
        }
    }
}
