//! The value types of Compose keys. A type determines how a value is read, merged across files and printed.

mod merge;
mod print;
mod read;
mod short_syntax;

pub use print::{OutputFormat, PrintableValue};
pub use read::{Scope, SkippedSteps};
pub use short_syntax::*;

use crate::error::Error;
use crate::yaml_node::Node;

#[derive(Clone, Copy)]
pub enum Kind {
    Any,
    Text,
    ValidatedText(fn(&str) -> Result<(), String>),
    OneOf(&'static [&'static str]),
    Bool,
    Int {
        min: i64,
        max: i64,
    },
    Decimal,
    /// A size such as `512m`, stored in bytes.
    Size,
    Duration,
    /// An octal file mode.
    FileMode,
    /// A string, or an integer that is converted to a string.
    TextOrInt,
    /// A command, as a list of arguments or as one line.
    Command,
    PathKind(PathKind),
    /// `KEY=VALUE` pairs, written as a mapping or as a list.
    PairsKind(PairsKind),
    List(&'static Kind, DuplicatePolicy),
    /// A mapping from user-chosen names to values of the given kind.
    Table(&'static Kind),
    Object(&'static [Key]),
    /// An object whose options depend on its `driver`. Objects with different drivers are not merged.
    DriverConfig(&'static [Key]),
    /// A value that may be null.
    Optional(&'static Kind),
    /// A value that replaces the value from an earlier file instead of being merged with it.
    Unmerged(&'static Kind),
    /// A value that also has a short syntax. The function expands the short syntax to the long syntax.
    ShortSyntax(fn(Node, &Scope<'_>) -> Result<Node, Error>, &'static Kind),
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum PathKind {
    Any,
    /// A path of `develop.watch`, in which symbolic links are resolved.
    Watched,
    /// A build context, which may also be a URL or another service.
    Context,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum PairsKind {
    /// A key without a value gets its value from the client's environment.
    Environment,
    /// A key without a value stays null.
    Variables,
    /// A key without a value gets the empty string.
    Labels,
    /// Like `Labels`, but must be written as a mapping.
    Options,
}

#[derive(Clone, Copy)]
pub enum DuplicatePolicy {
    Allowed,
    Rejected,
    /// A later entry replaces an earlier entry for which the function returns the same key.
    Replaced(fn(&Node) -> String),
    /// Entries with the same key are merged across files. Entries that only the earlier file has are dropped.
    Merged(fn(&Node) -> String),
    /// Duplicates are removed, and the list is sorted alphabetically.
    Sorted,
}

#[derive(Clone, Copy)]
pub struct Key {
    pub name: &'static str,
    pub kind: Kind,
    pub print_rule: PrintRule,
    pub is_required: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum PrintRule {
    /// The key is printed unless its value is empty, zero or false.
    IfNonEmpty,
    /// The key is printed unless its value is missing or null.
    IfSet,
    /// The key is always printed in JSON. In YAML, it is treated like `IfNonEmpty`.
    AlwaysInJson,
    Never,
}

pub const fn key(name: &'static str, kind: Kind) -> Key {
    Key { name, kind, print_rule: PrintRule::IfNonEmpty, is_required: false }
}

impl Key {
    pub const fn print_rule(self, print_rule: PrintRule) -> Self {
        Self { print_rule, ..self }
    }

    pub const fn print_if_set(self) -> Self {
        self.print_rule(PrintRule::IfSet)
    }

    pub const fn required(self) -> Self {
        Self { is_required: true, ..self }
    }
}

pub fn find(keys: &'static [Key], name: &str) -> Option<&'static Key> {
    keys.iter().find(|key| key.name == name)
}

/// Whether `name` is an extension key, whose value Compose does not validate.
pub fn is_extension(name: &str) -> bool {
    name.starts_with("x-")
}
