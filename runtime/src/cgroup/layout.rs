//! Detects the host's cgroup hierarchies and locates the runtime's directories in them.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use procfs::process::MountInfo;

use super::{
    Cgroup, CgroupError, Controller, CpusetMode, LegacyDirectory, ShimCgroup, read_text, write_file,
};
use crate::parse_mounts;

/// The controllers that are enabled for containers' v2 cgroups.
const UNIFIED_CONTROLLERS: [&str; 5] = ["cpu", "cpuset", "memory", "pids", "io"];

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CgroupLayout {
    legacy: Vec<LegacyDirectory>,
    unified: Option<PathBuf>,
    /// The v1 `name=systemd` hierarchy, by which systemd assigns processes to units.
    systemd_mount: Option<PathBuf>,
    /// The v1 cpuset hierarchy. Only containers with a separate cpuset join it.
    cpuset_mount: Option<PathBuf>,
}

/// A limit that depends on the configuration of the kernel.
#[derive(Debug, Clone, Copy)]
pub enum Limit {
    Memory,
    Swap,
    CpuQuota,
    CpuShares,
    Cpuset,
    Pids,
}

impl CgroupLayout {
    /// Reads the cgroup mounts of the caller's mount namespace.
    pub fn detect() -> io::Result<Self> {
        let layout = Self::parse(fs::read("/proc/self/mountinfo")?);
        if layout.legacy.is_empty() && layout.unified.is_none() {
            let message = "no cgroup file system is mounted; mount one at /sys/fs/cgroup";
            return Err(io::Error::new(io::ErrorKind::NotFound, message));
        }
        Ok(layout)
    }

    fn parse(mountinfo: impl AsRef<[u8]>) -> Self {
        let mut layout = Self { legacy: Vec::new(), unified: None, systemd_mount: None, cpuset_mount: None };
        for MountInfo { fs_type, mount_point: path, super_options, .. } in parse_mounts(mountinfo.as_ref()) {
            let has = |controller: &Controller| super_options.contains_key(controller.name());
            let is_systemd = super_options.get("name").and_then(Option::as_deref) == Some("systemd");
            let is_cpuset_only = has(&Controller::Cpuset) && !Controller::ALL.iter().any(has);
            let controllers: Vec<_> =
                Controller::ALL.into_iter().filter(|it| has(it) && !layout.has_legacy(*it)).collect();
            match fs_type.as_str() {
                "cgroup2" if layout.unified.is_none() => layout.unified = Some(path),
                "cgroup" if is_systemd => layout.systemd_mount = Some(path),
                "cgroup" if is_cpuset_only => layout.cpuset_mount = Some(path),
                "cgroup" if !controllers.is_empty() => {
                    layout.legacy.push(LegacyDirectory { controllers, path })
                }
                _ => {}
            }
        }
        layout
    }

    /// Whether this host can apply the limit. No cgroup is created.
    pub fn supports(&self, limit: Limit) -> bool {
        // Some limits need a file that their controller may lack.
        let (controller, files) = match limit {
            Limit::Memory => (Controller::Memory, None),
            Limit::Swap => (Controller::Memory, Some(("memory.memsw.limit_in_bytes", "memory.swap.max"))),
            Limit::CpuQuota => (Controller::Cpu, Some(("cpu.cfs_quota_us", "cpu.max"))),
            Limit::CpuShares => (Controller::Cpu, Some(("cpu.shares", "cpu.weight"))),
            Limit::Cpuset if self.cpuset_mount.is_some() => return true,
            Limit::Cpuset => (Controller::Cpuset, None),
            Limit::Pids => (Controller::Pids, None),
        };
        if let Some(mount) = self.legacy.iter().find(|mount| mount.controllers.contains(&controller)) {
            return files.is_none_or(|(name, _)| mount.path.join(name).exists());
        }
        let has_controller = |path: &Path| {
            let names = read_text(&path.join("cgroup.controllers")).unwrap_or_default();
            names.split_ascii_whitespace().any(|name| name == controller.name())
        };
        let Some(root) = self.unified.as_deref().filter(|root| has_controller(root)) else { return false };
        // The v2 root has no limit files. If no child uses the controller yet, the file is assumed to exist.
        let mut children = fs::read_dir(root).into_iter().flatten().flatten().map(|entry| entry.path());
        files
            .zip(children.find(|path| has_controller(path)))
            .is_none_or(|((_, name), child)| child.join(name).exists())
    }

    pub fn has_legacy(&self, controller: Controller) -> bool {
        self.legacy.iter().any(|mount| mount.controllers.contains(&controller))
    }

    /// Creates the containers' parent cgroup in every hierarchy, and enables the v2 controllers that v1 does not use.
    pub fn create_parent(&self, parent: &Path) -> Result<(), CgroupError> {
        for mount in self.legacy.iter().map(|mount| &mount.path).chain(&self.cpuset_mount) {
            create_cgroup_dir(&mount.join(parent))?;
        }
        let Some(unified) = &self.unified else { return Ok(()) };
        create_cgroup_dir(&unified.join(parent))?;
        delegate_controllers(unified, parent)
    }

    /// Removes the parent directory in every hierarchy where it is empty.
    pub fn remove_parent(&self, parent: &Path) {
        let legacy = self.legacy.iter().map(|mount| &mount.path);
        for mount in legacy.chain(&self.cpuset_mount).chain(&self.unified) {
            // Ignore errors: the cgroup may still be in use or already removed.
            let _ = fs::remove_dir(mount.join(parent));
        }
    }

