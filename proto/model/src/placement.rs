//! Placement: constraints, spread preferences and platforms. They are parsed once, at the API boundary.

use std::fmt;
use std::net::Ipv4Addr;

use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};

use crate::SystemFields;
use crate::{EngineDescription, Node, NodeId, NodeRole, NodeSpec, Platform};

/// The maximum length of a constraint, in bytes.
const MAX_CONSTRAINT_BYTES: usize = 512;

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Placement {
    /// A node must satisfy all constraints.
    pub constraints: Vec<Constraint>,
    /// The labels over whose values tasks are spread. The first label is the top level.
    pub preferences: Vec<SpreadBy>,
    pub max_replicas_per_node: Option<u32>,
    /// The platforms that the image supports. Empty allows any platform.
    pub platforms: Vec<Platform>,
    /// The CDI devices that the node must have, copied from [`crate::ContainerSpec::named_devices`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub devices: Vec<String>,
    /// The tasks of all services with the same group run on one node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<String>,
}

/// A placement preference, written as `spread=node.labels.KEY`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum SpreadBy {
    NodeLabel(String),
    EngineLabel(String),
    /// Any other descriptor. As in Docker Swarm, it has no effect.
    Other(String),
}

/// `KEY==VALUE` or `KEY!=VALUE`. The whole value is compared, ignoring case.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Constraint {
    pub key: ConstraintKey,
    pub operator: ConstraintOperator,
    pub value: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum ConstraintOperator {
    Equal,
    NotEqual,
}

/// The node attribute that a constraint tests. Label keys are case-sensitive; a missing label is the empty string.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum ConstraintKey {
    NodeId,
    NodeHostname,
    /// The constraint's value is an IP address or a CIDR block.
    NodeIp,
    NodeRole,
    PlatformOs,
    PlatformArch,
    NodeLabel(String),
    EngineLabel(String),
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConstraintError {
    #[error("constraint {0:?} has no operator: expected KEY==VALUE or KEY!=VALUE")]
    NoOperator(String),
    #[error(
        "constraint {text:?}: unknown key {key:?}; known keys are node.id, node.hostname, node.ip, node.role, \
         node.platform.os, node.platform.arch, node.labels.KEY and engine.labels.KEY"
    )]
    UnknownKey { text: String, key: String },
    #[error("constraint {text:?}: value {value:?} is empty or contains invalid characters")]
    BadValue { text: String, value: String },
    #[error("constraint {text:?}: {value:?} is neither an IP address nor a CIDR block")]
    BadAddress { text: String, value: String },
    #[error("constraint {text:?}: role must be manager or worker, not {value:?}")]
    BadRole { text: String, value: String },
    #[error("a constraint exceeds the limit of 512 bytes")]
    TooLong,
    #[error("invalid placement preference {0:?}: must be spread=node.labels.KEY or spread=engine.labels.KEY")]
    BadPreference(String),
}

impl Constraint {
    /// Splits at the first `==`, or else at the first `!=`, and trims both sides. An unknown key is an error, whereas
    /// Docker Swarm accepts it and never places the task.
    pub fn parse(text: &str) -> Result<Self, ConstraintError> {
        if text.len() > MAX_CONSTRAINT_BYTES {
            return Err(ConstraintError::TooLong);
        }
        let (key, operator, value) = match (text.split_once("=="), text.split_once("!=")) {
            (Some((key, value)), _) => (key.trim(), ConstraintOperator::Equal, value.trim()),
            (None, Some((key, value))) => (key.trim(), ConstraintOperator::NotEqual, value.trim()),
            (None, None) => return Err(ConstraintError::NoOperator(text.to_owned())),
        };
        let constraint = Self {
            key: ConstraintKey::parse(key)
                .ok_or_else(|| ConstraintError::UnknownKey { text: text.to_owned(), key: key.to_owned() })?,
            operator,
            value: value.to_owned(),
        };
        constraint.check_value(text)?;
        Ok(constraint)
    }

    fn check_value(&self, text: &str) -> Result<(), ConstraintError> {
        let (text, value) = (text.to_owned(), self.value.clone());
        let allowed =
            |c: char| c.is_ascii_alphanumeric() || c.is_ascii_whitespace() || ":-_.*()?+[]\\^$|/".contains(c);
        if value.is_empty() || !value.chars().all(allowed) {
            return Err(ConstraintError::BadValue { text, value });
        }
        match self.key {
            ConstraintKey::NodeIp if parse_cidr(&value).is_none() => {
                Err(ConstraintError::BadAddress { text, value })
            }
            ConstraintKey::NodeRole
                if !["manager", "worker"].contains(&value.to_ascii_lowercase().as_str()) =>
            {
                Err(ConstraintError::BadRole { text, value })
            }
            ConstraintKey::NodeId
            | ConstraintKey::NodeHostname
            | ConstraintKey::NodeIp
            | ConstraintKey::NodeRole
            | ConstraintKey::PlatformOs
            | ConstraintKey::PlatformArch
            | ConstraintKey::NodeLabel(_)
            | ConstraintKey::EngineLabel(_) => Ok(()),
        }
    }

    pub fn matches(&self, node: &Node) -> bool {
        self.matches_parts(node.id, &node.spec, &node.engine)
    }

