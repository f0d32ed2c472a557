//! Decides which scheduled backups are deleted after a new one was verified.

use std::collections::HashSet;

use serde::{Deserialize, Serialize};

use crate::names::Backup;

const DAY_MICROS: u64 = 24 * 3600 * 1_000_000;
/// The Unix epoch is this many days after a Monday.
const EPOCH_WEEKDAY: u64 = 3;

/// A backup is kept if any rule keeps it. Days (UTC) and weeks (from Monday) count only if they have a backup.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct Retention {
    /// The number of newest backups to keep.
    pub last: u32,
    /// The number of days, and of weeks, whose newest backup is kept. A consistent backup is preferred.
    pub daily: u32,
    pub weekly: u32,
}

impl Retention {
    /// Returns the backups to delete from `all`, which is sorted oldest first. `created` is always kept, and so are
    /// manual backups, the newest consistent one and the newest with data.
    /// Backups that are newer than `created` were made with a wrong
    /// clock, and count as the oldest. The backups of incomplete sets displace only each other.
    pub(crate) fn expired(self, all: Vec<Backup>, created: &str) -> Vec<Backup> {
        let complete = all.iter().filter(|backup| !backup.is_incomplete).cloned().collect();
        let displaced_by_complete = self.displaced(complete, created);
        let mut expired = self.displaced(all, created);
        expired.retain(|backup| backup.is_incomplete || displaced_by_complete.contains(backup));
        expired
    }

    fn displaced(self, all: Vec<Backup>, created: &str) -> Vec<Backup> {
        let mut scheduled: Vec<Backup> = all.into_iter().rev().filter(|backup| backup.is_scheduled).collect();
        scheduled.sort_by_key(|backup| *backup.name > *created);
        let good = || scheduled.iter().enumerate().filter(|(_, it)| !it.is_unverified || it.name == created);
        let mut kept: HashSet<usize> = good().take(self.last.max(1) as usize).map(|(at, _)| at).collect();
        // An unverified backup may be intact, so it stays until enough newer backups are known to be good.
        let oldest_recent = good().nth(self.last.max(1) as usize - 1).map_or(scheduled.len(), |(at, _)| at);
        kept.extend(0..oldest_recent);
        kept.extend(good().find(|(_, it)| !it.is_inconsistent).map(|(at, _)| at));
        kept.extend(good().find(|(_, it)| !it.is_empty).map(|(at, _)| at));
        kept.extend(good().find(|(_, it)| !it.is_empty && !it.is_inconsistent).map(|(at, _)| at));
        for (count, days) in [(self.daily, 1), (self.weekly, 7)] {
            let mut newest: Vec<_> =
                good().map(|(at, it)| (at, it, (it.at_micros / DAY_MICROS + EPOCH_WEEKDAY) / days)).collect();
            newest.dedup_by(|older, chosen| {
                if older.2 == chosen.2 && chosen.1.is_inconsistent && !older.1.is_inconsistent {
                    std::mem::swap(older, chosen);
                }
                older.2 == chosen.2
            });
            kept.extend(newest.iter().take(count as usize).map(|(at, ..)| at));
        }
        let expired = scheduled.into_iter().enumerate().filter(|(at, _)| !kept.contains(at));
        expired.map(|(_, backup)| backup).collect()
    }
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;

    use super::*;

    /// Each letter is a backup, oldest first: good, the new one (`N`, `I` if inconsistent, or `P` in a partial set),
    /// unverified, inconsistent, in a partial set or manual. Deleted backups become `-`.
    fn apply(last: u32, letters: &str) -> String {
        let backup = |(at, letter)| Backup {
            is_unverified: letter == 'u',
            is_empty: matches!(letter, 'e' | 'E'),
            is_inconsistent: matches!(letter, 'i' | 'I'),
            is_incomplete: matches!(letter, 'p' | 'P'),
            ..Backup::new(Timestamp::from_second(at).unwrap(), letter != 'm')
        };
        let all: Vec<Backup> = (0..).zip(letters.chars()).map(backup).collect();
        let created = &all[letters.find(['N', 'I', 'P', 'E']).unwrap()].name;
        let expired = Retention { last, ..Retention::default() }.expired(all.clone(), created);
        all.iter()
            .zip(letters.chars())
            .map(|(it, letter)| if expired.contains(it) { '-' } else { letter })
            .collect()
    }

    #[test]
    fn empty_backups_never_displace_the_last_one_with_data() {
        for (letters, expected) in
            [("ggeE", "-g-E"), ("giiE", "g-iE"), ("gpE", "gpE"), ("geN", "--N"), ("eE", "-E")]
        {
            assert_eq!(apply(1, letters), expected);
        }
    }

    #[test]
    fn only_good_backups_displace_others() {
        for (last, before, after) in [
            (0, "mgggN", "m---N"),
            (1, "mgggN", "m---N"),
            (2, "mgggN", "m--gN"),
            (9, "mgggN", "mgggN"),
            (2, "gguuuN", "-guuuN"),
            (2, "uggN", "--gN"),
            (3, "uugN", "uugN"),
            (2, "ggiiI", "-g-iI"),
            (1, "giN", "--N"),
            (1, "gP", "gP"),
            (2, "ggpppP", "gg--pP"),
            (2, "ggppN", "-g-pN"),
            (1, "gpN", "--N"),
            // A wrong clock has left backups that are newer than the new one.
            (1, "mgNgg", "m-N--"),
            (3, "mNggg", "mN-gg"),
        ] {
            assert_eq!(apply(last, before), after, "{before}, keep {last}");
        }
    }

    #[test]
    fn incomplete_sets_never_displace_a_complete_one_and_do_not_accumulate() {
        for pattern in 0..1u32 << 10 {
            let retention = Retention { last: 1 + pattern % 2, daily: pattern % 3, weekly: pattern % 5 / 4 };
            let (mut mixed, mut only_complete) = (Vec::new(), Vec::new());
            for step in 0..10 {
                let at = Timestamp::from_second(step * 15 * 3600).unwrap();
                let created = Backup { is_incomplete: pattern >> step & 1 == 1, ..Backup::new(at, true) };
                let lists = [Some(&mut mixed), (!created.is_incomplete).then_some(&mut only_complete)];
                for all in lists.into_iter().flatten() {
                    all.push(created.clone());
                    let expired = retention.expired(all.clone(), &created.name);
                    all.retain(|backup| !expired.contains(backup));
                }
                assert!(only_complete.iter().all(|backup| mixed.contains(backup)), "{pattern:b} at {step}");
                assert!(mixed.len() as u32 <= 2 * (retention.last + retention.daily + retention.weekly));
            }
        }
    }

    #[test]
    fn a_long_schedule_ends_with_one_backup_per_day_and_week() {
        let (retention, mut all) = (Retention { last: 2, daily: 3, weekly: 3 }, Vec::new());
        let end: Timestamp = "2026-12-30T06:00:00Z".parse().unwrap();
        for steps_left in (0..400).rev() {
            let created = Backup::new(end - jiff::SignedDuration::from_hours(6 * steps_left), true);
            let created = Backup { is_inconsistent: created.name.contains("1228T18"), ..created };
            all.push(created.clone());
            let expired = retention.expired(all.clone(), &created.name);
            all.retain(|backup| !expired.contains(backup));
        }
        let kept: Vec<&str> = all.iter().map(|backup| &backup.name[4..11]).collect();
        // The 20th and the 27th are Sundays.
        assert_eq!(kept, ["1220T18", "1227T18", "1228T12", "1229T18", "1230T00", "1230T06"]);
    }
}
