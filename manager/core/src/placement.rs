//! Combines the scheduler, the store and the observed state to decide where tasks and volumes can go, or why not.

mod destinations;
mod global;
mod movable;
mod plan_state;
mod request;
mod stack_data;
mod trial;

pub(crate) use destinations::MovePlanner;
pub use destinations::{DrainData, DrainOutcome, RestorePlan};
pub(crate) use movable::{can_move, replacement_obstacle};
pub(crate) use plan_state::{AwaitedAddress, PlanState};
pub(crate) use request::{
    host_ports, network_full_message, placement_order, placement_request, with_group_constraints,
};
pub use stack_data::StackVolumeCounts;
pub(crate) use trial::{Shortfall, ShortfallCause, TrialPlacement};
