//! Turns a Dockerfile into build steps and an image configuration.
//!
//! This crate reads no files or clocks and starts no containers. The caller executes the steps that [`plan`] returns.

#![forbid(unsafe_code)]

mod changes;
mod outline;
mod plan;
mod step;

// Parsing.
mod flags;
mod healthcheck;
mod instruction;
mod parse;
mod shell_words;
mod stages;

mod expand;
mod global_arguments;
mod needed_stages;
mod platform;
mod substitute;

// The effects of instructions.
mod builder;
mod config;
mod copy;
mod expose;
mod mount;
mod run;
mod stage_state;
mod stop_signal;

mod cache_key;

// Path patterns.
mod ignore;
mod path;
mod path_pattern;

mod budget;
mod suggest;

#[cfg(test)]
mod tests;

pub use cache_key::step_cache_key;
pub use changes::apply_changes;
pub use copy::{Copy, CopyFrom, InlineFile};
pub use global_arguments::unused_build_args;
pub use ignore::Ignore;
pub use mount::{CacheSharing, Mount, MountKind};
pub use outline::{OutlineEntry, outline};
pub use parse::find_line_with;
pub use path_pattern::Pattern;
pub use plan::plan;
pub use run::Run;
pub use step::{Operation, Plan, Source, Step};

use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Request {
    pub dockerfile: String,
    /// The name or number of the stage to build. `None` selects the last stage.
    pub target: Option<String>,
    /// The values of `--build-arg`.
    pub arguments: BTreeMap<String, String>,
    /// The `os/architecture[/variant]` of both the build machine and the image.
    pub platform: String,
    pub labels: BTreeMap<String, String>,
    /// The additional contexts of `--build-context`, by name. Each is a directory or an image.
    pub contexts: BTreeMap<String, NamedContext>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NamedContext {
    Directory,
    Image(String),
}

/// The reason why a Dockerfile cannot be built, addressed to its author.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}{reason}", if *line == 0 { String::new() } else { format!("line {line}: ") })]
pub struct Error {
    /// The 1-based line number, or 0 if the error is not about a specific line.
    pub line: u32,
    pub reason: String,
}

/// The result of planning: the plan, or the images that are needed to complete it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PlanOutcome {
    /// Planning also needs the configurations of these images.
    NeedsImages(BTreeSet<String>),
    Ready(Plan),
}
