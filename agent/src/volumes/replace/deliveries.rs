//! Rolls a read-only directory back to an earlier upload, which is in the trash. See ADR 34.

use std::{fs, io};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use swarm_model::{Assignment, DataRules, Delivery, FullUpload, TrashAccess, TrashCause};
use swarm_proto::v1::import_volume::Mirror;

use super::{Content, Replacement, mirror};
use crate::volumes::trash::DataLayout;
use crate::volumes::{LockPurpose, VolumeLocks, VolumeStore};

/// Several tasks may bring the same order, and none may start before it is carried out.
static ROLLBACK_LOCK: Mutex<()> = Mutex::new(());

#[derive(Default, Serialize, Deserialize)]
struct DeliveryRecord {
    current: Option<FullUpload>,
    /// The number of the last rollback that was carried out, has failed or was superseded.
    rollback: u64,
    failure: Option<String>,
}

impl VolumeStore {
    /// Carries out the task's orders, each only once. The error is a message for operators.
    pub(crate) fn roll_back_files(&self, task: &Assignment, locks: &VolumeLocks) -> Result<(), String> {
        for (volume, order) in &task.file_rollbacks {
            let _turn = ROLLBACK_LOCK.lock();
            if order.rollback > self.delivery_record(volume).rollback {
                let result = locks
                    .acquire(volume, LockPurpose::Import)
                    .and_then(|_lock| self.roll_back(volume, order));
                let failure = result.err().map(|error| {
                    format!("volume {volume} still has the files of the revision that was rolled back: {error}. Deploy the earlier files with swarmctl up --force-recreate")
                });
                let record =
                    DeliveryRecord { rollback: order.rollback, failure, ..self.delivery_record(volume) };
                self.save_delivery_record(volume, &record);
            }
        }
        self.rollback_failure(task).map_or(Ok(()), Err)
    }

    pub(crate) fn rollback_failure(&self, task: &Assignment) -> Option<String> {
        task.file_rollbacks.keys().find_map(|volume| self.delivery_record(volume).failure)
    }

    fn roll_back(&self, volume: &str, order: &Delivery) -> io::Result<()> {
        let known = self.delivered_version(volume);
        let access = TrashAccess { is_admin: true, ..TrashAccess::default() };
        let entries = self.trash().list(&access);
        // A client that did not know which version it replaced has sent the digest 0.
        let entry = entries.iter().rfind(|it| {
            it.record.volume == volume
                && it.record.upload.is_some_and(|it| [it.digest, 0].contains(&order.after.digest))
        });
        let is_done = match known {
            Some(version) => version.digest == order.after.digest,
            // The volume may have come from another node, after the rollback.
            None => entry.is_none() && self.has_version(volume, order.after),
        };
        if is_done {
            return Ok(());
        }
        let record = entry.map(|it| (&it.key, &it.record.target.layout, &it.record));
        let Some((key, DataLayout::Live(mount_points), record)) = record else {
            return Err(io::Error::other("the earlier files are not in this node's trash"));
        };
        let (before, after) = (known.unwrap_or(order.before), record.upload.unwrap_or(order.after));
        let mirror = Mirror {
            uploaded_at: before.newest_micros,
            uploaded_bytes: Some(before.bytes),
            mount_points: mount_points.iter().map(|it| it.display().to_string()).collect(),
            delivery: Some((&Delivery { before, after, ..*order }).into()),
        };
        let rules = DataRules { trash: record.metadata.clone(), access, ..DataRules::default() };
        let request = Replacement {
            mirror: Some(&mirror),
            ..Replacement::new(volume, None, &rules, TrashCause::Upload)
        };
        self.replace(&request, Content::Trashed(key), |_| Ok(())).map(drop)
    }

    /// Returns the version that this node has put in place, unless the files have changed since.
    pub(super) fn delivered_version(&self, volume: &str) -> Option<FullUpload> {
        self.delivery_record(volume).current.filter(|it| self.has_version(volume, *it))
    }

    fn has_version(&self, volume: &str, version: FullUpload) -> bool {
        mirror::check_unchanged(&self.directory().join(volume), version.newest_micros, Some(version.bytes))
            .is_ok()
    }

    /// Call this after every replacement, because any other data ends the recorded version.
    pub(super) fn record_delivery(&self, request: &Replacement<'_>, recovered: Option<FullUpload>) {
        let (volume, delivery) = (request.volume, request.delivery());
        let rollback = self.delivery_record(volume).rollback.max(delivery.map_or(0, |it| it.rollback));
        let current = delivery.map(|it| it.after).or(recovered);
        if request.cause == TrashCause::Removal || current.is_none() && rollback == 0 {
            // Most volumes have no such record.
            let _ = fs::remove_file(self.record_path(&format!("{volume}@delivery")));
        } else {
            self.save_delivery_record(volume, &DeliveryRecord { current, rollback, failure: None });
        }
    }

    fn delivery_record(&self, volume: &str) -> DeliveryRecord {
        let bytes = fs::read(self.record_path(&format!("{volume}@delivery"))).unwrap_or_default();
        serde_json::from_slice(&bytes).unwrap_or_default()
    }

    /// Without the record, the sizes and times of the files decide.
    fn save_delivery_record(&self, volume: &str, record: &DeliveryRecord) {
        let bytes = serde_json::to_vec(record).unwrap_or_default();
        if let Err(error) = fs::write(self.record_path(&format!("{volume}@delivery")), bytes) {
            tracing::warn!(volume, %error, "cannot record the version of uploaded files");
        }
    }
}

impl Replacement<'_> {
    pub(super) fn delivery(&self) -> Option<Delivery> {
        self.mirror?.delivery?.try_into().ok()
    }
}
