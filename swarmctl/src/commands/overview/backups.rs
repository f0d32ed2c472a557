//! `status --backups`: what each stack would lose if all servers died now.
//!
//! The planner of restores chooses from the backups that the nodes list.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::{StreamExt, stream};
use swarm_model::restore::plan::{StoredBackup, Strictness};
use swarm_model::{Mount, MountKind, Stack};
use swarm_model::{SystemFields, Timestamp};
use swarm_proto::v1;

use crate::commands::restore::plan::{self, Source};
use crate::commands::volume::backup::all_volumes;
use crate::connection::client::Client;
use crate::display::output::{Format, Row, print, rfc3339, time_ago};
use crate::failure::{Failure, Result};

const HEADERS: [&str; 5] = ["STACK", "DATA", "WOULD LOSE", "PLACE", "VERIFIED"];
const PARALLEL_LISTINGS: usize = 8;
/// The limit for all listings together.
const LISTING_TIMEOUT: Duration = Duration::from_secs(15);

/// Returns the host directories in which a service can keep data.
pub fn writable_binds(spec: &v1::ServiceSpec) -> impl Iterator<Item = String> {
    let mounts = spec.mounts().filter_map(|it| Mount::try_from(it.clone()).ok()).filter(Mount::holds_data);
    mounts.filter_map(|it| if let MountKind::Bind { source, .. } = it.kind { Some(source) } else { None })
}

pub async fn show(client: &Client, format: &Format) -> Result<()> {
    let stacks = client.stacks().list(v1::ListStacksRequest {}).await?.into_inner().stacks;
    let (services, volumes) = (client.list_services().await?, all_volumes(client).await?);
    let specs: Vec<v1::ServiceSpec> = services.iter().filter_map(|it| it.spec.clone()).collect();
    let of_cluster = match client.clusters().get_backups(v1::GetClusterBackupsRequest::default()).await {
        Err(status) if status.code() == tonic::Code::PermissionDenied => None,
        response => Some(response?.into_inner().schedule),
    };
    let stack_of = |volume: &v1::Volume| {
        let users = specs.iter().filter(|it| volume.services.contains(&it.name)).map(|it| &it.labels);
        [&volume.labels].into_iter().chain(users).find_map(|it| it.get(Stack::LABEL).cloned())
    };
    let names: BTreeSet<Option<String>> = specs
        .iter()
        .map(|it| it.labels.get(Stack::LABEL).cloned())
        .chain(volumes.iter().map(stack_of))
        .collect();
    let (mut rows, restorable) = (Vec::new(), forecast(client, &volumes, &specs).await?);
    for name in names {
        let stack = stacks.iter().find(|it| Some(&it.name) == name.as_ref());
        if stack.is_some_and(|it| it.preview.is_some()) {
            continue;
        }
        let own: Vec<_> = specs.iter().filter(|it| it.labels.get(Stack::LABEL) == name.as_ref()).collect();
        let mut add = |data: String, schedule, verification| {
            rows.push(row(name.as_deref(), data, schedule, verification))
        };
        if let Some(schedule) = of_cluster.as_ref().filter(|_| !own.is_empty()) {
            let of_stack = services.iter().filter(|it| own.iter().any(|spec| spec.name == it.name()));
            let created_at = of_stack.filter_map(|it| Some(it.meta?.created_at)).min();
            let schedule = schedule.as_ref().filter(|it| created_at < Some(it.made_at));
            add("definition and secrets".to_owned(), schedule, None);
            if own.iter().filter_map(|it| it.image()).any(|it| it.in_cluster_store) {
                let has_all = |it: &&v1::BackupSchedule| it.images() && !lacks_image(it, &own);
                add("stored images".to_owned(), schedule.filter(has_all), None);
            }
        }
        for volume in volumes.iter().filter(|it| !it.removed && !it.copies.is_empty() && stack_of(it) == name)
        {
            add(
                format!("volume {}", volume.name),
                restorable.get(&volume.name),
                stack.and_then(|it| it.verification.as_ref()).filter(|it| covers(it, volume, &own)),
            );
        }
        for path in own.iter().flat_map(|it| writable_binds(it)).collect::<BTreeSet<_>>() {
            add(format!("bind mount {path}"), None, None);
        }
    }
    if of_cluster.is_none() {
        eprintln!("note: only an admin sees the backups of definitions, secrets and images");
    }
    print(&rows, format, &HEADERS)
}

fn lacks_image(schedule: &v1::BackupSchedule, specs: &[&v1::ServiceSpec]) -> bool {
    let mut images = specs.iter().filter_map(|it| it.image()).filter(|it| it.in_cluster_store);
    images.any(|image| {
        schedule
            .inconsistency
            .split(", ")
            .any(|it| !it.is_empty() && (it == image.name || it == image.digest))
    })
}

fn covers(verification: &v1::Verification, volume: &v1::Volume, specs: &[&v1::ServiceSpec]) -> bool {
    let was_used = match verification.lists_volumes {
        true => verification.volumes.contains(&volume.name),
        false => {
            specs.iter().any(|it| volume.services.contains(&it.name) && !it.stopped && it.schedule.is_none())
        }
    };
    was_used && volume.backups.is_some() && volume.meta.is_some_and(|it| it.created_at < verification.at)
}

