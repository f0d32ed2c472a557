//! Containers by the OCI runtime specification, one shim process each.
//!
//! A [`Runtime`] owns a directory and a cgroup parent. [`Runtime::start`] turns a
//! [`ContainerSpec`] into a running process: an overlay of the given layers, private
//! namespaces, cgroup limits, capabilities and a system call filter. A small
//! single-threaded shim (this same binary, see [`shim::main`]) is the parent of the container; it
//! keeps its output, reaps it and writes down how it ended, so the caller may be killed or
//! upgraded while containers run, and finds them again with [`Runtime::adopt`].
//!
//! The crate knows nothing of clusters, images or networks: layers come unpacked, a network
//! namespace comes as an open file descriptor. Everything is synchronous.

pub mod allocator;
pub mod apparmor;

mod spec;

mod container;
mod exec_session;
mod runtime;

mod launch;
pub mod oci;
pub mod shim;

pub mod logs;

mod atomic_files;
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
mod process;
mod shared_directories;
mod signal;
mod start_inputs;
mod sys;

pub use cgroup::{CgroupError, Usage};
pub use confidential::{Confidential, FileAccess, GivenFile};
pub use container::{Container, Process};
pub use disk_usage::{Written, stored_bytes};
pub use error::{AdoptError, ContainerError, OpenError, RemoveError, SessionError, StartError};
pub use exec_session::{Opening, Session, SessionEvent, Streams};
pub use exit::{Exit, Outcome};
pub use failure::Failure;
pub use jiff::Timestamp;
pub use launch::MergedLayers;
pub use logs::LogLimits;
pub use runtime::{Found, FoundState, Runtime, RuntimeConfig};
pub use shim::lease::since_boot;
pub use shim::{Held, Holder};
pub use signal::{InvalidSignal, Signal};
pub use spec::{
    ContainerSpec, CopySpec, DEFAULT_PIDS_LIMIT, Device, EtcFiles, ExecSpec, Hook, Hooks, IfMissing,
    InvalidSpec, Mount, Network, Resources, Ulimit, WindowSize,
};
pub use start_inputs::StartInputs;
pub use sys::has_mount_setattr;
