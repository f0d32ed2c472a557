//! The shim: the single-threaded parent process of one container, which outlives the daemon.
//!
//! ```text
//! daemon ── start ──> spawner ── fork ──> shim ── fork into cgroup and namespaces ──> the container's first process
//!    └── socket ───────────────────────────┘
//! ```
//!
//! The shim logs the container's output, reaps the container and records its exit. The daemon watches the shim through
//! a pidfd and reads its files. Clients connect to the shim's control socket for other operations, such as exec.

/// Writes a log line. `eprintln!` would panic on a write error, which would kill the shim and its container.
macro_rules! note {
    ($($text:tt)*) => {{
        use std::io::Write as _;
        let _ = writeln!(std::io::stderr(), $($text)*);
    }};
}

mod abort_connections;
pub(crate) mod bind_history;
mod client;
pub(crate) mod control_protocol;
mod fd_holder;
pub(crate) mod lease;
mod main_loop;
pub(crate) mod mount_sources;
mod nfs;
mod program_copy;
mod relays;
mod sessions;
mod spawner;
mod start_protocol;
mod startup;
mod storage_fencing;

use std::ffi::OsString;

pub(crate) use client::{kill_with_container, spawn};
pub use fd_holder::{FdHolder, HeldResource};
pub use program_copy::copy_program;
pub(crate) use program_copy::{ReadOnlyProgram, reexec_read_only};
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) use sessions::fuzz_harness::replay_requests;
pub(crate) use spawner::Spawner;
pub(crate) use start_protocol::FIRST_KEPT_FD;

use crate::sys::exit_now;

/// The subcommand for which a program must call [`main`].
pub const SUBCOMMAND: &str = "shim";

/// The exit code of a shim whose container did not start. The reason is sent to the daemon.
const EXIT_NOT_STARTED: i32 = 1;

/// Runs the spawner, whose forks become shims. `args` follow [`SUBCOMMAND`]. Call this before any thread is started.
pub fn main(args: impl IntoIterator<Item = OsString>) -> ! {
    let arguments = spawner::serve(args.into_iter()).unwrap_or_else(|error| {
        note!("swarm-shim is internal to the container runtime and cannot be run directly ({error})");
        exit_now(2)
    });
    if fd_holder::is_holder_command(&arguments) {
        let Err(error) = fd_holder::run_holder(&arguments);
        note!("{error}");
        exit_now(EXIT_NOT_STARTED);
    }
    let Some((directory, limits)) = start_protocol::parse_arguments(arguments) else {
        note!("cannot start the container: swarm-shim and swarmd have different versions");
        exit_now(2);
    };
    let Some(started) = startup::start(&directory) else {
        exit_now(EXIT_NOT_STARTED);
    };
    main_loop::run_until_exit(started, &directory, limits);
    exit_now(0)
}
