//! Builds the commands that key presses propose for the selected item.

use swarm_proto::v1;

use super::command::{CommandLine, is_safe_text};
use super::keys::{KeyEffect, ResumeMode};
use super::state::{ConnectionState, Prompt, Screen, Selection, StatusLine, TopState};
use super::{draw, search};

pub fn selected_subject(state: &TopState) -> Option<v1::Subject> {
    let subject = |kind: v1::ObjectKind, id: &str, name: &str| {
        Some(v1::Subject { kind: kind as i32, id: id.to_owned(), name: name.to_owned() })
    };
    match state.selection()? {
        Selection::Problem(id) => {
            state.problems.iter().find(|listed| listed.problem.id == id)?.problem.subject.clone()
        }
        Selection::InProgress(id) => {
            let subjects = state.overview.under_way.iter().filter_map(|operation| operation.subject.clone());
            subjects.into_iter().find(|subject| subject.id == id)
        }
        Selection::Node(id) => subject(v1::ObjectKind::Node, &id, &state.node(&id)?.hostname),
        Selection::Service(id) => subject(v1::ObjectKind::Service, &id, &state.service(&id)?.name),
        Selection::Task(name) => {
            let task = draw::newest_tasks(state).into_iter().find(|task| task.name() == name)?;
            subject(v1::ObjectKind::Task, &task.id, &name)
        }
        Selection::Nodes | Selection::Services | Selection::SearchResult(_) => None,
    }
}

/// Returns the displayed or selected service. Shows a notice if there is no such service.
pub fn current_service(state: &mut TopState) -> Option<v1::ServiceSummary> {
    let shown = state.displayed_object().cloned().or_else(|| selected_subject(state));
    let service = shown.and_then(|subject| state.service(&subject.id)).cloned();
    if service.is_none() {
        state.status_line = StatusLine::Notice("select a service first".to_owned());
    }
    service
}

/// Returns the command that the status line suggests for the selection.
pub fn suggested_command(state: &TopState) -> String {
    if let Some(remedy) = state.remedies().first() {
        return remedy.command.clone();
    }
    let subject = state.displayed_object().cloned().or_else(|| selected_subject(state));
    let Some(subject) = subject else {
        let nodes = matches!(state.view().screen, Screen::Nodes { .. });
        return CommandLine::from_args(if nodes { &["node", "ls"] } else { &["status"] }).text;
    };
    let args = match subject.kind() {
        v1::ObjectKind::Service => ["service", "ps"],
        v1::ObjectKind::Node => ["node", "ps"],
        v1::ObjectKind::Stack => ["stack", "ps"],
        v1::ObjectKind::Volume => ["volume", "inspect"],
        v1::ObjectKind::Task => ["task", "inspect"],
        _ => return CommandLine::from_args(&["status"]).text,
    };
    CommandLine::from_args(&[args[0], args[1], &subject.name]).text
}

pub fn copy_command(state: &mut TopState, text: String) -> Option<KeyEffect> {
    if !is_safe_text(&text) {
        state.status_line = StatusLine::Notice(
            "cannot copy: the command contains unprintable characters or is too long".to_owned(),
        );
        return None;
    }
    state.status_line = StatusLine::Notice(format!("copied: {text}"));
    Some(KeyEffect::Copy(text))
}

/// Shows the command in the status line for confirmation, or the reason why it cannot run.
pub fn request_confirmation(state: &mut TopState, command: Result<CommandLine, String>) {
    state.status_line = match (command, &state.connection) {
        (_, ConnectionState::Offline(_)) => StatusLine::Notice(
            "cannot run commands while no manager is responding; press c to copy".to_owned(),
        ),
        (Err(reason), _) => StatusLine::Notice(format!("cannot run: {reason}")),
        (Ok(command), _) => StatusLine::Confirm(command),
    };
}

pub fn propose_remedy(state: &mut TopState, number: usize) -> Option<KeyEffect> {
    let remedy = state.remedies().into_iter().nth(number)?;
    if remedy.host.is_empty() && state.may_run_commands && !remedy.command.contains(" && ") {
        request_confirmation(state, CommandLine::parse(&remedy.command));
        return None;
    }
    let effect = copy_command(state, remedy.command.clone())?;
    let hint = if remedy.host.is_empty() {
        "run it in a shell with write access to the cluster".to_owned()
    } else {
        format!("run it on {}", remedy.host)
    };
    state.status_line = StatusLine::Notice(format!("command copied, {hint}: {}", remedy.command));
    Some(effect)
}

