//! Reads the help of Docker's own programs, and checks that each command and flag is accepted or explained.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use clap::{Arg, ArgAction, Command};
use swarm_test_support::{Missing, run_bounded, skip};

use super::{UNSUPPORTED, covers, explain, find};
use crate::cli::Cli;

/// The parts of one `--help` page.
#[derive(Debug, Default, PartialEq)]
struct HelpPage {
    subcommands: Vec<String>,
    /// The names of the command itself.
    aliases: Vec<String>,
    /// Each spelling of a flag, and whether the flag takes a value.
    flags: Vec<(String, bool)>,
}

impl HelpPage {
    fn parse(text: &str) -> Self {
        let (mut page, mut section) = (Self::default(), "");
        for line in text.lines().filter(|line| !line.is_empty()) {
            let entry = line.trim_start();
            // Continued descriptions are indented further than any name.
            match line.len() - entry.len() {
                0 => section = line,
                2 if section.ends_with("Commands:") => {
                    page.subcommands.extend(entry.split(' ').next().map(str::to_owned))
                }
                2 if section == "Aliases:" => {
                    page.aliases
                        .extend(entry.split(", ").filter_map(|it| it.rsplit(' ').next()).map(str::to_owned));
                }
                2 | 6 if section.ends_with("Options:") => {
                    let words =
                        entry.split("  ").next().unwrap().split([',', ' ']).filter(|it| !it.is_empty());
                    let (names, value): (Vec<_>, Vec<_>) = words.partition(|word| word.starts_with('-'));
                    // The help repeats a quoted phrase of the description where the type of a value would be.
                    page.flags.extend(names.into_iter().map(|name| (name.to_owned(), value.len() == 1)));
                }
                _ => {}
            }
        }
        page
    }
}

/// Compares a program's commands with those of `swarmctl`.
struct Comparison {
    program: PathBuf,
    /// The number of leading words of a `swarmctl` command path that the program's own name replaces.
    implied_words: usize,
    /// The command paths and names that the program has and `swarmctl` lacks.
    missing: BTreeSet<(String, String)>,
    problems: Vec<String>,
    checked_flags: usize,
}

impl Comparison {
    fn help(&self, path: &str) -> HelpPage {
        let home = tempfile::tempdir().unwrap();
        let mut command = std::process::Command::new(&self.program);
        command
            .args(path.split(' ').skip(self.implied_words))
            .arg("--help")
            .env_clear()
            .env("HOME", home.path());
        // Docker hides the flags that the daemon lacks, so no daemon may be reachable.
        command.env("DOCKER_HOST", format!("unix://{}/missing.sock", home.path().display()));
        let output = run_bounded(&mut command).unwrap();
        assert!(output.status.success(), "{path}: {output:?}");
        HelpPage::parse(&String::from_utf8(output.stdout).unwrap())
    }

    fn walk(&mut self, parent: &Command, parent_path: &str, name: &str) {
        let Some(ours) = parent.find_subcommand(name) else {
            self.missing.insert((parent_path.to_owned(), name.to_owned()));
            return;
        };
        let path = format!("{parent_path} {name}").trim_start().to_owned();
        let page = self.help(&path);
        let aliases = page.aliases.into_iter().filter(|alias| parent.find_subcommand(alias).is_none());
        self.missing.extend(aliases.map(|alias| (parent_path.to_owned(), alias)));
        for (flag, takes_value) in page.flags {
            self.checked_flags += 1;
            match ours.get_arguments().find(|argument| has_spelling(argument, &flag)) {
                None => drop(self.missing.insert((path.clone(), flag))),
                Some(argument) if consumes_next_word(argument) == takes_value => {}
                Some(_) if takes_value => self.problems.push(format!("{path} {flag} must take a value")),
                Some(_) => self.problems.push(format!("{path} {flag} must not take a value")),
            }
        }
        page.subcommands.iter().for_each(|name| self.walk(ours, &path, name));
    }
}

