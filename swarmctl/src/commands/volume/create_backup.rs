//! `volume backup`: backs up a volume together with the other volumes of its services, and sets their schedules.

use futures_util::future::join_all;
use swarm_model::check_age_recipients;
use swarm_proto::task_stream::MAX_BACKUP_GROUP;
use swarm_proto::v1;
use swarm_proto::v1::begin_task_stream::What;

use super::backup::{choose_location, run_request};
use super::{get_any_volume, list_all};
use crate::cli::BackupArgs;
use crate::cli::parse;
use crate::connection::client::Client;
use crate::connection::task_stream::disconnected_error;
use crate::display::output::{format_duration, format_size};
use crate::failure::{Failure, Result};

/// A volume, and the settings with which it is backed up. `keep` is 0 for a manual backup.
struct Member<'a> {
    volume: &'a v1::Volume,
    settings: v1::BackupSchedule,
}

pub async fn run(client: &Client, args: BackupArgs) -> Result<()> {
    let (name, volume) = (&args.name, get_any_volume(client, &args.name).await?);
    if volume.unregistered && (args.every.is_some() || args.stop_schedule) {
        return Err(Failure::usage(format!(
            "cannot schedule backups of volume {name}: the volume is tracked only by its node, not \
             by the managers"
        ))
        .hint(format!("run swarmctl volume backup {name} --to DIRECTORY from cron or a systemd timer")));
    }
    let all = if args.only { Vec::new() } else { list_all(client).await? };
    let others = mounted_with(&volume, &args.node, &all);
    if args.stop_schedule {
        client
            .volumes()
            .set_backups(v1::SetBackupsRequest { name: name.clone(), ..Default::default() })
            .await?;
        println!("scheduled backups of volume {name} are disabled; existing backups are kept");
        for other in others.iter().filter(|other| other.backups.is_some()) {
            eprintln!(
                "note: volume {}, which is mounted together with {name}, keeps its schedule",
                other.name
            );
        }
        return Ok(());
    }
    let (settings, is_same_place) = choose_settings(&args, volume.backups.as_ref())?;
    let is_schedule = settings.keep > 0;
    let members = plan_members(Member { volume: &volume, settings }, &others, &args);
    if is_schedule && is_same_place {
        return set_schedule(client, &members[0]).await;
    }
    // A new schedule starts with a backup, so that a misconfiguration is found now and not at night.
    let results = back_up_together(client, &members, &args.node).await?;
    let mut results = members.iter().zip(results);
    let Some((named, result)) = results.next() else { return Ok(()) };
    // If the named volume failed, its schedule is not set, and so neither are the others.
    let result = match result {
        Ok(backup) => record(client, named, backup, is_schedule).await,
        Err(failure) => Err(failure),
    };
    for (member, other) in results {
        let sets_schedule = is_schedule && result.is_ok() && member.volume.backups.is_none();
        match other {
            Ok(backup) => record(client, member, backup, sets_schedule).await?,
            Err(failure) if result.is_ok() => eprintln!(
                "warning: the backup set is incomplete: cannot back up volume {}, which is mounted together with \
                 {name}: {}; to back up only {name}, add --only",
                member.volume.name,
                failure.to_one_line()
            ),
            Err(_) => {}
        }
    }
    result
}

/// Returns the other volumes that the services of `volume` mount on its node. `node` selects among per-node copies.
pub(super) fn mounted_with<'a>(
    volume: &v1::Volume,
    node: &str,
    all: &'a [v1::Volume],
) -> Vec<&'a v1::Volume> {
    let holds_data = |volume: &v1::Volume, id: &str| match volume.owner_id.as_str() {
        "" => volume.copies.iter().any(|copy| copy.node_id == id),
        owner => owner == id,
    };
    let Some(node) = data_node(volume, node) else { return Vec::new() };
    let is_partner = |other: &&v1::Volume| {
        other.name != volume.name
            && !other.removed
            && (other.slot.is_empty() || other.slot == volume.slot)
            && other.services.iter().any(|service| volume.services.contains(service))
            && holds_data(other, node)
    };
    all.iter().filter(is_partner).collect()
}

