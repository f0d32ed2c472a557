//! Gathers the facts for [`swarm_model::restore`], and prints its answers.

use std::time::Duration;

use swarm_model::restore::plan::{PlanError, StoredBackup, Strictness, VolumeBackups, choose_backups};
use swarm_model::restore::undo::{UndoFacts, UndoForecast, forecast_undo};
use swarm_model::{SystemFields, Timestamp};
use swarm_proto::v1;
use swarm_proto::v1::begin_task_stream::What;

use crate::commands::volume::backup::{fetch_backups, run_request};
use crate::connection::client::Client;
use crate::display::output::{rfc3339, time_ago};
use crate::failure::{Failure, Result};

/// A volume to restore, and the backups that its node has found.
pub struct Source {
    pub request: v1::RestoreStep,
    pub facts: VolumeBackups,
}

#[derive(Clone)]
pub struct Step {
    pub request: v1::RestoreStep,
    pub backup: StoredBackup,
}

/// Returns the request that restores a volume from its own schedule's location, on its own node.
pub fn scheduled_request(volume: &v1::Volume) -> v1::RestoreStep {
    let place = volume.backups.as_ref().and_then(|it| it.place.clone());
    v1::RestoreStep { name: volume.name.clone(), of: volume.name.clone(), place, ..Default::default() }
}

impl Source {
    pub fn new(request: v1::RestoreStep, backups: Vec<StoredBackup>) -> Self {
        let named = Some(request.backup.clone()).filter(|it| !it.is_empty());
        Self {
            facts: VolumeBackups { name: request.of.clone(), backups, named, ..Default::default() },
            request,
        }
    }

    /// A request without a location finds no backups.
    pub async fn list(client: &Client, request: v1::RestoreStep) -> Result<Self> {
        let v1::RestoreStep { of: name, node, place: place @ Some(_), .. } = request.clone() else {
            return Ok(Self::new(request, Vec::new()));
        };
        let listed = fetch_backups(
            client,
            v1::ListBackups { name, node, place, may_be_empty: true, ..Default::default() },
        )
        .await;
        let backups =
            listed.map_err(|it| it.with_subject(&format!("cannot list the backups of {}", request.of)))?;
        Ok(Self::new(request, backups.into_iter().map(Into::into).collect()))
    }

    /// Adds the facts about the volume that gets the data, and about the `original` of the backups if it still exists.
    pub fn for_volume(
        mut self,
        target: &v1::Volume,
        original: Option<&v1::Volume>,
        specs: &[v1::ServiceSpec],
    ) -> Self {
        // Project files that services only read need not match any instant.
        let mut mounts =
            specs.iter().flat_map(v1::ServiceSpec::volume_mounts).filter(|it| it.1 == target.name);
        if target.labels.project_path().is_none() || mounts.any(|it| !it.0.read_only) {
            self.facts.services.clone_from(&target.services);
        }
        self.facts.every =
            original.unwrap_or(target).backups.as_ref().map(|it| Duration::from_millis(it.every_ms));
        let restarted = original.filter(|it| it.backups.as_ref().is_some_and(|it| it.made_at == 0));
        self.facts.started_empty_at =
            restarted.and_then(|it| it.meta).map(|it| Timestamp::from_micros(it.created_at));
        self
    }

    pub fn no_backup_error(&self, until: Option<Timestamp>) -> Failure {
        let (volume, limit) =
            (&self.request.of, until.map(|it| format!(" from {} or earlier", rfc3339(it.as_micros()))));
        let place = self.request.place.as_ref().map_or("", |it| &it.to);
        Failure::failed(format!(
            "volume {volume} has no verified backup{} in {place}; nothing was changed",
            limit.unwrap_or_default()
        ))
        .hint(format!("swarmctl volume backups {volume}"))
    }
}

