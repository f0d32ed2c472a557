//! The encoding of a status text that quotes the output of a health check, hook or pre-backup command.
//!
//! The output can contain secret values. Other messages and stored records quote these texts, so a marker in the text is
//! all that identifies the output. The encoder and the redaction read the same markers.

use std::time::Duration;

const SEPARATOR: &str = ": ";
/// The output follows the first separator from a marker on. Released agents write these markers.
const MARKERS: [&str; 6] = [
    "not healthy yet: ",
    "not healthy within ",
    "health check failed",
    "unhealthy: ",
    "hook failed: ",
    "pre-backup command failed",
];

#[derive(Debug, Clone, Copy)]
pub enum ProbeFailure {
    Starting,
    StartTimedOut(Duration),
    Attempt { number: u32, retries: u32 },
    KeptUnhealthy,
    Unhealthy,
    PostStart,
    PreStop,
    PreBackup { exit_code: Option<i32> },
}

impl ProbeFailure {
    /// Returns the status text, from which [`redact`] removes `output`.
    pub fn encode(self, output: &str) -> String {
        let [starting, timed_out, check, unhealthy, hook, backup] = MARKERS;
        let (subject, marker, detail) = match self {
            Self::Starting => ("", starting, None),
            Self::StartTimedOut(time) => ("", timed_out, Some(format!("{time:?}"))),
            Self::Attempt { number, retries } => {
                ("", check, Some(format!(" (attempt {number} of {retries})")))
            }
            Self::KeptUnhealthy => ("", check, None),
            Self::Unhealthy => ("", unhealthy, None),
            Self::PostStart => ("post-start ", hook, None),
            Self::PreStop => ("pre-stop ", hook, None),
            Self::PreBackup { exit_code } => {
                ("the ", backup, exit_code.map(|code| format!(" with exit code {code}")))
            }
        };
        let head = format!("{subject}{marker}{}", detail.unwrap_or_default());
        let mut text = format!("{}{SEPARATOR}", head.trim_end_matches(SEPARATOR));
        // A text that the redaction would miss gets no output.
        text.extend(find_output(&text).map(|_| output));
        text
    }
}

/// Returns the position of the separator before the output.
fn find_output(text: &str) -> Option<usize> {
    let start = MARKERS.iter().filter_map(|marker| text.find(marker)).min()?;
    Some(start + text[start..].find(SEPARATOR)?)
}

/// Cuts a text off where a probe's output starts. The probe's exit code is kept.
pub fn redact(text: &mut String) {
    let Some(end) = find_output(text) else { return };
    let code = text[end + SEPARATOR.len()..].strip_prefix(super::EXIT_CODE_PREFIX);
    let rest = code.map_or(&text[end..], |it| it.trim_start_matches(|c: char| c.is_ascii_digit()));
    text.truncate(text.len() - rest.len());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_failure_has_its_released_text_and_loses_its_output() {
        for (failure, released) in [
            (ProbeFailure::Starting, "not healthy yet"),
            (ProbeFailure::StartTimedOut(Duration::from_secs(2)), "not healthy within 2s"),
            (ProbeFailure::Attempt { number: 1, retries: 3 }, "health check failed (attempt 1 of 3)"),
            (ProbeFailure::KeptUnhealthy, "health check failed"),
            (ProbeFailure::Unhealthy, "unhealthy"),
            (ProbeFailure::PostStart, "post-start hook failed"),
            (ProbeFailure::PreStop, "pre-stop hook failed"),
            (ProbeFailure::PreBackup { exit_code: None }, "the pre-backup command failed"),
            (
                ProbeFailure::PreBackup { exit_code: Some(2) },
                "the pre-backup command failed with exit code 2",
            ),
        ] {
            let mut text = failure.encode("hunter2");
            assert_eq!(text, format!("{released}: hunter2"));
            redact(&mut text);
            assert_eq!(text, released);
        }
    }
}
