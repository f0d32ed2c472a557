//! Compares the commands and flags with the snapshot in `tests/interface`.

use std::collections::BTreeSet;

use clap::CommandFactory;
use swarm_interface::{Error, command_line, json};

use crate::cli::Cli;

#[test]
fn command_line_is_compatible_with_releases() -> Result<(), Error> {
    command_line::check(Cli::definition())
}

#[test]
fn every_command_with_json_output_is_tested() {
    let root = Cli::command();
    let tested: BTreeSet<_> = json::COMMANDS.iter().map(|(path, _)| format!("swarmctl {path}")).collect();
    let mut untested = command_line::commands(&root);
    untested.retain(|(path, command)| {
        command.get_arguments().any(|arg| arg.get_long() == Some("format")) && !tested.contains(path)
    });
    let untested: Vec<_> = untested.iter().map(|(path, _)| path).collect();
    assert!(untested.is_empty(), "add {untested:?} to COMMANDS in tests/interface/src/json.rs");
}
