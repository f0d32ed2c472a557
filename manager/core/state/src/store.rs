//! The replicated state: tables of shared objects with secondary indexes, changed only by [`Store::apply`].
//!
//! The state is a function of the log, so two stores that applied the same entries are equal. Agents' reports are in
//! `observed`, and decisions are in `leader`.

mod action;
pub mod addresses;
mod apply;
mod audit;
mod audit_trail;
mod capture;
pub mod format_versions;
mod identity;
mod image_retention;
mod image_scope;
mod indexes;
mod members;
mod networks;
mod operators;
mod path_nodes;
mod placement_groups;
mod platforms;
mod previews;
mod proxy_nodes;
mod routes;
mod scoped;
mod service_kinds;
mod service_record;
mod sidecars;
pub mod snapshot;
mod stacks;
mod state;
mod stored_object;
mod table;
mod tables;
#[cfg(test)]
mod tests;
mod tombstones;
mod volumes;
mod wildcards;

pub use action::VolumeAccessKind;
pub use action::{Action, NewContent, NewTask, Payload, PayloadError, ServiceUpdate, StackDeployment};
pub use apply::{AppliedEntry, ApplyError, StoreChange, cron_parser};
pub use audit::{changed_fields, initial_fields, stored_changes};
pub use audit_trail::EventsEvicted;
pub use audit_trail::{EventQuery, QueryStart};
pub use capture::StateCapture;
pub use capture::UnsavedChanges;
pub use networks::AddressConflict;
pub use operators::Operators;
pub use platforms::BuildPlatforms;
pub use proxy_nodes::{ProxyExclusion, ProxyPlacement, host_mode_port};
pub use scoped::FOREIGN_SERVICE;
pub use service_record::ServiceRecord;
pub use stacks::stack_of;
pub use state::Store;
pub use stored_object::DecodeError;
pub use stored_object::{ObjectKey, StoredObject};
pub use tables::checkpoint_time;
pub use tables::first_raft_id;
pub use tombstones::RemovedNodes;
pub use volumes::CopyGroup;
pub use volumes::VolumeLocation;

/// The node label with the addresses at which visitors reach the node, separated by commas.
pub const ADDRESS_LABEL: &str = "swarm.public-address";

/// Recovery raises the Raft index and term by at least this much, to exceed any values that the old cluster reached. It
/// equals 40 years of one election every 0.3 s, or five days of 10,000 entries a second.
pub const MIN_RAFT_JUMP: u64 = 1 << 32;
