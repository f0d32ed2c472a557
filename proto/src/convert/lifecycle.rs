//! The lifecycle of services, and the holds of volumes.

use swarm_model::{HoldEvent, Lifecycle, VolumeOperation};

use super::{ConvertError, WireField};
use crate::v1 as wire;

enums! {
    Lifecycle: "lifecycle" {
        Running, Stopped, ScaledToZero, Asleep, Scheduled, Held, WaitingForDependency, Expired, RestoringVolume,
        ImportingVolume, MovingVolume, MixedData, AwaitingConfirmation,
    };
    VolumeOperation: "volume operation" { Restore, Import, Undo };
    HoldEvent: "hold event" { Renew, Replacing, Replaced, StreamEnded, Finish };
}

/// Newer managers may send an unknown lifecycle.
pub(super) fn read(number: i32) -> Lifecycle {
    Lifecycle::from_wire(number, "lifecycle").unwrap_or(Lifecycle::Running)
}

impl wire::Service {
    pub fn current_lifecycle(&self) -> Lifecycle {
        read(self.lifecycle)
    }

    pub fn is_stopped(&self) -> bool {
        self.current_lifecycle() == Lifecycle::Stopped
    }

    /// Also true while a hold or an expiry takes precedence in the lifecycle.
    pub fn is_asleep(&self) -> bool {
        self.asleep
    }
}

impl wire::ServiceSummary {
    pub fn current_lifecycle(&self) -> Lifecycle {
        read(self.lifecycle)
    }

    pub fn is_asleep(&self) -> bool {
        self.current_lifecycle() == Lifecycle::Asleep
    }
}

impl wire::HoldVolumesRequest {
    pub fn checked_operation(&self) -> Result<VolumeOperation, ConvertError> {
        WireField::from_wire(self.operation, "operation")
    }
}

impl wire::UpdateHoldRequest {
    pub fn checked_event(&self) -> Result<HoldEvent, ConvertError> {
        WireField::from_wire(self.event, "event")
    }
}
