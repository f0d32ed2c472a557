//! Performs the leader's background work, with random durations and failures.

use std::time::Duration;

use swarm_manager_core::api::{CertificateView, RecordCertificate, RecordClusterBackup};
use swarm_manager_core::background::alerts::{Alert, SentAlerts, Verdict};
use swarm_manager_core::background::{Work, WorkOrder, WorkResult};
use swarm_manager_core::interface::Event;
use swarm_model::{AnnouncedProblem, HostCertificate, ImageRef, IssuedCertificate, Secret};

use crate::world::{SimEvent, World};

impl World {
    /// Cancelled work still returns its result, as it may in the shell. Scripts record the results themselves.
    pub fn perform_work(&mut self, manager: usize, order: WorkOrder) {
        let incarnation = self.managers[manager].incarnation;
        let (id, work) = match order {
            WorkOrder::Start(id, work) if matches!(*work, Work::Restore { .. }) => {
                return self.workload.restore_work.push((manager, incarnation, id, work));
            }
            WorkOrder::Start(id, work) => (id, work),
            WorkOrder::Cancel(id) => return self.workload.restore_work.retain(|it| it.2 != id),
            WorkOrder::CancelAll => return self.workload.restore_work.retain(|it| it.0 != manager),
        };
        if self.workload.ticks == 0 && !matches!(*work, Work::UpdateDns(_)) {
            return;
        }
        let fails = self.faults_enabled && self.rngs.get("background work").per_mille(300);
        let result = match &*work {
            Work::BackUpCluster(_) | Work::BackUpVolume { .. } if fails => {
                WorkResult::BackupFailed("timed out".to_owned())
            }
            Work::BackUpCluster(_) => {
                self.send_command(RecordClusterBackup { failure: None, missing_images: None });
                WorkResult::Done
            }
            Work::BackUpVolume { volume, .. } => {
                self.check_backup_is_unmixed(manager, volume);
                WorkResult::BackedUp { inconsistency: None }
            }
            Work::Certify(view) => {
                self.send_command(self.certificate_record(view));
                WorkResult::Done
            }
            Work::UpdateDns(update) => self.update_dns(update),
            Work::PollRenewal(_) => WorkResult::RenewalPolled { retry_after: None, is_due: false },
            Work::ResolveTag { image, .. } if self.faults_enabled && !fails => {
                let digest = Some(format!("sha256:{:064}", self.workload.ticks));
                WorkResult::TagMoved { image: ImageRef { digest, ..image.clone() }, platforms: Vec::new() }
            }
            Work::ResolveTag { .. } | Work::Restore { .. } | Work::Adopt { .. } | Work::PruneImages(_) => {
                WorkResult::Done
            }
            Work::SendAlerts(batch) => {
                let firing = batch.alerts.iter().filter(|it| matches!(it, Alert::Firing(_))).map(|alert| {
                    (
                        alert.id().to_owned(),
                        AnnouncedProblem {
                            title: String::new(),
                            is_warning: !alert.is_critical(),
                            labels: [].into(),
                        },
                    )
                });
                let verdict = if fails { Verdict::Rejected } else { Verdict::Accepted };
                WorkResult::AlertsSent(SentAlerts {
                    count: batch.alerts.len(),
                    verdict,
                    failure: "HTTP 400".to_owned(),
                    firing: firing.collect(),
                })
            }
        };
        let after = self.rngs.get("background work").millis(50..2_000);
        self.schedule(
            after,
            SimEvent::ManagerEvent { manager, incarnation, event: Event::WorkFinished { id, result } },
        );
    }

    fn certificate_record(&self, view: &CertificateView) -> RecordCertificate {
        let Some(source) = view.source.clone() else {
            return RecordCertificate::Remove(view.record.host.clone());
        };
        let (valid_from, valid_until) = (self.start, self.now + Duration::from_hours(90 * 24));
        let issued = Some(IssuedCertificate {
            source,
            chain: "chain".to_owned(),
            key: Secret::new("key".to_owned()),
            valid_from,
            valid_until,
        });
        RecordCertificate::Put(Box::new(HostCertificate {
            issued,
            is_requested: false,
            ..(*view.record).clone()
        }))
    }
}
