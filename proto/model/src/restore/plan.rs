//! Chooses the backups of every restore, verification and forecast. It does no I/O.

use std::time::Duration;

use crate::Timestamp;

/// A shared instant may be this many intervals older than the newest backups.
const MAX_LAG_INTERVALS: u32 = 2;
const MAX_LAG_WITHOUT_SCHEDULE: Duration = Duration::from_hours(24);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StoredBackup {
    pub name: String,
    pub at: Timestamp,
    pub bytes: u64,
    pub is_scheduled: bool,
    pub is_unverified: bool,
    pub is_inconsistent: bool,
    pub is_incomplete: bool,
    pub is_encrypted: bool,
    pub is_empty: bool,
}

#[derive(Debug, Clone, Default)]
pub struct VolumeBackups {
    /// The name under which the backups are stored.
    pub name: String,
    pub backups: Vec<StoredBackup>,
    /// Volumes that share one of these services are restored from one instant.
    pub services: Vec<String>,
    /// The interval of the volume's schedule.
    pub every: Option<Duration>,
    /// The creation time of a volume whose schedule has made no backup yet.
    pub started_empty_at: Option<Timestamp>,
    /// The backup that the operator has named. It may be unverified, and of any age.
    pub named: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Strictness {
    /// A stack that still has its data: an outdated shared instant is an error, and manual backups of a volume that
    /// has started empty are skipped.
    Strict,
    /// Lost or named volumes: both cases get a warning and the newest backups.
    Lenient,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BackupChoice {
    /// One entry for each volume. The writes after its backup are lost, or all data if it has none.
    pub backups: Vec<Option<StoredBackup>>,
    pub warnings: Vec<PlanWarning>,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PlanWarning {
    #[error("using the newest backup of each of volumes {}, so their data may not match; their last backup from the same instant, {shared}, is much older", .volumes.join(", "))]
    OutdatedInstant { volumes: Vec<String>, shared: String },
    #[error("volumes {} are mounted together, but have no backups from the same instant; their data may not match", .0.join(", "))]
    NoSharedInstant(Vec<String>),
    #[error("skipping newer backups of volumes {}, because those are not from the same instant", .0.join(", "))]
    NewerBackups(Vec<String>),
    #[error("backup {backup} of {volume} is not consistent; a database may not start")]
    Inconsistent { volume: String, backup: String },
    #[error("backup {backup} of {volume} is EMPTY; the newest backup with data is {with_data}")]
    Empty { volume: String, backup: String, with_data: String },
    #[error("skipping the manual backups made since volume {0} started empty; --at selects one")]
    SkippedNewData(String),
    #[error(
        "the newest backup of {0} was made after that volume started empty, so it lacks the earlier data"
    )]
    UsesNewData(String),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PlanError {
    NotFound { volume: String, backup: String },
    OutdatedInstant { volumes: Vec<String>, at: Timestamp },
}

/// A volume and the backups that it may use, oldest first.
struct Candidates<'a> {
    index: usize,
    volume: &'a VolumeBackups,
    backups: Vec<&'a StoredBackup>,
}

/// Chooses no backup that is newer than `until`.
pub fn choose_backups(
    volumes: &[VolumeBackups],
    until: Option<Timestamp>,
    strictness: Strictness,
) -> Result<BackupChoice, PlanError> {
    let mut choice = BackupChoice { backups: vec![None; volumes.len()], warnings: Vec::new() };
    let mut restorable = Vec::new();
    for (index, volume) in volumes.iter().enumerate() {
        let backups = usable_backups(volume, until, strictness, &mut choice.warnings)?;
        restorable.extend((!backups.is_empty()).then_some(Candidates { index, volume, backups }));
    }
    for group in mounted_together(restorable, |it| &it.volume.services) {
        for (member, backup) in group.iter().zip(choose_instant(&group, strictness, &mut choice.warnings)?) {
            choice.warnings.extend(flaw(member, backup));
            choice.backups[member.index] = Some(backup.clone());
        }
    }
    Ok(choice)
}

/// Groups the items that share a service, directly or through other items.
pub fn mounted_together<T>(mut remaining: Vec<T>, services: impl Fn(&T) -> &[String]) -> Vec<Vec<T>> {
    let are_linked = |one: &T, other: &T| services(one).iter().any(|it| services(other).contains(it));
    let mut groups = Vec::new();
    while !remaining.is_empty() {
        let mut group = vec![remaining.remove(0)];
        while let Some(at) = remaining.iter().position(|it| group.iter().any(|member| are_linked(it, member)))
        {
            group.push(remaining.remove(at));
        }
        groups.push(group);
    }
    groups
}

fn usable_backups<'a>(
    volume: &'a VolumeBackups,
    until: Option<Timestamp>,
    strictness: Strictness,
    warnings: &mut Vec<PlanWarning>,
) -> Result<Vec<&'a StoredBackup>, PlanError> {
    if let Some(name) = &volume.named {
        let missing = || PlanError::NotFound { volume: volume.name.clone(), backup: name.clone() };
        return Ok(vec![volume.backups.iter().find(|it| it.name == *name).ok_or_else(missing)?]);
    }
    let mut usable: Vec<_> = volume
        .backups
        .iter()
        .filter(|it| !it.is_unverified && until.is_none_or(|until| it.at <= until))
        .collect();
    usable.sort_by_key(|it| it.at);
    let Some(since) = volume.started_empty_at.filter(|_| until.is_none()) else { return Ok(usable) };
    let is_of_new_data = |it: &&StoredBackup| !it.is_scheduled && it.at >= since;
    if usable.iter().any(is_of_new_data) && usable.iter().any(|it| it.at < since) {
        warnings.push(match strictness {
            Strictness::Strict => {
                usable.retain(|it| !is_of_new_data(it));
                PlanWarning::SkippedNewData(volume.name.clone())
            }
            Strictness::Lenient => PlanWarning::UsesNewData(volume.name.clone()),
        });
    }
    Ok(usable)
}

