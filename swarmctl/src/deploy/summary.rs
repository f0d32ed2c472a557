//! Prints what a deployment is about to change.

use swarm_compose::cluster;
use swarm_proto::v1;

use super::prepare::PreparedDeployment;
use super::{change_text, note_filter};

/// Prints the changes, notes and warnings of a deployment that is about to start.
pub fn print_summary(prepared: &mut PreparedDeployment, quiet: bool) {
    prepared.warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));
    let PreparedDeployment { request, current, changes, volume_seeds, notes, traefik_warning, .. } = prepared;
    let name = request.spec.as_ref().map_or("", |spec| &spec.name);
    let current = current.as_ref().filter(|stack| stack.preview.is_none() || !stack.services.is_empty());
    current.and_then(earlier_failure_warning).iter().for_each(|warning| eprintln!("warning: {warning}"));
    if !(quiet || changes.is_empty() && volume_seeds.is_empty()) {
        eprintln!("{}", revision_heading(name, current));
        change_text::brief_change_lines(name, changes).iter().for_each(|line| eprintln!("{line}"));
    }
    if quiet {
        notes.retain(|note| !matches!(note.subject, cluster::NoteSubject::Section(_)));
    } else if current.is_some() {
        notes.retain(|note| note_filter::should_print(note, name, changes));
    }
    change_text::note_lines(notes).iter().for_each(|line| eprintln!("{line}"));
    traefik_warning.iter().for_each(|warning| eprintln!("{warning}"));
}

/// Returns a warning if the previous deployment failed, which can happen after its `up` has returned.
fn earlier_failure_warning(stack: &v1::Stack) -> Option<String> {
    use v1::stack::State;
    let result = match stack.state() {
        State::RollingBack | State::RolledBack => "was rolled back",
        State::Failed => "failed",
        State::Deploying | State::Done | State::Removing => return None,
    };
    Some(format!("the previous deployment of {} {result}: {}", stack.name, stack.message))
}

/// Returns a heading such as `stack shop (revision 41 -> 42)`.
pub fn revision_heading(name: &str, current: Option<&v1::Stack>) -> String {
    match current {
        Some(stack) => format!("stack {name} (revision {} -> {})", stack.revision, stack.revision + 1),
        None => format!("stack {name} (new)"),
    }
}
