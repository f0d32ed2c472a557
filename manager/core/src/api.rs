//! The typed operations of a manager: what any door asks, in this process.
//!
//! An operation is a type that says how it is answered: a [`Command`] changes what is replicated, a [`Query`] looks at it. An
//! [`ApiError`] has a text for the operator.

mod any;
mod error;
mod view;

pub use crate::admission::Command;
pub use crate::admission::{
    backup::*, cluster::*, file::*, image::*, move_volume::*, network::*, node::*, operator::*, relocate::*,
    rollback::*, service::*, stack::*, task_visits::*, volume::*,
};
pub use crate::overview::{
    ClusterOverview, Excluded, Explanation, NodeGlance, OverviewView, Problem, Remedy, ServiceGlance,
    ServiceSummary, Share, SlotState, Subject, UnderWay,
};
pub use crate::queries::*;
pub use crate::store::{After, Capture, EventQuery};
pub use any::{AnyAnswer, AnyCommand, AnyQuery, Request};
pub use error::{ApiError, Kind};
pub use view::{
    Change, ChangeAct, ClusterView, DeploymentView, EventView, FieldChange, FileView, LeavingData,
    ManagerStatus, MoveView, NetworkAddress, NetworkView, NodeView, ObjectId, OwnState, Prospect,
    RotationView, ServiceView, Snapshot, StackChange, StackView, TablesView, TaskView, VolumeCopy,
    VolumeView, Waiting, WarmCopyView,
};
