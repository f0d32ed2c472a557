//! `volume backups`, and the requests that it shares with `volume backup` and the restores.
//! The volume's node does the work and reports its progress.

use std::path::Path;
use std::time::Duration;

use jiff::Timestamp;
use serde_json::json;
use swarm_compose::{key_text, text_file};
use swarm_model::{BackupLocation, Command, Stack};
use swarm_proto::v1;
use swarm_proto::v1::begin_task_stream::What;
use swarm_proto::v1::from_task::Message as TaskReply;
use tonic::Code;

use super::moving::ProgressLine;
use super::{get, get_any_volume, list_all};
use crate::cli::S3Args;
use crate::connection::client::Client;
use crate::connection::task_stream::{disconnected_error, new_request_stream, undo};
use crate::display::output::{Format, Row, format_duration, format_size, print, rfc3339, time_ago};
use crate::failure::{Failure, Result};

const MAX_IDENTITY_BYTES: usize = 64 << 10;
const NOTE_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the given backup location, or else the schedule's, and whether the result equals the schedule's location.
pub(super) fn choose_location(
    name: &str,
    option: &str,
    to: Option<String>,
    store: &S3Args,
    current: Option<&v1::BackupSchedule>,
) -> Result<(v1::BackupPlace, bool)> {
    let current = current.and_then(|current| current.place.clone());
    let Some(to) = to else {
        return current.map(|current| (current, true)).ok_or_else(|| {
            Failure::usage(format!("a backup location is required: volume {name} has no backup schedule"))
                .hint(format!(
                    "add e.g. {option} /mnt/nas/backups, or {option} s3://BUCKET/PREFIX --secret NAME"
                ))
        });
    };
    let location = parse_location(&to, store)?;
    let is_same = current.as_ref() == Some(&location);
    Ok((location, is_same))
}

pub fn parse_location(text: &str, store: &S3Args) -> Result<v1::BackupPlace> {
    let place =
        BackupLocation::parse(text, &store.endpoint, &store.region, &store.secret).map_err(Failure::usage)?;
    Ok((&place).into())
}

/// Reads an age identity file. Without a file, the result is empty.
pub fn read_identity(file: Option<&Path>) -> Result<String> {
    let Some(file) = file else { return Ok(String::new()) };
    let text = std::fs::File::open(file).and_then(|it| text_file::read(it, MAX_IDENTITY_BYTES));
    let text = text.map_err(|error| Failure::unreadable(file.display(), error))?;
    let keys: Vec<String> =
        text.lines().map(key_text::clean).filter(|it| it.starts_with("AGE-SECRET-KEY-1")).collect();
    if keys.is_empty() {
        return Err(Failure::usage(format!("{} contains no age private key", file.display())).hint(
            "use the file that age-keygen wrote; if it has a passphrase, pass --identity <(age -d FILE)",
        ));
    }
    Ok(keys.join("\n"))
}

/// The location of a volume's backups, as given on the command line.
pub struct BackupSource {
    pub name: String,
    pub from: Option<String>,
    pub store: S3Args,
    pub node: String,
}

impl BackupSource {
    /// Resolves the location of the backups of volume `of`. With `--from`, that volume need not exist.
    pub(super) async fn resolve_location(&mut self, client: &Client, of: &str) -> Result<v1::BackupPlace> {
        let volume = match client.volumes().get(v1::GetVolumeRequest { name: of.to_owned() }).await {
            Err(status) if status.code() == Code::NotFound && self.from.is_some() => None,
            Err(status) if status.code() == Code::NotFound => get_any_volume(client, of).await?.backups,
            response => response?.into_inner().backups,
        };
        Ok(choose_location(of, "--from", self.from.take(), &self.store, volume.as_ref())?.0)
    }
}

pub async fn list(client: &Client, mut source: BackupSource, format: &Format, quiet: bool) -> Result<()> {
    let name = source.name.clone();
    let place = source.resolve_location(client, &name).await?;
    let request = v1::ListBackups {
        name: name.clone(),
        node: source.node,
        place: Some(place.clone()),
        ..Default::default()
    };
    let schedule = get(client, &name).await.ok().and_then(|volume| volume.backups);
    // A declared schedule that has made no backup yet has not created the volume's directory either.
    let may_be_empty = schedule.as_ref().is_some_and(|schedule| schedule.made_at == 0);
    let backups = fetch_backups(client, v1::ListBackups { may_be_empty, ..request }).await?;
    print_backups(&backups, &place.to, format, quiet)?;
    if let Some(problem) = schedule.as_ref().filter(|_| !quiet).and_then(schedule_problem) {
        eprintln!("{problem}");
    }
    Ok(())
}

