//! What a Dockerfile asks for: from its text to the steps that make the image, and what the image says about itself.
//!
//! No file is read here, no container started and no clock asked: whoever builds does what [`plan`] says, step after step.

#![forbid(unsafe_code)]

mod plan;
mod step;

// What the text says.
mod flags;
mod healthcheck;
mod instruction;
mod parse;
mod shell_words;
mod stages;

// What its names and variables stand for.
mod expand;
mod global_arguments;
mod needed_stages;
mod platform;
mod substitute;

// What each instruction does.
mod builder;
mod config;
mod copy;
mod expose;
mod mount;
mod run;
mod stage_state;
mod stop_signal;

mod cache_key;

// Patterns of paths.
mod glob;
mod ignore;
mod path;
mod path_pattern;

mod budget;
mod suggest;

#[cfg(test)]
mod tests;

pub use cache_key::key;
pub use copy::{Copy, CopyFrom, InlineFile};
pub use global_arguments::unused;
pub use ignore::Ignore;
pub use mount::{Mount, MountKind, Sharing};
pub use parse::instruction_with;
pub use path_pattern::Pattern;
pub use plan::plan;
pub use run::Run;
pub use step::{Operation, Plan, Source, Step};

use std::collections::{BTreeMap, BTreeSet};

/// What is to be built.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Request {
    pub dockerfile: String,
    /// A stage by its name or number; `None`: the last one.
    pub target: Option<String>,
    /// `--build-arg`
    pub arguments: BTreeMap<String, String>,
    /// `os/architecture[/variant]` of the machine that builds, which is the image's too.
    pub platform: String,
    pub labels: BTreeMap<String, String>,
    /// Further contexts by name, `--build-context`: each is a directory, unless it names an image.
    pub contexts: BTreeMap<String, Context>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Context {
    Directory,
    Image(String),
}

/// Why a Dockerfile cannot be built; for whoever wrote it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}{reason}", if *line == 0 { String::new() } else { format!("line {line}: ") })]
pub struct Error {
    /// From 1; 0 where it is about no line.
    pub line: u32,
    pub reason: String,
}

/// What is to be done, or what has to be known before that can be said.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    /// The configurations of these images, too.
    Needs(BTreeSet<String>),
    Ready(Plan),
}