fn choose_instant<'a>(
    group: &[Candidates<'a>],
    strictness: Strictness,
    warnings: &mut Vec<PlanWarning>,
) -> Result<Vec<&'a StoredBackup>, PlanError> {
    let newest: Vec<_> = group.iter().filter_map(|it| it.backups.last().copied()).collect();
    let volumes = group.iter().map(|it| it.volume.name.clone()).collect();
    let all_at = |at| -> Option<Vec<_>> {
        group
            .iter()
            .map(|member| Some(member.backups[member.backups.binary_search_by_key(&at, |it| it.at).ok()?]))
            .collect()
    };
    let Some(shared) = group[0].backups.iter().rev().find_map(|it| all_at(it.at)) else {
        warnings.push(PlanWarning::NoSharedInstant(volumes));
        return Ok(newest);
    };
    let lag = newest.iter().map(|it| it.at.since(shared[0].at)).max().unwrap_or_default();
    let tolerates_lag = |Candidates { volume, .. }: &Candidates<'_>| {
        volume.named.is_some()
            || lag <= volume.every.map_or(MAX_LAG_WITHOUT_SCHEDULE, |it| it.saturating_mul(MAX_LAG_INTERVALS))
    };
    match strictness {
        _ if group.iter().any(tolerates_lag) => {
            warnings.extend((!lag.is_zero()).then_some(PlanWarning::NewerBackups(volumes)));
            Ok(shared)
        }
        Strictness::Strict => Err(PlanError::OutdatedInstant { volumes, at: shared[0].at }),
        Strictness::Lenient => {
            warnings.push(PlanWarning::OutdatedInstant { volumes, shared: shared[0].name.clone() });
            Ok(newest)
        }
    }
}

fn flaw(member: &Candidates<'_>, chosen: &StoredBackup) -> Option<PlanWarning> {
    let (volume, backup) = (member.volume.name.clone(), chosen.name.clone());
    match member.backups.iter().rfind(|it| !it.is_empty).filter(|_| chosen.is_empty) {
        Some(other) => Some(PlanWarning::Empty { volume, backup, with_data: other.name.clone() }),
        None => chosen.is_inconsistent.then_some(PlanWarning::Inconsistent { volume, backup }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses times such as `1 2u 3i`: `u` is unverified, `i` inconsistent, `e` empty, `m` manual and `n` named.
    fn volume(text: &str) -> VolumeBackups {
        let backup = |word: &str| StoredBackup {
            name: word.to_owned(),
            at: Timestamp::from_micros(u64::from(word.as_bytes()[0] - b'0')),
            is_scheduled: !word.contains('m'),
            is_unverified: word.contains('u'),
            is_inconsistent: word.contains('i'),
            is_empty: word.contains('e'),
            ..Default::default()
        };
        VolumeBackups {
            name: String::new(),
            backups: text.split_whitespace().map(backup).collect(),
            services: vec!["db".to_owned()],
            every: Some(Duration::from_micros(1)),
            started_empty_at: text.contains('m').then_some(Timestamp::from_micros(2)),
            named: text.split_whitespace().find(|it| it.contains('n')).map(str::to_owned),
        }
    }

    #[test]
    fn the_newest_verified_instant_that_all_volumes_share_is_chosen() {
        for (data, wal, until, lenient, strict, warning) in [
            ("1 2 3", "1 2 3", None, [3, 3], Some([3, 3]), ""),
            ("1 2 3", "1 2 3", Some(2), [2, 2], Some([2, 2]), ""),
            ("1 2 3", "1 2 3u", None, [2, 2], Some([2, 2]), "skipping newer"),
            ("1 3", "2 4", None, [3, 4], Some([3, 4]), "no backups from the same instant"),
            ("1 2i", "1 2", None, [2, 2], Some([2, 2]), "not consistent"),
            ("1 2e", "1 2", None, [2, 2], Some([2, 2]), "with data is 1"),
            ("1 3", "1 2", None, [1, 1], Some([1, 1]), "skipping newer"),
            ("1 4", "1 3", None, [4, 3], None, "much older"),
            ("1 4", "1", None, [4, 1], None, "much older"),
            ("1 4", "1 3", Some(1), [1, 1], Some([1, 1]), ""),
            ("1un 9", "1 9", None, [1, 1], Some([1, 1]), "skipping newer"),
            ("1 3m", "", None, [3, 0], Some([1, 0]), "started empty"),
            ("1 3m", "", Some(3), [3, 0], Some([3, 0]), ""),
            ("1", "1u", None, [1, 0], Some([1, 0]), ""),
            ("2", "2", Some(1), [0, 0], Some([0, 0]), ""),
        ] {
            let choose =
                |rule| choose_backups(&[data, wal].map(volume), until.map(Timestamp::from_micros), rule);
            let times = |it: BackupChoice| {
                [0, 1].map(|index| it.backups[index].as_ref().map_or(0, |it| it.at.as_micros()))
            };
            assert_eq!(choose(Strictness::Strict).ok().map(times), strict, "{data} / {wal}");
            let choice = choose(Strictness::Lenient).unwrap();
            assert_eq!(choice.warnings.len(), usize::from(!warning.is_empty()), "{choice:?}");
            assert!(choice.warnings.iter().all(|it| it.to_string().contains(warning)), "{choice:?}");
            assert_eq!(times(choice), lenient, "{data} / {wal}");
        }
    }
}
