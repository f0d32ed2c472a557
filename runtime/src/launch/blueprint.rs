//! The description of a container to create, built from a `ContainerSpec` (`profile.rs`) or an OCI bundle (`oci`).

use std::path::PathBuf;

use rustix::fs::FileType;
use rustix::mount::MountPropagationFlags;
use rustix::thread::CapabilitySet;

use super::seccomp;
use crate::confidential::InjectedFile;
use crate::spec::Ulimit;
use crate::sys::MountChange;

#[derive(Debug)]
pub struct Blueprint {
    /// `None` keeps the host name of the UTS namespace.
    pub hostname: Option<String>,
    pub domain_name: Option<String>,
    pub root: Root,
    pub read_only_root: bool,
    /// Empty flags leave the propagation unchanged.
    pub root_propagation: MountPropagationFlags,
    /// Whether the container gets a new cgroup namespace, rooted at its own cgroup.
    pub new_cgroup_namespace: bool,
    /// The mounts, in the order in which they are attached.
    pub mounts: Vec<MountPoint>,
    /// Device nodes in addition to the default ones; `None` if `/dev` is bind-mounted from the host.
    pub devices: Option<Vec<DeviceFile>>,
    pub sysctls: Vec<(String, String)>,
    /// Read-only paths and masked paths that do not exist are skipped.
    pub read_only_paths: Vec<PathBuf>,
    pub masked_paths: Vec<PathBuf>,
    pub injected_files: Vec<InjectedFile>,
    pub process: Process,
}

#[derive(Debug)]
pub enum Root {
    /// Unpacked layers, bottom first. A writable layer is added on top.
    Layers(Vec<PathBuf>),
    /// A root directory that the caller has prepared.
    Directory(PathBuf),
}

#[derive(Debug)]
pub struct MountPoint {
    /// The mount path, which is resolved inside the container and created if missing.
    pub target: String,
    pub content: MountContent,
    /// Attribute changes that are applied in order before the mount is attached.
    pub changes: Vec<MountChange>,
    /// Whether an empty directory is populated with the image's files at `target`.
    pub fill_from_image: bool,
    /// Whether the mount becomes read-only after all mounts below it are attached.
    pub deferred_read_only: bool,
}

#[derive(Debug)]
pub enum MountContent {
    /// A new file system. An option with an empty value is a flag.
    Filesystem {
        filesystem: String,
        options: Vec<(String, String)>,
    },
    /// A bind mount. Its source is opened in advance and passed in `LaunchInputs`, in mount order.
    Bind,
    /// A path in an overlay of `layers`, bottom first. Writes to the mount are discarded.
    Layers {
        layers: Vec<PathBuf>,
        path: String,
    },
    /// A file with this text, stored under the target's file name in the container's directory.
    Text(String),
    Cgroup,
}

/// A device node, or a named pipe.
#[derive(Debug, Clone)]
pub struct DeviceFile {
    /// The absolute path in the container.
    pub path: PathBuf,
    pub kind: FileType,
    pub major: u32,
    pub minor: u32,
    pub mode: u32,
    /// The UID and GID inside the container.
    pub owner: (u32, u32),
}

/// A command with its user, privileges and limits.
#[derive(Debug)]
pub struct Process {
    pub args: Vec<String>,
    /// The variables as `NAME=value`. A later entry overrides an earlier one, or without `=` removes it.
    pub env: Vec<String>,
    /// The working directory, which is created if missing. Empty means `/`.
    pub cwd: String,
    pub user: UserIdentity,
    pub umask: u32,
    pub has_terminal: bool,
    pub capabilities: CapabilityGrant,
    pub limits: Vec<Ulimit>,
    /// Whether programs can gain privileges, e.g. through setuid. This is the inverse of `no_new_privs`.
    pub allows_new_privileges: bool,
    pub seccomp_filter: seccomp::Program,
    /// Whether the seccomp filter comes from an OCI bundle. Such a filter may block the runtime's own system calls, so
    /// it is installed just before `execve` if possible.
    pub is_external_filter: bool,
    pub oom_score_adj: Option<i32>,
    pub apparmor_profile: Option<String>,
    /// Whether a minimal init process runs as PID 1.
    pub init: bool,
    /// The number of descriptors that the command inherits in addition to stdio.
    pub extra_fd_count: u32,
}

#[derive(Debug, Clone)]
pub enum UserIdentity {
    /// `uid[:gid]` or `name[:group]`, plus supplementary groups. Names are resolved in the image.
    Named { user: String, groups: Vec<String> },
    /// Numeric IDs that are used without a lookup.
    Numeric { uid: u32, gid: u32, groups: Vec<u32> },
}

#[derive(Debug, Clone, Copy)]
pub enum CapabilityGrant {
    /// Capabilities that the process gets only if it runs as root.
    RootOnly(CapabilitySet),
    Explicit(Capabilities),
}

#[derive(Debug, Clone, Copy)]
pub struct Capabilities {
    pub bounding: CapabilitySet,
    pub effective: CapabilitySet,
    pub permitted: CapabilitySet,
    pub inheritable: CapabilitySet,
    pub ambient: CapabilitySet,
}
