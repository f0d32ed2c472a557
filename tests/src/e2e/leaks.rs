//! Finds resources that remain on a host although no service needs them.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use super::Cluster;

/// The leaked resources of a node that should have no tasks.
pub fn on_node(cluster: &Cluster, number: u16) -> Vec<String> {
    let mut leaked = Vec::new();
    // Only the daemon may remain in the node's namespace. A shim indicates a remaining container.
    if cluster.processes(number).len() > 1 {
        leaked.push(format!("node {number}: processes {:?}", cluster.processes(number)));
    }
    leaked.extend(
        child_cgroups(&cluster.cgroup_parent(number)).into_iter().map(|path| path.display().to_string()),
    );
    let data = cluster.data(number).display().to_string();
    let mounts = std::fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    leaked.extend(mounts.lines().filter(|line| line.contains(&format!("{data}/"))).map(str::to_owned));
    leaked.extend(container_directories(&cluster.data(number)));
    leaked
}

/// The container directories in either of the agent's possible locations.
pub fn container_directories(data: &Path) -> Vec<String> {
    let is_permanent = |name: OsString| [".bind-history", ".kept", ".scratch"].iter().any(|it| name == *it);
    ["agent/containers", "agent/containers/.kept", "agent/containers/.scratch", "containers"]
        .iter()
        .filter_map(|directory| std::fs::read_dir(data.join(directory)).ok())
        .flatten()
        .flatten()
        .filter(|entry| entry.path().is_dir() && !is_permanent(entry.file_name()))
        .map(|entry| entry.path().display().to_string())
        .collect()
}

fn child_cgroups(parent: &str) -> Vec<PathBuf> {
    cgroups_named(parent).iter().flat_map(|path| children(path)).collect()
}

pub fn cgroups_named(parent: &str) -> Vec<PathBuf> {
    let root = Path::new("/sys/fs/cgroup");
    let hierarchies = std::fs::read_dir(root).into_iter().flatten().flatten().map(|entry| entry.path());
    hierarchies.chain([root.to_owned()]).map(|path| path.join(parent)).filter(|path| path.is_dir()).collect()
}

pub fn children(path: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(path).into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).filter(|path| path.is_dir()).collect()
}

/// Removes a parent cgroup, its shims' cgroup and their descendants. Cgroups that still contain processes remain.
pub fn remove_cgroups(parent: &str) {
    for path in [parent, &format!("{parent}-shims")].into_iter().flat_map(cgroups_named) {
        remove_cgroup(&path);
    }
}

pub fn remove_cgroup(path: &Path) {
    for child in children(path) {
        remove_cgroup(&child);
    }
    let _ = std::fs::remove_dir(path);
}
