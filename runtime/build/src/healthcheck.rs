//! Parses the options of `HEALTHCHECK` into the format that Docker stores.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use swarm_text::units::{Notation, format_duration, parse_nanos};

use crate::flags::Flags;
use crate::parse::parse_json_list;

/// An image's health check. Durations are in nanoseconds, and 0 selects the default.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct Healthcheck {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub test: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    interval: i64,
    #[serde(skip_serializing_if = "is_default")]
    timeout: i64,
    #[serde(skip_serializing_if = "is_default")]
    start_period: i64,
    #[serde(skip_serializing_if = "is_default")]
    start_interval: i64,
    #[serde(skip_serializing_if = "is_default")]
    retries: i64,
}

fn is_default(number: &i64) -> bool {
    *number == 0
}

impl Healthcheck {
    pub fn parse(flags: &[String], arguments: &str) -> Result<Self, String> {
        let (kind, command) = arguments.split_once(char::is_whitespace).unwrap_or((arguments, ""));
        let command = command.trim();
        let mut flags =
            Flags::parse(flags, &["interval", "timeout", "start-period", "start-interval", "retries"])?;
        let mut duration =
            |name: &str| flags.take_value(name)?.map_or(Ok(0), |text| parse_duration(name, &text));
        let mut read = Self {
            interval: duration("interval")?,
            timeout: duration("timeout")?,
            start_period: duration("start-period")?,
            start_interval: duration("start-interval")?,
            ..Self::default()
        };
        if let Some(retries) = flags.take_value("retries")? {
            let number = retries
                .parse::<u32>()
                .map_err(|_| format!("invalid --retries {retries:?}: must be a non-negative integer"))?;
            read.retries = number.into();
        }
        read.test = match (kind.to_ascii_uppercase().as_str(), command) {
            ("NONE", "") => vec!["NONE".to_owned()],
            ("CMD", "") => return Err("HEALTHCHECK CMD requires a command".to_owned()),
            ("CMD", line) => match parse_json_list(line)? {
                Some(command) => ["CMD".to_owned()].into_iter().chain(command).collect(),
                None => vec!["CMD-SHELL".to_owned(), line.to_owned()],
            },
            _ => {
                return Err(
                    "invalid HEALTHCHECK: use HEALTHCHECK CMD command, or HEALTHCHECK NONE".to_owned()
                );
            }
        };
        Ok(read)
    }

    /// Formats the health check like Docker's history entry.
    pub fn history_entry(&self) -> String {
        let durations = [self.interval, self.timeout, self.start_period]
            .map(|nanos| format_duration(Duration::from_nanos(nanos.unsigned_abs()), Notation::Go));
        let retries = match self.retries {
            number @ 7..=13 => format!("\\{}", char::from(b"abtnvfr"[number as usize - 7])),
            number @ 0..=31 => format!("\\x{number:02x}"),
            number => u32::try_from(number).ok().and_then(char::from_u32).unwrap_or('\u{fffd}').to_string(),
        };
        let test = crate::config::quoted_list(&self.test);
        format!("&{{{test} \"{}\" \"{}\" \"{}\" '{retries}'}}", durations[0], durations[1], durations[2])
    }
}

/// Parses a duration into nanoseconds.
fn parse_duration(flag: &str, text: &str) -> Result<i64, String> {
    match parse_nanos(text) {
        Some(1..1_000_000) => Err(format!("--{flag} must be at least 1ms")),
        Some(nanos @ 0..) => Ok(nanos),
        _ => Err(format!("invalid --{flag} {text:?}: must be a duration, e.g. 30s or 1m30s")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_and_retries_are_parsed() {
        let flags =
            ["--interval=1m30s", "--timeout=1.5s", "--start-period=500ms", "--retries=3"].map(str::to_owned);
        let check = Healthcheck::parse(&flags, "CMD curl -f http://localhost/ || exit 1").unwrap();
        assert_eq!((check.interval, check.timeout, check.retries), (90_000_000_000, 1_500_000_000, 3));
        let history =
            r#"&{["CMD-SHELL" "curl -f http://localhost/ || exit 1"] "1m30s" "1.5s" "500ms" '\x03'}"#;
        assert_eq!(check.history_entry(), history);
    }

    #[test]
    fn errors_show_the_expected_syntax() {
        for (flag, arguments, reason) in [
            ("--interval=5", "CMD a", "e.g. 30s"),
            ("--timeout=10us", "CMD a", "at least 1ms"),
            ("--retrys=3", "CMD a", "unknown flag: --retrys (did you mean retries?)"),
            ("--retries=3", "curl", "HEALTHCHECK CMD command"),
            ("--retries=3", "CMD", "requires a command"),
        ] {
            let error = Healthcheck::parse(&[flag.to_owned()], arguments).unwrap_err();
            assert!(error.contains(reason), "{error}");
        }
    }
}
