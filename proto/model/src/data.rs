//! Data that outlives tasks: which services have it, what that means when its node is lost, and who owns it.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{Mount, MountKind, NodeId, Service, ServiceSpec};

/// Folders of a host that hold sockets, devices and views of the kernel.
const NO_DATA_UNDER: [&str; 5] = ["/dev", "/proc", "/run", "/sys", "/var/run"];
/// Files that containers are lent to know the time of day.
const CLOCK_FILES: [&str; 2] = ["/etc/localtime", "/etc/timezone"];

/// A task with a lease may write for so long from the moment on that its node asked the managers whether it may.
pub const LEASE: Duration = Duration::from_secs(15);
/// From the commit after which it gets no lease any more, until nothing of it can write: the lease, 2 s for writes that are
/// under way, 3 s in which its machine may have stood still, and 2 % by which clocks may differ.
pub const TAKE_OVER: Duration = Duration::from_secs(21);

/// What becomes of a task whose node is lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum OnNodeLoss {
    /// A new task starts elsewhere at once.
    Replace,
    /// Its data is there, so nothing starts elsewhere: the task goes on when its node is back.
    Wait,
    /// Its data is on storage that several nodes share: a new task starts elsewhere once the old one cannot write any more.
    Fence,
    /// As `Fence`, with a copy of its volume that is some seconds old.
    Warm,
}

/// Who may write a slot's data. All that a slot mounts is one volume: it lies on one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataOwner {
    /// `None`: an operator gave the data up, and the next task makes new data where it starts.
    pub node: Option<NodeId>,
    /// Numbers the owners of a slot's data: the log index that made this one.
    pub epoch: u64,
}

impl ServiceSpec {
    /// As asked for; else `Wait` where a task would leave data behind, and `Fence` where all of it is on a server. Tasks of a global
    /// service belong to their nodes.
    pub fn on_node_loss(&self) -> OnNodeLoss {
        if self.mode.is_global() {
            return OnNodeLoss::Wait;
        }
        self.on_node_loss.unwrap_or_else(|| usual_on_loss(&self.task.container.mounts))
    }

    /// Whether tasks write only with a lease: see [`OnNodeLoss::Fence`].
    pub fn is_fenced(&self) -> bool {
        matches!(self.on_node_loss(), OnNodeLoss::Fence | OnNodeLoss::Warm)
    }

    /// Whether each slot stays with the data that it has on its node.
    pub fn keeps_data(&self) -> bool {
        let is_global = self.mode.is_global();
        self.on_node_loss() == OnNodeLoss::Wait
            && (!is_global || self.task.container.mounts.iter().any(Mount::holds_data))
    }
}

fn usual_on_loss(mounts: &[Mount]) -> OnNodeLoss {
    if mounts.iter().any(Mount::holds_data) {
        OnNodeLoss::Wait
    } else if mounts.iter().any(Mount::writes_to_server) {
        OnNodeLoss::Fence
    } else {
        OnNodeLoss::Replace
    }
}

impl Service {
    /// The node that has a slot's data: its tasks run there or nowhere. `None`: they may be anywhere.
    pub fn data_node(&self, slot: u32) -> Option<NodeId> {
        self.data.get(&slot).filter(|_| self.spec.keeps_data())?.node
    }
}

impl Mount {
    /// Whether a task can leave data on its node for its successor. Judged by the path alone: nobody touches it.
    pub fn holds_data(&self) -> bool {
        !self.read_only
            && match &self.kind {
                MountKind::Volume { .. } => true,
                MountKind::Bind { source, .. } => !is_no_data(source) && !self.is_docker_socket(),
                MountKind::Anonymous { .. } | MountKind::Nfs { .. } | MountKind::Tmpfs { .. } => false,
            }
    }

    /// Whether it can be written to from every node.
    pub fn writes_to_server(&self) -> bool {
        !self.read_only && matches!(self.kind, MountKind::Nfs { .. })
    }
}

fn is_no_data(source: &str) -> bool {
    let under = |folder: &str| {
        source.strip_prefix(folder).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    };
    NO_DATA_UNDER.into_iter().any(under)
        || CLOCK_FILES.contains(&source)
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
            assert_eq!(usual_on_loss(&kinds.iter().map(mount).collect::<Vec<_>>()), expect);
        };
        let nfs = MountKind::Nfs { source: "nas:/x".to_owned(), options: String::new() };
        let volume = MountKind::volume("data".to_owned());
        check(&[(nfs.clone(), false)], OnNodeLoss::Fence);
        check(&[(nfs.clone(), true)], OnNodeLoss::Replace);
        check(&[(nfs.clone(), false), (volume.clone(), true)], OnNodeLoss::Fence);
        check(&[(nfs, false), (volume, false)], OnNodeLoss::Wait);
    }

    #[test]
    fn sockets_devices_and_what_is_read_only_are_no_data() {
        let bind = |source: &str, read_only| Mount {
            kind: MountKind::Bind { source: source.to_owned(), create: false },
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
        let tmpfs = MountKind::Tmpfs { size_bytes: None, mode: None };
        assert!(!Mount { kind: tmpfs, target: "/x".to_owned(), read_only: false }.holds_data());
        let volume = MountKind::volume("data".to_owned());
        assert!(Mount { kind: volume, target: "/x".to_owned(), read_only: false }.holds_data());
    }
}