/// Returns the ID of the node whose copy of the volume is backed up, if that is unambiguous.
fn data_node<'a>(volume: &'a v1::Volume, node: &str) -> Option<&'a str> {
    match (node, &volume.copies[..]) {
        ("", _) if !volume.owner_id.is_empty() => Some(&volume.owner_id),
        ("", [only]) => Some(&only.node_id),
        ("", _) => None,
        (node, copies) => {
            let named =
                copies.iter().find(|copy| copy.node_hostname == node || copy.node_id.starts_with(node));
            named.map(|copy| copy.node_id.as_str())
        }
    }
}

/// Combines the flags with the volume's schedule. Also returns whether the location is that of the schedule.
fn choose_settings(
    args: &BackupArgs,
    schedule: Option<&v1::BackupSchedule>,
) -> Result<(v1::BackupSchedule, bool)> {
    check_age_recipients(&args.encrypt_to)
        .map_err(|reason| Failure::usage(format!("invalid --encrypt-to: {reason}")))?;
    let (place, is_same) = choose_location(&args.name, "--to", args.to.clone(), &args.store, schedule)?;
    let current = schedule.filter(|_| is_same);
    let before = match &args.pre_backup {
        Some(text) => parse::command(text).map_err(Failure::usage)?.map(|command| v1::BackupCommand {
            command: Some(command),
            service: args.service.clone().unwrap_or_default(),
        }),
        None => current.and_then(|current| current.before.clone()),
    };
    let recipients = choose_recipients(args, schedule);
    let manual =
        v1::BackupSchedule { place: Some(place), before, recipients, ..v1::BackupSchedule::default() };
    let every_ms = match (args.every, current) {
        (Some(every), _) => u64::try_from(every.as_millis()).unwrap_or(u64::MAX),
        (None, _) if [args.keep, args.keep_daily, args.keep_weekly] == [None; 3] => {
            return Ok((manual, is_same));
        }
        (None, Some(current)) => current.every_ms,
        (None, None) => return Err(Failure::usage("--keep requires a backup schedule; add e.g. --every 6h")),
    };
    let keep = args.keep.or(current.map(|it| it.keep)).unwrap_or(swarm_model::BackupSchedule::DEFAULT_KEEP);
    if keep == 0 {
        return Err(Failure::failed("invalid --keep: must be at least 1"));
    }
    let keep_daily = args.keep_daily.or(current.map(|it| it.keep_daily)).unwrap_or(0);
    let keep_weekly = args.keep_weekly.or(current.map(|it| it.keep_weekly)).unwrap_or(0);
    Ok((v1::BackupSchedule { every_ms, keep, keep_daily, keep_weekly, ..manual }, is_same))
}

/// The keys of a volume's schedule apply to every location, so that no backup is unencrypted by accident.
fn choose_recipients(args: &BackupArgs, schedule: Option<&v1::BackupSchedule>) -> Vec<String> {
    match schedule {
        Some(schedule) if args.encrypt_to.is_empty() && !args.no_encrypt => schedule.recipients.clone(),
        Some(_) | None => args.encrypt_to.clone(),
    }
}

/// Whether a schedule is paused, or has yet to check its location for the backups of another volume.
fn is_held(schedule: &v1::BackupSchedule) -> bool {
    schedule.is_paused || schedule.made_at == 0 && !schedule.declared_by.is_empty()
}

