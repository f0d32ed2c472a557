//! Data that outlives tasks: which services have it, which node owns it, and what happens when that node is lost.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{Mount, MountKind, NodeId, Service, ServiceSpec, SystemFields, TemplateContext};

/// Host directories that hold sockets, devices and kernel interfaces, but no persistent data.
const SYSTEM_DIRECTORIES: [&str; 5] = ["/dev", "/proc", "/run", "/sys", "/var/run"];
/// Files that containers mount only to get the host's time zone.
const TIME_ZONE_FILES: [&str; 2] = ["/etc/localtime", "/etc/timezone"];

/// How long a lease allows a task to write its data, counted from when the task's node requested the lease.
pub const LEASE_DURATION: Duration = Duration::from_secs(15);
/// The time from the commit that revokes a task's lease until the task can no longer write: the lease, 2 s for writes
/// in flight, 3 s for a paused machine, and 2 % for clock drift.
pub const FAILOVER_DELAY: Duration = Duration::from_secs(21);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum OnNodeLoss {
    /// A new task starts elsewhere at once.
    Replace,
    /// No replacement starts, because the task's data is on the node. The task continues when the node returns.
    Wait,
    /// The data is on shared storage. A new task starts elsewhere once the old task can no longer write.
    Fence,
    /// Like `Fence`, but the new task uses a warm copy: a replica of the volume that is a few seconds old.
    Warm,
}

/// The node that may write a slot's data. All mounts of a slot count as one unit on one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataOwner {
    /// `None` if an operator abandoned the data. The next task then creates new data on the node where it starts.
    pub node: Option<NodeId>,
    /// The log index at which this owner was set. It orders the successive owners of a slot's data.
    pub epoch: u64,
}

impl ServiceSpec {
    /// Returns the volumes named after the slot (`data-{{.Task.Slot}}`). Only their nodes track them, not the store.
    pub fn volumes_of_slot(&self, slot: u32) -> impl Iterator<Item = String> {
        let name_in =
            |slot, name| TemplateContext { slot, ..TemplateContext::example(self) }.expand_fields(name);
        let names = self.task.container.templated_volumes();
        let names =
            names.filter(move |name| !name.contains(".Node") && name_in(1, *name) != name_in(2, *name));
        names.filter_map(move |name| name_in(slot, name))
    }

    /// Whether a new slot gets the number after the highest, as in Compose. A slot with its own data must get that data back.
    pub fn leaves_slot_gaps(&self) -> bool {
        let writes_to_host = |it: &Mount| it.holds_data() && matches!(it.kind, MountKind::Bind { .. });
        self.labels.has_containers()
            && !self.task.container.mounts.iter().any(writes_to_host)
            && self.volumes_of_slot(1).next().is_none()
    }

    /// Returns the configured policy. The default is `Wait` if a task would leave data on its node, and `Fence` if all
    /// data is on a server. Global services always wait, because their tasks belong to their nodes.
    pub fn on_node_loss(&self) -> OnNodeLoss {
        if self.mode.is_global() {
            return OnNodeLoss::Wait;
        }
        self.on_node_loss.unwrap_or_else(|| default_on_loss(&self.task.container.mounts))
    }

    /// Whether tasks may write only while the managers renew their lease: see [`OnNodeLoss::Fence`].
    pub fn is_fenced(&self) -> bool {
        matches!(self.on_node_loss(), OnNodeLoss::Fence | OnNodeLoss::Warm)
    }

    /// Whether a new version of the service may migrate data that outlives it.
    pub fn has_local_data(&self) -> bool {
        self.keeps_data() || self.on_node_loss() == OnNodeLoss::Warm
    }

    /// Whether each slot is pinned to the node that has its data.
    pub fn keeps_data(&self) -> bool {
        let is_global = self.mode.is_global();
        self.on_node_loss() == OnNodeLoss::Wait
            && (!is_global || self.task.container.mounts.iter().any(Mount::holds_data))
    }
}

fn default_on_loss(mounts: &[Mount]) -> OnNodeLoss {
    if mounts.iter().any(Mount::holds_data) {
        OnNodeLoss::Wait
    } else if mounts.iter().any(Mount::writes_to_server) {
        OnNodeLoss::Fence
    } else {
        OnNodeLoss::Replace
    }
}

impl Service {
    /// Returns the node that has the slot's data and must run its tasks. With `None`, the tasks may run anywhere.
    pub fn data_node(&self, slot: u32) -> Option<NodeId> {
        self.data.get(&slot).filter(|_| self.spec.keeps_data())?.node
    }
}

impl Mount {
    /// Whether a task can leave data in this mount for its replacement. Only the path is examined, not the file system.
    pub fn holds_data(&self) -> bool {
        !self.read_only
            && match &self.kind {
                MountKind::Volume { .. } => true,
                MountKind::Bind { source, .. } => !is_system_path(source) && !self.is_docker_socket(),
                MountKind::Anonymous { .. } | MountKind::Nfs { .. } | MountKind::Tmpfs { .. } => false,
            }
    }

    /// Whether this is a writable mount of storage that every node can reach.
    pub fn writes_to_server(&self) -> bool {
        !self.read_only && matches!(self.kind, MountKind::Nfs { .. })
    }
}

fn is_system_path(source: &str) -> bool {
    let under = |folder: &str| {
        source.strip_prefix(folder).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    };
    SYSTEM_DIRECTORIES.into_iter().any(under)
        || TIME_ZONE_FILES.contains(&source)
        || source.ends_with(".sock")
        || source.ends_with(".socket")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_task_that_only_writes_to_a_server_is_fenced() {
        let check = |kinds: &[(MountKind, bool)], expect| {
            let mount = |(kind, read_only): &(MountKind, bool)| Mount {
                kind: kind.clone(),
                target: "/x".to_owned(),
                read_only: *read_only,
            };
            assert_eq!(default_on_loss(&kinds.iter().map(mount).collect::<Vec<_>>()), expect);
        };
        let nfs = MountKind::Nfs { source: "nas:/x".to_owned(), options: String::new() };
        let volume = MountKind::volume("data".to_owned());
        check(&[(nfs.clone(), false)], OnNodeLoss::Fence);
        check(&[(nfs.clone(), true)], OnNodeLoss::Replace);
        check(&[(nfs.clone(), false), (volume.clone(), true)], OnNodeLoss::Fence);
        check(&[(nfs, false), (volume, false)], OnNodeLoss::Wait);
    }

    #[test]
    fn sockets_devices_and_read_only_mounts_hold_no_data() {
        let bind = |source: &str, read_only| Mount {
            kind: MountKind::bind(source.to_owned()),
            target: "/x".to_owned(),
            read_only,
        };
        for source in ["/srv/db", "/running", "/", "/var/lib/docker", "/etc"] {
            assert!(bind(source, false).holds_data(), "{source}");
            assert!(!bind(source, true).holds_data(), "{source}");
        }
        for source in ["/var/run/docker.sock", "/run", "/dev/snd", "/srv/app/x.sock", "/etc/localtime"] {
            assert!(!bind(source, false).holds_data(), "{source}");
        }
        let tmpfs = MountKind::tmpfs(None, None);
        assert!(!Mount { kind: tmpfs, target: "/x".to_owned(), read_only: false }.holds_data());
        let volume = MountKind::volume("data".to_owned());
        assert!(Mount { kind: volume, target: "/x".to_owned(), read_only: false }.holds_data());
    }
}