fn run_unconfirmed(state: &mut TopState, args: &[&str]) -> Option<KeyEffect> {
    if matches!(state.connection, ConnectionState::Offline(_)) {
        state.status_line = StatusLine::Notice("no manager is responding".to_owned());
        return None;
    }
    Some(KeyEffect::Run { command_line: CommandLine::from_args(args), resume: ResumeMode::OnExit })
}

pub fn follow_logs(state: &mut TopState) -> Option<KeyEffect> {
    // A node has no logs, so its screen uses the selected task.
    let is_node = |subject: &&v1::Subject| subject.kind() == v1::ObjectKind::Node;
    let shown = state.displayed_object().filter(|subject| !is_node(subject)).cloned();
    let subject = shown.or_else(|| selected_subject(state)).unwrap_or_default();
    match subject.kind() {
        v1::ObjectKind::Service | v1::ObjectKind::Task => {
            run_unconfirmed(state, &["service", "logs", "-f", "--tail", "100", &subject.name])
        }
        v1::ObjectKind::Stack => {
            run_unconfirmed(state, &["stack", "logs", "-f", "--tail", "100", &subject.name])
        }
        _ => {
            state.status_line =
                StatusLine::Notice("select a service, task or stack to show its logs".to_owned());
            None
        }
    }
}

/// Opens a shell in the selected task, or in the service's first running task.
pub fn open_shell(state: &mut TopState) -> Option<KeyEffect> {
    let shown = selected_subject(state).or_else(|| state.displayed_object().cloned()).unwrap_or_default();
    let task = match shown.kind() {
        v1::ObjectKind::Task => Some(shown.name),
        _ => state.service(&shown.id).map(|service| {
            use v1::service_summary::State::{Bad, Done, Waits};
            let runs = |slot: &&v1::service_summary::Slot| !matches!(slot.state(), Bad | Done | Waits);
            let slot = service.slots.iter().find(runs).map_or(1, |slot| slot.number);
            format!("{}.{slot}", service.name)
        }),
    };
    if let Some(task) = task {
        return run_unconfirmed(state, &["exec", "-it", &task, "sh"]);
    }
    state.status_line = StatusLine::Notice("select a task or service to open a shell".to_owned());
    None
}

pub fn propose_scale(state: &mut TopState, up: bool) {
    if let Some(service) = current_service(state) {
        let replicas = if up { service.desired.saturating_add(1) } else { service.desired.saturating_sub(1) };
        request_confirmation(
            state,
            Ok(CommandLine::from_args(&["service", "scale", &format!("{}={replicas}", service.name)])),
        );
    }
}

pub fn toggle_drain(state: &mut TopState) {
    let subject = selected_subject(state).or_else(|| state.displayed_object().cloned());
    let node = subject.and_then(|subject| state.node(&subject.id));
    match node {
        Some(node) => {
            use v1::NodeAvailability::{Drain, DrainWithData, Pause};
            let is_inactive = matches!(node.availability(), Drain | DrainWithData | Pause);
            let availability = if is_inactive { "active" } else { "drain" };
            let command =
                CommandLine::from_args(&["node", "update", "--availability", availability, &node.hostname]);
            request_confirmation(state, Ok(command));
        }
        None => state.status_line = StatusLine::Notice("select a node to drain".to_owned()),
    }
}

pub fn locate_service(state: &mut TopState) {
    let subject = state.displayed_object().cloned().or_else(|| selected_subject(state));
    match subject.and_then(|subject| state.service(&subject.id)) {
        Some(service) => state.open(Screen::Nodes { service: Some(service.name.clone()) }),
        None => state.status_line = StatusLine::Input { prompt: Prompt::LocateService, input: String::new() },
    }
}

pub fn submit_input(state: &mut TopState, prompt: &Prompt, input: &str) {
    match prompt {
        Prompt::LocateService => match search::find_service(state, input) {
            Some(service) => state.open(Screen::Nodes { service: Some(service.name.clone()) }),
            None => state.status_line = StatusLine::Notice(format!("service {input:?} not found")),
        },
        Prompt::Revision { service, revisions } => {
            if input.parse().is_ok_and(|revision| revisions.contains(&revision)) {
                request_confirmation(
                    state,
                    Ok(CommandLine::from_args(&["service", "rollback", "--to", input, service])),
                );
            } else {
                state.status_line = StatusLine::Notice(format!(
                    "cannot roll back {service}: revision {input:?} is not available"
                ));
            }
        }
    }
}
