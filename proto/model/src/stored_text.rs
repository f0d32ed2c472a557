//! Facts that are stored only inside a text: task outcomes and audit records before state format 14, and the status
//! messages of updates and stacks in every format.
//!
//! Each fact has its encoder and its decoder here. The strings are a stored format, not wording: existing data contains
//! them. Do not change them. The free text that callers pass in can change.
//! To show different wording, decode the fact and format it in the view.

pub mod audit;
pub mod probe;

const EXIT_CODE_PREFIX: &str = "exit code ";
const ACCESS_DENIED_MARKER: &str = " does not give access";
/// Agents up to commit b05ddb37 report a wrong registry password only with this text, not in a typed field.
const LOGIN_REFUSED_MARKER: &str = " refuses this user";
const UPDATE_PAUSED_PREFIX: &str = "update paused: ";
const PAUSE_ADVICE: &str = "; correct it with";
const FIRST_CAUSE_MARKER: &str = "; before: ";
const COMPLETED_WITH_FAILURES: &str = "update completed, but ";

/// [`crate::Outcome::reason`] of a task that exited with `code`. `cause` may be empty.
pub fn exit_reason(code: i32, cause: &str) -> String {
    let separator = if cause.is_empty() { "" } else { ": " };
    format!("{EXIT_CODE_PREFIX}{code}{separator}{cause}")
}

/// Extracts the cause from the text of [`exit_reason`]. A text without a cause is returned whole.
pub fn exit_cause(reason: &str) -> &str {
    let rest = reason.strip_prefix(EXIT_CODE_PREFIX).and_then(|rest| rest.split_once(": "));
    rest.map_or(reason, |(_, cause)| cause)
}

/// Extracts the registry that denied an image pull. A node wrote `reason`, so the domain is validated.
pub fn denied_registry(reason: &str) -> Option<&str> {
    let (before, _) =
        [ACCESS_DENIED_MARKER, LOGIN_REFUSED_MARKER].into_iter().find_map(|mark| reason.split_once(mark))?;
    before.rsplit(' ').next().filter(|domain| is_domain(domain))
}

/// Whether a text from a node is a registry's domain, and so is safe to put into a suggested command.
pub fn is_domain(text: &str) -> bool {
    // A DNS name, a colon and a port.
    const MAX_DOMAIN_BYTES: usize = 253 + 6;
    text.len() <= MAX_DOMAIN_BYTES
        && text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || ".:-".contains(c))
}

/// [`crate::UpdateStatus::message`] of a paused update.
pub fn update_paused_message(cause: &str, service: &str) -> String {
    format!(
        "{UPDATE_PAUSED_PREFIX}{cause}{PAUSE_ADVICE} `swarmctl service update {service}` or return with `swarmctl service \
         rollback {service}`"
    )
}

/// The cause in [`update_paused_message`]. Any other message is returned without the advice.
pub fn pause_cause(message: &str) -> &str {
    let message = message.split(PAUSE_ADVICE).next().unwrap_or_default();
    message.strip_prefix(UPDATE_PAUSED_PREFIX).unwrap_or(message)
}

/// Builds the status message of a paused rollback: `cause`, then the original cause from the `previous` message.
pub fn rollback_paused_message(cause: &str, previous: &str) -> String {
    let first = previous.rsplit(FIRST_CAUSE_MARKER).next().unwrap_or_default();
    format!("rollback paused: {cause}{FIRST_CAUSE_MARKER}{first}")
}

/// [`crate::UpdateStatus::message`] of an update that tolerated failures.
pub fn partial_success_message(failures: &str) -> String {
    format!("{COMPLETED_WITH_FAILURES}{failures}")
}

/// Whether a message is a [`partial_success_message`].
pub fn has_tolerated_failures(message: &str) -> bool {
    message.starts_with(COMPLETED_WITH_FAILURES)
}

/// The start of [`crate::StackStatus::message`] when a service failed the deployment.
pub fn stack_failure_message(service: &str, cause: &str) -> String {
    format!("{service}: {cause}")
}

/// The service in a [`stack_failure_message`].
pub fn failed_service(message: &str) -> Option<&str> {
    message.split_once(": ").map(|(service, _)| service)
}

/// The literals are the strings that release b05ddb37 stored.
#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_reason_keeps_its_encoding() {
        assert_eq!(exit_reason(139, "any: cause"), "exit code 139: any: cause");
        assert_eq!(exit_cause("exit code 139: any: cause"), "any: cause");
        assert_eq!(exit_reason(1, ""), "exit code 1");
        assert_eq!(exit_cause("exit code 1"), "exit code 1");
        assert_eq!(exit_cause("cannot start /bin/x: not found"), "cannot start /bin/x: not found");
    }

    #[test]
    fn denied_registry_is_read_from_released_agents() {
        for released in [
            "image a.io:5000/web:1: registry a.io:5000 does not give access to a.io:5000/web:1: it may not exist",
            "image a.io:5000/web:1: registry a.io:5000 refuses this user and password",
        ] {
            assert_eq!(denied_registry(released), Some("a.io:5000"));
        }
        assert_eq!(denied_registry("image web:1: not found"), None);
    }

    #[test]
    fn denied_registry_must_be_a_domain() {
        for invalid in ["", "--help", "a;b", "$(a)", &"a".repeat(300)] {
            assert_eq!(denied_registry(&format!("registry {invalid} does not give access")), None);
        }
    }

    #[test]
    fn update_messages_keep_their_encoding() {
        let paused = "update paused: any cause; correct it with `swarmctl service update web` or return with `swarmctl \
                      service rollback web`";
        assert_eq!(update_paused_message("any cause", "web"), paused);
        assert_eq!(pause_cause(paused), "any cause");
        assert_eq!(pause_cause("slot 1: exit code 1 (1 of 1 failed)"), "slot 1: exit code 1 (1 of 1 failed)");
        assert_eq!(rollback_paused_message("b", "a"), "rollback paused: b; before: a");
        assert_eq!(
            rollback_paused_message("c", "rollback paused: b; before: a"),
            "rollback paused: c; before: a"
        );
    }

    #[test]
    fn stack_failure_keeps_its_encoding() {
        assert_eq!(stack_failure_message("shop_web", "slot 1: any cause"), "shop_web: slot 1: any cause");
        assert_eq!(failed_service("shop_web: slot 1: any cause"), Some("shop_web"));
        assert_eq!(failed_service(""), None);
    }
}
