//! The thinking half of a node's agent: assignments in, operations and reports out.
//!
//! [`AgentCore`] is a state machine without clock, files, sockets or threads. Whoever drives it (the daemon's shell, the
//! simulator, a test) hands it a batch of [`Event`]s, ends the batch with [`Event::Wakeup`], does the [`Effect`]s in
//! their order, and comes back at [`AgentCore::next_wakeup`] at the latest.
//!
//! What holds whatever happens:
//! - a task's reported state only rises, except that it returns to starting when its container exits and may restart;
//! - a task has at most one container at a time, and never starts after it ended: a replacement is another task;
//! - nothing is removed because a list does not name it before a manager of the node's own cluster sent that list;
//! - an instruction of a leader older than one already heard is never obeyed;
//! - without a manager everything keeps running, and exited containers of services restart in place.
#![forbid(unsafe_code)]

mod agent;
mod dialer;
mod down_backends;
mod exit_status;
pub mod fake;
mod interface;
mod manager_timeout;
mod mesh_follower;
mod networks_follower;
mod operation_queue;
mod port_watch;
mod probes;
mod readiness;
mod restarts;
mod routes_follower;
mod status_outbox;
mod table_programming;
mod table_version;
mod task;
mod task_files;
mod timers;

pub use agent::{AgentCore, Going};
pub use dialer::{Connection, Link};
pub use down_backends::DownBackends;
pub use interface::{
    BalancerPort, Change, Closed, Config, Effect, Event, Exit, Found, HOST_ANSWER_LIMIT, ImageRefKey,
    MoveFailure, NodeRecord, Operation, Parallelism, Place, PrepareFailure, Recovered, SessionId,
    StartFailure, TaskRecord,
};
pub use mesh_follower::Mesh;
pub use networks_follower::Networks;
pub use port_watch::Listeners;
pub use readiness::{Check, CheckResult, Occasion, Probe, ProbeResult, Readiness};
pub use restarts::{Restarts, may_restart};
pub use routes_follower::RouteTable;
pub use task_files::TaskFile;