    /// Returns the cgroup for the shims of the containers below `parent`, without creating it.
    pub fn shim_cgroup(&self, parent: &Path) -> ShimCgroup {
        let mut name = parent.as_os_str().to_owned();
        name.push("-shims");
        let legacy = self.legacy.iter().map(|mount| &mount.path);
        let mounts = legacy.chain(&self.systemd_mount).chain(&self.unified);
        ShimCgroup::new(mounts.map(|mount| mount.join(&name)).collect())
    }

    /// Returns the cgroup of the container `id`, without creating it.
    pub fn cgroup(&self, parent: &Path, id: &str, cpusets: CpusetMode) -> Cgroup {
        let container_path = |mount: &Path| mount.join(parent).join(id);
        let cpuset = self.cpuset_mount.as_deref().filter(|_| cpusets == CpusetMode::Separate);
        let cpuset = cpuset.map(|mount| LegacyDirectory {
            controllers: vec![Controller::Cpuset],
            path: container_path(mount),
        });
        let legacy = self.legacy.iter().map(|mount| LegacyDirectory {
            controllers: mount.controllers.clone(),
            path: container_path(&mount.path),
        });
        Cgroup {
            legacy: legacy.chain(cpuset).collect(),
            unified: self.unified.as_deref().map(container_path),
        }
    }
}

fn create_cgroup_dir(path: &Path) -> Result<(), CgroupError> {
    fs::create_dir_all(path).map_err(|e| CgroupError::new("create cgroup", path, e))
}

/// Enables the controllers in every directory from the mount down to `parent`.
fn delegate_controllers(mount: &Path, parent: &Path) -> Result<(), CgroupError> {
    let mut directory = mount.to_owned();
    let mut components = parent.components();
    loop {
        enable_controllers(&directory)?;
        match components.next() {
            Some(component) => directory.push(component),
            None => return Ok(()),
        }
    }
}

fn enable_controllers(directory: &Path) -> Result<(), CgroupError> {
    let available = directory.join("cgroup.controllers");
    let available = read_text(&available).map_err(|e| CgroupError::new("read", &available, e))?;
    let wanted: Vec<String> = UNIFIED_CONTROLLERS
        .iter()
        .filter(|name| available.split_ascii_whitespace().any(|a| a == **name))
        .map(|name| format!("+{name}"))
        .collect();
    if wanted.is_empty() {
        return Ok(());
    }
    write_file(&directory.join("cgroup.subtree_control"), &wanted.join(" "))
}

#[cfg(test)]
mod tests {
    use super::super::CgroupView;
    use super::*;

    #[test]
    fn a_hybrid_host_has_both_cgroup_versions() {
        let layout = CgroupLayout::parse(
            "30 29 0:26 / /sys/fs/cgroup rw - tmpfs tmpfs rw,mode=755\n\
             31 30 0:27 / /sys/fs/cgroup/cpu,cpuacct rw shared:9 - cgroup cgroup rw,cpu,cpuacct\n\
             35 30 0:30 / /sys/fs/cgroup/cpuset rw - cgroup cgroup rw,cpuset\n\
             32 30 0:28 / /sys/fs/cgroup/systemd rw - cgroup cgroup rw,xattr,name=systemd\n\
             33 30 0:29 / /sys/fs/cgroup/unified rw - cgroup2 cgroup2 rw\n\
             34 30 0:27 / /elsewhere rw - cgroup cgroup rw,cpu,cpuacct\n",
        );
        assert_eq!(layout.unified.as_deref(), Some(Path::new("/sys/fs/cgroup/unified")));
        assert_eq!(layout.systemd_mount.as_deref(), Some(Path::new("/sys/fs/cgroup/systemd")));
        assert_eq!(layout.cpuset_mount.as_deref(), Some(Path::new("/sys/fs/cgroup/cpuset")));
        assert_eq!(layout.legacy.len(), 1);
        assert_eq!(layout.legacy[0].controllers, [Controller::Cpu, Controller::Cpuacct]);
    }

    #[test]
    fn on_a_v2_host_a_container_sees_one_cgroup_directory() {
        let layout = CgroupLayout::parse("30 29 0:26 / /sys/fs/cgroup rw - cgroup2 cgroup2 rw\n");
        let cgroup = layout.cgroup(Path::new("swarm"), "web.1", CpusetMode::Separate);
        let expect = Path::new("/sys/fs/cgroup/swarm/web.1");
        assert_eq!(cgroup.container_view(), CgroupView::Unified(expect));
    }

    #[test]
    fn a_limit_needs_its_controller_and_its_file() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        fs::create_dir(root.join("child")).unwrap();
        for name in ["cgroup.controllers", "child/cgroup.controllers", "child/cpu.max", "cpu.cfs_quota_us"] {
            fs::write(root.join(name), "cpu memory").unwrap();
        }
        for kind in ["cgroup2 none rw", "cgroup none rw,cpu,memory"] {
            let layout = CgroupLayout::parse(format!("1 1 0:1 / {} rw - {kind}", root.display()));
            let limits = [Limit::Memory, Limit::CpuQuota, Limit::Swap, Limit::Cpuset, Limit::Pids];
            assert_eq!(limits.map(|it| layout.supports(it)), [true, true, false, false, false], "{kind}");
        }
    }
}
