//! The audit trail: a bounded history of events. It is derived from the Raft log, so it is equal on all managers.
//!
//! Changes, task events and node events have separate rings of pages, so that many tasks or flapping nodes cannot evict
//! a change. Checkpoints write whole pages; a full page is written at most once more, however many events follow.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use swarm_model::{Event, EventId, EventPayload, ObjectKind, Scope, Timestamp};

use super::format_versions::{FormatGate, FormatGated};
use super::table::Table;

/// The number of events per page. At 100 to 500 bytes per event, a page takes 25 to 125 KiB to write.
const EVENTS_PER_PAGE: usize = 256;
/// The pages kept for object changes: 4,096 events of 250 bytes, plus names and the changed values.
const CHANGE_PAGES: usize = 16;
/// The pages kept for task events: 16,384 events of 150 bytes plus failure reasons, which is 2.5 to 6 MiB. With 100,000
/// tasks, that is 25 to 60 bytes per task.
const TASK_PAGES: usize = 64;
/// These pages hold 4,096 node up and down events of 100 bytes each, enough for a rolling restart of 2,000 nodes.
const NODE_PAGES: usize = 16;

/// The audit trail, with one ring buffer per category of event. Cloning is cheap.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Audit {
    pub(super) changes: EventRing,
    pub(super) tasks: EventRing,
    pub(super) nodes: EventRing,
    /// With a scope, every read omits the events that are foreign to it.
    pub(super) scope: Option<Arc<Scope>>,
}

/// A ring buffer of events in order, stored as numbered pages.
type EventRing = Table<(u64, Arc<EventPage>)>;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct EventPage {
    /// The ID of the event before this page's first event, if there was one. That event may have been evicted.
    before: Option<EventId>,
    events: Vec<Event>,
}

/// Audit pages need no stripping for older state formats, because events are created in the current format.
impl FormatGated for EventPage {
    fn strip_unsupported(&mut self, _: &mut FormatGate) {}
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EventQuery {
    pub start: QueryStart,
    /// The object kinds to return. An empty list selects all kinds.
    pub kinds: Vec<ObjectKind>,
    pub limit: usize,
}

impl EventQuery {
    /// The total number of events that the audit trail can hold.
    pub const MAX_EVENTS: usize = (CHANGE_PAGES + TASK_PAGES + NODE_PAGES) * EVENTS_PER_PAGE;
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QueryStart {
    /// Starts at the oldest retained event.
    Everything,
    /// Starts after this event. The query fails if a later event has been evicted.
    Event(EventId),
    Time(Timestamp),
    /// Returns the newest events, up to the query's limit.
    Newest,
}

/// The error for a query whose requested events have been evicted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EventsEvicted {
    /// The oldest position after which all events are still retained.
    pub oldest: EventId,
}

impl Audit {
    pub(super) fn limited_to(&self, scope: &Arc<Scope>) -> Self {
        Self { scope: Some(Arc::clone(scope)), ..self.clone() }
    }

    fn is_visible(&self, event: &Event) -> bool {
        self.scope.as_ref().is_none_or(|scope| event.is_visible_to(scope))
    }

    pub fn last_event_id(&self) -> Option<EventId> {
        let last = |ring: &EventRing| {
            ring.get_max().and_then(|(_, (_, page))| page.events.last()).map(|event| event.id)
        };
        last(&self.changes).max(last(&self.tasks)).max(last(&self.nodes))
    }

    /// Returns the change events, newest first, without task and node events.
    pub fn latest_changes(&self) -> impl Iterator<Item = &Event> {
        self.changes.newest_first().filter(|event| self.is_visible(event))
    }

    /// Returns up to `limit` events that satisfy `matches`, newest first.
    pub fn latest_matching(&self, matches: impl Fn(&Event) -> bool, limit: usize) -> Vec<Event> {
        let rings = [&self.changes, &self.tasks, &self.nodes];
        let matches = |event: &Event| matches(event) && self.is_visible(event);
        let found =
            rings.into_iter().flat_map(|ring| ring.newest_first().filter(|event| matches(event)).take(limit));
        let mut found: Vec<&Event> = found.collect();
        found.sort_by_key(|event| std::cmp::Reverse(event.id));
        found.into_iter().take(limit).cloned().collect()
    }

