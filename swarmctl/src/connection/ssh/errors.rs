//! Explains a failed login or remote command. Matching on output is unreliable, so it only selects the hint.

use std::io;
use std::time::Duration;

use swarm_model::shell_quote;

use super::Destination;
use super::remote_command::own_output;
use crate::failure::{Failure, FailureCode};

/// The exit code of `ssh` for its own errors.
const SSH_ERROR_EXIT_CODE: i32 = 255;
const MAX_CAUSE_LINES: usize = 30;

pub fn spawn_failure(error: &io::Error) -> Failure {
    Failure::failed("cannot run ssh").cause(error.to_string()).hint("install the OpenSSH client")
}

pub fn timeout_failure(host: &Destination, limit: Duration) -> Failure {
    Failure::new(FailureCode::Timeout, format!("{host}: SSH timed out after {} s", limit.as_secs()))
        .cause("the host did not respond, a prompt was not answered, or the remote command is still running")
}

pub fn connection_failure(host: &Destination, stderr: &str) -> Failure {
    let check = format!("ssh {}", host.arguments().join(" "));
    let hint = if stderr.contains("Permission denied") {
        format!(
            "check the user and the key: {check}; cloud images have a user such as ubuntu, admin, rocky or ec2-user"
        )
    } else if stderr.contains("Connection refused") {
        format!("check that sshd is running, and wait 30 s if the host limits the rate of logins: {check}")
    } else if stderr.contains("timed out") {
        format!("check the address, and that the host's firewall or security group allows SSH: {check}")
    } else {
        format!("check that you can log in, and confirm the host key: {check}")
    };
    Failure::new(FailureCode::Unreachable, format!("{host}: SSH connection failed"))
        .cause(cause(stderr).unwrap_or_else(|| "the connection was closed".to_owned()))
        .hint(hint)
}

/// Builds the error for a session that failed, or that ended without starting the command.
pub fn session_failure(host: &Destination, code: Option<i32>, stdout: &str, stderr: &str) -> Failure {
    let (own_stdout, own_stderr) = (own_output(stdout), own_output(stderr));
    let exit =
        code.map_or_else(|| "ssh was killed".to_owned(), |code| format!("exit code {code}, and no output"));
    let has_started = own_stdout.is_some() || own_stderr.is_some();
    let output = format!("{stdout}\n{stderr}");
    if let Some(hint) = other_user_hint(host, &output).filter(|_| !has_started) {
        return Failure::failed(format!("{host}: the host does not allow this user to log in"))
            .cause(cause(&output).unwrap_or(exit))
            .hint(hint);
    }
    if code == Some(SSH_ERROR_EXIT_CODE) {
        return connection_failure(host, own_stderr.unwrap_or(&output));
    }
    if !has_started {
        return Failure::failed(format!("{host}: the login did not run the command"))
            .cause(cause(&output).unwrap_or(exit))
            .hint(format!(
                "check the account's shell, forced command and password expiry: ssh {}",
                host.arguments().join(" ")
            ));
    }
    let cause = cause(own_stderr.unwrap_or(stderr)).or_else(|| cause(own_stdout?)).unwrap_or(exit);
    let is_from_sudo = cause.contains("sudo:") || cause.contains("sudo-rs:");
    let failure = Failure::failed(format!("{host}: remote command failed")).cause(cause);
    if is_from_sudo {
        failure.hint("log in as root, or as a user who can run sudo without a password")
    } else {
        failure
    }
}

/// Returns the last lines of the output, indented for display, or `None` if there are none.
fn cause(output: &str) -> Option<String> {
    let text = swarm_model::terminal_text::strip(output);
    // sudo prints this warning on images whose host name is missing from /etc/hosts, and then runs the command.
    let is_relevant =
        |line: &&str| !line.trim().is_empty() && !line.starts_with("sudo: unable to resolve host");
    let lines: Vec<&str> = text.lines().filter(is_relevant).collect();
    let last = lines[lines.len().saturating_sub(MAX_CAUSE_LINES)..].join("\n       ");
    (!last.is_empty()).then(|| last.trim().trim_start_matches("error: ").to_owned())
}

/// Returns the user from a message such as cloud-init's `Please login as the user "ubuntu" rather than the user "root".`
fn requested_user(output: &str) -> Option<&str> {
    let (_, rest) = output.split_once("login as ").or_else(|| output.split_once("log in as "))?;
    let mut words =
        rest.lines().next()?.split_whitespace().map(|word| word.trim_matches(['"', '\'', '.', ',']));
    // cloud-init prints NONE if the image has no default user.
    words.find(|word| !["the", "user"].contains(word)).filter(|user| !["NONE", "a", "another"].contains(user))
}

/// Returns the corrected command line, or only the corrected host if the host is not an argument of this command.
fn other_user_hint(host: &Destination, output: &str) -> Option<String> {
    let user = requested_user(output)?;
    let corrected = host.with_user(user)?;
    let listed = super::listed_with(host).map_or(&[][..], |listed| &listed.hosts);
    let arguments: Vec<String> =
        std::env::args_os().skip(1).map(|it| it.to_string_lossy().into_owned()).collect();
    let correct = |argument: &String| {
        let other =
            argument.parse::<Destination>().ok().filter(|it| listed.contains(it) && it.user() == host.user());
        other.and_then(|it| it.with_user(user)).map_or_else(|| argument.clone(), |it| it.to_string())
    };
    let changed: Vec<String> = arguments.iter().map(correct).collect();
    if changed == arguments {
        return Some(format!("log in as {corrected}"));
    }
    Some(format!("swarmctl {}", changed.iter().map(|word| shell_quote(word)).collect::<Vec<_>>().join(" ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_failure_has_a_cause() {
        let outputs = ["", "\n", "\u{1b}[0m", "banner", "banner\nswarmctl-start\n", "\nswarmctl-start\n \n"];
        for code in [None, Some(0), Some(1), Some(142), Some(255)] {
            for (stdout, stderr) in outputs.iter().flat_map(|out| outputs.map(|err| (out, err))) {
                let text = session_failure(&"a".parse().unwrap(), code, stdout, stderr).to_string();
                let cause = text.lines().find_map(|line| line.strip_prefix("  why:"));
                assert!(
                    cause.is_some_and(|cause| !cause.trim().is_empty()),
                    "{code:?} {stdout:?} {stderr:?}: {text}"
                );
            }
        }
    }

    #[test]
    fn only_a_valid_user_name_is_suggested() {
        for (output, expected) in [
            ("Please login as the user \"ubuntu\" rather than the user \"root\".\n", Some("ubuntu")),
            ("Please login as the ec2-user user rather than root user.", Some("ec2-user")),
            ("Please log in as the user 'rocky'.", Some("rocky")),
            ("Please login as the user \"NONE\" rather than the user \"root\".", None),
            ("Please log in as another user", None),
            ("Please login as the user \"$(id)\"", None),
        ] {
            let hint = other_user_hint(&"root@a:2222".parse().unwrap(), output);
            assert_eq!(hint, expected.map(|user| format!("log in as {user}@a:2222")), "{output}");
        }
    }
}