    /// Like [`Self::matches`], but takes the node's fields separately, for clients that have no [`Node`] value.
    pub fn matches_parts(&self, id: NodeId, spec: &NodeSpec, engine: &EngineDescription) -> bool {
        for (list, is_met) in
            [(spec.labels.met_constraints(), true), (spec.labels.unmet_constraints(), false)]
        {
            if list.is_some_and(|list| list.split(',').any(|it| Self::parse(it).is_ok_and(|it| it == *self)))
            {
                return is_met;
            }
        }
        let same = |actual: &str| actual.eq_ignore_ascii_case(&self.value);
        let label = |value: Option<&String>| same(value.map_or("", String::as_str));
        let holds = match &self.key {
            ConstraintKey::NodeId => same(&id.to_string()),
            ConstraintKey::NodeHostname => same(&engine.hostname),
            ConstraintKey::NodeIp => {
                parse_cidr(&self.value).is_some_and(|block| block.contains(&engine.data_address))
            }
            ConstraintKey::NodeRole => same(match spec.role {
                NodeRole::Manager => "manager",
                NodeRole::Worker => "worker",
            }),
            ConstraintKey::PlatformOs => same(&engine.platform.os),
            ConstraintKey::PlatformArch => {
                Platform::canonical_arch(&engine.platform.arch) == Platform::canonical_arch(&self.value)
            }
            ConstraintKey::NodeLabel(key) => label(spec.labels.get(key)),
            ConstraintKey::EngineLabel(key) => label(engine.labels.get(key)),
        };
        match self.operator {
            ConstraintOperator::Equal => holds,
            ConstraintOperator::NotEqual => !holds,
        }
    }
}

impl ConstraintKey {
    fn parse(key: &str) -> Option<Self> {
        let lower = key.to_ascii_lowercase();
        let label = |prefix: &str| {
            lower
                .starts_with(prefix)
                .then(|| key[prefix.len()..].to_owned())
                .filter(|k| is_valid_label_key(k))
        };
        match lower.as_str() {
            "node.id" => Some(Self::NodeId),
            "node.hostname" => Some(Self::NodeHostname),
            "node.ip" => Some(Self::NodeIp),
            "node.role" => Some(Self::NodeRole),
            "node.platform.os" => Some(Self::PlatformOs),
            "node.platform.arch" => Some(Self::PlatformArch),
            _ => label("node.labels.")
                .map(Self::NodeLabel)
                .or_else(|| label("engine.labels.").map(Self::EngineLabel)),
        }
    }
}

impl SpreadBy {
    /// Parses `spread=DESCRIPTOR`.
    pub fn parse(text: &str) -> Result<Self, ConstraintError> {
        let is_valid = |it: &&str| it.len() <= MAX_CONSTRAINT_BYTES && !it.contains(char::is_control);
        let Some(descriptor) = text.strip_prefix("spread=").map(str::trim).filter(is_valid) else {
            return Err(ConstraintError::BadPreference(text.chars().take(MAX_CONSTRAINT_BYTES).collect()));
        };
        Ok(match ConstraintKey::parse(descriptor) {
            Some(ConstraintKey::NodeLabel(key)) => Self::NodeLabel(key),
            Some(ConstraintKey::EngineLabel(key)) => Self::EngineLabel(key),
            _ => Self::Other(descriptor.to_owned()),
        })
    }
}

fn is_valid_label_key(key: &str) -> bool {
    !key.is_empty() && key.chars().all(|c| c.is_ascii_alphanumeric() || "-_./".contains(c))
}

fn parse_cidr(text: &str) -> Option<Ipv4Net> {
    text.parse().ok().or_else(|| text.parse::<Ipv4Addr>().ok().map(Ipv4Net::from))
}

impl fmt::Display for Constraint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let operator = match self.operator {
            ConstraintOperator::Equal => "==",
            ConstraintOperator::NotEqual => "!=",
        };
        write!(f, "{}{operator}{}", self.key, self.value)
    }
}

impl fmt::Display for ConstraintKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NodeId => f.write_str("node.id"),
            Self::NodeHostname => f.write_str("node.hostname"),
            Self::NodeIp => f.write_str("node.ip"),
            Self::NodeRole => f.write_str("node.role"),
            Self::PlatformOs => f.write_str("node.platform.os"),
            Self::PlatformArch => f.write_str("node.platform.arch"),
            Self::NodeLabel(key) => write!(f, "node.labels.{key}"),
            Self::EngineLabel(key) => write!(f, "engine.labels.{key}"),
        }
    }
}

impl fmt::Display for SpreadBy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NodeLabel(key) => write!(f, "spread=node.labels.{key}"),
            Self::EngineLabel(key) => write!(f, "spread=engine.labels.{key}"),
            Self::Other(descriptor) => write!(f, "spread={descriptor}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(text: &str, expect: &str) {
        let shown = match Constraint::parse(text) {
            Ok(constraint) => constraint.to_string(),
            Err(error) => error.to_string(),
        };
        assert!(shown.starts_with(expect), "{text:?} gave {shown:?}, expected {expect:?}");
    }

    #[test]
    fn constraints_parse_as_in_swarm() {
        check("node.role==manager", "node.role==manager");
        check(" Node.Hostname != a b ", "node.hostname!=a b");
        check("node.labels.Zone==x!=y", "constraint \"node.labels.Zone==x!=y\": value");
        check("node.labels.Zone==x", "node.labels.Zone==x");
        check("node.ip==10.0.0.0/8", "node.ip==10.0.0.0/8");
    }

    #[test]
    fn invalid_constraints_are_rejected_with_a_reason() {
        check("node.role", "constraint \"node.role\" has no operator");
        check(
            "node.rol==manager",
            "constraint \"node.rol==manager\": unknown key \"node.rol\"; known keys are",
        );
        check("node.labels.==x", "constraint \"node.labels.==x\": unknown key");
        check("node.role==boss", "constraint \"node.role==boss\": role must be manager or worker");
        check("node.ip==ten", "constraint \"node.ip==ten\": \"ten\" is neither");
        check("node.id==", "constraint \"node.id==\": value \"\"");
    }
}
