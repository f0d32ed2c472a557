//! Combines the scheduler, the store and the observed state to decide where tasks and volumes can go, or why not.

mod destinations;
mod global;
mod movable;
mod plan_state;
mod request;
mod stack_data;
mod trial;

pub use destinations::MovePlanner;
pub use destinations::{DrainData, DrainOutcome, RestorePlan};
pub use movable::{can_move, replacement_obstacle};
pub use plan_state::{AwaitedAddress, PlanState};
pub use request::{
    host_ports, network_full_message, placement_order, placement_request, with_group_constraints,
};
pub use stack_data::StackVolumeCounts;
pub use trial::{Shortfall, ShortfallCause, TrialPlacement};