fn has_spelling(argument: &Arg, flag: &str) -> bool {
    let longs = argument.get_long().into_iter().chain(argument.get_all_aliases().unwrap_or_default());
    let shorts = argument.get_short().into_iter().chain(argument.get_all_short_aliases().unwrap_or_default());
    // `-V` prints the version unless a command defines it.
    let shorts = shorts.filter(|_| !matches!(argument.get_action(), ArgAction::Version));
    longs.map(|it| format!("--{it}")).chain(shorts.map(|it| format!("-{it}"))).any(|it| it == flag)
}

fn consumes_next_word(argument: &Arg) -> bool {
    argument.get_action().takes_values() && !argument.is_require_equals_set()
}

fn find_program(variable: &str, installed: &str) -> Option<PathBuf> {
    let installed = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/tools").join(installed);
    let found = std::env::var_os(variable).map(PathBuf::from).or(installed.is_file().then_some(installed));
    if found.is_none() {
        skip(
            Missing::Program,
            &format!("the program was not found; tools/test installs it, or set {variable}"),
        );
    }
    found
}

/// Checks the commands below `roots`, and the rows of [`UNSUPPORTED`] for them.
fn check(program: PathBuf, implied_words: usize, roots: &[&str]) {
    let mut definition = Cli::definition();
    definition.build();
    let mut comparison = Comparison {
        program,
        implied_words,
        missing: BTreeSet::new(),
        problems: Vec::new(),
        checked_flags: 0,
    };
    roots.iter().for_each(|root| comparison.walk(&definition, "", root));
    let Comparison { missing, mut problems, checked_flags, .. } = comparison;
    assert!(
        checked_flags > 100,
        "only {checked_flags} flags were found; has the layout of the help changed?"
    );
    let unexplained = missing.iter().filter(|(path, name)| find(path, name).is_none());
    problems.extend(
        unexplained.map(|(path, name)| format!("{path} {name}: implement it, or add it to UNSUPPORTED")),
    );
    for (pattern, names, ..) in
        UNSUPPORTED.iter().filter(|row| roots.contains(&row.0.split(' ').next().unwrap()))
    {
        let is_needed = |name: &str| missing.iter().any(|(path, it)| covers(pattern, path) && it == name);
        let stale = names.split(' ').filter(|name| !is_needed(name));
        problems.extend(
            stale.map(|name| format!("{pattern} {name}: swarmctl has it or Docker lacks it; remove the row")),
        );
    }
    assert!(problems.is_empty(), "{} problems:\n{}", problems.len(), problems.join("\n"));
}

#[test]
fn every_flag_of_dockers_swarm_commands_is_accepted_or_explained() {
    let Some(program) = find_program("DOCKER_CLI", "docker-cli/bin/docker") else { return };
    check(program, 0, &["service", "stack", "node", "secret", "config"]);
}

#[test]
fn every_command_and_flag_of_compose_is_accepted_or_explained() {
    let Some(program) = find_program("DOCKER_COMPOSE", "compose/bin/docker-compose") else { return };
    check(program, 1, &["compose"]);
}

fn explanation(line: &str) -> Option<String> {
    let arguments = || format!("swarmctl {line}").split(' ').map(Into::into).collect::<Vec<_>>();
    explain(&Cli::read(arguments()).err()?, arguments()).map(|failure| failure.to_string())
}

#[test]
fn every_row_is_printed_for_its_command() {
    for (pattern, names, reason, next) in UNSUPPORTED {
        for name in names.split(' ') {
            let path = pattern.replace('*', "ps");
            let expected = format!("error: {path} {name} is not supported: {reason}\n  next: {next}");
            assert_eq!(explanation(&format!("--context a {path} {name} x")), Some(expected));
        }
    }
}

#[test]
fn a_row_applies_only_to_its_command_and_the_aliases_of_that_command() {
    assert!(explanation("build -t a --cache-from=b .").is_some());
    assert!(explanation("stack config --lock-image-digests").is_some());
    assert_eq!(explanation("network create --credential-spec a"), None);
}
