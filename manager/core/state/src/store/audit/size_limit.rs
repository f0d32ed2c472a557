//! Limits the size of the changes stored in audit events, counting stored bytes and not display text.
//!
//! A list keeps the first item over the limit, so that its displayed text is too long and is shown as truncated.

use swarm_model::{ChangeDetail, FieldChange, FieldValue, MAX_CHANGE_BYTES, StackChange, shorten};

/// Twice the display limit, so that a text that was truncated for storage is still displayed as truncated.
const MAX_STORED_TEXT_BYTES: usize = 2 * MAX_CHANGE_BYTES;

/// Truncates the texts and lists in an audit detail whose size request validation does not already limit.
pub(super) fn limit_detail(detail: &mut ChangeDetail) {
    use ChangeDetail as Detail;
    let mut used = 0;
    match detail {
        Detail::Options(fields) | Detail::FileRotated { labels: fields, .. } => {
            limit_fields(fields, &mut used)
        }
        Detail::BindPaths(texts) | Detail::VolumeRemoved { nodes: texts } => {
            texts.retain(|text| consume_byte_budget(&mut used, text.len()));
            texts.iter_mut().for_each(|text| shorten(text, MAX_STORED_TEXT_BYTES));
        }
        Detail::Message(text)
        | Detail::AcmeDirectory(text)
        | Detail::CertificateFailed { reason: text, .. }
        | Detail::Autoscaled { reason: text, .. }
        | Detail::UpdateProgress { message: text, .. }
        | Detail::StackProgress { message: text, .. }
        | Detail::BackupsScheduled { location: text, .. }
        | Detail::TaskAccessed { command: text, .. } => shorten(text, MAX_CHANGE_BYTES),
        _ => {}
    }
}

/// Returns a stack deployment's changes, truncated for storage in its revision and its audit event.
pub fn stored_changes(changes: &[StackChange]) -> Vec<StackChange> {
    let (mut changes, mut used) = (changes.to_vec(), 0);
    changes.retain_mut(|change| {
        // Only the fields of an update are displayed.
        if change.action != swarm_model::ChangeAction::Update {
            change.fields.clear();
        }
        let is_kept = consume_byte_budget(&mut used, change.name.len());
        limit_fields(&mut change.fields, &mut used);
        is_kept
    });
    changes
}

fn limit_fields(fields: &mut Vec<FieldChange>, used: &mut usize) {
    let size = |value: &FieldValue| if let FieldValue::Text(text) = value { text.len() } else { 0 };
    fields.retain(|it| consume_byte_budget(used, it.field.len() + size(&it.before) + size(&it.after)));
    for change in fields {
        shorten(&mut change.field, MAX_STORED_TEXT_BYTES);
        // Options of logging drivers can be tokens, which must not outlive the service in its history.
        if change.field.starts_with("log-opt.") {
            for value in [&mut change.before, &mut change.after] {
                if *value != FieldValue::Unset {
                    *value = FieldValue::Hidden;
                }
            }
        }
    }
}

fn consume_byte_budget(used: &mut usize, bytes: usize) -> bool {
    let has_capacity = *used <= MAX_CHANGE_BYTES;
    *used += bytes;
    has_capacity
}
