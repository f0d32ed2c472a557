//! The command lines that `top` proposes and runs. They always run `swarmctl`, and never pass through a shell.

use swarm_model::shell_quote;

use super::rows::is_unsafe_char;

/// The maximum length of a command. An operator would not read a longer one before confirming it.
const MAX_COMMAND_CHARS: usize = 2_000;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommandLine {
    /// The whole command line, as it would be typed in a shell.
    pub text: String,
    /// The arguments, without the program name.
    pub args: Vec<String>,
}

impl CommandLine {
    /// Splits a command line into arguments. The error explains why `top` cannot run the command.
    pub fn parse(text: &str) -> Result<Self, String> {
        if !is_safe_text(text) {
            return Err("the command contains unprintable characters or is too long".to_owned());
        }
        let words = shlex::split(text).ok_or("the command has an unclosed quote")?;
        match words.split_first() {
            Some((program, words)) if program == "swarmctl" && !words.is_empty() => {
                Ok(Self { text: text.to_owned(), args: words.to_vec() })
            }
            _ => Err("only swarmctl commands are supported".to_owned()),
        }
    }

    /// Builds a command from separate arguments, which are quoted for display.
    pub fn from_args(words: &[&str]) -> Self {
        let text = words.iter().fold("swarmctl".to_owned(), |text, word| text + " " + &shell_quote(word));
        Self { text, args: words.iter().map(|word| (*word).to_owned()).collect() }
    }
}

/// Whether `text` is short and free of control characters, and thus safe to run, copy or paste.
pub fn is_safe_text(text: &str) -> bool {
    !text.chars().any(is_unsafe_char) && text.chars().count() <= MAX_COMMAND_CHARS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_swarmctl_commands_run_and_never_through_a_shell() {
        let words = |text: &str| CommandLine::parse(text).map(|command| command.args);
        let update = r#"swarmctl service update --env-add 'A=b c' --arg "\$(id)" web; reboot"#;
        assert_eq!(
            words(update),
            Ok(["service", "update", "--env-add", "A=b c", "--arg", "$(id)", "web;", "reboot"]
                .map(str::to_owned)
                .to_vec())
        );
        assert!(words("rm -rf /").is_err() && words("swarmctl").is_err() && words("").is_err());
        assert!(words("swarmctl service rm 'web").is_err());
        assert!(words("swarmctl service ls\nreboot").is_err() && words("swarmctl \u{202e}ls").is_err());
        assert_eq!(CommandLine::from_args(&["service", "rm", "a b"]).text, "swarmctl service rm 'a b'");
    }
}
