//! Tells an `exec` that may be a migration from an operator's session. `compose exec` gives both a terminal.

use swarm_proto::v1::ExecCommand;

/// Programs that show a prompt unless they get a script.
const INTERPRETERS: [&str; 10] =
    ["ash", "bash", "dash", "fish", "irb", "node", "python", "python3", "sh", "zsh"];
/// Programs and subcommands that run until the operator ends them.
const VIEWERS: [&str; 15] = [
    "cat",
    "console",
    "dbshell",
    "htop",
    "less",
    "nano",
    "redis-cli",
    "shell",
    "sleep",
    "tail",
    "tinker",
    "top",
    "vi",
    "vim",
    "watch",
];
/// Programs that show a prompt unless they get one of [`SCRIPT_FLAGS`].
const DATABASE_CLIENTS: [&str; 4] = ["mariadb", "mongosh", "mysql", "psql"];
const SCRIPT_FLAGS: [&str; 7] = ["-c", "-e", "-f", "--command", "--eval", "--execute", "--file"];

pub(super) fn may_be_migration(command: &ExecCommand) -> bool {
    command.terminal.is_none() || !is_session(&command.args.iter().map(String::as_str).collect::<Vec<_>>())
}

fn is_session(words: &[&str]) -> bool {
    let Some((path, args)) = words.split_first() else { return true };
    let program = path.rsplit('/').next().unwrap_or(path);
    match args {
        _ if DATABASE_CLIENTS.contains(&program) => {
            !args.iter().any(|it| SCRIPT_FLAGS.iter().any(|flag| it.starts_with(flag)))
        }
        ["-c", script] if INTERPRETERS.contains(&program) && !script.contains([';', '&', '|', '\n']) => {
            is_session(&script.split_whitespace().collect::<Vec<_>>())
        }
        _ => {
            VIEWERS.contains(&program)
                || args.last().is_some_and(|it| VIEWERS.contains(it))
                || INTERPRETERS.contains(&program) && args.iter().all(|it| it.starts_with('-'))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn on_a_terminal_only_prompts_and_viewers_are_no_migration() {
        let check = |line: &str, terminal| {
            may_be_migration(&ExecCommand {
                args: line.split(',').map(str::to_owned).collect(),
                terminal,
                ..Default::default()
            })
        };
        for line in ["/bin/bash,-l", "psql,-U,shop", "tail,-f,log", "sh,-c,sleep 9", "rails,console"] {
            assert!(check(line, None) && !check(line, Some(Default::default())), "{line}");
        }
        for line in ["./migrate", "python,manage.py,migrate", "psql,-f,up.sql", "sh,-c,sleep 9; ./migrate"] {
            assert!(check(line, Some(Default::default())), "{line}");
        }
    }
}
