//! One event in Docker's terms, and the filters that select events.

use std::collections::BTreeMap;

use bollard_stubs::models as docker;
pub use docker::EventMessageTypeEnum as Type;
use serde::Serialize;

use crate::filters::Filters;
use crate::to_docker::{split_tag, to_hash_map, to_nanos, to_seconds};

/// The first [`OBJECT_FILTER_COUNT`] keys are named after an object type, and select objects of that type.
#[rustfmt::skip]
pub const FILTER_KEYS: [&str; 14] = [
    "container", "service", "node", "secret", "config", "network", "volume", "daemon", "plugin",
    "type", "event", "label", "image", "scope",
];
const OBJECT_FILTER_COUNT: usize = 9;

#[derive(Clone)]
pub struct Event {
    pub kind: Type,
    pub action: String,
    pub id: String,
    pub attributes: BTreeMap<String, String>,
    pub at_micros: u64,
}

/// An event with the top-level fields `status`, `id` and `from`, which container and image events have before API 1.52.
#[derive(Serialize)]
pub struct EventWithLegacyFields {
    #[serde(flatten)]
    legacy: BTreeMap<&'static str, String>,
    #[serde(flatten)]
    event: docker::EventMessage,
}

impl Event {
    /// Creates an event without an action, from which [`Self::at`] derives the events of the object.
    pub fn about(kind: Type, id: &str) -> Self {
        Self { kind, action: String::new(), id: id.to_owned(), attributes: BTreeMap::new(), at_micros: 0 }
    }

    pub fn at(&self, action: &str, at_micros: u64) -> Self {
        Self { action: action.to_owned(), at_micros, ..self.clone() }
    }

    pub fn with(mut self, name: &str, value: impl ToString) -> Self {
        self.attributes.insert(name.to_owned(), value.to_string());
        self
    }

    fn attribute(&self, name: &str) -> &str {
        self.attributes.get(name).map_or("", String::as_str)
    }

    fn scope(&self) -> &'static str {
        match (self.kind, self.action.as_str()) {
            (Type::CONTAINER | Type::IMAGE | Type::VOLUME, _) => "local",
            (Type::NETWORK, "connect" | "disconnect" | "destroy") => "local",
            _ => "swarm",
        }
    }

    pub fn matches(&self, filters: &Filters) -> bool {
        let image = self.attribute(if self.kind == Type::IMAGE { "name" } else { "image" });
        let is_object = |name: &str| self.id.starts_with(name) || self.attribute("name").starts_with(name);
        filters.matches_exact("type", self.kind.as_ref())
            && filters.matches_exact("scope", self.scope())
            && filters.matches_any("event", |action| {
                action == self.action || self.action.split(':').next() == Some(action)
            })
            && filters.matches_any("image", |name| [image, split_tag(image).0, &self.id].contains(&name))
            && filters.matches_labels("label", &self.attributes)
            && FILTER_KEYS[..OBJECT_FILTER_COUNT]
                .iter()
                .all(|key| filters.matches_any(key, |name| *key == self.kind.as_ref() && is_object(name)))
    }

    pub fn into_message(self) -> EventWithLegacyFields {
        let mut legacy = BTreeMap::new();
        if matches!(self.kind, Type::CONTAINER | Type::IMAGE) {
            legacy.extend([("status", self.action.clone()), ("id", self.id.clone())]);
        }
        if self.kind == Type::CONTAINER {
            legacy.insert("from", self.attribute("image").to_owned());
        }
        let event = docker::EventMessage {
            typ: Some(self.kind),
            scope: self.scope().parse().ok(),
            action: Some(self.action),
            actor: Some(docker::EventActor {
                id: Some(self.id),
                attributes: Some(to_hash_map(&self.attributes)),
            }),
            time: Some(to_seconds(self.at_micros)),
            time_nano: Some(to_nanos(self.at_micros)),
        };
        EventWithLegacyFields { legacy, event }
    }
}
