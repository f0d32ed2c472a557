//! The encoding of [`crate::ChangeRecord::difference`], which state formats before 14 store. Also the names that
//! audit events store in every format.

use super::COMPLETED_WITH_FAILURES;
use crate::{FieldChange, FileKind, StackState, UpdateState};

pub const PART_SEPARATOR: &str = ", ";
/// The field name of a service's image in an audit text. The image is always the text's first part.
pub const IMAGE_FIELD: &str = "image";
pub const STOPPED_FIELD: &str = "stopped";
/// The start of the recorded command of a copy into a container.
pub const COPY_IN_PREFIX: &str = "to ";
const ARROW: &str = " -> ";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiffPart<'a> {
    /// An image change. `scope` is empty in a service's audit record, and names the service in a stack's record.
    Image {
        scope: &'a str,
        before: &'a str,
        after: &'a str,
    },
    Changed {
        field: &'a str,
        before: &'a str,
        after: &'a str,
    },
    Other(&'a str),
}

/// Encodes one changed field for an audit text, as `FIELD BEFORE -> AFTER`.
pub fn encode_change(field: &str, before: &str, after: &str) -> String {
    format!("{field} {before}{ARROW}{after}")
}

/// Encodes the audit text of a newly created service: its image, followed by `rest`.
pub fn encode_creation(image: &str, rest: &str) -> String {
    format!("{IMAGE_FIELD} {image}{PART_SEPARATOR}{rest}")
}

pub fn parse_parts(difference: &str) -> impl Iterator<Item = DiffPart<'_>> {
    difference.split(PART_SEPARATOR).map(|part| {
        let Some((before, after)) = part.split_once(ARROW) else { return DiffPart::Other(part) };
        let (field, before) = before.rsplit_once(' ').unwrap_or(("", before));
        match field.strip_suffix(IMAGE_FIELD) {
            Some(scope) => DiffPart::Image { scope, before, after },
            None => DiffPart::Changed { field, before, after },
        }
    })
}

/// Extracts a service's old and new image from an audit text. A new service has no old image.
pub fn image_change(difference: &str) -> Option<(Option<&str>, &str)> {
    let images = difference.split(PART_SEPARATOR).next()?.strip_prefix(IMAGE_FIELD)?.strip_prefix(' ')?;
    Some(images.split_once(ARROW).map_or((None, images), |(before, after)| (Some(before), after)))
}

/// The tags of two images, if the repository is the same.
pub fn tags_if_same_repo<'a>(before: &'a str, after: &'a str) -> Option<(&'a str, &'a str)> {
    let ((old_name, old_tag), (new_name, new_tag)) = (before.rsplit_once(':')?, after.rsplit_once(':')?);
    (old_name == new_name).then_some((old_tag, new_tag))
}

/// Shortens an audit text for display: `image shop/web:1 -> shop/web:2` becomes `image 1 → 2`.
pub fn abbreviate(difference: &str) -> String {
    let shortened = || {
        let (start, rest) = difference.split_once(&format!("{IMAGE_FIELD} "))?;
        let (before, rest) = rest.split_once(ARROW)?;
        let (after, end) = rest.split_at(rest.find(PART_SEPARATOR).unwrap_or(rest.len()));
        let (before, after) = tags_if_same_repo(before, after)?;
        Some(format!("{start}{}{end}", encode_change(IMAGE_FIELD, before, after)))
    };
    shortened().as_deref().unwrap_or(difference).replace(ARROW, " → ")
}

/// Returns the audit text that records that an update reached `state`.
pub fn update_progress_text(state: UpdateState, message: &str) -> String {
    format_progress(update_state_name(state), message)
}

/// Returns the audit text that records that a stack reached `state`.
pub fn stack_progress_text(state: StackState, message: &str) -> String {
    format_progress(stack_state_name(state), message)
}

/// Whether the audit text of an update's or stack's progress reports a failure, a pause or a rollback.
pub fn reports_failure(difference: &str) -> bool {
    use UpdateState::{Paused, RollbackCompleted, RollbackPaused, RollbackStarted};
    let updates = [Paused, RollbackStarted, RollbackPaused, RollbackCompleted].map(update_state_name);
    let stacks = [StackState::Failed, StackState::RollingBack, StackState::RolledBack].map(stack_state_name);
    let difference = without_repeated_state(difference);
    let mut states = updates.into_iter().chain(stacks).chain([COMPLETED_WITH_FAILURES]);
    states.any(|state| difference.starts_with(state))
}

