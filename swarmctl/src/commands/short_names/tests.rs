//! Checks that every argument that names a service or a task accepts short names, or is listed with a reason.

use std::collections::BTreeSet;

use clap::{Arg, CommandFactory};
use swarm_interface::command_line::commands;

use super::name_arguments;
use crate::cli::Cli;

/// In these command lines, every `web` is expanded.
const EXPANDED: &[&str] = &[
    "attach web",
    "build --deploy web .",
    "container ls -f service=web",
    "cp web:/a web:/b",
    "events --filter service=web",
    "exec web true",
    "explain service web",
    "explain task web.2",
    "image build --deploy web .",
    "kill web",
    "logs web",
    "node ps -f service=web",
    "port-forward web 80",
    "ps -f service=web",
    "restart web",
    "route ls -f service=web",
    "run --depends-on web=healthy --network service:web image",
    "service create --depends-on web --network service:web --network other image",
    "service inspect web",
    "service logs web",
    "service promote web",
    "service wake web",
    "service ps -f service=web -f name=other web",
    "service rollback web",
    "service scale web=2",
    "service update --depends-on-add web --depends-on-rm web --network-add service:web web",
    "stack ps -f service=web",
    "start web",
    "stats web",
    "stop web",
    "task inspect web.1",
    "task ls -f service=web",
    "top web",
    "volume backup --pre-backup true --in web data",
];
/// These commands destroy something, so they require the full name.
const DESTRUCTIVE: &[&str] = &["service rm web", "service relocate web", "task kill web"];
/// These commands also take other objects, whose full names take precedence. They call `expand_names` themselves.
const ANY_OBJECT: &[&str] = &["capacity web", "explain web", "inspect web"];
/// These commands read the Compose file and take the names in it.
const PROJECT_COMMANDS: &[&str] =
    &["compose", "up", "down", "stack deploy", "stack plan", "stack config", "route from-traefik"];

fn names_service_or_task(argument: &Arg) -> bool {
    let mut texts: Vec<String> =
        argument.get_value_names().into_iter().flatten().map(ToString::to_string).collect();
    if argument.is_positional() {
        texts.push(argument.get_id().to_string());
        texts.extend(argument.get_help().map(ToString::to_string));
    }
    let text = texts.join(" ").to_lowercase();
    let mut words = text.split(|c: char| !c.is_alphanumeric() && c != '_');
    argument.get_action().takes_values()
        && words.any(|word| ["service", "services", "task", "tasks"].contains(&word))
}

/// Returns the arguments of the command line that contain `web`, each as `swarmctl COMMAND ID`.
fn arguments_with_name(line: &str) -> Vec<String> {
    let root = Cli::command().get_matches_from(format!("swarmctl {line}").split(' '));
    let (mut path, mut matches) = ("swarmctl".to_owned(), &root);
    while let Some((name, below)) = matches.subcommand() {
        (path, matches) = (format!("{path} {name}"), below);
    }
    let has_name = |id: &&clap::Id| {
        let mut values = matches.try_get_raw(id.as_str()).ok().flatten().into_iter().flatten();
        values.any(|value| value.to_string_lossy().contains("web"))
    };
    matches.ids().filter(has_name).map(|id| format!("{path} {id}")).collect()
}

#[test]
fn every_argument_that_names_a_service_or_task_is_classified() {
    let lines = [EXPANDED, DESTRUCTIVE, ANY_OBJECT].concat();
    let classified: BTreeSet<String> = lines.into_iter().flat_map(arguments_with_name).collect();
    let (root, mut found) = (Cli::command(), BTreeSet::new());
    for (path, command) in commands(&root) {
        if !PROJECT_COMMANDS.iter().any(|name| format!("{path} ").starts_with(&format!("swarmctl {name} "))) {
            let arguments = command.get_arguments().filter(|argument| names_service_or_task(argument));
            found.extend(arguments.map(|argument| format!("{path} {}", argument.get_id())));
        }
    }
    assert!(
        found.contains("swarmctl service rm services") && found.contains("swarmctl build deploy"),
        "{found:?}"
    );
    let missing: Vec<_> = found.difference(&classified).collect();
    assert!(
        missing.is_empty(),
        "add {missing:?} to name_arguments and EXPANDED, or to another list of this file"
    );
}

#[test]
fn short_names_are_expanded_except_in_destructive_commands() {
    let expanded = |line: &str| {
        let cli = Cli::read(format!("swarmctl {line}").split(' ').map(Into::into)).unwrap();
        let mut command = cli.command.canonical();
        let arguments = name_arguments(&mut command);
        let is_name = |argument: &super::NameArgument<'_>| {
            super::candidate_services(argument.name()).any(|it| it == "web")
        };
        assert!(arguments.iter().all(is_name), "{line}");
        arguments.len()
    };
    for line in EXPANDED {
        assert_eq!(expanded(line), line.matches("web").count(), "{line}");
    }
    for line in DESTRUCTIVE {
        assert_eq!(expanded(line), 0, "{line}");
    }
}