pub fn print_backups(backups: &[v1::Backup], place: &str, format: &Format, quiet: bool) -> Result<()> {
    if quiet {
        backups.iter().for_each(|backup| println!("{}", backup.name));
        return Ok(());
    }
    let row = |backup: &v1::Backup| {
        Row::default()
            .column("BACKUP", "Name", backup.name.clone())
            .column("CREATED", "CreatedSince", time_ago(backup.at))
            .column("SIZE", "Size", format_size(backup.bytes))
            .column("PLACE", "Place", place.to_owned())
            .column("NOTES", "Notes", notes(backup))
            .field("Inconsistent", backup.inconsistent)
            .field("Incomplete", backup.incomplete)
            .field("Unverified", backup.unverified)
            .field("Encrypted", backup.encrypted)
            .field("Empty", backup.empty)
            .field("CreatedAt", rfc3339(backup.at))
            .field("SizeBytes", backup.bytes)
            .field("Scheduled", backup.scheduled)
    };
    let rows = backups.iter().rev().map(row).collect::<Vec<_>>();
    print(&rows, format, &["BACKUP", "CREATED", "SIZE", "PLACE", "NOTES"])
}

fn notes(backup: &v1::Backup) -> String {
    let notes = [
        (backup.unverified, "NOT VERIFIED"),
        (backup.inconsistent, "NOT CONSISTENT"),
        (backup.incomplete, "INCOMPLETE SET"),
        (backup.encrypted, "encrypted"),
    ];
    notes.iter().filter(|(applies, _)| *applies).map(|(_, note)| *note).collect::<Vec<_>>().join(", ")
}

/// Lists the volumes that have a backup schedule.
pub async fn list_schedules(client: &Client, format: &Format, quiet: bool) -> Result<()> {
    let volumes = client.list_volumes().await?;
    let scheduled = volumes.iter().filter_map(|volume| Some((&volume.name, volume.backups.as_ref()?)));
    if quiet {
        scheduled.for_each(|(name, _)| println!("{name}"));
        return Ok(());
    }
    let row = |(name, schedule): (&String, &v1::BackupSchedule)| {
        let place = schedule.place.clone().unwrap_or_default();
        Row::default()
            .column("VOLUME NAME", "Name", name.clone())
            .column("PLACE", "Place", place.to)
            .column("EVERY", "Every", format_duration(schedule.every_ms))
            .column("KEEP", "Keep", schedule.keep)
            .field("KeepDaily", schedule.keep_daily)
            .field("KeepWeekly", schedule.keep_weekly)
            .field("Encrypted", !schedule.recipients.is_empty())
            .column("LAST", "Last", last_backup(schedule))
            .column("PROBLEM", "Problem", schedule_problem(schedule).unwrap_or_default())
    };
    let rows: Vec<Row> = scheduled.map(row).collect();
    print(&rows, format, &["VOLUME NAME", "PLACE", "EVERY", "KEEP", "LAST", "PROBLEM"])
}

/// Restores one volume on one node, and returns the backup that was used.
pub async fn download(client: &Client, request: v1::RestoreVolume) -> Result<v1::Backup> {
    let backups = run_request(client, What::RestoreVolume(request), "restored").await?;
    backups.into_iter().next().ok_or_else(disconnected_error)
}

pub async fn fetch_backups(client: &Client, request: v1::ListBackups) -> Result<Vec<v1::Backup>> {
    run_request(client, What::ListBackups(request), "").await
}

/// Shows the request's progress and returns the backups that the node reports. Disconnecting cancels the request.
pub async fn run_request(client: &Client, action: What, verb: &str) -> Result<Vec<v1::Backup>> {
    let first_message = v1::BeginTaskStream { task: String::new(), what: Some(action) };
    let (_sender, queue) = new_request_stream(first_message).await;
    let mut responses = client.task_streams().copy(queue).await?.into_inner();
    let (mut line, mut found, mut reason) = (ProgressLine::default(), Vec::new(), String::new());
    let ended = loop {
        match responses.message().await?.and_then(|message| message.message) {
            Some(TaskReply::Begun(_)) => {}
            Some(TaskReply::Notice(notice)) => eprintln!("warning: {notice}"),
            Some(TaskReply::BackupProgress(progress)) => line.show(&format_progress(progress, verb), ""),
            Some(TaskReply::TrashReceipt(receipt)) => undo::print_receipt(&receipt),
            Some(TaskReply::Backup(backup)) => found.push(backup),
            Some(TaskReply::Stderr(text)) => reason.push_str(&String::from_utf8_lossy(&text)),
            Some(TaskReply::Refused(refused)) => break Err(Failure::failed(refused.reason)),
            Some(TaskReply::Ended(ended)) if ended.exit_code == 0 => break Ok(found),
            Some(TaskReply::Ended(_)) => break Err(Failure::failed(reason)),
            _ => break Err(disconnected_error()),
        }
    };
    line.finish();
    ended
}

