//! Passes a command through the server's login shell, which may be any shell and may print text of its own.

use crate::failure::{Failure, Result};

/// The line that separates the output of banners and shell startup files from the command's, on stdout and stderr.
const START_MARKER: &str = "\nswarmctl-start\n";
/// The script sets `PATH`, because `sudo` drops /usr/local/bin on some distributions.
const RUN_AS_ROOT_SCRIPT: &str = r#"printf '\nswarmctl-%s\n' start; printf '\nswarmctl-%s\n' start >&2
set -- env PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin "$@"
[ "$(id -u)" = 0 ] || set -- sudo -n "$@"
exec "$@""#;
const DECODER: &str = r#"sh -c 'eval "$(printf %b "$@")"' sh"#;
/// BSD's csh limits a word to 1,024 bytes, and an escaped byte takes five.
const WORD_BYTES: usize = 200;

/// Returns the command line that runs `command` as root.
///
/// Shells disagree about quotes, backslashes, `!` and newlines inside single quotes, so `sh` receives them as octal escapes.
pub fn encode(command: &[&str]) -> Result<String> {
    let words = shlex::try_join(command.iter().copied()).map_err(|error| {
        Failure::failed(format!("cannot run the command over SSH: invalid argument: {error}"))
    })?;
    let mut line = DECODER.to_owned();
    for word in format!("set -- {words}\n{RUN_AS_ROOT_SCRIPT}").as_bytes().chunks(WORD_BYTES) {
        line += " '";
        for &byte in word {
            if (b' '..=b'~').contains(&byte) && !b"'\\!".contains(&byte) {
                line.push(char::from(byte));
            } else {
                line += &format!("\\0{byte:03o}");
            }
        }
        line.push('\'');
    }
    Ok(line)
}

/// Returns the part of stdout or stderr that the command wrote, or `None` if the command did not start.
pub fn own_output(output: &str) -> Option<&str> {
    output.split_once(START_MARKER).map(|(_, own)| own)
}
