//! Settings with which Docker Swarm runs a service, although they have no effect or another effect than they state.

use crate::{ContainerSpec, FailureAction, FileTarget, MountKind, RestartCondition, ServiceSpec, SpreadBy};

/// The C library uses only this many name servers from `resolv.conf`.
const USED_NAME_SERVERS: usize = 3;

impl ServiceSpec {
    /// Replaces values with those that Docker Swarm applies in their place. It runs before [`Self::validate`].
    pub fn normalize(&mut self) {
        if self.mode.is_job() && self.task.restart.condition == RestartCondition::Any {
            self.task.restart.condition = RestartCondition::OnFailure;
        }
        let container = &mut self.task.container;
        // Older state formats lack the flag, so it is stored only if it has an effect.
        container.literal_text &= has_braces(container);
        for usage in &mut container.files {
            let FileTarget::Path { path, mode, .. } = &mut usage.target else { continue };
            *mode &= 0o777;
            if path.starts_with('/') {
                let parts = path.split('/').filter(|part| !matches!(*part, "" | "."));
                *path = parts.flat_map(|part| ["/", part]).collect();
            }
        }
        for mount in &mut container.mounts {
            if let MountKind::Tmpfs { mode: Some(mode), .. } = &mut mount.kind {
                *mode &= 0o7777;
            }
        }
    }

    /// Returns a warning for each setting that has no effect.
    pub fn ineffective_settings(&self) -> Vec<String> {
        let (task, container) = (&self.task, &self.task.container);
        let is_below = |limit: Option<u64>, reserved| limit.is_some_and(|limit| limit < reserved);
        let fixed = [
            (
                self.mode.is_global() && task.placement.max_replicas_per_node.is_some(),
                "--replicas-max-per-node has no effect on a global service, which runs one task per node",
            ),
            (
                self.rollback.failure_action == FailureAction::Rollback,
                "--rollback-failure-action rollback has no effect: a failed rollback pauses",
            ),
            (
                is_below(task.limits.memory_bytes, task.reservations.memory_bytes),
                "--reserve-memory exceeds --limit-memory, so tasks cannot use all that they reserve",
            ),
            (
                is_below(task.limits.cpu_nanos, task.reservations.cpu_nanos),
                "--reserve-cpu exceeds --limit-cpu, so tasks cannot use all that they reserve",
            ),
            (
                container.host_network && !self.ports.is_empty(),
                "--publish has no effect with --network host: the container uses the node's ports directly",
            ),
            (
                container.dns.len() > USED_NAME_SERVERS,
                "--dns has more than three name servers; most programs use only the first three",
            ),
        ];
        let fixed = fixed.into_iter().filter(|(applies, _)| *applies).map(|(_, text)| text.to_owned());
        let preferences = task.placement.preferences.iter().filter(|it| matches!(it, SpreadBy::Other(_)));
        let preferences = preferences.map(|it| {
            format!(
                "--placement-pref {it} has no effect: use spread=node.labels.KEY or spread=engine.labels.KEY"
            )
        });
        let is_unusual = |c: char| !c.is_ascii_alphanumeric() && !"-_.".contains(c);
        let aliases = container.networks.values().flatten().filter(|alias| alias.contains(is_unusual));
        let aliases = aliases.map(|alias| {
            format!(
                "network alias {alias:?} is not a valid hostname; wildcards and templates are not expanded"
            )
        });
        fixed.chain(preferences).chain(aliases).collect()
    }
}

/// Whether a text that could be a template contains the start of an action.
fn has_braces(container: &ContainerSpec) -> bool {
    let sources = container.mounts.iter().flat_map(|mount| match &mount.kind {
        MountKind::Bind { source, .. } | MountKind::Nfs { source, .. } => vec![source],
        MountKind::Volume { name, subpath, .. } => vec![name, subpath],
        MountKind::Anonymous { .. } | MountKind::Tmpfs { .. } => Vec::new(),
    });
    let targets = container.mounts.iter().map(|mount| &mount.target);
    container.env.iter().chain(&container.hostname).chain(targets).chain(sources).any(|it| it.contains("{{"))
}
