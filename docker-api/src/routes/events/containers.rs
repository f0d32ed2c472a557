//! Derives events from a change of a container's spec or status.

use swarm_client::ContainerState;
use swarm_proto::v1;

use super::event::{Event, Type};
use crate::container::Container;
use crate::to_docker::container::image_name;
use crate::to_docker::now_micros;
use crate::watch::ContainerChange;

/// The names of Linux's signals, from number 1 on.
const SIGNALS: &str = "HUP INT QUIT ILL TRAP ABRT BUS FPE KILL USR1 SEGV USR2 PIPE ALRM TERM STKFLT CHLD CONT STOP \
                       TSTP TTIN TTOU URG XCPU XFSZ VTALRM PROF WINCH IO PWR SYS";

/// Returns the event from which the container's events are derived.
pub fn subject(container: &Container) -> Event {
    let event = Event { attributes: container.labels(), ..Event::about(Type::CONTAINER, container.id()) };
    event.with("name", container.name()).with("image", image_name(container))
}

/// Creates a `kill` event. Docker reports the signal by number. An empty `signal` stands for SIGTERM.
pub fn kill_event(subject: &Event, signal: &str, at_micros: u64) -> Event {
    let name = if signal.is_empty() { "TERM".to_owned() } else { signal.to_uppercase() };
    let position = SIGNALS.split(' ').position(|known| known == name.trim_start_matches("SIG"));
    subject.at("kill", at_micros).with("signal", position.map_or(name, |at| (at + 1).to_string()))
}

/// Converts a container change to events. One change can yield several, e.g. a short command's start and exit.
/// `is_restarting` means that an operator has requested a restart.
pub fn container_events(
    ContainerChange { before, after }: &ContainerChange,
    is_restarting: bool,
) -> Vec<Event> {
    match (before, after) {
        (None, None) => Vec::new(),
        (Some(before), None) => {
            let (subject, now) = (subject(before), now_micros());
            let mut events = Vec::new();
            if before.state() == ContainerState::Running {
                events.push(subject.at("die", now).with("exitCode", before.exit_code()));
                events.extend(attachments(before, Attachment::Ends, now));
            }
            events.push(subject.at("destroy", now));
            events
        }
        (None, Some(after)) => {
            let mut events = vec![subject(after).at("create", after.created_at())];
            events.extend(run_events(&Container { task: None, ..after.clone() }, after, false));
            events
        }
        (Some(before), Some(after)) => {
            [change_events(before, after), run_events(before, after, is_restarting)].concat()
        }
    }
}

/// Returns the events of changes that need no new run of the container.
fn change_events(before: &Container, after: &Container) -> Vec<Event> {
    let (subject, now, mut events) = (subject(after), now_micros(), Vec::new());
    if before.name() != after.name() {
        events.push(subject.at("rename", now).with("oldName", format!("/{}", before.name())));
    }
    let settings = |it: &Container| {
        let spec = it.container_spec();
        let cpusets = (spec.cpuset_cpus.clone(), spec.cpuset_mems.clone());
        (it.spec.limits, it.spec.restart, cpusets, spec.cpu_shares, spec.memory_swap_bytes, spec.blkio_weight)
    };
    if settings(before) != settings(after) {
        events.push(subject.at("update", now));
    }
    let is_running = |it: &Container| it.state() == ContainerState::Running;
    if is_running(before) && is_running(after) && before.task_id() == after.task_id() {
        for (own, other, attachment) in
            [(before, after, Attachment::Ends), (after, before, Attachment::Starts)]
        {
            let kept = attachments(other, attachment, now);
            let changed = attachments(own, attachment, now).into_iter();
            events.extend(changed.filter(|event| !kept.iter().any(|it| it.id == event.id)));
        }
    }
    let was_stopped = is_running(after) || after.status().state() == v1::TaskState::Shutdown;
    if is_running(before) && !is_stopping(before) && is_stopping(after) && was_stopped {
        events.push(kill_event(&subject, &after.container_spec().stop_signal, now));
    }
    events
}

fn is_stopping(container: &Container) -> bool {
    container.task.as_ref().is_some_and(|task| task.desired() >= v1::DesiredState::Shutdown)
}

/// Returns the events of the container's starts, exits and health checks.
fn run_events(before: &Container, after: &Container, is_restarting: bool) -> Vec<Event> {
    if before.state() == ContainerState::Created
        && after.task.as_ref().is_some_and(swarm_client::standalone::never_started)
    {
        return Vec::new();
    }
    let (subject, status, mut events) = (subject(after), after.status(), Vec::new());
    let (has_started, has_exited) = (after.has_started_since(before), after.has_exited_since(before));
    let (started_at, is_running) =
        (after.started_at().unwrap_or(status.at), after.state() == ContainerState::Running);
    let exit = |at, oom_killed: bool| {
        let mut events = Vec::from_iter(oom_killed.then(|| subject.at("oom", at)));
        events.push(subject.at("die", at).with("exitCode", after.exit_code()));
        if has_started || before.state() == ContainerState::Running {
            events.extend(attachments(after, Attachment::Ends, at));
        }
        let was_stopped = is_restarting || status.state() == v1::TaskState::Shutdown;
        events.extend(was_stopped.then(|| subject.at("stop", at)));
        events
    };
    let was_oom_killed = status.restarts.is_some_and(|it| it.last_oom_killed);
    if has_exited && is_running {
        events.extend(exit(started_at, was_oom_killed));
    }
    if has_started {
        events.extend(attachments(after, Attachment::Starts, started_at));
        events.push(subject.at("start", started_at));
        events.extend(is_restarting.then(|| subject.at("restart", started_at)));
    }
    if has_exited && !is_running {
        let is_waiting = after.state() == ContainerState::Restarting;
        events.extend(exit(status.at, status.oom_killed || is_waiting && was_oom_killed));
    }
    let has_result = matches!(status.health(), v1::HealthState::Healthy | v1::HealthState::Unhealthy);
    if has_result && is_running && (has_started || after.health() != before.health()) {
        events.push(subject.at(&format!("health_status: {}", after.health()), status.at));
    }
    events
}

#[derive(Clone, Copy)]
enum Attachment {
    Starts,
    Ends,
}

/// Returns an event for each network and named volume of the container.
fn attachments(container: &Container, attachment: Attachment, at_micros: u64) -> Vec<Event> {
    let (connect, mount) = match attachment {
        Attachment::Starts => ("connect", "mount"),
        Attachment::Ends => ("disconnect", "unmount"),
    };
    let networks = container.task.iter().flat_map(|task| &task.networks).map(|it| {
        let network = Event::about(Type::NETWORK, &it.network_id).at(connect, at_micros);
        network.with("name", &it.network).with("type", "overlay")
    });
    let volumes = container.container_spec().mounts.iter().filter_map(|it| {
        let Some(v1::mount::Kind::VolumeName(name)) = &it.kind else { return None };
        let volume = Event::about(Type::VOLUME, name).at(mount, at_micros).with("driver", "local");
        (!name.is_empty()).then(|| volume.with("destination", &it.target).with("read/write", !it.read_only))
    });
    networks.chain(volumes).map(|event| event.with("container", container.id())).collect()
}
