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

mod client;
mod connections;
pub(crate) mod control;
mod holder;
pub(crate) mod lease;
mod nfs;
mod program;
mod protocol;
mod relays;
mod sessions;
pub(crate) mod sources;
mod spawner;
mod startup;
mod storage;
pub(crate) mod watch;

use std::ffi::OsString;

pub(crate) use client::{end, spawn};
pub use holder::{Held, Holder};
pub(crate) use program::{Program, run_protected};
pub(crate) use protocol::FIRST_KEPT;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) use sessions::conversation::converse;
pub(crate) use spawner::Spawner;

use crate::sys::exit_now;

/// First argument with which a program must call [`main`].
pub const ARGUMENT: &str = "shim";

/// Exit code of a shim whose container did not start; why, it has told the daemon.
const NOT_STARTED: i32 = 1;

/// Runs this process as one that forks shims, and as those. `args` are the process's arguments after [`ARGUMENT`]. To be
/// called before anything starts a thread.
pub fn main(args: impl IntoIterator<Item = OsString>) -> ! {
    let arguments = spawner::serve(args.into_iter()).unwrap_or_else(|error| {
        note!("the shim is started by the runtime, not by hand ({error})");
        exit_now(2)
    });
    if holder::is_wanted(&arguments) {
        let Err(error) = holder::hold(&arguments);
        note!("{error}");
        exit_now(NOT_STARTED);
    }
    let Some((directory, limits)) = protocol::parse_arguments(arguments) else {
        note!("the shim is of another version than the daemon");
        exit_now(2);
    };
    let Some(started) = startup::start(&directory) else {
        exit_now(NOT_STARTED);
    };
    watch::until_exit(started, &directory, limits);
    exit_now(0)
}
