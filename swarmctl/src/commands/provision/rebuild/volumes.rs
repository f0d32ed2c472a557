//! Restores the volumes of the former nodes on the nodes that replace them.
//!
//! A volume starts empty only if it has no schedule and a successful listing shows no backup.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt, stream};
use swarm_model::restore::plan::Strictness;
use swarm_proto::v1;
use swarm_proto::v1::start_restore_request::Target;
use tokio::sync::OnceCell;

use crate::commands::overview::backups::is_project_input;
use crate::commands::recovery::source::ClusterBackup;
use crate::commands::restore::plan::{Source, Step, choose_all, scheduled_request};
use crate::commands::restore::run::{Restore, report_restored};
use crate::commands::volume::backup::all_volumes;
use crate::commands::volume::restore_lost::is_lost;
use crate::connection::client::Client;
use crate::failure::{Failure, Result};

/// The number of groups that are submitted at a time. The leader runs fewer at once.
const PARALLEL_RESTORES: usize = 32;

#[derive(Clone)]
pub enum Outcome {
    Restored {
        at: u64,
    },
    RestoredEarlier,
    Empty,
    /// The volume has no backup, but its files can be uploaded from the Compose project again.
    AwaitsUpload,
    Failed(String),
}

pub type Outcomes = Vec<(v1::Volume, Outcome)>;

struct Restorer<'a> {
    client: &'a Client,
    backup: &'a ClusterBackup,
    volumes: BTreeMap<String, v1::Volume>,
    specs: Vec<v1::ServiceSpec>,
    /// The location that the operator gave, once its keys are stored in a secret.
    given_place: OnceCell<v1::BackupPlace>,
}

pub async fn restore_all(client: &Client, backup: &ClusterBackup, rebuild: &v1::Rebuild) -> Result<Outcomes> {
    let volumes = all_volumes(client)
        .await?
        .into_iter()
        .filter(|it| !it.removed && it.meta.is_none_or(|it| it.created_at <= rebuild.backup_at));
    let restorer = Restorer {
        client,
        backup,
        volumes: volumes.map(|it| (it.name.clone(), it)).collect(),
        specs: client.list_service_specs().await?,
        given_place: OnceCell::new(),
    };
    restorer.remove_given_keys().await;
    let (mut outcomes, mut groups, mut planned) = (BTreeMap::new(), Vec::new(), BTreeSet::new());
    for (name, volume) in &restorer.volumes {
        // A new node that is down has newer data than any backup.
        let is_of_former_node =
            is_lost(volume) && !rebuild.replacements.values().any(|it| *it == volume.owner_id);
        if !is_of_former_node {
            outcomes.extend(restorer.earlier_outcome(volume).map(|it| (name.clone(), it)));
        } else if !planned.contains(name) {
            match restorer.plan(name, rebuild.replacements.get(&volume.owner_id)).await {
                Ok(plan) => {
                    planned.extend(plan.volumes.clone());
                    groups.push((volume, plan));
                }
                Err(failure) => drop(outcomes.insert(name.clone(), Outcome::Failed(failure.to_one_line()))),
            }
        }
    }
    let restores = stream::iter(&groups).map(|(volume, plan)| async {
        let failed = |failure: Failure| {
            plan.volumes.iter().map(|it| (it.clone(), Outcome::Failed(failure.to_one_line()))).collect()
        };
        restorer.restore_group(volume, plan).await.unwrap_or_else(failed)
    });
    outcomes.extend(restores.buffer_unordered(PARALLEL_RESTORES).concat().await);
    restorer.remove_given_keys().await;
    Ok(restorer
        .volumes
        .into_iter()
        .filter_map(|(name, volume)| Some((volume, outcomes.remove(&name)?)))
        .collect())
}