/// Returns an entry for each source, and prints the planner's warnings.
pub fn choose(
    sources: &[Source],
    until: Option<Timestamp>,
    strictness: Strictness,
) -> Result<Vec<Option<Step>>> {
    let facts: Vec<_> = sources.iter().map(|it| it.facts.clone()).collect();
    let choice = choose_backups(&facts, until, strictness).map_err(|error| match error {
        PlanError::NotFound { volume, backup } => Failure::failed(format!("backup {backup} of {volume} not found")),
        PlanError::OutdatedInstant { volumes, at } => Failure::failed(format!("the last backups of volumes {} from one instant are from {}, but much newer backups exist", volumes.join(", "), rfc3339(at.as_micros())))
            .hint(format!("nothing was changed; add {} to restore that instant, or use swarmctl volume restore for each volume", at_flag(at))),
    })?;
    choice.warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));
    let step = |(source, backup): (&Source, Option<StoredBackup>)| {
        backup.map(|backup| Step {
            request: v1::RestoreStep {
                backup: backup.name.clone(),
                is_encrypted: backup.is_encrypted,
                ..source.request.clone()
            },
            backup,
        })
    };
    Ok(sources.iter().zip(choice.backups).map(step).collect())
}

/// Fails unless each source has a backup.
pub fn choose_all(sources: &[Source], strictness: Strictness) -> Result<Vec<Step>> {
    let steps = choose(sources, None, strictness)?.into_iter().zip(sources);
    steps.map(|(step, source)| step.ok_or_else(|| source.no_backup_error(None))).collect()
}

pub fn at_flag(at: Timestamp) -> String {
    format!("--at {}.{:06}", at.as_micros() / 1_000_000, at.as_micros() % 1_000_000)
}

impl Step {
    pub fn describe(&self) -> String {
        let Self { request, backup } = self;
        format!(
            "  {}  from backup {} of {} ({})",
            request.name,
            backup.name,
            request.of,
            time_ago(backup.at.as_micros())
        )
    }
}

pub fn check_identity(steps: &[Step], identity: &str) -> Result<()> {
    let Some(Step { request, backup }) =
        steps.iter().find(|it| it.backup.is_encrypted && identity.is_empty())
    else {
        return Ok(());
    };
    Err(Failure::failed(format!(
        "the backup of {} from {} is encrypted",
        request.of,
        rfc3339(backup.at.as_micros())
    ))
    .hint("add --identity FILE, with the key from age-keygen"))
}

/// Has the nodes read the backups in full without changing a volume, and says what becomes of the present data.
pub async fn rehearse(client: &Client, steps: &[Step], identity: &str, purge: bool) -> Result<()> {
    let mut all = Vec::new();
    for Step { request, .. } in steps {
        let v1::RestoreStep { name: restore_into, of: name, node, place, backup: verify, together, .. } =
            request.clone();
        let check = v1::ListBackups {
            name,
            node,
            place,
            verify,
            identity: identity.to_owned(),
            may_be_empty: false,
            restore_into,
            together,
        };
        let read = run_request(client, What::ListBackups(check), "verified").await;
        let read = read.map_err(|it| {
            it.with_subject(&format!("nothing was changed; cannot restore volume {}", request.name))
        })?;
        if let Some(v1::TrashSpace { device, spare_bytes, incoming_bytes, has_data, is_trash_enabled }) =
            read.first().and_then(|it| it.trash_space)
        {
            if has_data && !request.replace {
                return Err(Failure::failed(format!(
                    "volume {} is not empty; to replace its contents, add --force",
                    request.name
                )));
            }
            all.push((
                &request.name,
                UndoFacts {
                    disk: (request.node.clone(), device),
                    spare_bytes,
                    incoming_bytes,
                    has_data,
                    is_trash_enabled: is_trash_enabled && !purge,
                },
            ));
        }
    }
    for (volume, facts) in &all {
        let data = format!("the present data of volume {volume}");
        match forecast_undo(facts, all.iter().map(|it| &it.1)) {
            UndoForecast::NothingToKeep => {}
            UndoForecast::Kept => eprintln!("{data} will be kept in the trash, for swarmctl volume undo"),
            UndoForecast::TrashDisabled => {
                eprintln!("warning: {data} will be purged, so the restore cannot be undone")
            }
            UndoForecast::LacksSpace => eprintln!(
                "warning: {data} will be purged, because less than a fifth of its disk will be free; the restore cannot be undone. To save it first: swarmctl volume export {volume} > {volume}.tar"
            ),
        }
    }
    Ok(())
}
