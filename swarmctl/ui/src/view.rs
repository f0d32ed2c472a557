//! Parses a URL into the requested screen and its display options, and builds links.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use swarm_proto::v1::ObjectKind;

/// The number of problems that a screen shows unless all are requested.
const DEFAULT_MAX_PROBLEMS: usize = 7;
/// The maximum length of an object name in a URL. No valid name is longer.
const MAX_NAME_BYTES: usize = 512;
const URL_ESCAPED_CHARS: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ScreenKind {
    Overview,
    Nodes,
    Capacity,
    Volumes,
    Routes,
    Images,
    Secrets,
    /// The page of a service, task, node, stack or volume.
    Object(ObjectKind, String),
    /// Asks whether to run the command for a submitted form about the named object.
    Confirm(Action, String),
    LogSearch(LogScope, String),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    Scale,
    RollBackService,
    RollBackStack,
    StopStack,
    StartStack,
    BackUp,
    ListBackups,
}

impl Action {
    const ALL: [Self; 7] = [
        Self::Scale,
        Self::RollBackService,
        Self::RollBackStack,
        Self::StopStack,
        Self::StartStack,
        Self::BackUp,
        Self::ListBackups,
    ];

    pub fn object_kind(self) -> ObjectKind {
        match self {
            Self::Scale | Self::RollBackService => ObjectKind::Service,
            Self::RollBackStack | Self::StopStack | Self::StartStack => ObjectKind::Stack,
            Self::BackUp | Self::ListBackups => ObjectKind::Volume,
        }
    }

    fn verb(self) -> &'static str {
        match self {
            Self::Scale => "scale",
            Self::RollBackService | Self::RollBackStack => "rollback",
            Self::StopStack => "stop",
            Self::StartStack => "start",
            Self::BackUp => "backup",
            Self::ListBackups => "backups",
        }
    }

    pub fn url(self, name: &str) -> String {
        form_url(self.object_kind(), name, self.verb())
    }
}

/// The kind of object whose logs are searched.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogScope {
    Service,
    Stack,
}

impl LogScope {
    pub fn object_kind(self) -> ObjectKind {
        match self {
            Self::Service => ObjectKind::Service,
            Self::Stack => ObjectKind::Stack,
        }
    }

    pub fn url(self, name: &str) -> String {
        form_url(self.object_kind(), name, "logs")
    }
}

/// Returns the target of a form, e.g. `/find/service/web/scale`. Pages below `/find` get no live updates.
fn form_url(kind: ObjectKind, name: &str, verb: &str) -> String {
    format!("/find{}/{verb}", object_url(kind, name).unwrap_or_default())
}

fn parse_form_target(kind: ObjectKind, name: String, verb: &str) -> Option<ScreenKind> {
    Some(match (kind, verb) {
        (ObjectKind::Service, "logs") => ScreenKind::LogSearch(LogScope::Service, name),
        (ObjectKind::Stack, "logs") => ScreenKind::LogSearch(LogScope::Stack, name),
        _ => ScreenKind::Confirm(
            Action::ALL.into_iter().find(|it| it.object_kind() == kind && it.verb() == verb)?,
            name,
        ),
    })
}

