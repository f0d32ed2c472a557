//! The options and objects that an update or a deployment changes.
//!
//! The alternate format (`{:#}`) is a short form for narrow columns, e.g. `image 1 → 2`.

use std::fmt::{self, Formatter};

use serde::{Deserialize, Serialize};

use crate::stored_text::audit::tags_if_same_repo;
use crate::{ContainerSpec, ObjectKind, format_size};

/// The maximum length of a change's description. Stored values are cut off at about the same size.
pub const MAX_CHANGE_BYTES: usize = 512;

/// The change that a deployment makes to one object.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StackChange {
    pub action: ChangeAction,
    pub kind: ObjectKind,
    pub name: String,
    pub fields: Vec<FieldChange>,
    /// The number of tasks that the change starts, replaces or stops.
    pub tasks: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChangeAction {
    Create,
    Update,
    Remove,
}

/// A changed option, named as on the command line.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FieldChange {
    pub field: String,
    pub before: FieldValue,
    pub after: FieldValue,
}

/// The value of an option. An unset or hidden value is displayed as an empty string.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum FieldValue {
    #[default]
    Unset,
    /// The value may contain a password, so it is neither stored nor shown.
    Hidden,
    /// The flag is set, and takes no value.
    Enabled,
    Bytes(u64),
    Text(String),
}

impl StackChange {
    pub fn new(action: ChangeAction, kind: ObjectKind, name: String) -> Self {
        Self { action, kind, name, fields: Vec::new(), tasks: 0 }
    }
}

impl FieldChange {
    pub const IMAGE_FIELD: &str = "image";
    /// The field name of the counter that `service update --force` increments.
    pub const FORCE_FIELD: &str = "force";
    pub const OTHER_FIELD: &str = "other settings";

    /// Creates a change from the text of both values. An empty text stands for an unset value.
    pub fn new(field: &str, before: impl ToString, after: impl ToString) -> Self {
        let value = |text: String| if text.is_empty() { FieldValue::Unset } else { FieldValue::Text(text) };
        Self { field: field.to_owned(), before: value(before.to_string()), after: value(after.to_string()) }
    }
}

impl fmt::Display for FieldValue {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unset | Self::Hidden => Ok(()),
            Self::Enabled => f.write_str("true"),
            Self::Bytes(ContainerSpec::UNLIMITED_SWAP) => f.write_str("-1"),
            Self::Bytes(bytes) => f.write_str(&format_size(*bytes)),
            Self::Text(text) => f.write_str(text),
        }
    }
}

impl fmt::Display for FieldChange {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        use FieldValue::{Enabled, Hidden, Text, Unset};
        let (field, arrow) = (&self.field, if f.alternate() { "→" } else { "->" });
        match (&self.before, &self.after) {
            _ if field == Self::FORCE_FIELD => f.write_str("forced replacement of all tasks"),
            (Unset, Hidden) => write!(f, "{field} added"),
            (Hidden, Unset) => write!(f, "{field} removed"),
            (Hidden, _) | (_, Hidden) => write!(f, "{field} changed"),
            (Unset, Enabled) => write!(f, "{field} false {arrow} true"),
            (Enabled, Unset) => write!(f, "{field} true {arrow} false"),
            (Unset, after) => write!(f, "{field} none {arrow} {after}"),
            (before, Unset) => write!(f, "{field} {before} {arrow} none"),
            (Text(before), Text(after)) if f.alternate() && field == Self::IMAGE_FIELD => {
                let (before, after) = tags_if_same_repo(before, after).unwrap_or((before, after));
                write!(f, "{field} {before} {arrow} {after}")
            }
            (before, after) => write!(f, "{field} {before} {arrow} {after}"),
        }
    }
}

impl fmt::Display for StackChange {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let kind = if self.kind == ObjectKind::Service { String::new() } else { format!("{} ", self.kind) };
        match self.action {
            ChangeAction::Create => write!(f, "+ {kind}{}", self.name),
            ChangeAction::Remove => write!(f, "- {kind}{}", self.name),
            ChangeAction::Update if self.fields.is_empty() => write!(f, "~ {kind}{}", self.name),
            ChangeAction::Update => {
                write!(f, "{kind}{}: ", self.name)?;
                write_list(f, &self.fields, ", ")
            }
        }
    }
}

/// Writes the items with `separator` between them, and passes the short format (`{:#}`) on to each item.
pub(crate) fn write_list(f: &mut Formatter<'_>, items: &[impl fmt::Display], separator: &str) -> fmt::Result {
    items.iter().enumerate().try_for_each(|(at, item)| {
        f.write_str(if at == 0 { "" } else { separator })?;
        item.fmt(f)
    })
}

/// Shortens a text to at most `limit` bytes, and marks the cut. Stored events depend on the exact result.
pub fn shorten(text: &mut String, limit: usize) {
    const MARK: &str = " …";
    if text.len() > limit {
        text.truncate(text.floor_char_boundary(limit - MARK.len()));
        text.push_str(MARK);
    }
}
