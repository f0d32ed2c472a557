//! The encoding of [`crate::ChangeRecord::difference`], which state formats before 14 store. Also the names that
//! audit events store in every format.

use crate::{FieldChange, FileKind, StackState, UpdateState};

pub const PART_SEPARATOR: &str = ", ";
/// The field name of a service's image in an audit text. The image is always the text's first part.
pub const IMAGE_FIELD: &str = "image";
pub const STOPPED_FIELD: &str = "stopped";
/// The start of the recorded command of a copy into a container.
pub const COPY_IN_PREFIX: &str = "to ";
const ARROW: &str = " -> ";

/// Encodes one changed field for an audit text, as `FIELD BEFORE -> AFTER`.
pub fn encode_change(field: &str, before: &str, after: &str) -> String {
    format!("{field} {before}{ARROW}{after}")
}

/// Encodes the audit text of a newly created service: its image, followed by `rest`.
pub fn encode_creation(image: &str, rest: &str) -> String {
    format!("{IMAGE_FIELD} {image}{PART_SEPARATOR}{rest}")
}

/// The tags of two images, if the repository is the same.
pub fn tags_if_same_repo<'a>(before: &'a str, after: &'a str) -> Option<(&'a str, &'a str)> {
    let ((old_name, old_tag), (new_name, new_tag)) = (before.rsplit_once(':')?, after.rsplit_once(':')?);
    (old_name == new_name).then_some((old_tag, new_tag))
}

/// Returns the audit text that records that an update reached `state`.
pub fn update_progress_text(state: UpdateState, message: &str) -> String {
    format_progress(update_state_name(state), message)
}

/// Returns the audit text that records that a stack reached `state`.
pub fn stack_progress_text(state: StackState, message: &str) -> String {
    format_progress(stack_state_name(state), message)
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
        assert_eq!(encode_creation("nginx:1", "replicas 2"), "image nginx:1, replicas 2");
    }

    #[test]
    fn progress_keeps_its_encoding() {
        use UpdateState::{Completed, Paused, RollbackCompleted, RollbackPaused, RollbackStarted, Updating};
        for (state, stored) in [
            (Updating, "updating"),
            (Completed, "update completed"),
            (Paused, "update paused"),
            (RollbackStarted, "rollback started"),
            (RollbackPaused, "rollback paused"),
            (RollbackCompleted, "rollback completed"),
        ] {
            assert_eq!(update_progress_text(state, "any text"), format!("{stored}: any text"));
        }
        for (state, stored) in [
            (StackState::Done, "all services run"),
            (StackState::Failed, "failed"),
            (StackState::RolledBack, "rolled back"),
        ] {
            assert_eq!(stack_progress_text(state, ""), stored);
        }
    }
}