fn parse_name(encoded: &str) -> Option<String> {
    let name = percent_decode_str(encoded).decode_utf8().ok()?;
    (name.len() <= MAX_NAME_BYTES).then(|| name.into_owned())
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ResourceKind {
    Memory,
    Cpu,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct View {
    pub screen: ScreenKind,
    pub resource: ResourceKind,
    /// The service whose nodes are highlighted, or empty for none.
    pub selected_service: String,
    /// The ID of the only task whose logs are shown, or empty for all tasks.
    pub log_task_id: String,
    pub max_problems: usize,
    query: String,
}

impl View {
    /// Returns `None` if there is no such page.
    pub fn parse(path: &str, query: &str) -> Option<Self> {
        let parts: Vec<&str> = path.split('/').filter(|part| !part.is_empty()).collect();
        let screen = match parts[..] {
            [] => ScreenKind::Overview,
            ["nodes"] => ScreenKind::Nodes,
            ["capacity"] => ScreenKind::Capacity,
            ["volumes"] => ScreenKind::Volumes,
            ["routes"] => ScreenKind::Routes,
            ["images"] => ScreenKind::Images,
            ["secrets"] => ScreenKind::Secrets,
            [kind, name] => ScreenKind::Object(parse_kind(kind)?, parse_name(name)?),
            ["find", kind, name, verb] => parse_form_target(parse_kind(kind)?, parse_name(name)?, verb)?,
            _ => return None,
        };
        let value = |key: &str| query_value(query, key).filter(|value| value.len() <= MAX_NAME_BYTES);
        Some(Self {
            screen,
            resource: if value("by").as_deref() == Some("cpu") {
                ResourceKind::Cpu
            } else {
                ResourceKind::Memory
            },
            selected_service: value("where").unwrap_or_default(),
            log_task_id: value("logs").unwrap_or_default(),
            max_problems: if value("problems").as_deref() == Some("all") {
                usize::MAX
            } else {
                DEFAULT_MAX_PROBLEMS
            },
            query: query.to_owned(),
        })
    }

    /// Returns a field of the submitted form, or an empty string.
    pub fn field(&self, name: &str) -> String {
        query_value(&self.query, name).unwrap_or_default()
    }

    /// Returns the URL of the same screen, switched between showing memory and CPU.
    pub fn other_resource_url(&self) -> String {
        let by = if self.resource == ResourceKind::Memory { "cpu" } else { "memory" };
        match self.selected_service.as_str() {
            "" => format!("?by={by}#nodes"),
            service => format!("?by={by}&where={}#nodes", url_encode(service)),
        }
    }
}

/// Returns the first value of `key` in a query string.
pub fn query_value(query: &str, key: &str) -> Option<String> {
    form_urlencoded::parse(query.as_bytes()).find(|(k, _)| k == key).map(|(_, value)| value.into_owned())
}

pub fn url_encode(text: &str) -> String {
    utf8_percent_encode(text, URL_ESCAPED_CHARS).to_string()
}

/// Returns `None` if the object has no page.
pub fn object_url(kind: ObjectKind, name: &str) -> Option<String> {
    let kind = OBJECT_KINDS.iter().find(|(known, _)| *known == kind)?.1;
    (!name.is_empty()).then(|| format!("/{kind}/{}", url_encode(name)))
}

const OBJECT_KINDS: [(ObjectKind, &str); 5] = [
    (ObjectKind::Service, "service"),
    (ObjectKind::Node, "node"),
    (ObjectKind::Stack, "stack"),
    (ObjectKind::Task, "task"),
    (ObjectKind::Volume, "volume"),
];

fn parse_kind(word: &str) -> Option<ObjectKind> {
    OBJECT_KINDS.iter().find(|(_, known)| *known == word).map(|(kind, _)| *kind)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_object_url_parses_back_to_its_object() {
        for name in ["shop_web", "web.2", "a b/c?d", "ä\"<"] {
            let address = object_url(ObjectKind::Service, name).unwrap();
            let view = View::parse(&address, "").unwrap();
            assert_eq!(view.screen, ScreenKind::Object(ObjectKind::Service, name.to_owned()), "{address}");
            for action in Action::ALL {
                let view = View::parse(&action.url(name), "").unwrap();
                assert_eq!(view.screen, ScreenKind::Confirm(action, name.to_owned()));
            }
        }
        assert_eq!(object_url(ObjectKind::Network, "data"), None);
        let nodes = View::parse("/nodes", "by=cpu&where=img%5Fresize").unwrap();
        assert_eq!((nodes.resource, nodes.selected_service.as_str()), (ResourceKind::Cpu, "img_resize"));
        for bad in ["/x", "/service", "/service/a/b", "/network/data", "/find/node/a/scale", "/service/%ff"] {
            assert_eq!(View::parse(bad, ""), None, "{bad}");
        }
    }
}
