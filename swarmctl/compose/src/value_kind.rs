//! What the value of a key may be. Everything follows from it: how it is read, put together with the same key of other files, and printed.

mod merge;
mod print;
mod read;
mod short_syntax;

pub use print::{Form, Printed};
pub use read::Scope;
pub use short_syntax::*;

use crate::error::Error;
use crate::yaml_node::Node;

#[derive(Clone, Copy)]
pub enum Kind {
    /// Whatever somebody likes.
    Any,
    Text,
    /// A text that says something about itself: what is wrong with it, or nothing.
    Checked(fn(&str) -> Result<(), String>),
    Word(&'static [&'static str]),
    Bool,
    Int {
        least: i64,
        most: i64,
    },
    /// Of a processor, or of tasks.
    Fraction,
    /// In bytes; `512m`.
    Size,
    /// `1m30s`
    Duration,
    /// Of a file; octal.
    Mode,
    /// A text or a number, which is a text from then on.
    Label,
    /// A program with its arguments, or one line of them.
    Command,
    Path(Path),
    /// `KEY=VALUE`, as a mapping or as a list.
    Pairs(Pairs),
    List(&'static Kind, Same),
    /// Names that somebody chose, each with a value of this kind.
    Table(&'static Kind),
    Object(&'static [Key]),
    /// An object whose keys mean what its `driver` makes of them.
    Driven(&'static [Key]),
    /// It may be left empty.
    Optional(&'static Kind),
    /// It replaces what an earlier file says, as a whole.
    Whole(&'static Kind),
    /// There is a short way to write it, which becomes the long one.
    Short(fn(Node, &Scope<'_>) -> Result<Node, Error>, &'static Kind),
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Path {
    Any,
    /// Links are followed.
    Watched,
    /// It may be an address on the internet, or another service.
    Context,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Pairs {
    /// What has no value gets it from where the command is typed.
    Environment,
    /// What has no value keeps none.
    Variables,
    /// What has no value is empty.
    Labels,
    /// As labels, but never a list.
    Options,
}

/// What two equal entries of a list mean.
#[derive(Clone, Copy)]
pub enum Same {
    Allowed,
    Refused,
    /// The later one takes the place of the earlier one. Entries are equal that have this in common.
    Replaced(fn(&Node) -> String),
    /// As that; and entries of earlier files that have no equal go.
    Joined(fn(&Node) -> String),
    /// There is one of each, in alphabetical order.
    Sorted,
}

#[derive(Clone, Copy)]
pub struct Key {
    pub name: &'static str,
    pub kind: Kind,
    pub shown: Shown,
    pub is_needed: bool,
}

/// When a key is printed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Shown {
    /// Unless it is empty, zero or false.
    Filled,
    /// If it is given.
    Given,
    /// As `Filled`, but in JSON always.
    InJson,
    Never,
}

pub const fn key(name: &'static str, kind: Kind) -> Key {
    Key { name, kind, shown: Shown::Filled, is_needed: false }
}

impl Key {
    pub const fn shown(self, shown: Shown) -> Self {
        Self { shown, ..self }
    }

    pub const fn given(self) -> Self {
        self.shown(Shown::Given)
    }

    pub const fn needed(self) -> Self {
        Self { is_needed: true, ..self }
    }
}

pub fn find(keys: &'static [Key], name: &str) -> Option<&'static Key> {
    keys.iter().find(|key| key.name == name)
}

/// Extensions are nobody's business.
pub fn is_extension(name: &str) -> bool {
    name.starts_with("x-")
}