/// Returns `named`, followed by the volumes that are backed up with it. A volume keeps the location and retention of
/// its own schedule, unless a manual backup names a location.
fn plan_members<'a>(named: Member<'a>, others: &[&'a v1::Volume], args: &BackupArgs) -> Vec<Member<'a>> {
    let is_manual = named.settings.keep == 0;
    let member = |volume: &&'a v1::Volume| {
        let inherited = v1::BackupSchedule { before: None, ..named.settings.clone() };
        let mut settings = match &volume.backups {
            None if args.to.is_none() => return None,
            None if volume.unregistered || volume.scope() != v1::VolumeScope::Single => {
                v1::BackupSchedule { keep: 0, ..inherited }
            }
            None => inherited,
            Some(own) if is_manual && args.to.is_some() && own.place != inherited.place => inherited,
            Some(own) => v1::BackupSchedule {
                keep: if is_manual || is_held(own) { 0 } else { own.keep },
                ..own.clone()
            },
        };
        let own_keys = choose_recipients(args, volume.backups.as_ref());
        settings.recipients = if own_keys.is_empty() && volume.backups.is_none() {
            named.settings.recipients.clone()
        } else {
            own_keys
        };
        Some(Member { volume, settings })
    };
    let others: Vec<Member<'a>> = others.iter().filter_map(member).collect();
    std::iter::once(named).chain(others).collect()
}

