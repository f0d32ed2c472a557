//! Accepts the spellings that Compose's flag parser allows, and sets the flag defaults of exact mode.

use std::ffi::OsString;

use clap::{Arg, Command};

use crate::cli::compose_mode::ComposeMode;

/// The top-level commands that are Compose commands.
const COMPOSE_COMMANDS: [&str; 3] = ["compose", "up", "down"];

pub fn adapt_definition(root: Command, mode: ComposeMode) -> Command {
    root.mut_subcommands(|it| if COMPOSE_COMMANDS.contains(&it.get_name()) { adapt(it, mode) } else { it })
}

fn adapt(command: Command, mode: ComposeMode) -> Command {
    let removes_orphans =
        std::env::var("COMPOSE_REMOVE_ORPHANS").is_ok_and(|it| go_boolean(&it) == Some(true));
    // In native mode, `run` ignores `--remove-orphans`.
    let is_exact_run = mode.keeps_orphans && command.get_name() == "run";
    let set_default = |argument: Arg| match argument.get_id().as_str() {
        "_ignored" if is_exact_run => argument.alias(None).aliases(["quiet-build", "quiet"]),
        "remove_orphans" if is_exact_run => {
            argument.long("remove-orphans").default_value(removes_orphans.to_string())
        }
        "remove_orphans" if mode.keeps_orphans => argument.default_value(removes_orphans.to_string()),
        _ => argument,
    };
    // Scripts that collect flags in variables repeat some.
    command.args_override_self(true).mut_args(set_default).mut_subcommands(|it| adapt(it, mode))
}

fn go_boolean(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "True" | "TRUE" => Some(true),
        "0" | "f" | "F" | "false" | "False" | "FALSE" => Some(false),
        _ => None,
    }
}

/// Rewrites `--flag=true` and `--flag=false` for the flags that take no value. A container's command is left as it is.
pub fn expand_booleans(root: &Command, arguments: Vec<OsString>) -> Vec<OsString> {
    let (mut words, mut command) = (arguments.into_iter(), root);
    let mut expanded: Vec<OsString> = words.next().into_iter().collect();
    while let Some(word) = words.next() {
        let text = word.to_str().unwrap_or_default();
        let (name, value) = text.split_once('=').map_or((text, None), |(name, value)| (name, Some(value)));
        let flag = find_flag(command, name).or_else(|| find_flag(root, name));
        match (flag.map(takes_value), value.map(go_boolean)) {
            (Some(false), Some(Some(is_set))) => {
                expanded.extend(is_set.then(|| name.into()));
                continue;
            }
            (Some(true), None) if flag.is_some_and(|it| !it.is_require_equals_set()) => {
                expanded.extend([word].into_iter().chain(words.next()));
                continue;
            }
            _ => {}
        }
        let subcommand = command.find_subcommand(text);
        let is_last = match subcommand {
            Some(_) => std::ptr::eq(command, root) && !COMPOSE_COMMANDS.contains(&text),
            None => {
                text == "--"
                    || !text.starts_with('-') && command.get_arguments().any(Arg::is_trailing_var_arg_set)
            }
        };
        command = subcommand.unwrap_or(command);
        expanded.push(word);
        if is_last {
            break;
        }
    }
    expanded.extend(words);
    expanded
}

fn takes_value(flag: &Arg) -> bool {
    flag.get_action().takes_values()
}

fn find_flag<'a>(command: &'a Command, word: &str) -> Option<&'a Arg> {
    command.get_arguments().find(|it| {
        let longs = it.get_long().into_iter().chain(it.get_all_aliases().unwrap_or_default());
        let mut names =
            longs.map(|name| format!("--{name}")).chain(it.get_short().map(|name| format!("-{name}")));
        names.any(|name| name == word)
    })
}

#[cfg(test)]
mod tests {
    use crate::cli::Cli;
    use crate::cli::compose_mode::ComposeMode;

    fn parsed(line: &str, mode: ComposeMode) -> String {
        let words = format!("swarmctl {line}");
        format!("{:?}", Cli::read_in_mode(words.split(' ').map(Into::into), mode).unwrap().command)
    }

    #[test]
    fn flags_may_repeat_and_have_boolean_values() {
        for (spelling, plain) in [
            ("compose up -d -d --build=true --no-deps=false", "compose up -d --build"),
            ("compose -p up down -v=1", "compose -p up down -v"),
            ("compose run --rm=true -T=true web", "compose run --rm -T web"),
            ("compose logs --follow=false --tail 1 --tail 2", "compose logs --tail 2"),
        ] {
            assert_eq!(parsed(spelling, ComposeMode::default()), parsed(plain, ComposeMode::default()));
        }
        for line in
            ["compose run -u a web tool --rm=false", "compose exec web tool -T=true", "run a b --rm=true"]
        {
            assert!(
                parsed(line, ComposeMode::default()).contains(line.rsplit(' ').next().unwrap()),
                "{line}"
            );
        }
    }

    #[test]
    fn only_native_up_removes_orphans_by_default() {
        let removes = |line, mode| parsed(line, mode).contains("remove_orphans: true");
        assert!(removes("compose up", ComposeMode::default()) && removes("stack deploy", ComposeMode::EXACT));
        assert!(
            !removes("compose up", ComposeMode::EXACT) && !removes("compose create", ComposeMode::default())
        );
        assert!(removes("compose up --remove-orphans", ComposeMode::EXACT));
        let run = "compose run --remove-orphans web";
        assert!(removes(run, ComposeMode::EXACT) && !removes(run, ComposeMode::default()));
    }
}
