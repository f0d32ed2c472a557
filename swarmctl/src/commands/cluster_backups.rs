//! `cluster backup` and `cluster backups`: the backups of the cluster state that the leader stores, and their schedule.

use swarm_model::BackupSchedule;
use swarm_proto::v1;

use super::recovery;
use super::volume::backup::{parse_location, print_backups, schedule_problem};
use crate::cli::{BackupPlaceArgs, ClusterBackupArgs};
use crate::connection::client::Client;
use crate::display::output::{format_duration, format_size};
use crate::display::prompt::confirm;
use crate::failure::{Failure, Result};

pub async fn run(client: &Client, args: ClusterBackupArgs) -> Result<()> {
    match &args.file {
        Some(file) if args.verify => return recovery::verify(file, args.identity.as_deref()),
        Some(file) => return recovery::backup(client, file, args.key_file, args.images).await,
        None => {}
    }
    if args.stop_schedule {
        client.clusters().set_backups(v1::SetClusterBackupsRequest { schedule: None }).await?;
        println!("scheduled backups of the cluster are disabled; existing backups are kept");
        return Ok(());
    }
    let settings = merge_settings(&args, fetch(client, None).await?.schedule)?;
    let sets_schedule = args.every.is_some() || args.keep.or(args.keep_daily).or(args.keep_weekly).is_some();
    if sets_schedule && settings.every_ms == 0 {
        return Err(Failure::usage("a backup schedule requires an interval; add e.g. --every 6h"));
    }
    if sets_schedule && settings.keep == 0 {
        return Err(Failure::usage("invalid --keep: must be at least 1"));
    }
    // A schedule starts with a backup, so that a misconfiguration is found now and not at night.
    let keep = if sets_schedule { settings.keep } else { 0 };
    let request =
        v1::StoreClusterBackupRequest { settings: Some(v1::BackupSchedule { keep, ..settings.clone() }) };
    let stored = client.clusters().store_backup(request).await?.into_inner();
    let to = settings.place.clone().unwrap_or_default().to;
    for backup in &stored.backups {
        let size = format_size(backup.bytes);
        println!("the cluster was backed up as {} ({size}) in {to}/{}", backup.name, stored.directory);
    }
    if !stored.warning.is_empty() {
        eprintln!("warning: {}", stored.warning);
    }
    if sets_schedule {
        let every = format_duration(settings.every_ms);
        client.clusters().set_backups(v1::SetClusterBackupsRequest { schedule: Some(settings) }).await?;
        println!("the cluster is backed up every {every}, and the newest {keep} will be kept");
        if stored.rebuild.is_some() {
            eprintln!("warning: the schedule runs only after swarmctl cluster confirm-rebuild");
        }
    }
    Ok(())
}

/// Returns the settings of the `current` schedule, changed by the flags.
fn merge_settings(
    args: &ClusterBackupArgs,
    current: Option<v1::BackupSchedule>,
) -> Result<v1::BackupSchedule> {
    let current = current
        .unwrap_or_else(|| v1::BackupSchedule { keep: BackupSchedule::DEFAULT_KEEP, ..Default::default() });
    let place = args.to.as_deref().map(|to| parse_location(to, &args.store)).transpose()?.or(current.place);
    if place.is_none() {
        return Err(Failure::usage(
            "a file or a backup location is required: the cluster has no backup schedule",
        )
        .hint("swarmctl cluster backup FILE, or swarmctl cluster backup --to PLACE --encrypt-to RECIPIENT"));
    }
    let recipients = if args.encrypt_to.is_empty() { current.recipients } else { args.encrypt_to.clone() };
    if recipients.is_empty() {
        return Err(Failure::usage(
            "--encrypt-to is required, because a cluster backup contains all secrets",
        )
        .hint("create a key with `age-keygen -o backup.key`, and pass its public key"));
    }
    Ok(v1::BackupSchedule {
        place,
        recipients,
        images: (args.images || args.no_images).then_some(args.images),
        every_ms: args.every.map_or(current.every_ms, |it| u64::try_from(it.as_millis()).unwrap_or(u64::MAX)),
        keep: args.keep.unwrap_or(current.keep),
        keep_daily: args.keep_daily.unwrap_or(current.keep_daily),
        keep_weekly: args.keep_weekly.unwrap_or(current.keep_weekly),
        ..Default::default()
    })
}

pub async fn list(client: &Client, args: &BackupPlaceArgs) -> Result<()> {
    let v1::ClusterBackups { schedule, rebuild, .. } = fetch(client, None).await?;
    if let Some(schedule) = schedule.as_ref().filter(|_| !args.quiet) {
        let to = schedule.place.clone().unwrap_or_default().to;
        eprintln!("the cluster is backed up to {to} every {}", format_duration(schedule.every_ms));
        if !schedule.images() {
            eprintln!(
                "these backups lack the images; to include them: swarmctl cluster backup --images --every INTERVAL"
            );
        }
        if rebuild.is_some() {
            eprintln!("backups are paused until the rebuild is confirmed: swarmctl cluster confirm-rebuild");
        } else if schedule.is_paused {
            eprintln!("{}", BackupSchedule::CLUSTER_PAUSED_MESSAGE);
        } else if let Some(problem) = schedule_problem(schedule) {
            eprintln!("{problem}");
        }
    }
    let from = args.from.as_deref().map(|from| parse_location(from, &args.store)).transpose()?;
    let place = from.or(schedule.and_then(|schedule| schedule.place)).ok_or_else(|| {
        Failure::usage("a backup location is required: the cluster has no backup schedule")
            .hint("add e.g. --from /mnt/nas/backups")
    })?;
    let listed = fetch(client, Some(place.clone())).await?;
    print_backups(
        &listed.backups,
        &format!("{}/{}", place.to, listed.directory),
        &args.format.format,
        args.quiet,
    )
}

pub async fn confirm_rebuild(client: &Client, yes: bool) -> Result<()> {
    if fetch(client, None).await?.rebuild.is_none() {
        println!("This cluster has no rebuild to confirm.");
        return Ok(());
    }
    println!(
        "The backup schedules will resume and delete old backups. Make sure that the original cluster no longer runs."
    );
    for volume in client.list_volumes().await?.iter().filter(|it| super::volume::restore_lost::is_lost(it)) {
        eprintln!(
            "warning: volume {0} is not restored; after the confirmation, use: swarmctl volume restore {0}",
            volume.name
        );
    }
    confirm(yes).await?;
    let step = v1::continue_rebuild_request::Step::Confirm.into();
    client.clusters().continue_rebuild(v1::ContinueRebuildRequest { step }).await?;
    println!("The rebuild is confirmed.");
    Ok(())
}

pub async fn fetch(client: &Client, place: Option<v1::BackupPlace>) -> Result<v1::ClusterBackups> {
    Ok(client.clusters().get_backups(v1::GetClusterBackupsRequest { place }).await?.into_inner())
}
