//! The first screen of `--help`, which groups the commands by task.

use std::fmt::Write;

const GROUPS: [(&str, &[&str]); 6] = [
    ("Common", &["up", "down", "adopt", "status", "logs", "exec", "ps", "compose", "ui"]),
    ("Diagnostic", &["explain", "events", "top", "stats", "capacity", "inspect"]),
    ("Container", &["run", "start", "stop", "restart", "kill", "attach", "cp", "port-forward"]),
    ("Image", &["build", "images", "pull", "login", "logout", "image", "builder", "registry"]),
    (
        "Management",
        &["stack", "service", "task", "container", "volume", "network", "route", "secret", "config"],
    ),
    ("Cluster", &["cluster", "node", "context", "token", "system"]),
];

/// A command that no group lists comes last.
pub fn grouped(root: clap::Command) -> clap::Command {
    let names = root.get_subcommands().filter(|it| !it.is_hide_set()).map(clap::Command::get_name);
    let others: Vec<&str> = names.filter(|name| GROUPS.iter().all(|(_, it)| !it.contains(name))).collect();
    let (header, literal) = (root.get_styles().get_header(), root.get_styles().get_literal());
    let mut text = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (title, names) in GROUPS.into_iter().chain([("Other", &others[..])]) {
        let _ = writeln!(text, "\n{header}{title} Commands:{header:#}");
        for command in names.iter().filter_map(|name| root.find_subcommand(name)) {
            let about = command.get_about().cloned().unwrap_or_default();
            let _ = writeln!(text, "  {literal}{:<13}{literal:#} {about}", command.get_name());
        }
    }
    let _ = write!(text, "\n{header}Options:{header:#}\n{{options}}");
    root.help_template(text)
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_help_lists_every_command_once() {
        let root = crate::cli::Cli::definition();
        let help = root.clone().render_help().to_string();
        for name in root
            .get_subcommands()
            .map(clap::Command::get_name)
            .chain(super::GROUPS.iter().flat_map(|it| it.1).copied())
        {
            assert_eq!(help.matches(&format!("\n  {name} ")).count(), 1, "{name} in {help}");
        }
    }
}
