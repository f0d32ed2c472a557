//! Removes the networks, cgroups and directories of a process that was killed before it dropped its clusters.
//!
//! They are found by their [`super::unique_name`], which contains the PID.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use rustix::mount::{UnmountFlags, unmount};
use swarm_network::DevNetwork;

use super::cluster::{cgroup_name, name_prefix, test_directory};
use super::leaks::{cgroups_named, children, remove_cgroup};
use super::process::find_binary;

pub struct Leftovers {
    prefix: String,
}

impl Leftovers {
    pub fn of_process(pid: u32) -> Self {
        Self { prefix: name_prefix(pid) }
    }

    /// Resumes paused containers. With cgroup v1, SIGKILL has no effect until then.
    pub fn thaw(&self) {
        let mut cgroups = self.cgroups();
        while let Some(cgroup) = cgroups.pop() {
            if fs::write(cgroup.join("freezer.state"), "THAWED").is_ok() {
                cgroups.extend(children(&cgroup));
            }
        }
    }

    /// The process and its descendants must have exited.
    pub fn remove(&self) -> anyhow::Result<()> {
        self.cgroups().iter().for_each(|cgroup| remove_cgroup(cgroup));
        // A network's bridge is created before its namespaces, but may itself be in a private namespace.
        for (directory, kind) in [("/run/netns", "swarm"), ("/sys/class/net", "sw")] {
            for path in entries(Path::new(directory), &format!("{kind}-{}", self.prefix)) {
                DevNetwork::clean(path.to_string_lossy().split('-').nth(1).context("a network's name")?)?;
            }
        }
        if find_binary("swarmd").is_some() {
            entries(&test_directory(), &self.prefix).iter().try_for_each(|it| unmount_and_remove(it))?;
        }
        let cgroups = self.cgroups();
        ensure!(cgroups.is_empty(), "cannot remove the cgroups {cgroups:?}");
        Ok(())
    }

    fn cgroups(&self) -> Vec<PathBuf> {
        cgroups_named("").iter().flat_map(|root| entries(root, &cgroup_name(&self.prefix))).collect()
    }
}

/// Deletes nothing while a mount remains, because a bind mount leads to files outside `directory`.
pub fn unmount_and_remove(directory: &Path) -> anyhow::Result<()> {
    let directory = directory.canonicalize()?;
    for mount in mounts_below(&directory)?.iter().rev() {
        // A mount may have been detached with its parent.
        let _ = unmount(mount, UnmountFlags::DETACH);
    }
    let mounts = mounts_below(&directory)?;
    ensure!(mounts.is_empty(), "cannot unmount {mounts:?}");
    fs::remove_dir_all(&directory).with_context(|| format!("cannot remove {}", directory.display()))
}

fn mounts_below(directory: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let table = fs::read_to_string("/proc/self/mounts")?;
    let mounts = table.lines().filter_map(|line| line.split(' ').nth(1));
    Ok(mounts
        .map(|it| PathBuf::from(it.replace(r"\040", " ")))
        .filter(|it| it.starts_with(directory))
        .collect())
}

fn entries(directory: &Path, prefix: &str) -> Vec<PathBuf> {
    let all = fs::read_dir(directory).into_iter().flatten().flatten();
    all.filter(|it| it.file_name().to_string_lossy().starts_with(prefix)).map(|it| it.path()).collect()
}