async fn back_up_together(
    client: &Client,
    members: &[Member<'_>],
    node: &str,
) -> Result<Vec<Result<v1::Backup>>> {
    let named = members[0].volume;
    let incomplete = members.len() > MAX_BACKUP_GROUP;
    let members = if incomplete { &members[..1] } else { members };
    if incomplete {
        eprintln!(
            "warning: the backup set is incomplete: the services of volume {} mount more than {MAX_BACKUP_GROUP} \
             volumes, so only that volume is backed up",
            named.name
        );
    }
    if members.len() > 1 {
        let others: Vec<&str> = members[1..].iter().map(|it| it.volume.name.as_str()).collect();
        eprintln!(
            "note: also backing up {}, mounted together with {}; --only leaves them out",
            others.join(", "),
            named.name
        );
    }
    let group = v1::BackupGroup { id: rand::random(), size: members.len() as u32, incomplete, first: false };
    let backups = members.iter().map(|Member { volume, settings }| async move {
        let v1::BackupSchedule { place, before, keep, keep_daily, keep_weekly, recipients, .. } =
            settings.clone();
        let node =
            if volume.name == named.name { node } else { data_node(named, node).unwrap_or(node) }.to_owned();
        // The first backup of an inherited schedule deletes nothing, because the operator did not name that volume.
        let is_inherited = keep > 0 && volume.name != named.name && volume.backups.is_none();
        let keep = if is_inherited { swarm_model::BackupSchedule::MAX_KEEP } else { keep };
        let (name, group) =
            (volume.name.clone(), Some(v1::BackupGroup { first: volume.name == named.name, ..group }));
        let request = v1::BackUpVolume {
            name,
            node,
            place,
            before,
            keep,
            keep_daily,
            keep_weekly,
            recipients,
            group,
            now: 0,
        };
        let created = run_request(client, What::BackUpVolume(request), "backed up").await?;
        created.into_iter().next().ok_or_else(disconnected_error)
    });
    let results = join_all(backups).await;
    if let Some(pause @ 1..) = results.iter().flatten().map(v1::Backup::pause_ms).max() {
        eprintln!("tasks were paused for {pause} ms");
    }
    Ok(results)
}

/// Reports a new backup, and counts it as the last backup of the volume's schedule if it is in the same location.
async fn record(client: &Client, member: &Member<'_>, backup: v1::Backup, sets_schedule: bool) -> Result<()> {
    let (name, place) = (&member.volume.name, &member.settings.place);
    let to = place.as_ref().map_or("", |place| &place.to);
    println!("volume {name} was backed up as {} ({}) in {to}", backup.name, format_size(backup.bytes));
    if backup.inconsistent {
        eprintln!(
            "warning: the backup of volume {name} is not consistent, so a database may not start from it: {}",
            backup.inconsistency
        );
    }
    let sets_schedule = sets_schedule && member.settings.keep > 0;
    if sets_schedule {
        set_schedule(client, member).await?;
    }
    if sets_schedule || member.volume.backups.as_ref().is_some_and(|schedule| schedule.place == *place) {
        let request = v1::RecordBackupRequest { name: name.clone(), inconsistency: backup.inconsistency };
        if let Err(status) = client.volumes().record_backup(request).await {
            eprintln!(
                "warning: cannot record the backup in the schedule of volume {name}: {}",
                status.message()
            );
        }
    }
    Ok(())
}

async fn set_schedule(client: &Client, Member { volume, settings }: &Member<'_>) -> Result<()> {
    let name = &volume.name;
    client
        .volumes()
        .set_backups(v1::SetBackupsRequest {
            is_recovered: false,
            name: name.clone(),
            backups: Some(v1::BackupSchedule { knows_format_14: true, ..settings.clone() }),
        })
        .await?;
    let extras = [
        (settings.keep_daily > 0).then(|| format!(", plus {} daily", settings.keep_daily)),
        (settings.keep_weekly > 0).then(|| format!(", plus {} weekly", settings.keep_weekly)),
        (!settings.recipients.is_empty()).then(|| "; backups are encrypted".to_owned()),
    ];
    let (every, extras) =
        (format_duration(settings.every_ms), extras.into_iter().flatten().collect::<String>());
    println!(
        "volume {name} is backed up every {every}, and the newest {} will be kept{extras}",
        settings.keep
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use clap::{Args, FromArgMatches};

    use super::*;

    fn volume(name: &str, service: &str, node: &str, schedule: Option<(&str, &str)>) -> v1::Volume {
        let backups = schedule.map(|(to, key)| v1::BackupSchedule {
            place: Some(v1::BackupPlace { to: to.to_owned(), ..v1::BackupPlace::default() }),
            recipients: key.split_whitespace().map(str::to_owned).collect(),
            keep: 3,
            ..v1::BackupSchedule::default()
        });
        let (name, services, owner_id) = (name.to_owned(), vec![service.to_owned()], node.to_owned());
        v1::Volume {
            name,
            services,
            owner_id,
            backups,
            scope: v1::VolumeScope::Single.into(),
            ..v1::Volume::default()
        }
    }

    #[test]
    fn each_volume_of_the_service_gets_a_location_retention_and_keys() {
        let all = [
            volume("data", "db", "1", Some(("/nas", "A"))),
            volume("wal", "db", "1", Some(("/far", "B"))),
            volume("new", "db", "1", None),
            volume("elsewhere", "db", "2", None),
            volume("unrelated", "web", "1", None),
            v1::Volume { slot: "db.2".to_owned(), ..volume("slot", "db", "1", None) },
        ];
        for (flags, expected) in [
            ("", "data /nas 0 A, wal /far 0 B"),
            ("--to /usb", "data /usb 0 A, wal /usb 0 B, new /usb 0 A"),
            ("--to /usb --no-encrypt", "data /usb 0 , wal /usb 0 , new /usb 0 "),
            ("--to /usb --every 1h", "data /usb 14 A, wal /far 3 B, new /usb 14 A"),
        ] {
            let line = format!("backup data {flags}");
            let matches = BackupArgs::augment_args(clap::Command::new("backup"))
                .get_matches_from(line.split_whitespace());
            let args = BackupArgs::from_arg_matches(&matches).unwrap();
            let settings = choose_settings(&args, all[0].backups.as_ref()).unwrap().0;
            let members =
                plan_members(Member { volume: &all[0], settings }, &mounted_with(&all[0], "", &all), &args);
            let describe = |Member { volume, settings }: Member<'_>| {
                format!(
                    "{} {} {} {}",
                    volume.name,
                    settings.place.unwrap().to,
                    settings.keep,
                    settings.recipients.concat()
                )
            };
            assert_eq!(members.into_iter().map(describe).collect::<Vec<_>>().join(", "), expected, "{flags}");
        }
    }
}
