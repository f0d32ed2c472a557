//! Prints a Compose model with its keys in Compose's order, omitting empty values.

use serde::ser::{Serialize, SerializeMap, SerializeSeq, Serializer};

use super::{Key, Kind, PrintRule, find, is_extension};
use crate::units;
use crate::yaml_node::{Map, Value};

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum OutputFormat {
    Yaml,
    /// Unlike YAML, the JSON output includes some empty keys, and only the top-level extensions.
    Json,
}

pub struct PrintableValue<'a> {
    pub value: &'a Value,
    pub kind: &'a Kind,
    pub format: OutputFormat,
    /// Whether `value` is the top-level mapping of the Compose model.
    pub is_root: bool,
}

impl<'a> PrintableValue<'a> {
    fn child(&self, value: &'a Value, kind: &'a Kind) -> Self {
        Self { value, kind, format: self.format, is_root: false }
    }

    fn serialize_object<S: Serializer>(
        &self,
        keys: &'a [Key],
        map: &'a Map,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        let mut printed = serializer.serialize_map(None)?;
        for key in keys {
            let value = map.get(key.name).map(|node| &node.value);
            let in_json = self.format == OutputFormat::Json && key.print_rule == PrintRule::AlwaysInJson;
            let value = match value {
                Some(value) if in_json || key.is_printed(value) => value,
                _ if in_json => key.kind.empty_value(),
                _ => continue,
            };
            printed.serialize_entry(key.name, &self.child(value, &key.kind))?;
        }
        if self.format == OutputFormat::Yaml || self.is_root {
            for (name, node) in map.iter().filter(|(name, _)| is_extension(name)) {
                printed.serialize_entry(&escape_dollars(name), &self.child(&node.value, &Kind::Any))?;
            }
        }
        printed.end()
    }
}

impl Serialize for PrintableValue<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match (self.kind, self.value) {
            (Kind::Optional(kind) | Kind::ShortSyntax(_, kind) | Kind::Unmerged(kind), value) => {
                self.child(value, kind).serialize(serializer)
            }
            (Kind::Object(keys) | Kind::DriverConfig(keys), Value::Map(map)) => {
                self.serialize_object(keys, map, serializer)
            }
            (Kind::Size, Value::Int(bytes)) => serializer.serialize_str(&bytes.to_string()),
            (Kind::FileMode, Value::Int(mode)) => serializer.serialize_str(&format!("0{mode:o}")),
            (_, Value::Null) => serializer.serialize_none(),
            (_, Value::Bool(value)) => serializer.serialize_bool(*value),
            (_, Value::Int(number)) => match i64::try_from(*number) {
                Ok(number) => serializer.serialize_i64(number),
                Err(_) => serializer.serialize_u64(u64::try_from(*number).unwrap_or(u64::MAX)),
            },
            (_, Value::Float(number)) if number.fract() == 0.0 && number.abs() < 1e15 => {
                serializer.serialize_i64(*number as i64)
            }
            (_, Value::Float(number)) => serializer.serialize_f64(*number),
            (_, Value::Text(text)) => serializer.serialize_str(&escape_dollars(text)),
            (kind, Value::List(list)) => {
                let kind = if let Kind::List(kind, _) = kind { kind } else { &Kind::Any };
                let mut printed = serializer.serialize_seq(Some(list.len()))?;
                for node in list {
                    printed.serialize_element(&self.child(&node.value, kind))?;
                }
                printed.end()
            }
            (kind, Value::Map(map)) => {
                let kind = if let Kind::Table(kind) = kind { kind } else { &Kind::Any };
                let mut printed = serializer.serialize_map(Some(map.len()))?;
                for (name, node) in map {
                    printed.serialize_entry(&escape_dollars(name), &self.child(&node.value, kind))?;
                }
                printed.end()
            }
        }
    }
}

/// Escapes `$`, which would otherwise start a variable reference when the output is loaded again.
fn escape_dollars(text: &str) -> String {
    text.replace('$', "$$")
}

impl Key {
    fn is_printed(&self, value: &Value) -> bool {
        match self.print_rule {
            PrintRule::Never => false,
            PrintRule::IfSet => *value != Value::Null,
            PrintRule::IfNonEmpty | PrintRule::AlwaysInJson => !self.kind.is_empty(value),
        }
    }
}

impl Kind {
    fn is_empty(&self, value: &Value) -> bool {
        match value {
            Value::Null => true,
            Value::Bool(value) => !value,
            Value::Int(number) => *number == 0,
            Value::Float(number) => *number == 0.0,
            Value::Text(text) => {
                text.is_empty() || matches!(self, Self::Duration) && units::parse_nanos(text) == Some(0)
            }
            // An empty command is significant, because it overrides the image's command.
            Value::List(list) => list.is_empty() && !matches!(self, Self::Command),
            Value::Map(map) => match self {
                Self::Object(keys) => map
                    .iter()
                    .all(|(name, node)| find(keys, name).is_some_and(|key| !key.is_printed(&node.value))),
                _ => map.is_empty(),
            },
        }
    }

    /// Returns the value to print for a missing key.
    fn empty_value(&self) -> &'static Value {
        static EMPTY: Value = Value::Map(Map::new());
        if matches!(self, Self::Object(_)) { &EMPTY } else { &Value::Null }
    }
}
