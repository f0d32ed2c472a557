//! Facts about a command line, read from its clap definition.
//!
//! Names, defaults and environment variables are compared as text. Value syntax, required arguments and conflicts are
//! covered by `accepts:` facts, which are whole command lines that the current parser must still accept.

mod examples;

use clap::error::ErrorKind;
use clap::{Arg, ArgAction, Command};

use crate::snapshot::contains;
use crate::{Error, Facts, check_with};

const ACCEPTS: &str = "accepts: ";

/// Checks `root` against the part of the snapshot that is named after it. Fails if one of its command lines no longer works.
pub fn check(mut root: Command) -> Result<(), Error> {
    root.build();
    // Checked in every run, so that a release can always be recorded.
    let mut without_sample = Vec::new();
    for (path, command) in commands(&root) {
        let arguments =
            visible_arguments(&root, command).into_iter().filter(|arg| !examples::has_sample_value(arg));
        without_sample.extend(arguments.map(|arg| format!("{path} {arg}")));
    }
    assert!(without_sample.is_empty(), "add valid values to SPECIAL_VALUES for {without_sample:#?}");
    let (names, mut parser) = (name_facts(&root, own_arguments), root.clone());
    check_with(root.get_name(), || record(&root), |fact| verify(&mut parser, &names, fact))
}

/// Lists `root` and all its subcommands with their paths, e.g. `swarmctl service ls`.
pub fn commands(root: &Command) -> Vec<(String, &Command)> {
    let name = root.get_name();
    let below = root.get_subcommands().filter(|command| command.get_name() != "help").flat_map(commands);
    let below = below.map(|(path, command)| (format!("{name} {path}"), command));
    std::iter::once((name.to_owned(), root)).chain(below).collect()
}

fn record(root: &Command) -> Facts {
    let (mut facts, mut parser) = (name_facts(root, visible_arguments), root.clone());
    for (path, command) in commands(root) {
        let lines = examples::generate(&mut parser, &path, &visible_arguments(root, command));
        facts.extend(lines.iter().map(|line| format!("{ACCEPTS}{line}")));
    }
    facts
}

fn verify(parser: &mut Command, names: &Facts, fact: &str) -> Result<(), String> {
    let Some(line) = fact.strip_prefix(ACCEPTS) else { return contains(names, fact) };
    parse(parser, line).map_err(|error| {
        let text = error.to_string();
        text.lines().take_while(|line| !line.is_empty()).map(str::trim).collect::<Vec<_>>().join(" ")
    })
}

fn parse(parser: &mut Command, line: &str) -> Result<(), clap::Error> {
    match parser.try_get_matches_from_mut(shlex::split(line).expect("balanced quotes")) {
        Err(error) if !matches!(error.kind(), ErrorKind::DisplayHelp | ErrorKind::DisplayVersion) => {
            Err(error)
        }
        Ok(_) | Err(_) => Ok(()),
    }
}

/// The arguments of `command`, without those that every subcommand inherits from `root`.
fn own_arguments<'a>(root: &Command, command: &'a Command) -> Vec<&'a Arg> {
    let is_inherited =
        |arg: &Arg| arg.is_global_set() || matches!(arg.get_action(), ArgAction::Help | ArgAction::Version);
    command.get_arguments().filter(|arg| std::ptr::eq(root, command) || !is_inherited(arg)).collect()
}

fn visible_arguments<'a>(root: &Command, command: &'a Command) -> Vec<&'a Arg> {
    own_arguments(root, command).into_iter().filter(|arg| !arg.is_hide_set()).collect()
}

fn name_facts(root: &Command, arguments: for<'a> fn(&Command, &'a Command) -> Vec<&'a Arg>) -> Facts {
    let mut facts = Facts::new();
    for (path, command) in commands(root) {
        facts.insert(format!("{path}: command"));
        facts.extend(command.get_all_aliases().map(|alias| format!("{path}: alias {alias}")));
        for arg in arguments(root, command) {
            let name = match (arg.get_long(), arg.get_short(), arg.get_index()) {
                (Some(long), ..) => format!("--{long}"),
                (None, Some(short), _) => format!("-{short}"),
                (None, None, index) => format!("<{}>", index.expect("a positional argument has an index")),
            };
            facts.extend(properties(arg).iter().map(|property| format!("{path} {name}: {property}")));
        }
    }
    facts
}

