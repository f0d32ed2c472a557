//! Selects the notes that a deployment prints.
//!
//! There is no record of earlier notes, so a note is repeated only if the deployment changes its subject.

use swarm_compose::cluster::{Note, NoteSubject};
use swarm_proto::v1;
use swarm_proto::v1::change::Act;

use super::change_text;

/// Whether to print a note: it warns of data loss, or `changes` create or reconfigure the object it is about.
pub fn should_print(note: &Note, stack: &str, changes: &[v1::Change]) -> bool {
    let NoteSubject::Section(section) = &note.subject else { return true };
    let section = format!("{section}.");
    changes.iter().filter(|change| is_reconfiguration(change)).any(|change| {
        let changed = match change.kind.as_str() {
            "service" => format!("services.{}.", change_text::short_name(stack, &change.name)),
            // Match other objects by section only, because their `name:` can differ from their key in the Compose file.
            kind => format!("{kind}s."),
        };
        section.starts_with(&changed) || changed.starts_with(&section)
    })
}

fn is_reconfiguration(change: &v1::Change) -> bool {
    match change.act() {
        Act::Create => true,
        Act::Update => !change.fields.iter().all(is_routine_change),
        Act::Remove => false,
    }
}

/// Whether the field change is an everyday one, e.g. a new image or replica count, which repeats no notes.
fn is_routine_change(change: &v1::FieldChange) -> bool {
    match change.field.split_once('.') {
        Some(("env", _)) => true,
        // New file content is routine. Adding, moving or removing a file also changes its `target`.
        Some(("config" | "secret", name)) => name.rsplit('.').next() != Some("target"),
        Some(_) => false,
        None => matches!(change.field.as_str(), "image" | "digest" | "replicas" | "force" | "stopped"),
    }
}
