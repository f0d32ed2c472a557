//! Finds resources that remain on the host after all containers are removed.

use std::fs;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Context;

const CGROUPS: &str = "/sys/fs/cgroup";
/// The kernel destroys network namespaces asynchronously.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Waits until all resources are released, and returns those that remain after the timeout.
pub fn wait_for_cleanup(home: &Path, containers: &Path, cgroup_parent: &str) -> anyhow::Result<Vec<String>> {
    let deadline = Instant::now() + CLEANUP_TIMEOUT;
    loop {
        let leaked = list_leaks(home, containers, cgroup_parent)?;
        if leaked.is_empty() || Instant::now() > deadline {
            return Ok(leaked);
        }
        thread::sleep(POLL_INTERVAL);
    }
}

fn list_leaks(home: &Path, containers: &Path, cgroup_parent: &str) -> anyhow::Result<Vec<String>> {
    let home = home.to_str().context("a directory with a name in UTF-8")?;
    let mut leaked = Vec::new();
    let mounts = fs::read_to_string("/proc/self/mountinfo")?;
    leaked.extend(mounts.lines().filter(|line| line.contains(home)).map(|line| format!("mount {line}")));
    for parent in parent_cgroups(cgroup_parent) {
        leaked.extend(directories(&parent)?.iter().map(|path| format!("cgroup {}", path.display())));
    }
    leaked.extend(directories(containers)?.iter().map(|path| format!("directory {}", path.display())));
    leaked.extend(shim_pids(home)?.iter().map(|pid| format!("process {pid}")));
    // The host end of each task's veth pairs is in this namespace.
    leaked.extend(interfaces()?.into_iter().filter(|name| name != "lo").map(|name| format!("device {name}")));
    Ok(leaked)
}

fn parent_cgroups(cgroup_parent: &str) -> Vec<PathBuf> {
    let root = Path::new(CGROUPS);
    let hierarchies = fs::read_dir(root).into_iter().flatten().flatten().map(|entry| entry.path());
    let below = hierarchies.chain([root.to_owned()]).map(|path| path.join(cgroup_parent));
    below.filter(|path| path.is_dir()).collect()
}

/// A parent cgroup that still has children remains.
pub fn remove_parents(cgroup_parent: &str) {
    for path in parent_cgroups(cgroup_parent) {
        let _ = fs::remove_dir(path);
    }
}

fn directories(path: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let entries = fs::read_dir(path).with_context(|| path.display().to_string())?;
    Ok(entries.flatten().map(|entry| entry.path()).filter(|path| path.is_dir()).collect())
}

/// The PIDs of shims, identified by `home` in their arguments.
fn shim_pids(home: &str) -> anyhow::Result<Vec<i32>> {
    let numbers =
        fs::read_dir("/proc")?.flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    let of_home = |pid: &i32| {
        let arguments = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        String::from_utf8_lossy(&arguments).contains(home)
    };
    Ok(numbers.filter(of_home).collect())
}

/// The interfaces in this thread's network namespace.
fn interfaces() -> anyhow::Result<Vec<String>> {
    let table = fs::read_to_string("/proc/thread-self/net/dev")?;
    Ok(table.lines().filter_map(|line| Some(line.split_once(':')?.0.trim().to_owned())).collect())
}