fn properties(arg: &Arg) -> Vec<String> {
    let count = arg.get_num_args().expect("the command is built");
    let capabilities = [
        (count.min_values() == 0, "needs no value"),
        (count.takes_values(), "takes a value"),
        (count.max_values() > 1, "takes several values"),
        (matches!(arg.get_action(), ArgAction::Append | ArgAction::Count), "repeats"),
        (arg.is_global_set(), "global"),
        (arg.is_allow_hyphen_values_set(), "allows a leading hyphen"),
        (arg.is_trailing_var_arg_set(), "takes the rest of the line"),
    ];
    let mut properties: Vec<_> = capabilities.iter().filter(|it| it.0).map(|it| it.1.to_owned()).collect();
    let shorts = arg.get_short().into_iter().chain(arg.get_all_short_aliases().unwrap_or_default());
    properties.extend(shorts.map(|short| format!("short -{short}")));
    properties.extend(arg.get_all_aliases().unwrap_or_default().iter().map(|it| format!("alias --{it}")));
    properties.extend(arg.get_env().map(|name| format!("variable {}", name.display())));
    properties.extend(arg.get_value_delimiter().map(|delimiter| format!("delimiter {delimiter}")));
    if count.min_values() > 0 {
        let defaults = arg.get_default_values().iter().filter(|value| !value.is_empty());
        properties.extend(defaults.map(|value| format!("default {}", value.display())));
    }
    properties
}

#[cfg(test)]
mod tests {
    use super::*;

    fn program(change: fn(Command) -> Command) -> Command {
        let create = Command::new("create").alias("new").args([
            Arg::new("force").long("force").short('f').action(ArgAction::SetTrue),
            Arg::new("hidden").long("hidden").hide(true).action(ArgAction::SetTrue),
            Arg::new("mode").long("mode").value_parser(["a", "b"]).env("INTERFACE_TEST_MODE"),
            Arg::new("port").long("port").value_parser(clap::value_parser!(u16)).action(ArgAction::Append),
            Arg::new("name").required(true),
            Arg::new("more"),
        ]);
        let mut root = Command::new("tool").subcommand(change(create));
        root.build();
        root
    }

    fn broken(change: fn(Command) -> Command) -> Vec<String> {
        let mut current = program(change);
        let names = name_facts(&current, own_arguments);
        record(&program(|it| it)).into_iter().filter(|it| verify(&mut current, &names, it).is_err()).collect()
    }

    #[test]
    fn additions_relaxations_and_new_help_pass() {
        let passes = |change| assert_eq!(broken(change), [""; 0]);
        passes(|it| it.arg(Arg::new("new").long("new")).subcommand(Command::new("new")));
        passes(|it| it.mut_arg("mode", |arg| arg.value_parser(["a", "b", "c"])));
        passes(|it| it.mut_arg("mode", |arg| arg.help("Other help").value_name("OTHER")));
        passes(|it| it.mut_args(|arg| arg.required(false)));
        passes(|it| it.mut_arg("force", |arg| arg.hide(true)));
        passes(|it| it.mut_arg("hidden", |arg| arg.long("renamed")));
    }

    #[test]
    fn removals_and_new_restrictions_fail() {
        let fails = |expect: &str, change| {
            let broken = broken(change);
            assert!(broken.iter().any(|fact| fact.ends_with(expect)), "{expect}: {broken:#?}");
        };
        fails("create: command", |it| it.name("make"));
        fails("create: alias new", |it| it.alias(None));
        fails("--force: needs no value", |it| it.mut_arg("force", |arg| arg.long("yes")));
        fails("--force: short -f", |it| it.mut_arg("force", |arg| arg.short(None)));
        fails("--port: repeats", |it| it.mut_arg("port", |arg| arg.action(ArgAction::Set)));
        fails("variable INTERFACE_TEST_MODE", |it| it.mut_arg("mode", |arg| arg.env(None)));
        fails("create --mode b x", |it| it.mut_arg("mode", |arg| arg.value_parser(["a"])));
        fails("--port 1024 x", |it| it.mut_arg("port", |arg| arg.value_parser(clap::value_parser!(u8))));
        fails("tool create x", |it| it.arg(Arg::new("new").long("new").required(true)));
        fails("tool create x", |it| it.mut_arg("more", |arg| arg.required(true)));
        fails("create --force x", |it| it.mut_arg("force", |arg| arg.requires("mode")));
        fails("--port 1 x x", |it| it.mut_arg("force", |arg| arg.conflicts_with("port")));
    }
}
