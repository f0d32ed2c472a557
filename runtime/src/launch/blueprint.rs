//! What a container is made of. Our own specification (`profile.rs`) and the configuration of an OCI bundle (`oci`) both come
//! to this, and there is one way from here to a container.

use std::path::PathBuf;

use rustix::fs::FileType;
use rustix::mount::MountPropagationFlags;
use rustix::thread::CapabilitySet;

use super::seccomp;
use crate::confidential::GivenFile;
use crate::spec::Ulimit;
use crate::sys::MountChange;

#[derive(Debug)]
pub struct Blueprint {
    /// `None` leaves the name that its namespace has.
    pub hostname: Option<String>,
    pub domain_name: Option<String>,
    pub root: Root,
    pub read_only_root: bool,
    /// Whom the root tells of mounts below it; nothing leaves that as it is.
    pub root_propagation: MountPropagationFlags,
    /// Whether it sees its own cgroup as the topmost.
    pub own_cgroup_view: bool,
    /// In this order.
    pub mounts: Vec<MountPoint>,
    /// Beside those that every container has; `None`: its `/dev` is the host's.
    pub devices: Option<Vec<Node>>,
    /// Settings of the kernel by their dotted names.
    pub sysctls: Vec<(String, String)>,
    /// Paths that it may only read, and those that it does not see. What is not there needs neither.
    pub read_only: Vec<PathBuf>,
    pub masked: Vec<PathBuf>,
    pub given_files: Vec<GivenFile>,
    pub process: Process,
}

#[derive(Debug)]
pub enum Root {
    /// Unpacked layers, bottom to top, under one that the container writes to.
    Layers(Vec<PathBuf>),
    /// A directory that somebody else has made ready.
    Directory(PathBuf),
}

#[derive(Debug)]
pub struct MountPoint {
    /// Resolved inside; made if missing.
    pub target: String,
    pub content: Content,
    /// One after the other, before it is attached.
    pub changes: Vec<MountChange>,
    /// If it is an empty directory, it gets what the image has at the target.
    pub from_image: bool,
    /// It becomes read-only once all that is mounted below it has its place.
    pub is_sealed: bool,
}

#[derive(Debug)]
pub enum Content {
    /// A file system of its own; an option without a value is a flag.
    New { filesystem: String, options: Vec<(String, String)> },
    /// The next one of the opened sources.
    Source,
    /// What is at this path of layers that lie one over the other, bottom first. What is written there is lost.
    Layers { layers: Vec<PathBuf>, path: String },
    /// A file with this text, kept under the target's name in the container's directory.
    Text(String),
    /// The container's own cgroup.
    Cgroup,
}

/// A device node, or a named pipe.
#[derive(Debug, Clone)]
pub struct Node {
    /// Absolute.
    pub path: PathBuf,
    pub kind: FileType,
    pub major: u32,
    pub minor: u32,
    pub mode: u32,
    /// User and group, as the container numbers them.
    pub owner: (u32, u32),
}

/// A command and what it may do.
#[derive(Debug)]
pub struct Process {
    pub args: Vec<String>,
    /// `NAME=value`, later entries winning.
    pub env: Vec<String>,
    /// Made if missing; empty means `/`.
    pub cwd: String,
    pub user: Identity,
    pub umask: u32,
    pub terminal: bool,
    pub rights: Rights,
    pub limits: Vec<Ulimit>,
    /// Programs may give their user more rights.
    pub new_privileges: bool,
    pub filter: seccomp::Program,
    /// The filter knows nothing of us: it comes last, when only the command's execution is left, if that is possible.
    pub is_foreign_filter: bool,
    pub oom_score_adj: Option<i32>,
    pub apparmor_profile: Option<String>,
    /// A small reaper is process 1.
    pub init: bool,
    /// Open files beside the standard ones that it inherits.
    pub further_files: u32,
}

#[derive(Debug, Clone)]
pub enum Identity {
    /// `uid[:gid]` or `name[:group]`, and further groups, resolved in the image.
    Named { user: String, groups: Vec<String> },
    /// Exactly these numbers.
    Numbered { uid: u32, gid: u32, groups: Vec<u32> },
}

#[derive(Debug, Clone, Copy)]
pub enum Rights {
    /// If it is root's; other users have none.
    OfRoot(CapabilitySet),
    Exactly(Capabilities),
}

/// The sets of `capabilities(7)`.
#[derive(Debug, Clone, Copy)]
pub struct Capabilities {
    pub bounding: CapabilitySet,
    pub effective: CapabilitySet,
    pub permitted: CapabilitySet,
    pub inheritable: CapabilitySet,
    pub ambient: CapabilitySet,
}
