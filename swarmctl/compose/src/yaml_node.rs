//! What a file says, with the place of each part in it.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use crate::error::Error;

/// Where something stands: in a mapping, where its key does.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Place {
    pub file: Arc<str>,
    /// From 1, as the column.
    pub line: u32,
    pub column: u32,
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}:{}", self.file, self.line, self.column)
    }
}

#[derive(Debug, Clone)]
pub struct Node {
    pub value: Value,
    pub place: Place,
    pub replaces: Replaces,
}

/// What becomes of the same thing in an earlier file, or in the service that this one extends.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Replaces {
    /// Both are put together.
    #[default]
    Nothing,
    /// `!override`
    All,
    /// `!reset`: it goes, and nothing comes in its place.
    WithNothing,
}

pub type Map = BTreeMap<String, Node>;

#[derive(Debug, Clone, PartialEq)]
pub enum Value {
    Null,
    Bool(bool),
    /// As wide as all that YAML's readers take for a whole number.
    Int(i128),
    Float(f64),
    Text(String),
    List(Vec<Node>),
    Map(Map),
}

/// Where it stands makes no difference.
impl PartialEq for Node {
    fn eq(&self, other: &Self) -> bool {
        self.value == other.value
    }
}

impl Node {
    pub fn new(value: Value, place: &Place) -> Self {
        Self { value, place: place.clone(), replaces: Replaces::Nothing }
    }

    /// Something that is said at the same place.
    pub fn with(&self, value: Value) -> Self {
        Self { value, place: self.place.clone(), replaces: self.replaces }
    }

    pub fn text(&self) -> Option<&str> {
        match &self.value {
            Value::Text(text) => Some(text),
            _ => None,
        }
    }

    pub fn map(&self) -> Option<&Map> {
        match &self.value {
            Value::Map(map) => Some(map),
            _ => None,
        }
    }

    pub fn map_mut(&mut self) -> Option<&mut Map> {
        match &mut self.value {
            Value::Map(map) => Some(map),
            _ => None,
        }
    }

    pub fn list(&self) -> &[Node] {
        match &self.value {
            Value::List(list) => list,
            _ => &[],
        }
    }

    pub fn int(&self) -> Option<i128> {
        match self.value {
            Value::Int(number) => Some(number),
            _ => None,
        }
    }

    pub fn get(&self, key: &str) -> Option<&Node> {
        self.map()?.get(key)
    }

    /// A text under a key; empty if there is none.
    pub fn text_of(&self, key: &str) -> &str {
        self.get(key).and_then(Node::text).unwrap_or_default()
    }

    /// The texts of a list under a key.
    pub fn texts_of(&self, key: &str) -> impl Iterator<Item = &str> {
        self.get(key).map_or(&[][..], Node::list).iter().filter_map(Node::text)
    }

    /// The entries of a mapping under a key.
    pub fn entries_of(&self, key: &str) -> impl Iterator<Item = (&String, &Node)> {
        self.get(key).and_then(Node::map).into_iter().flatten()
    }

    pub fn is_true(&self, key: &str) -> bool {
        self.get(key).is_some_and(|node| node.value == Value::Bool(true))
    }

    pub fn error(&self, reason: impl Into<String>) -> Error {
        Error::new(reason).at(&self.place)
    }

    /// As what it is written, for a reader who expects something else.
    pub fn is_what(&self) -> String {
        match &self.value {
            Value::Null => "empty".to_owned(),
            Value::List(_) => "a list".to_owned(),
            Value::Map(_) => "a mapping".to_owned(),
            Value::Text(text) => format!("{text:?}"),
            Value::Bool(_) | Value::Int(_) | Value::Float(_) => self.shown().unwrap_or_default(),
        }
    }

    /// What a variable or label gets that is given as a number or as true or false.
    pub fn shown(&self) -> Option<String> {
        match &self.value {
            Value::Bool(value) => Some(value.to_string()),
            Value::Int(value) => Some(value.to_string()),
            Value::Float(value) => Some(crate::scalar::show(*value)),
            Value::Text(text) => Some(text.clone()),
            Value::Null | Value::List(_) | Value::Map(_) => None,
        }
    }
}

/// Takes out what `!reset` took the place of, and what marks it.
pub fn settle(node: &mut Node) {
    node.replaces = Replaces::Nothing;
    match &mut node.value {
        Value::Map(map) => {
            map.retain(|_, node| node.replaces != Replaces::WithNothing);
            map.values_mut().for_each(settle);
        }
        Value::List(list) => list.iter_mut().for_each(settle),
        Value::Null | Value::Bool(_) | Value::Int(_) | Value::Float(_) | Value::Text(_) => {}
    }
}