/// Returns the schedule of each volume, with `made_at` set to the time of the backup that a rebuild would restore.
async fn forecast(
    client: &Client,
    volumes: &[v1::Volume],
    specs: &[v1::ServiceSpec],
) -> Result<BTreeMap<String, v1::BackupSchedule>> {
    // A rebuild also uses the manual backups that a volume without a schedule has beside those of its partners.
    let request = |volume: &v1::Volume| {
        let partners = volumes.iter().filter(|it| it.services.iter().any(|it| volume.services.contains(it)));
        let place = [volume].into_iter().chain(partners).find_map(|it| it.backups.as_ref()?.place.clone())?;
        Some(v1::RestoreStep { place: Some(place), ..plan::scheduled_request(volume) })
    };
    let single =
        volumes.iter().filter(|it| !it.removed && !it.unregistered && it.scope() == v1::VolumeScope::Single);
    let requests: Vec<_> = single.filter_map(|it| Some((it, request(it)?))).collect();
    let deadline = tokio::time::Instant::now() + LISTING_TIMEOUT;
    let list = async |(_, request): &(_, v1::RestoreStep)| {
        let listed = tokio::time::timeout_at(deadline, Source::list(client, request.clone())).await;
        listed.unwrap_or_else(|_| {
            Err(Failure::failed(format!("timed out listing the backups of {}", request.name)))
        })
    };
    let listings: Vec<_> = stream::iter(&requests).map(list).buffered(PARALLEL_LISTINGS).collect().await;
    let (mut sources, mut unlisted) = (Vec::new(), Vec::new());
    for ((volume, request), listing) in requests.iter().zip(listings) {
        let source = listing.unwrap_or_else(|failure| {
            let last = volume.backups.as_ref().map(|it| it.made_at).filter(|it| *it > 0);
            unlisted.extend(last.map(|_| (sources.len(), failure)));
            Source::new(
                request.clone(),
                Vec::from_iter(
                    last.map(|at| StoredBackup { at: Timestamp::from_micros(at), ..Default::default() }),
                ),
            )
        });
        sources.push(source.for_volume(volume, Some(volume), specs));
    }
    if let Some((_, failure)) = unlisted.first() {
        let names: Vec<_> = unlisted.iter().map(|it| &*sources[it.0].facts.name).collect();
        eprintln!(
            "warning: the times of {} are estimated from their schedules: {}",
            names.join(", "),
            failure.to_one_line()
        );
    }
    unlisted.iter().for_each(|it| assume_shared_instants(&mut sources, it.0));
    let announce = |(volume, step): (&v1::Volume, Option<plan::Step>)| {
        let schedule = volume.backups.clone()?;
        // Until the schedule has run, the backups are those of an earlier volume.
        let made_at = step.filter(|_| schedule.made_at > 0).map_or(0, |it| it.backup.at.as_micros());
        Some((volume.name.clone(), v1::BackupSchedule { made_at, ..schedule }))
    };
    Ok(requests
        .iter()
        .map(|it| it.0)
        .zip(plan::choose(&sources, None, Strictness::Lenient)?)
        .filter_map(announce)
        .collect())
}

/// Assumes that a volume without a listing was also backed up with each earlier last backup of another volume.
fn assume_shared_instants(sources: &mut [Source], index: usize) {
    let newest = |source: &Source| source.facts.backups.iter().map(|it| it.at).max();
    let earlier: Vec<_> =
        sources.iter().filter_map(newest).filter(|at| Some(*at) < newest(&sources[index])).collect();
    sources[index]
        .facts
        .backups
        .extend(earlier.into_iter().map(|at| StoredBackup { at, ..Default::default() }));
}

fn row(
    stack: Option<&str>,
    data: String,
    schedule: Option<&v1::BackupSchedule>,
    verification: Option<&v1::Verification>,
) -> Row {
    let (at, place) =
        schedule.map(|it| (it.made_at, it.place.clone().unwrap_or_default().to)).unwrap_or_default();
    let loss = match at {
        0 => "EVERYTHING: no scheduled backup".to_owned(),
        _ if place.starts_with('/') => {
            format!("changes since {}; EVERYTHING if the place is a local disk", time_ago(at))
        }
        _ => format!("changes since {}", time_ago(at)),
    };
    let verified = verification
        .map(|it| format!("{} {}", if it.has_passed { "passed" } else { "FAILED" }, time_ago(it.at)));
    Row::default()
        .column("STACK", "Stack", stack.unwrap_or_default())
        .column("DATA", "Data", data)
        .column("WOULD LOSE", "WouldLose", loss)
        .column("PLACE", "Place", place)
        .column("VERIFIED", "Verified", verified.unwrap_or_default())
        .field("BackedUpAt", rfc3339(at))
        .field("VerifiedAt", rfc3339(verification.map_or(0, |it| it.at)))
        .field("VerificationPassed", verification.map(|it| it.has_passed))
}

/// Whether the volume holds project files that services only read. After a loss, `up` uploads them again.
pub fn is_project_input(volume: &v1::Volume, specs: &[v1::ServiceSpec]) -> bool {
    let mut mounts = specs.iter().flat_map(v1::ServiceSpec::volume_mounts).filter(|it| it.1 == volume.name);
    volume.backups.is_none() && volume.labels.project_path().is_some() && mounts.all(|it| it.0.read_only)
}
