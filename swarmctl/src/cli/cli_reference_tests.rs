//! Generates `docs/reference/cli.md` from the command line definition, and checks that the file is up to date.

use clap::{Arg, Command, CommandFactory};
use swarm_interface::command_line::commands;

use crate::cli::Cli;

const INTRODUCTION: &str = "# Command reference

This page lists every `swarmctl` command. `swarmctl help` and `--help` print the same text, with examples.
[Configuration](configuration.md) covers `swarmd`, environment variables and exit codes.

The page is generated from the code by `RENEW=1 cargo test --workspace cli_reference`.
";
/// A command with at least this many rows in common with an earlier command refers to that command.
const MIN_SHARED_ROWS: usize = 8;

/// Escapes help text for a Markdown table. Code spans stay as they are.
fn escape(text: &str) -> String {
    let parts = text.split('`').enumerate().map(|(index, part)| match index % 2 {
        0 => part.replace('<', "\\<").replace('*', "\\*"),
        _ => part.to_owned(),
    });
    parts.collect::<Vec<_>>().join("`").replace('|', "\\|").replace('\n', " ")
}

fn row(argument: &Arg) -> String {
    let names = argument.get_short().map(|short| format!("-{short}")).into_iter();
    let mut form =
        names.chain(argument.get_long().map(|long| format!("--{long}"))).collect::<Vec<_>>().join(", ");
    let mut help = argument.get_help().map(ToString::to_string).unwrap_or_default();
    assert!(argument.is_positional() || !help.is_empty(), "{form} has no help text");
    if argument.get_action().takes_values() {
        let values: Vec<_> =
            argument.get_possible_values().iter().map(|it| it.get_name().to_owned()).collect();
        let name = argument
            .get_value_names()
            .map_or_else(|| argument.get_id().as_str().to_uppercase(), |it| it.join(" "));
        form = format!("{form} {}", if values.is_empty() { name } else { values.join("|") });
        if let [default] = argument.get_default_values()
            && !argument.is_hide_default_value_set()
        {
            help = format!("{help} [default: {}]", default.display());
        }
    }
    format!("| `{}` | {} |\n", form.trim().replace('|', "\\|"), escape(help.trim()))
}

fn rows(command: &Command) -> Vec<String> {
    command.get_arguments().filter(|argument| !argument.is_hide_set()).map(row).collect()
}

fn reference() -> String {
    let root = Cli::command();
    let mut sections = vec![INTRODUCTION.to_owned()];
    let mut earlier: Vec<(String, Vec<String>)> = Vec::new();
    for (path, command) in commands(&root).into_iter().filter(|(_, command)| !command.is_hide_set()) {
        let level = if path.matches(' ').count() < 2 { "##" } else { "###" };
        let about =
            command.get_long_about().or(command.get_about()).map(ToString::to_string).unwrap_or_default();
        let about =
            about.split("\n\n").map(|text| escape(text.trim_end_matches('.')) + ".").collect::<Vec<_>>();
        sections.push(format!("{level} {path}\n\n{}\n", about.join(" ")));
        let mut own = rows(command);
        let has_all = |(_, other): &&(String, Vec<String>)| {
            other.len() >= MIN_SHARED_ROWS && other.iter().all(|row| own.contains(row))
        };
        if let Some((other_path, other)) = earlier.iter().find(has_all) {
            sections
                .push(format!("Takes the arguments of [{other_path}](#{}).\n", other_path.replace(' ', "-")));
            own.retain(|row| !other.contains(row));
        }
        if !own.is_empty() {
            sections.push(format!("| Argument | Description |\n| --- | --- |\n{}", own.concat()));
        }
        earlier.push((path, rows(command)));
    }
    sections.join("\n")
}

#[test]
fn cli_reference_is_up_to_date() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/cli.md");
    if std::env::var_os("RENEW").is_some() {
        std::fs::write(path, reference()).unwrap();
    }
    let is_current = std::fs::read_to_string(path).is_ok_and(|page| page == reference());
    assert!(
        is_current,
        "docs/reference/cli.md is out of date; run RENEW=1 cargo test --workspace cli_reference"
    );
}
