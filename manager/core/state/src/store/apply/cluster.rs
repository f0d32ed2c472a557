//! Actions on the cluster itself: its creation, settings, join secrets and root CA.

use std::collections::BTreeMap;
use std::sync::Arc;

use swarm_model::{AlertFormat, AnnouncedProblem, Cluster, NodeRole, RootRotation, Secret};

use super::{ApplyError, EntryStamp, Result, StoreChange, check_version};
use crate::store::Store;

impl Store {
    pub(super) fn update_cluster(&mut self, stamp: EntryStamp, set: impl FnOnce(&mut Cluster)) -> Result {
        self.try_update_cluster(stamp, |cluster| {
            set(cluster);
            Ok(())
        })
    }

    pub(super) fn create_cluster(&mut self, stamp: EntryStamp, cluster: Cluster) -> Result {
        if self.cluster().is_some() {
            return Err(ApplyError::ClusterExists);
        }
        let cluster = Cluster { version: stamp.index, created_at: stamp.at, updated_at: stamp.at, ..cluster };
        self.put_cluster(cluster);
        Ok(StoreChange::Cluster)
    }

    pub(super) fn set_join_secret(&mut self, stamp: EntryStamp, role: NodeRole, secret: String) -> Result {
        self.update_cluster(stamp, |cluster| match role {
            NodeRole::Worker => cluster.join.worker = secret,
            NodeRole::Manager => cluster.join.manager = secret,
        })
    }

    /// Sets the alert webhook. A new URL or format clears the list of announced problems, so that all are sent again.
    pub(super) fn set_alert_webhook(
        &mut self,
        stamp: EntryStamp,
        url: Option<Secret>,
        format: AlertFormat,
    ) -> Result {
        self.update_cluster(stamp, |cluster| {
            if cluster.alert_webhook != url || cluster.alert_format != format {
                cluster.alert_format = format;
                cluster.alert_webhook = url;
                cluster.announced_problems.clear();
                cluster.alert_failure = None;
            }
        })
    }

    /// Records an alert delivery without raising the cluster's version, which would fail an operator's update.
    pub(super) fn record_alert_delivery(
        &mut self,
        url: &Secret,
        format: AlertFormat,
        firing: BTreeMap<String, AnnouncedProblem>,
        resolved: &[String],
        failure: Option<String>,
    ) -> Result {
        let mut cluster = Cluster::clone(self.cluster().ok_or(ApplyError::NoCluster)?);
        if cluster.alert_webhook.as_ref() == Some(url) && cluster.alert_format == format {
            cluster.announced_problems.retain(|id, _| !resolved.contains(id));
            cluster.announced_problems.extend(firing);
            cluster.alert_failure = failure;
            self.put_cluster(cluster);
        }
        Ok(StoreChange::Nothing)
    }

    /// Records the result of a backup without raising the cluster's version.
    pub(super) fn record_cluster_backup(
        &mut self,
        stamp: EntryStamp,
        failure: Option<String>,
        missing_images: Option<String>,
    ) -> Result {
        let mut cluster = Cluster::clone(self.cluster().ok_or(ApplyError::NoCluster)?);
        if let Some(schedule) = &mut cluster.backups {
            if failure.is_none() {
                schedule.inconsistency = missing_images;
            }
            schedule.record_result(stamp.at, failure);
            self.put_cluster(cluster);
        }
        Ok(StoreChange::Nothing)
    }

    pub(super) fn start_root_rotation(
        &mut self,
        stamp: EntryStamp,
        base: u64,
        rotation: Box<RootRotation>,
    ) -> Result {
        self.try_update_cluster(stamp, |cluster| {
            check_version(base, cluster.version)?;
            cluster.rotation = Some(Box::new(RootRotation { started_at: stamp.at, ..*rotation }));
            Ok(())
        })
    }

    pub(super) fn finish_root_rotation(&mut self, stamp: EntryStamp, root_digest: &str) -> Result {
        self.try_update_cluster(stamp, |cluster| {
            let rotation = cluster.rotation.take_if(|rotation| rotation.root_digest == root_digest);
            let rotation = rotation.ok_or(ApplyError::NotFound("rotation"))?;
            if cluster.format >= 14 {
                cluster.former_roots.push(format!("{}{}", cluster.root_certificate, rotation.cross_signed));
                let excess = cluster.former_roots.len().saturating_sub(Cluster::MAX_FORMER_ROOTS);
                cluster.former_roots.drain(..excess);
            }
            cluster.root_certificate = rotation.root_certificate;
            cluster.root_key = rotation.root_key;
            cluster.join = rotation.join;
            Ok(())
        })
    }

    pub(super) fn try_update_cluster(
        &mut self,
        stamp: EntryStamp,
        change: impl FnOnce(&mut Cluster) -> Result<()>,
    ) -> Result {
        let mut cluster = Cluster::clone(self.cluster().ok_or(ApplyError::NoCluster)?);
        change(&mut cluster)?;
        cluster.version = stamp.index;
        cluster.updated_at = stamp.at;
        self.put_cluster(cluster);
        Ok(StoreChange::Cluster)
    }

    pub(super) fn put_cluster(&mut self, cluster: Cluster) {
        // State formats before 3 store the format version only in the cluster record, not in its own table.
        if cluster.format >= 3 {
            self.tables.format.put(cluster.format);
        }
        self.tables.cluster.put(Arc::new(cluster));
    }
}