/// Formats the progress. The total is approximate, because archive sizes differ from sizes on disk.
fn format_progress(progress: v1::BackupProgress, verb: &str) -> String {
    let v1::BackupProgress { done_bytes: done, total_bytes: total } = progress;
    match total {
        0 => format!("{verb}: {}", format_size(done)),
        _ => format!("{verb}: {} of about {}", format_size(done), format_size(total.max(done))),
    }
}

/// Returns a short status for `volume ls`: the age of the last backup, or paused, failed or overdue.
pub fn status_summary(schedule: Option<&v1::BackupSchedule>) -> String {
    match schedule {
        None => String::new(),
        Some(schedule) if schedule.is_paused => "PAUSED".to_owned(),
        Some(schedule) if !schedule.failure.is_empty() => "FAILED".to_owned(),
        Some(schedule) if schedule_problem(schedule).is_some() => "overdue".to_owned(),
        Some(schedule) => last_backup(schedule),
    }
}

fn last_backup(schedule: &v1::BackupSchedule) -> String {
    if schedule.made_at == 0 { "none yet".to_owned() } else { time_ago(schedule.made_at) }
}

/// Returns every volume that can have backups, including those that only their nodes record.
pub async fn all_volumes(client: &Client) -> Result<Vec<v1::Volume>> {
    list_all(client).await
}

/// Returns the volumes that services mount, that have data on a node and that have no schedule, except those of
/// previews. The result only adds a note to `status`, so it is empty if the managers do not respond.
pub async fn unscheduled_volumes(client: &Client) -> Vec<String> {
    let lists = async { tokio::try_join!(client.list_stacks(), list_all(client)).ok() };
    let Ok(Some((stacks, mut volumes))) = tokio::time::timeout(NOTE_TIMEOUT, lists).await else {
        return Vec::new();
    };
    let is_preview = |name: &str| stacks.iter().any(|it| it.preview.is_some() && it.name == name);
    volumes.retain(|it| !it.labels.get(Stack::LABEL).is_some_and(|stack| is_preview(stack)));
    let has_data = |it: &v1::Volume| !it.removed && !it.services.is_empty() && !it.copies.is_empty();
    volumes.into_iter().filter(|it| has_data(it) && it.backups.is_none()).map(|it| it.name).collect()
}

/// Describes the result of [`unscheduled_volumes`] in one line.
pub fn unscheduled_note(volumes: &[String]) -> Option<String> {
    match volumes {
        [] => None,
        [only] => Some(format!("No backup schedule: volume {only}.")),
        [first, others @ ..] => {
            Some(format!("No backup schedule: volume {first} and {} more.", others.len()))
        }
    }
}

/// Describes why the scheduled backups are paused, failing or overdue.
pub fn schedule_problem(schedule: &v1::BackupSchedule) -> Option<String> {
    let last = last_backup(schedule);
    if schedule.is_paused {
        return Some(swarm_model::BackupSchedule::PAUSED_MESSAGE.to_owned());
    }
    if !schedule.failure.is_empty() {
        let (when, reason) = (time_ago(schedule.failed_at), &schedule.failure);
        return Some(format!("the backup failed {when} (last successful backup: {last}): {reason}"));
    }
    let now = u64::try_from(Timestamp::now().as_microsecond()).unwrap_or(0);
    let is_overdue = schedule.made_at > 0
        && now > schedule.made_at.saturating_add(schedule.every_ms.saturating_mul(2_000));
    is_overdue.then(|| format!("a backup is overdue: the last one was made {last}"))
}

pub fn inspect_json(schedule: &v1::BackupSchedule) -> serde_json::Value {
    let place = schedule.place.clone().unwrap_or_default();
    let non_empty = |text: &str| (!text.is_empty()).then(|| text.to_owned());
    let before = schedule.before.as_ref().and_then(|before| Command::try_from(before.command.clone()?).ok());
    json!({
        "Place": place.to,
        "Endpoint": non_empty(&place.endpoint),
        "Region": non_empty(&place.region),
        "Secret": non_empty(&place.secret),
        "Every": format_duration(schedule.every_ms),
        "Keep": schedule.keep,
        "KeepDaily": schedule.keep_daily,
        "KeepWeekly": schedule.keep_weekly,
        "EncryptTo": schedule.recipients,
        "Inconsistency": non_empty(&schedule.inconsistency),
        "PreBackup": before.map(|command| command.to_string()),
        "MadeAt": rfc3339(schedule.made_at),
        "DeclaredBy": non_empty(&schedule.declared_by),
        "Paused": schedule.is_paused,
        "Failure": non_empty(&schedule.failure),
        "FailedAt": non_empty(&rfc3339(schedule.failed_at)),
        "Problem": schedule_problem(schedule),
    })
}