/// Removes the state where the message begins with it too: `update completed: update completed: …`.
pub fn without_repeated_state(difference: &str) -> &str {
    let repeated = difference.split_once(": ").filter(|(state, message)| message.starts_with(state));
    repeated.map_or(difference, |(_, message)| message)
}

fn format_progress(state: &str, message: &str) -> String {
    if message.is_empty() { state.to_owned() } else { format!("{state}: {message}") }
}

fn update_state_name(state: UpdateState) -> &'static str {
    match state {
        UpdateState::Updating => "updating",
        UpdateState::Paused => "update paused",
        UpdateState::Completed => "update completed",
        UpdateState::RollbackStarted => "rollback started",
        UpdateState::RollbackPaused => "rollback paused",
        UpdateState::RollbackCompleted => "rollback completed",
    }
}

fn stack_state_name(state: StackState) -> &'static str {
    match state {
        StackState::Deploying => "deploying",
        StackState::Done => "all services run",
        StackState::Failed => "failed",
        StackState::RollingBack => "rolling back",
        StackState::RolledBack => "rolled back",
        StackState::Removing => "removing",
    }
}

/// The literals are the strings that release b05ddb37 stored.
/// Returns the field name of a service's use of a secret or config.
pub fn file_field(kind: FileKind, name: &str) -> String {
    format!("{kind}.{name}")
}

/// Whether a change of the field starts a rolling update.
pub fn starts_rollout(field: &str) -> bool {
    let in_place = ["replicas", "label.", STOPPED_FIELD, "sleep-after", "update-", "rollback-", "autoscale"];
    field != FieldChange::OTHER_FIELD && !in_place.iter().any(|prefix| field.starts_with(prefix))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_keep_their_encoding() {
        let stored = "image shop/web:1 -> shop/web:2, replicas 2 -> 3, limits";
        let written = [
            encode_change(IMAGE_FIELD, "shop/web:1", "shop/web:2"),
            encode_change("replicas", "2", "3"),
            "limits".into(),
        ];
        assert_eq!(written.join(PART_SEPARATOR), stored);
        let expect = [
            DiffPart::Image { scope: "", before: "shop/web:1", after: "shop/web:2" },
            DiffPart::Changed { field: "replicas", before: "2", after: "3" },
            DiffPart::Other("limits"),
        ];
        assert_eq!(parse_parts(stored).collect::<Vec<_>>(), expect);
        assert_eq!(image_change(stored), Some((Some("shop/web:1"), "shop/web:2")));
        assert_eq!(abbreviate(stored), "image 1 → 2, replicas 2 → 3, limits");
        assert_eq!(encode_creation("nginx:1", "replicas 2"), "image nginx:1, replicas 2");
        assert_eq!(image_change("image nginx:1, replicas 2"), Some((None, "nginx:1")));
        assert_eq!(image_change("update paused: slot 1: image web:9: not found"), None);
    }

    #[test]
    fn setback_follows_the_state_and_not_the_message() {
        use UpdateState::{Completed, Paused, RollbackCompleted, RollbackPaused, RollbackStarted, Updating};
        for (state, stored, expect) in [
            (Updating, "updating", false),
            (Completed, "update completed", false),
            (Paused, "update paused", true),
            (RollbackStarted, "rollback started", true),
            (RollbackPaused, "rollback paused", true),
            (RollbackCompleted, "rollback completed", true),
        ] {
            assert_eq!(update_progress_text(state, "any text"), format!("{stored}: any text"));
            for message in ["", "any text", "none failed"] {
                let text = update_progress_text(state, message);
                assert_eq!(reports_failure(&text), expect, "{state:?} {message}");
            }
        }
        for (state, stored, expect) in [
            (StackState::Done, "all services run", false),
            (StackState::Failed, "failed", true),
            (StackState::RolledBack, "rolled back", true),
        ] {
            assert_eq!(stack_progress_text(state, ""), stored);
            assert_eq!(reports_failure(&stack_progress_text(state, "any text")), expect);
        }
    }

    #[test]
    fn tolerated_failures_are_a_setback() {
        let stored =
            update_progress_text(UpdateState::Completed, &super::super::partial_success_message("any text"));
        assert_eq!(stored, "update completed: update completed, but any text");
        assert_eq!(without_repeated_state(&stored), "update completed, but any text");
        assert!(reports_failure(&stored) && reports_failure(without_repeated_state(&stored)));
    }
}
