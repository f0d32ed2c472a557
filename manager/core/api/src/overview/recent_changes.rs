//! Finds in the audit trail who changed an object just before it failed.

use std::cell::OnceCell;
use std::collections::BTreeMap;

use swarm_model::{
    ChangeDetail, ChangeRecord, EventPayload, FieldChange, Node, ObjectKind, Service, Timestamp, Verb,
};

use super::slot_causes::CHANGE_BLAME_WINDOW;
use crate::store::{Store, stack_of};
use crate::views::wording;

/// The maximum length in bytes of a change's description. The audit trail has the full text.
const MAX_DIFF_BYTES: usize = 80;

/// The audit trail's changes by object. The index is built lazily, as it is needed only if there is a problem.
pub(super) struct RecentChanges<'a> {
    pub store: &'a Store,
    by_object: OnceCell<ChangesByObject<'a>>,
}

/// The changes of each object, newest first.
type ChangesByObject<'a> = BTreeMap<(ObjectKind, &'a str), Vec<(Timestamp, &'a ChangeRecord)>>;

impl<'a> RecentChanges<'a> {
    pub fn new(store: &'a Store) -> Self {
        Self { store, by_object: OnceCell::new() }
    }

    fn build_index(&self) -> ChangesByObject<'a> {
        let mut changes = ChangesByObject::new();
        for event in self.store.audit().latest_changes() {
            let EventPayload::Change(change) = &event.payload else { continue };
            let is_change =
                [Verb::Update, Verb::Rollback, Verb::Relocate, Verb::Deploy].contains(&change.verb());
            let key = match change.kind {
                ObjectKind::Service | ObjectKind::Node => change.id.as_str(),
                _ => change.name.as_str(),
            };
            if is_change {
                changes.entry((change.kind, key)).or_default().push((event.time, &**change));
            }
        }
        changes
    }

    fn changes_of<'b>(&'b self, kind: ObjectKind, id: &'b str) -> &'b [(Timestamp, &'a ChangeRecord)] {
        self.by_object.get_or_init(|| self.build_index()).get(&(kind, id)).map_or(&[], Vec::as_slice)
    }

    /// Describes the change shortly before `since`, e.g. `ops-2 changed the image 5.2.0 → 5.3.0 six minutes earlier`.
    /// Empty if there was none.
    pub fn describe_service_change(&self, service: &Service, since: Timestamp) -> String {
        let own = self.last_change_before(ObjectKind::Service, &service.id.to_string(), since);
        let of_stack = stack_of(&service.spec.labels)
            .and_then(|stack| self.last_change_before(ObjectKind::Stack, stack, since));
        let change = match (own, of_stack) {
            // Blame the newer stack deployment only if the service was updated at or after it, and so was affected.
            (Some((own_at, _)), Some((at, _))) if own_at < at && at <= service.updated_at => of_stack,
            _ => own.or(of_stack),
        };
        change.map_or_else(String::new, |change| describe_change(change, since))
    }

    /// Like [`Self::describe_service_change`], e.g. `db-1: ops-2 changed availability active → drain one second earlier`.
    pub fn describe_node_change(&self, node: &Node, since: Timestamp) -> String {
        let change = self.last_change_before(ObjectKind::Node, &node.id.to_string(), since);
        change.map_or_else(String::new, |change| {
            format!("{}: {}", wording::node_name(node), describe_change(change, since))
        })
    }

    /// Returns who last changed the object, if that change is recent.
    pub fn last_changed_by(&self, kind: ObjectKind, id: &str, now: Timestamp) -> Option<&'a str> {
        let (at, change) = self.changes_of(kind, id).first()?;
        change.by.as_ref().filter(|_| now.since(*at) < CHANGE_BLAME_WINDOW).map(|by| by.name.as_str())
    }

    /// Returns the object's last change shortly before `since`.
    fn last_change_before(
        &self,
        kind: ObjectKind,
        id: &str,
        since: Timestamp,
    ) -> Option<(Timestamp, &'a ChangeRecord)> {
        let is_recent = |at: Timestamp| at <= since && since.since(at) < CHANGE_BLAME_WINDOW;
        self.changes_of(kind, id).iter().find(|(at, _)| is_recent(*at)).copied()
    }
}

fn describe_change((at, change): (Timestamp, &ChangeRecord), since: Timestamp) -> String {
    let who = change.by.as_ref().map_or("the cluster", |by| &by.name);
    let what = match change.verb() {
        Verb::Rollback => "started a rollback".to_owned(),
        Verb::Relocate => "moved the service to another node without its data".to_owned(),
        _ => describe_update(change),
    };
    format!(
        "{who} {what} {} earlier",
        wording::duration_in_words(since.since(at), wording::Precision::Rounded)
    )
}

fn describe_update(change: &ChangeRecord) -> String {
    let mut text = match &change.detail {
        Some(ChangeDetail::ScheduledRun) => return "started a scheduled run".to_owned(),
        Some(ChangeDetail::DependencyRestart) => {
            return "restarted the service after an update of its dependency".to_owned();
        }
        Some(ChangeDetail::Promoted) => return "promoted the node to manager".to_owned(),
        Some(ChangeDetail::Demoted) => return "removed the node from the managers".to_owned(),
        Some(ChangeDetail::Options(options)) if matches!(&options[..], [it] if it.field == FieldChange::FORCE_FIELD) =>
        {
            return "forced a replacement of all tasks".to_owned();
        }
        Some(detail) => format!("{detail:#}"),
        None => change.difference.clone(),
    };
    if text.len() > MAX_DIFF_BYTES {
        text.truncate(text.floor_char_boundary(MAX_DIFF_BYTES));
        text.push('…');
    }
    let has_new_image = change.detail.as_ref().is_some_and(|it| it.image_change().is_some());
    match (text.is_empty(), has_new_image) {
        (true, _) => "applied the same settings again".to_owned(),
        (false, true) => format!("changed the {text}"),
        (false, false) => format!("changed {text}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_update_is_described_by_what_happened() {
        let options =
            |field, before, after| Some(ChangeDetail::Options(vec![FieldChange::new(field, before, after)]));
        for (stored, detail, expect) in [
            ("env ~A, limits", None, "changed env ~A, limits"),
            ("", Some(ChangeDetail::ScheduledRun), "started a scheduled run"),
            ("", options("image", "shop/web:1", "shop/web:2"), "changed the image 1 → 2"),
            ("", options("user", "a, b -> c", ""), "changed user a, b -> c → none"),
            ("", options("force", "1", "2"), "forced a replacement of all tasks"),
            ("", Some(ChangeDetail::Options(Vec::new())), "applied the same settings again"),
        ] {
            let (kind, difference) = (ObjectKind::Service, stored.to_owned());
            let [verb, id, name] = ["update", "1", "web"].map(str::to_owned);
            let change = ChangeRecord { by: None, kind, verb, id, name, difference, detail };
            assert_eq!(describe_update(&change), expect);
        }
    }
}
