//! Renders a command line with Copy and Run buttons. Run executes exactly the displayed text.

use maud::{Html, html};
use swarm_model::shell_quote;

use super::{AccessLevel, RenderContext};
use crate::text::is_printable;

/// Renders a command with a Copy button and, if it can run here, a Run button. `prefix` is e.g. "or" or "on ams-09".
pub fn runnable_command(ctx: &RenderContext<'_>, prefix: &str, line: &str) -> Html {
    let can_run = ctx.access_level == AccessLevel::RunCommands
        && line.starts_with("swarmctl ")
        && !line.contains(" && ")
        && is_printable(line);
    command_form(prefix, line, can_run.then_some(line))
}

/// Renders a command with only a Copy button, for commands that need a terminal, a file or another host.
pub fn copyable_command(prefix: &str, line: &str) -> Html {
    command_form(prefix, line, None)
}

/// Builds `swarmctl COMMAND OPTIONS NAME`, without the options whose value is empty. Values and the name are untrusted:
/// each stays one argument, and is never parsed as a flag.
pub fn command_line(command: &str, options: &[(&str, String)], name: &str) -> String {
    let mut words = vec![format!("swarmctl {command}")];
    for (flag, value) in options.iter().filter(|(_, value)| !value.is_empty()) {
        let separator = if value.starts_with('-') { '=' } else { ' ' };
        words.push(format!("{flag}{separator}{}", shell_quote(value)));
    }
    words.extend(name.starts_with('-').then(|| "--".to_owned()));
    words.push(shell_quote(name));
    words.join(" ")
}

fn command_form(before: &str, line: &str, run: Option<&str>) -> Html {
    html! {
        form.cmd method="post" action="/run" {
            @if !before.is_empty() { small { (before) } }
            code { (group_options(line)) }
            button type="button" name="copy" { "Copy" }
            @if let Some(line) = run { button name="run" value=(line) { "Run" } }
        }
    }
}

/// Groups each option with its value, so that line wrapping does not separate them.
fn group_options(line: &str) -> Html {
    let words: Vec<&str> = line.split(' ').collect();
    let mut groups: Vec<String> = Vec::new();
    let mut at = 0;
    while at < words.len() {
        let is_pair = words[at].starts_with('-') && at + 2 < words.len() && !words[at + 1].starts_with('-');
        let end = if is_pair { at + 2 } else { at + 1 };
        groups.push(words[at..end].join(" "));
        at = end;
    }
    html! {
        @for (at, group) in groups.iter().enumerate() {
            @if at > 0 { " " }
            @if group.contains(' ') { span { (group) } } @else { (group) }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_text_stays_one_argument_and_is_not_a_flag() {
        let pieces = ["a", "-", " ", "'", "\"", "\\", "$(id)", "#", "\n", "=", "ä", "&&"];
        for text in pieces.iter().flat_map(|first| pieces.map(|second| format!("{first}{second}"))) {
            let words = shlex::split(&command_line("x", &[("--to", text.clone())], &text)).unwrap();
            let joined = format!("--to={text}");
            let expected: [&str; 3] =
                if text.starts_with('-') { [&joined, "--", &text] } else { ["--to", &text, &text] };
            assert_eq!(words[2..], expected);
        }
    }

    #[test]
    fn grouping_options_preserves_the_text() {
        assert_eq!(
            group_options("swarmctl service update --limit-memory 3G -d web").into_string(),
            "swarmctl service update <span>--limit-memory 3G</span> -d web"
        );
        assert_eq!(group_options("a  '<b>'").into_string(), "a  '&lt;b&gt;'");
    }
}
