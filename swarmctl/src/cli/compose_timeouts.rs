//! Translates timeouts that are plain numbers of seconds, as Compose takes them.
//!
//! In `swarmctl`, `--timeout` and its alias `--wait-timeout` limit the wait and take a duration with a unit. In Compose
//! both take a number, and `--timeout` is the stop timeout. Clap cannot distinguish an alias from its option, so the
//! arguments are rewritten before parsing.

use std::ffi::OsString;
use std::time::Duration;

use super::{Command, ComposeCommand, StopArgs, StopTimeout, WaitArgs};

/// The time that a command waits beyond a stop timeout, for the exit and the report of it.
const STOP_MARGIN: Duration = Duration::from_mins(1);

/// Returns the command line with the numbers translated, or `None` if it has none.
pub fn translate(arguments: &[OsString]) -> Option<Vec<OsString>> {
    let mut words = arguments.iter().peekable();
    let mut translated = Vec::new();
    while let Some(word) = words.next() {
        let text = word.to_str().unwrap_or_default();
        let next = words.peek().and_then(|next| next.to_str());
        let joined = text.split_once('=');
        let Some(replacement) = joined.or(next.map(|next| (text, next))).and_then(translate_option) else {
            translated.push(word.clone());
            continue;
        };
        if joined.is_none() {
            words.next();
        }
        translated.extend(replacement.into_iter().map(OsString::from));
    }
    (translated != arguments).then_some(translated)
}

/// Returns the arguments that replace an option and its value, or `None` to keep them.
fn translate_option((option, value): (&str, &str)) -> Option<Vec<String>> {
    match (option, value.parse::<u32>().ok()?) {
        ("--timeout", seconds) => Some(vec![format!("--min-stop-timeout={seconds}")]),
        // `--wait-timeout 0` is Compose's default and sets no limit, so the option is dropped.
        ("--wait-timeout", 0) => Some(Vec::new()),
        ("--wait-timeout", seconds) => Some(vec![format!("--timeout={seconds}s")]),
        _ => None,
    }
}

/// Completes a command that was parsed from translated arguments. Returns `None` for a command that takes no such
/// numbers, in which `--timeout` may belong to a container's command.
pub fn complete(mut command: Command) -> Option<Command> {
    let is_compose = matches!(command, Command::Compose(_));
    let (stop, wait): (&mut StopTimeout, &mut WaitArgs) = match &mut command {
        Command::Compose(args) => match &mut args.command {
            ComposeCommand::Up(args) => (&mut args.stop, &mut args.deploy.wait),
            ComposeCommand::Down(args) => (&mut args.stop, &mut args.wait),
            ComposeCommand::Stop(StopArgs { stop, target }) => (stop, &mut target.wait),
            ComposeCommand::Restart(args) => (&mut args.stop, &mut args.wait),
            ComposeCommand::Start { .. } => return Some(command),
            _ => return None,
        },
        Command::Up(args) => (&mut args.stop, &mut args.deploy.wait),
        Command::Down(args) => (&mut args.stop, &mut args.wait),
        Command::Stop(StopArgs { stop, target }) => (stop, &mut target.wait),
        Command::Restart(args) => (&mut args.stop, &mut args.wait),
        Command::Start(_) => return Some(command),
        _ => return None,
    };
    if is_compose {
        stop.stop_timeout = stop.stop_timeout.or(stop.min_stop_timeout.take());
    } else if let Some(seconds) = stop.min_stop_timeout {
        let stop_time = Duration::from_secs(seconds.into());
        if wait.timeout < stop_time {
            wait.timeout = stop_time + STOP_MARGIN;
        }
    }
    Some(command)
}

#[cfg(test)]
mod tests {
    use crate::cli::Cli;

    fn parsed(line: &str) -> String {
        format!("{:?}", Cli::read(format!("swarmctl {line}").split(' ').map(Into::into)).unwrap().command)
    }

    #[test]
    fn plain_numbers_have_the_meaning_that_compose_gives_them() {
        for (compose, own) in [
            ("compose stop --timeout 30 db", "compose stop -t 30 db"),
            ("compose down --timeout=0 -v", "compose down -t 0 -v"),
            ("compose restart --timeout 90 db", "compose restart -t 1m30s db"),
            ("compose up --wait-timeout=60 --timeout 5", "compose up --timeout 1m -t 5"),
            ("compose up --wait --wait-timeout 60", "compose up --wait --timeout 1m"),
            ("up --wait-timeout 0", "up"),
        ] {
            assert_eq!(parsed(compose), parsed(own));
        }
        assert!(parsed("stop --timeout 30s db").contains("stop_timeout: None"));
        assert!(parsed("compose exec db backup --timeout 30").contains(r#""--timeout", "30""#));
    }

    #[test]
    fn outside_compose_a_plain_timeout_only_extends_the_grace_period_and_the_wait() {
        for command in ["stop", "stop db", "restart db", "down", "up"] {
            for (flags, expected) in [
                ("--timeout 0", "--min-stop-timeout 0"),
                ("--timeout=3600", "--min-stop-timeout 3600 --timeout 61m"),
                ("--timeout 5 --wait-timeout 60", "--min-stop-timeout 5 --timeout 1m"),
            ] {
                assert_eq!(parsed(&format!("{command} {flags}")), parsed(&format!("{command} {expected}")));
            }
        }
    }
}