impl Restorer<'_> {
    fn earlier_outcome(&self, volume: &v1::Volume) -> Option<Outcome> {
        match volume.scope() {
            v1::VolumeScope::PerNode => Some(Outcome::Empty),
            _ if self.is_in_given_place(&volume.name) && volume.owner_id.is_empty() => {
                Some(Outcome::Failed(format!(
                    "it was first used after the cluster's backup; restore it with: swarmctl volume restore {} --from PLACE --identity FILE",
                    volume.name
                )))
            }
            _ if volume.owner_id.is_empty() => None,
            _ if volume.backups.is_some() || self.is_in_given_place(&volume.name) => {
                Some(Outcome::RestoredEarlier)
            }
            _ => Some(Outcome::Empty),
        }
    }

    /// Lets the managers choose another node if the replacement lacks the capacity.
    async fn plan(&self, name: &str, replacement: Option<&String>) -> Result<v1::RestorePlan> {
        let plan = async |node: String| {
            self.client
                .volumes()
                .plan_restore(v1::PlanRestoreRequest { name: name.to_owned(), node, empty: Vec::new() })
                .await
        };
        Ok(match plan(replacement.cloned().unwrap_or_default()).await {
            Ok(found) => found,
            Err(first) => plan(String::new()).await.map_err(|_| first)?,
        }
        .into_inner())
    }

    /// Restores volumes that are mounted together, from one instant if possible.
    async fn restore_group(
        &self,
        first: &v1::Volume,
        plan: &v1::RestorePlan,
    ) -> Result<Vec<(String, Outcome)>> {
        let (mut found, mut empty) = (Vec::new(), Vec::new());
        for volume in plan.volumes.iter().filter_map(|name| self.volumes.get(name)) {
            match self.find_backups(volume, &plan.node_id).await? {
                Some(source) => found.push(source.for_volume(volume, Some(volume), &self.specs)),
                None => empty.push(volume),
            }
        }
        // The managers may have a copy of the files that a node had mounted directly, on which the services already run.
        if found.is_empty()
            && empty.iter().all(|it| {
                is_project_input(it, &self.specs) && crate::deploy::local_files::host_path(it).is_some()
            })
        {
            return Ok(empty.iter().map(|it| (it.name.clone(), Outcome::AwaitsUpload)).collect());
        }
        let steps = choose_all(&found, Strictness::Lenient)?;
        steps.iter().for_each(|it| eprintln!("{}: restoring volume {}", plan.node_hostname, it.request.name));
        let owner = v1::NewOwner {
            name: first.name.clone(),
            node: plan.node_id.clone(),
            empty: empty.iter().map(|it| it.name.clone()).collect(),
            epoch: first.epoch,
        };
        let mut restore =
            Restore::new(self.client, &steps, Some(Target::NewOwner(owner)), &self.backup.identity, false);
        if let Err(failure) = restore.run().await {
            let advice = restore.failed_step().and_then(|step| previous_backup_advice(step, &found));
            return Err(Failure::failed(failure.to_one_line() + &advice.unwrap_or_default()));
        }
        steps.iter().for_each(|it| report_restored(&it.request.name, &it.backup));
        let outcome = |volume| {
            if is_project_input(volume, &self.specs) { Outcome::AwaitsUpload } else { Outcome::Empty }
        };
        let restored = steps
            .iter()
            .map(|it| (it.request.name.clone(), Outcome::Restored { at: it.backup.at.as_micros() }));
        Ok(empty.iter().map(|it| (it.name.clone(), outcome(it))).chain(restored).collect())
    }

    /// Uses the schedule's location or the operator's, whichever has the newest backup. The operator's keys may be newer.
    async fn find_backups(&self, volume: &v1::Volume, node: &str) -> Result<Option<Source>> {
        let name = &volume.name;
        let list = async |place: v1::BackupPlace| {
            // An interrupted run may have left a copy to replace.
            let request = v1::RestoreStep {
                node: node.to_owned(),
                place: Some(place.clone()),
                replace: true,
                ..scheduled_request(volume)
            };
            match Source::list(self.client, request).await.map_err(|it| it.with_subject(&place.to))? {
                source if source.facts.backups.is_empty() => Err(Failure::failed(format!(
                    "{} has no backup of {name}; to start it empty, first run: swarmctl volume backup {name} --stop-schedule",
                    place.to
                ))),
                source => Ok(Some(source)),
            }
        };
        let given =
            self.backup.location.as_ref().map(|it| &it.place).filter(|_| self.is_in_given_place(name));
        if let Some(scheduled) = volume.backups.as_ref().and_then(|it| it.place.as_ref()) {
            match list(scheduled.clone()).await {
                // In another location, the backups with this name may be much older.
                Err(failure) if given.is_some_and(|it| it.to == scheduled.to) => eprintln!(
                    "warning: {}; using this command's keys and endpoint. Update secret {} or the schedule afterwards",
                    failure.to_one_line(),
                    scheduled.secret
                ),
                Ok(Some(source))
                    if source
                        .facts
                        .backups
                        .iter()
                        .filter(|it| !it.is_unverified)
                        .map(|it| it.at.as_micros())
                        .max()
                        < self.newest_given(name) => {}
                listed => return listed,
            }
        }
        let Some(given) = given else { return Ok(None) };
        list(self.given_place.get_or_try_init(|| self.store_given_keys(given.clone())).await?.clone()).await
    }

    fn newest_given(&self, volume: &str) -> Option<u64> {
        let (_, all) = self.backup.location.as_ref()?.catalog.backups().find(|(name, _)| *name == volume)?;
        all.iter().filter(|it| !it.is_unverified).map(|it| it.at_micros).max()
    }

    fn is_in_given_place(&self, volume: &str) -> bool {
        self.backup.location.as_ref().is_some_and(|it| it.catalog.backups().any(|(name, _)| name == volume))
    }

    async fn store_given_keys(&self, mut place: v1::BackupPlace) -> Result<v1::BackupPlace> {
        if !place.secret.is_empty() {
            let (name, content) = (place.secret.clone(), std::mem::take(&mut place.credentials));
            self.client
                .files()
                .create(v1::CreateFileRequest {
                    kind: v1::FileKind::Secret.into(),
                    name,
                    content,
                    ..Default::default()
                })
                .await?;
        }
        Ok(place)
    }

    async fn remove_given_keys(&self) {
        let Some(file) =
            self.backup.location.as_ref().map(|it| it.place.secret.clone()).filter(|it| !it.is_empty())
        else {
            return;
        };
        let removal = self
            .client
            .files()
            .remove(v1::RemoveFileRequest { kind: v1::FileKind::Secret.into(), file: file.clone() })
            .await;
        if let Some(status) = removal.err().filter(|it| it.code() != tonic::Code::NotFound) {
            eprintln!("warning: cannot remove the temporary secret {file}: {}", status.message());
        }
    }
}

fn previous_backup_advice(Step { request, backup }: &Step, sources: &[Source]) -> Option<String> {
    let all = &sources.iter().find(|it| it.request.name == request.name)?.facts.backups;
    let previous = all.iter().rfind(|it| !it.is_unverified && it.at < backup.at)?;
    Some(format!(
        "; to use the previous backup: swarmctl volume restore {} {} --identity FILE",
        request.name, previous.name
    ))
}
