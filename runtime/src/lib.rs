//! A container runtime that follows the OCI specification, with one shim process per container.
//!
//! A [`Runtime`] owns a directory and a cgroup parent. [`Runtime::start`] turns a [`ContainerSpec`] into a process with
//! an overlay of layers, private namespaces, cgroup limits, capabilities and a seccomp filter. Its parent is a
//! single-threaded shim (this binary, see [`shim::main`]), which logs its output, reaps it and records its exit. The
//! caller can thus be killed or upgraded while containers run, and find them again with [`Runtime::adopt`].
//!
//! The crate does not handle clusters, images or networks. It takes unpacked layers, and a network namespace as a file
//! descriptor. All calls are synchronous.

pub mod allocator;
pub mod apparmor;

mod spec;

mod container;
mod exec_session;
mod live_changes;
mod memory;
mod missing_data;
mod runtime;

mod launch;
pub mod oci;
pub mod shim;

pub mod logs;

pub mod atomic_files;
mod cgroup;
mod confidential;
mod container_directory;
mod devices;
mod disk_usage;
mod error;
mod exit;
mod failure;
mod fd_passing;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
mod hung_paths;
mod mount_table;
mod process;
mod shared_directories;
mod signal;
mod start_inputs;
mod sys;

pub use cgroup::{CgroupError, CgroupLayout, DeviceRule, Limit, MemorySpace, Usage};
pub use confidential::{ConfidentialData, FileAccess, InjectedFile};
pub use container::{Container, ContainerProcess};
pub use disk_usage::{DiskUsage, stored_bytes};
pub use error::{AdoptError, ContainerError, OpenError, RemoveError, SessionError, StartError};
pub use exec_session::{PendingSession, Session, SessionEvent, StdioStreams};
pub use exit::{Exit, Outcome};
pub use failure::Failure;
pub use jiff::Timestamp;
pub use launch::{MergedLayers, read_layer};
pub use logs::LogLimits;
pub use memory::{AppliedOomScore, HostMemory};
pub use missing_data::DetachedMount;
pub use mount_table::parse_mounts;
pub use process::protect_from_oom_killer;
pub use runtime::{FoundContainer, FoundState, Runtime, RuntimeConfig};
pub use shim::lease::since_boot;
pub use shim::{FdHolder, HeldResource};
pub use signal::{InvalidSignal, Signal};
pub use spec::{
    BindFlags, CgroupFile, ContainerSpec, CopySpec, DEFAULT_PIDS_LIMIT, Device, EtcFiles, ExecSpec, Hook,
    Hooks, IfMissing, InvalidSpec, Mount, Network, Resources, Ulimit, WindowSize,
};
pub use start_inputs::SharedStartInputs;
pub use sys::has_mount_setattr;