    pub(super) fn push(&mut self, event: Event) {
        match event.payload {
            EventPayload::Change(_) => self.changes.push(event, CHANGE_PAGES),
            EventPayload::Task(_) => self.tasks.push(event, TASK_PAGES),
            EventPayload::Node(_) => self.nodes.push(event, NODE_PAGES),
        }
    }

    pub fn events(&self, query: &EventQuery) -> Result<Vec<Event>, EventsEvicted> {
        let includes = |kind| query.kinds.is_empty() || query.kinds.contains(&kind);
        let matches = |event: &&Event| includes(event.kind()) && self.is_visible(event);
        let selected = [
            // Always search the change events, because they cover every object kind, e.g. `exec` into a task.
            (true, &self.changes),
            (includes(ObjectKind::Task), &self.tasks),
            (includes(ObjectKind::Node), &self.nodes),
        ];
        let rings = selected.into_iter().filter(|(selected, _)| *selected).map(|(_, ring)| ring);
        let rings: Vec<&EventRing> = rings.collect();
        if let QueryStart::Event(after) = query.start {
            let evicted =
                rings.iter().filter_map(|ring| ring.last_evicted()).max().filter(|evicted| *evicted > after);
            if let Some(oldest) = evicted {
                return Err(EventsEvicted { oldest });
            }
        }
        let mut found: Vec<&Event> = Vec::new();
        for ring in rings {
            match query.start {
                QueryStart::Newest => found.extend(ring.newest_first().filter(matches).take(query.limit)),
                QueryStart::Everything => {
                    found.extend(ring.events_after(None).filter(matches).take(query.limit))
                }
                QueryStart::Event(after) => {
                    found.extend(ring.events_after(Some(after)).filter(matches).take(query.limit));
                }
                QueryStart::Time(time) => {
                    let later = ring.events_after(None).filter(|event| event.time > time);
                    found.extend(later.filter(matches).take(query.limit));
                }
            }
        }
        found.sort_by_key(|event| event.id);
        let excess = found.len().saturating_sub(query.limit);
        match query.start {
            QueryStart::Newest => drop(found.drain(..excess)),
            QueryStart::Everything | QueryStart::Event(_) | QueryStart::Time(_) => {
                found.truncate(query.limit)
            }
        }
        Ok(found.into_iter().cloned().collect())
    }
}

impl Table<(u64, Arc<EventPage>)> {
    fn push(&mut self, event: Event, pages: usize) {
        let (mut number, mut before) = (0, None);
        if let Some((last, (_, page))) = self.get_max() {
            let is_full = page.events.len() >= EVENTS_PER_PAGE;
            (number, before) = (last + u64::from(is_full), page.events.last().map(|event| event.id));
        }
        if let Some((_, page)) = self.get_mut(&number) {
            Arc::make_mut(page).events.push(event);
            return;
        }
        let mut events = Vec::with_capacity(EVENTS_PER_PAGE);
        events.push(event);
        self.put((number, Arc::new(EventPage { before, events })));
        if self.len() > pages
            && let Some(first) = self.get_min().map(|(first, _)| *first)
        {
            self.remove_row(&first);
        }
    }

    fn last_evicted(&self) -> Option<EventId> {
        self.get_min().and_then(|(_, (_, page))| page.before)
    }

    /// Returns the events after `after`, skipping earlier pages as a whole.
    fn events_after(&self, after: Option<EventId>) -> impl Iterator<Item = &Event> {
        let ends = move |page: &&EventPage| page.events.last().map(|event| event.id) <= after;
        let events = self.values().map(|(_, page)| &**page).skip_while(ends).flat_map(|page| &page.events);
        events.skip_while(move |event| Some(event.id) <= after)
    }

    pub(super) fn newest_first(&self) -> impl Iterator<Item = &Event> {
        self.values().rev().flat_map(|(_, page)| page.events.iter().rev())
    }
}

#[cfg(test)]
mod tests {
    use swarm_model::{
        ChangeRecord, NodeId, NodeRecord, STATE_FORMAT, ServiceId, TaskId, TaskRecord, TaskStep,
    };

    use super::*;
    use crate::store::stored_object::{ObjectKey, StoredObject};
    use crate::store::table::CheckpointTable;

