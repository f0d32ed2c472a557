//! The alert webhook: its URL and format, and the record of its deliveries.

use std::collections::BTreeMap;

use swarm_model::{AlertFormat, AnnouncedProblem, Secret};

use crate::admission::{Admission, AdmissionDecision, Command};
use crate::store::Action;
use crate::views::{ApiError, ClusterView};

/// Sets or removes the webhook. The API layer has already validated the URL.
#[derive(Debug, Clone)]
pub struct SetAlertWebhook {
    pub url: Option<Secret>,
    pub format: AlertFormat,
}

impl Command for SetAlertWebhook {
    type Response = ClusterView;

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        admission.propose_cluster_change(Action::SetAlertWebhook { url: self.url, format: self.format })
    }
}

/// Records the outcome of a delivery to `url`. Has no effect if the webhook has changed since.
#[derive(Debug, Clone)]
pub struct RecordAlertDelivery {
    pub url: Secret,
    pub format: AlertFormat,
    /// The newly announced problems, by ID.
    pub firing: BTreeMap<String, AnnouncedProblem>,
    /// The IDs of the resolved problems.
    pub resolved: Vec<String>,
    pub failure: Option<String>,
}

impl Command for RecordAlertDelivery {
    type Response = ClusterView;
    /// Alerts must continue even when the disk is nearly full.
    const NEEDS_DISK_SPACE: bool = false;

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        let Self { url, format, firing, resolved, failure } = self;
        admission.propose_cluster_change(Action::RecordAlertDelivery {
            url,
            format,
            firing,
            resolved,
            failure,
        })
    }
}
