//! The decision logic of a node's agent: it turns assignments into operations and status reports.
//!
//! [`AgentCore`] is a state machine without a clock, files, sockets or threads. Its driver (the daemon's shell, the
//! simulator or a test) passes it a batch of [`Event`]s, ends the batch with [`Event::Wakeup`], performs the
//! [`Effect`]s in order, and calls it again no later than [`AgentCore::next_wakeup`].
//!
//! Invariants:
//! - A task's reported state only advances, except that it returns to starting when its container exits and may
//!   restart.
//! - A task has at most one container at a time and never starts after it has ended. A replacement is a new task.
//! - An unlisted task is removed only after a manager of the node's own cluster has sent the full list.
//! - Instructions from a leader that is older than the newest known leader are ignored.
//! - Without a manager all tasks keep running, and exited containers of services restart in place.
#![forbid(unsafe_code)]

mod agent;
mod dialer;
mod down_backends;
mod exit_status;
mod expected_ports;
pub mod fake;
mod interface;
mod manager_timeout;
mod mesh_follower;
mod networks_follower;
pub mod oom_order;
mod operation_queue;
mod port_watch;
mod preview_images;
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

pub use agent::{AgentCore, PendingShutdown};
pub use dialer::{ConnectionStatus, LinkState};
pub use down_backends::DownBackends;
pub use interface::{
    CloseReason, CoreConfig, Effect, Event, Exit, FoundContainer, HOST_PROBE_TIMEOUT, HealthPortState,
    ImageRefKey, MoveFailure, NodeAddressing, NodeRecord, Operation, Parallelism, PrepareFailure,
    RecordChange, RecoveredState, SessionId, StartFailure, TaskRecord,
};
pub use mesh_follower::Mesh;
pub use networks_follower::Networks;
pub use port_watch::Listeners;
pub use readiness::{Check, CheckResult, Probe, ProbeKind, ProbeResult, Readiness};
pub use restarts::{RestartHistory, may_restart};
pub use routes_follower::RouteTable;
pub use task_files::TaskFile;