    fn event(index: u64, position: u32, task: bool) -> Event {
        let payload = if task {
            EventPayload::Task(TaskRecord {
                task: TaskId::from_u128(u128::from(index)),
                service: ServiceId::from_u128(1),
                service_name: "web".into(),
                slot: 1,
                node: Some(NodeId::from_u128(2)),
                step: TaskStep::Created,
            })
        } else {
            EventPayload::Change(Box::new(ChangeRecord {
                by: None,
                kind: ObjectKind::Service,
                verb: "update".to_owned(),
                id: String::new(),
                name: "web".to_owned(),
                difference: String::new(),
                detail: None,
            }))
        };
        Event { id: EventId { index, position }, time: Timestamp::from_micros(index), payload, stack: None }
    }

    fn indexes(
        audit: &Audit,
        start: QueryStart,
        kinds: &[ObjectKind],
        limit: usize,
    ) -> Result<Vec<u64>, EventsEvicted> {
        let query = EventQuery { start, kinds: kinds.to_vec(), limit };
        audit.events(&query).map(|events| events.iter().map(|event| event.id.index).collect())
    }

    #[test]
    fn task_events_do_not_evict_changes() {
        let mut audit = Audit::default();
        audit.push(event(1, 0, false));
        let tasks = u32::try_from(TASK_PAGES * EVENTS_PER_PAGE * 2).unwrap();
        (0..tasks).for_each(|position| audit.push(event(2, position, true)));
        audit.push(event(3, 0, false));
        assert!(audit.tasks.len() <= TASK_PAGES);
        assert_eq!(
            indexes(&audit, QueryStart::Event(EventId::START), &[ObjectKind::Service], 9),
            Ok(vec![1, 3])
        );
        let evicted = indexes(&audit, QueryStart::Event(EventId::end_of(1)), &[], 9).unwrap_err();
        assert_eq!(evicted.oldest.index, 2);
        assert!(indexes(&audit, QueryStart::Event(evicted.oldest), &[], 9).is_ok());
    }

    #[test]
    fn flapping_node_does_not_evict_changes() {
        let mut audit = Audit::default();
        audit.push(event(1, 0, false));
        for index in 2..10_000 {
            let payload = EventPayload::Node(NodeRecord {
                node: NodeId::from_u128(1),
                hostname: "a".into(),
                downtime: None,
            });
            audit.push(Event { payload, ..event(index, 0, false) });
        }
        assert_eq!(
            indexes(&audit, QueryStart::Event(EventId::START), &[ObjectKind::Service], 9),
            Ok(vec![1])
        );
        assert_eq!(indexes(&audit, QueryStart::Newest, &[ObjectKind::Node], 2), Ok(vec![9_998, 9_999]));
    }

    #[test]
    fn paged_queries_continue_after_the_previous_result() {
        let mut audit = Audit::default();
        for index in 1..=1_000 {
            audit.push(event(index, 0, index % 3 == 0));
        }
        let mut seen = Vec::new();
        let mut after = QueryStart::Everything;
        while let Ok(found) = indexes(&audit, after, &[], 7)
            && let Some(last) = found.last()
        {
            after = QueryStart::Event(EventId::end_of(*last));
            seen.extend(found);
            assert!(seen.len() <= 1_000, "the pages repeat");
        }
        assert_eq!(seen, (1..=1_000).collect::<Vec<_>>());
        assert_eq!(indexes(&audit, QueryStart::Newest, &[], 2), Ok(vec![999, 1_000]));
        assert_eq!(
            indexes(&audit, QueryStart::Time(Timestamp::from_micros(998)), &[], 9),
            Ok(vec![999, 1_000])
        );
    }

    #[test]
    fn pages_survive_a_save_and_load() {
        let mut audit = Audit::default();
        for index in 1..=10_000 {
            audit.push(event(index, 0, index % 2 == 0));
        }
        let mut read = Audit::default();
        for (written, read) in [(&audit.changes, &mut read.changes), (&audit.tasks, &mut read.tasks)] {
            for (key, value) in written.all_entries(STATE_FORMAT) {
                read.load(&StoredObject { key: ObjectKey(key.into()), value: value.unwrap() }).unwrap();
            }
        }
        assert!(read == audit && read.last_event_id() == Some(EventId { index: 10_000, position: 0 }));
    }
}
