//! The parent of one container: a process with one thread that outlives the daemon.
//!
//! ```text
//! daemon ── start ──> spawner ── fork ──> shim ── fork into cgroup and namespaces ──> the container's first process
//!    └── socket ──────────────────────────┘
//! ```
//!
//! The shim holds the container's output, reaps it and writes down how it ended. The daemon watches it by pidfd and reads its
//! files. Who wants more of it, a command beside the container's own for instance, connects to its control socket.

/// Says something in the shim's log. Where that cannot be written, a shim must not end, as `eprintln!` would have it: its
/// container ends with it.
macro_rules! note {
    ($($text:tt)*) => {{
        use std::io::Write as _;
        let _ = writeln!(std::io::stderr(), $($text)*);
    }};
}

mod abort_connections;
mod bind_history;
mod client;
pub(crate) mod control_protocol;
mod cut_off_storage;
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

use std::ffi::OsString;

pub(crate) use client::{end, spawn};
pub use fd_holder::{Held, Holder};
pub use program_copy::copy_program;
pub(crate) use program_copy::{Program, run_protected};
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) use sessions::conversation::converse;
pub(crate) use spawner::Spawner;
pub(crate) use start_protocol::FIRST_KEPT;

use crate::sys::exit_now;

/// First argument with which a program must call [`main`].
pub const ARGUMENT: &str = "shim";

/// Exit code of a shim whose container did not start; why, it has told the daemon.
const NOT_STARTED: i32 = 1;

/// Runs this process as one that forks shims, and as those. `args` are the process's arguments after [`ARGUMENT`]. To be
/// called before anything starts a thread.
pub fn main(args: impl IntoIterator<Item = OsString>) -> ! {
    let arguments = spawner::serve(args.into_iter()).unwrap_or_else(|error| {
        note!("swarm-shim is internal to the container runtime and cannot be run directly ({error})");
        exit_now(2)
    });
    if fd_holder::is_wanted(&arguments) {
        let Err(error) = fd_holder::hold(&arguments);
        note!("{error}");
        exit_now(NOT_STARTED);
    }
    let Some((directory, limits)) = start_protocol::parse_arguments(arguments) else {
        note!("cannot start the container: swarm-shim and swarmd have different versions");
        exit_now(2);
    };
    let Some(started) = startup::start(&directory) else {
        exit_now(NOT_STARTED);
    };
    main_loop::until_exit(started, &directory, limits);
    exit_now(0)
}
