//! Loads Compose files into the model that `docker compose config` prints.
//!
//! One table (`keys.rs`) describes each key and drives reading, validation, merging and printing. This crate does no
//! I/O: the caller supplies files and variables. Files are untrusted, so the cost of loading is limited.

#![forbid(unsafe_code)]

mod error;
mod project;
mod yaml_node;

// Reading and parsing files.
mod dotenv;
mod interpolate;
pub mod key_text;
mod load;
pub mod raw_env_file;
mod scalar;
pub mod text_file;
mod yaml;

// The schema and the syntax of values.
mod keys;
pub mod load_policy_syntax;
mod misplaced_options;
pub mod route_syntax;
mod shell_words;
mod value_kind;

// Defaults and checks that need the whole application.
mod contradictions;
mod environment;
mod implied_defaults;
mod preview;
mod references;
mod run_mounts;
mod selection;

mod budget;
mod hash;
mod paths;

pub mod cluster;
pub mod traefik;

use swarm_model::units;

pub use budget::MAX_FILE_BYTES;
pub use dotenv::parse as parse_env_file;
pub use error::Error;
pub use interpolate::{VariableUse, Variables};
pub use preview::{Preview, PreviewOptions};
pub use project::{LoadOptions, Project, hashed_settings, open};
pub use run_mounts::{RunMount, RunMounts, RunSource};
pub use value_kind::{OutputFormat, SkippedSteps};
pub use yaml_node::{Map, MergeMode, Node, SourcePosition, Value};

/// File access for the loader. Paths are absolute, except for `-`, which means stdin.
pub trait Files {
    /// Returns the whole file, as [`text_file::read`] decodes it. Fails if it exceeds [`MAX_FILE_BYTES`].
    fn read(&self, path: &str) -> std::io::Result<String>;

    fn resolve_symlinks(&self, path: &str) -> String {
        path.to_owned()
    }
}
