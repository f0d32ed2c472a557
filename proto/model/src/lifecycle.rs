//! Whether a service should run, and why not. See ADR 43.

use serde::{Deserialize, Serialize};

use crate::{Service, Timestamp};

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Lifecycle {
    #[default]
    Running,
    Stopped,
    ScaledToZero,
    /// The service starts at the next request.
    Asleep,
    /// The job runs at the times of its schedule.
    Scheduled,
    /// The container was created, and `docker start` has not started it.
    Held,
    WaitingForDependency,
    /// The lifetime of the service's preview is over.
    Expired,
    RestoringVolume,
    ImportingVolume,
    MovingVolume,
    /// A restore was interrupted after it had replaced only some of its volumes.
    MixedData,
    /// The scheduled job waits until an operator confirms the cluster's rebuild.
    AwaitingConfirmation,
}

/// The facts from outside a service that delay the start of its tasks.
#[derive(Debug, Clone, Copy, Default)]
pub struct StartDelays {
    pub is_volume_moving: bool,
    pub awaits_dependency: bool,
}

/// Why the cluster, and not the service's spec, keeps a service from running. The store derives it from other objects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Suspension {
    /// `None` once the suspension has ended.
    pub cause: Option<SuspensionCause>,
    pub since: Timestamp,
}

/// If several causes apply, the first one counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum SuspensionCause {
    Restore,
    Import,
    MixedData,
    Expired,
    Rebuild,
}

impl Lifecycle {
    pub fn of(service: &Service, delays: StartDelays) -> Self {
        let spec = &service.spec;
        match service.suspension.and_then(|it| it.cause) {
            _ if spec.stopped => Self::Stopped,
            Some(SuspensionCause::Restore) => Self::RestoringVolume,
            Some(SuspensionCause::Import) => Self::ImportingVolume,
            Some(SuspensionCause::MixedData) => Self::MixedData,
            Some(SuspensionCause::Expired) => Self::Expired,
            Some(SuspensionCause::Rebuild) => Self::AwaitingConfirmation,
            None if service.is_asleep() => Self::Asleep,
            None if spec.mode.slot_count() == Some(0) => Self::ScaledToZero,
            None if spec.is_held() => Self::Held,
            None if spec.schedule.is_some() => Self::Scheduled,
            None if delays.is_volume_moving => Self::MovingVolume,
            None if delays.awaits_dependency => Self::WaitingForDependency,
            None => Self::Running,
        }
    }

    /// Whether the tasks stop without replacement, while their slots keep their history and data.
    pub fn stops_tasks(self) -> bool {
        match self {
            Self::Stopped
            | Self::Asleep
            | Self::Expired
            | Self::RestoringVolume
            | Self::ImportingVolume
            | Self::AwaitingConfirmation
            | Self::MixedData => true,
            Self::Running
            | Self::ScaledToZero
            | Self::Scheduled
            | Self::Held
            | Self::WaitingForDependency
            | Self::MovingVolume => false,
        }
    }

    /// Whether no task will start until an operator acts, so that it is useless to wait for one.
    pub fn is_off(self) -> bool {
        match self {
            Self::Stopped
            | Self::ScaledToZero
            | Self::Held
            | Self::Expired
            | Self::MixedData
            | Self::AwaitingConfirmation => true,
            Self::Running
            | Self::Asleep
            | Self::Scheduled
            | Self::WaitingForDependency
            | Self::RestoringVolume
            | Self::ImportingVolume
            | Self::MovingVolume => false,
        }
    }

    /// Whether a [`crate::VolumeHold`] stops the tasks.
    pub fn awaits_data(self) -> bool {
        matches!(self, Self::RestoringVolume | Self::ImportingVolume | Self::MixedData)
    }

    /// Completes the sentence "The service is …".
    pub fn label(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Stopped => "stopped",
            Self::ScaledToZero => "scaled to zero",
            Self::Asleep => "asleep",
            Self::Scheduled => "scheduled",
            Self::Held => "not started",
            Self::WaitingForDependency => "waiting for a dependency",
            Self::Expired => "expired",
            Self::AwaitingConfirmation => "held until the rebuild is confirmed",
            Self::RestoringVolume => "stopped for a restore",
            Self::ImportingVolume => "stopped for an import",
            Self::MovingVolume => "waiting for a volume move",
            Self::MixedData => "stopped by an interrupted restore",
        }
    }

    /// Returns the label of a service whose tasks are stopped, for lists.
    pub fn stop_label(self) -> Option<&'static str> {
        self.stops_tasks().then(|| self.label())
    }
}

impl Service {
    /// Returns the lifecycle for decisions. A delayed start counts as running, because the service still gets its tasks.
    pub fn lifecycle(&self) -> Lifecycle {
        Lifecycle::of(self, StartDelays::default())
    }

    /// Returns when the cluster itself last stopped or resumed the service.
    pub fn last_transition(&self) -> Option<Timestamp> {
        self.sleep_state.map(|it| it.since).max(self.suspension.map(|it| it.since))
    }

    /// Returns when the service was last updated, stopped or resumed.
    pub fn desired_since(&self) -> Timestamp {
        self.last_transition().unwrap_or_default().max(self.updated_at)
    }
}
