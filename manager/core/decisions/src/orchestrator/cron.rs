//! Evaluates job schedules: cron expressions in a time zone. Zone rules are bundled, not read from the host.

use jiff::ZonedDateTime;
use jiff::tz::{TimeZone, TimeZoneDatabase};
use swarm_model::{Schedule, Timestamp};

/// Returns the first scheduled time after `after`. The error is a message for the operator.
pub fn next_run_after(schedule: &Schedule, after: Timestamp) -> Result<Timestamp, String> {
    let Schedule { cron, time_zone, overlap: _ } = schedule;
    let invalid = |why: String| format!("{cron:?} {why}; e.g. \"0 3 * * *\" runs daily at 03:00");
    let times = crate::store::cron_parser()
        .parse(cron)
        .map_err(|error| invalid(format!("is not a valid cron expression: {error}")))?;
    let after = to_zoned_time(after, find_zone(time_zone)?)
        .ok_or_else(|| invalid("cannot be evaluated: the date is out of range".to_owned()))?;
    let next = times
        .find_next_occurrence(&after, false)
        .map_err(|_| invalid("matches no future date".to_owned()))?;
    let micros = u64::try_from(next.timestamp().as_microsecond()).unwrap_or(0);
    Ok(Timestamp::from_micros(micros))
}

/// Formats a time in the schedule's zone, e.g. `2026-12-24 03:00 CET`.
pub(crate) fn format_time(schedule: &Schedule, at: Timestamp) -> String {
    let time = find_zone(&schedule.time_zone).ok().and_then(|zone| to_zoned_time(at, zone));
    time.map_or_else(String::new, |time| time.strftime("%Y-%m-%d %H:%M %Z").to_string())
}

fn find_zone(name: &str) -> Result<TimeZone, String> {
    if name.is_empty() {
        return Ok(TimeZone::UTC);
    }
    let known = TimeZoneDatabase::bundled().get(name);
    known.map_err(|_| format!("unknown time zone {name:?}: use an IANA name, e.g. Europe/Berlin or UTC"))
}

fn to_zoned_time(at: Timestamp, zone: TimeZone) -> Option<ZonedDateTime> {
    let micros = i64::try_from(at.as_micros()).ok()?;
    Some(jiff::Timestamp::from_microsecond(micros).ok()?.to_zoned_datetime(zone))
}

#[cfg(test)]
mod tests {
    use swarm_model::OverlapPolicy;

    use super::*;

    fn check(cron: &str, time_zone: &str, after: &str, expect: &str) {
        let (cron, time_zone) = (cron.to_owned(), time_zone.to_owned());
        let schedule = Schedule { cron, time_zone, overlap: OverlapPolicy::Skip };
        let after: jiff::Timestamp = after.parse().unwrap();
        let after = Timestamp::from_micros(u64::try_from(after.as_microsecond()).unwrap());
        let next = next_run_after(&schedule, after).map(|at| format_time(&schedule, at));
        assert_eq!(next.unwrap_or_else(|error| error), expect);
    }

    #[test]
    fn schedules_use_their_time_zone() {
        check("0 3 * * *", "", "2026-12-24T03:00:00Z", "2026-12-25 03:00 UTC");
        check("0 3 * * *", "Europe/Berlin", "2026-12-24T01:59:00Z", "2026-12-24 03:00 CET");
        check("@daily", "America/New_York", "2026-07-01T12:00:00Z", "2026-07-02 00:00 EDT");
        check("*/15 8-17 * * MON-FRI", "", "2026-12-25T17:50:00Z", "2026-12-28 08:00 UTC");
        check("0 3 * * SUN-SUN", "", "2026-12-24T03:00:00Z", "2026-12-27 03:00 UTC");
        check("0 3 L,LW * *", "", "2027-01-29T03:00:00Z", "2027-01-31 03:00 UTC");
        // Daylight saving time skips 02:30 that night, so the job runs right after the change.
        check("30 2 * * *", "Europe/Berlin", "2026-03-28T12:00:00Z", "2026-03-29 03:00 CEST");
        // That night has 02:30 twice, and the job runs only once.
        check("30 2 * * *", "Europe/Berlin", "2026-10-25T00:30:00Z", "2026-10-26 02:30 CET");
    }

    #[test]
    fn a_schedule_without_any_day_does_not_run_daily() {
        for cron in ["0 3 , * *", "0 3 * * L", "0 3 , * ,", "0 3 , * +1", "0 3 1 * +"] {
            let schedule =
                Schedule { cron: cron.to_owned(), time_zone: String::new(), overlap: OverlapPolicy::Skip };
            assert!(next_run_after(&schedule, Timestamp::ZERO).is_err(), "{cron}");
        }
    }

    #[test]
    fn invalid_and_impossible_schedules_are_rejected() {
        let after = "2026-12-24T03:00:00Z";
        let invalid = |why: &str| format!("{why}; e.g. \"0 3 * * *\" runs daily at 03:00");
        check("0 0 30 2 *", "", after, &invalid("\"0 0 30 2 *\" matches no future date"));
        check(
            "0 3 * * *",
            "Mars/Base",
            after,
            "unknown time zone \"Mars/Base\": use an IANA name, e.g. Europe/Berlin or UTC",
        );
        let error = "is not a valid cron expression: Invalid pattern: ";
        let schedule =
            Schedule { cron: "daily".to_owned(), time_zone: String::new(), overlap: OverlapPolicy::Skip };
        assert!(next_run_after(&schedule, Timestamp::ZERO).unwrap_err().contains(error));
    }
}
