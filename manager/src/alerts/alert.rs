//! One item of a webhook message, and its text. The text is untrusted, because a cause can quote container output.

use swarm_manager_core::api::Problem;
pub use swarm_manager_core::background::alerts::Alert;
use swarm_model::ObjectKind;
use swarm_proto::v1;

const MAX_LINE_CHARS: usize = 500;

/// Returns the alert as one line of limited length, e.g. `[resolved] node web-2: down`.
pub fn line(alert: &Alert) -> String {
    one_line(&match alert {
        Alert::Firing(it) => format!("[{}] {} ({})", severity(it.is_warning), title(it), it.cause),
        Alert::Resolved { sent, .. } => format!("[resolved] {}", sent.title),
        Alert::Repeated { sent, cause, .. } => {
            format!("[{}] {} ({cause})", severity(sent.is_warning), sent.title)
        }
        Alert::Recovered => "The alert webhook works again.".to_owned(),
        Alert::Test => "This is a test message from swarmctl cluster test-alert.".to_owned(),
    })
}

/// Truncates the text, and replaces its control characters with spaces.
pub fn one_line(text: &str) -> String {
    text.chars().take(MAX_LINE_CHARS).map(|c| if c.is_control() { ' ' } else { c }).collect()
}

/// Returns a problem's title, e.g. `service web: 0 of 1 running`.
pub fn title(problem: &Problem) -> String {
    let state = v1::Problem { state: problem.state.clone(), ..Default::default() }.label();
    match problem.subject.kind {
        ObjectKind::Cluster => format!("cluster: {state}"),
        kind => format!("{} {}: {state}", kind.name(), problem.subject.name),
    }
}

pub fn severity(is_warning: bool) -> &'static str {
    if is_warning { "warning" } else { "critical" }
}
