//! Rewrites irregular cron expressions that the parser rejects, but that formats before 17 can hold.

use croner::parser::{CronParser, Seconds, Year};

/// A name stands for its number in every field. Sunday is 7 at the end of a range.
const WEEKDAYS: [&str; 7] = ["SUN", "MON", "TUE", "WED", "THU", "FRI", "SAT"];
const MONTHS: [&str; 12] =
    ["JAN", "FEB", "MAR", "APR", "MAY", "JUN", "JUL", "AUG", "SEP", "OCT", "NOV", "DEC"];
const DAY_OF_MONTH_FIELD: usize = 2;
const DAY_OF_WEEK_FIELD: usize = 4;

pub fn parser() -> CronParser {
    CronParser::builder().seconds(Seconds::Disallowed).year(Year::Disallowed).build()
}

/// Returns an equivalent expression that the parser accepts, or `None` if it accepts `cron` itself.
pub(super) fn regular_form(cron: &str) -> Option<String> {
    parser().parse(cron).is_err().then(|| normalize(cron))
}

/// Returns the expression with numbers for names, and without the list entries and characters that have no effect.
fn normalize(cron: &str) -> String {
    let names = WEEKDAYS.iter().zip(0..).chain(MONTHS.iter().zip(1..));
    let cron = cron.to_uppercase().replace("-SUN", "-7");
    let cron = names.fold(cron, |cron, (name, number)| cron.replace(name, &number.to_string()));
    let mut fields: Vec<String> =
        cron.split_whitespace().enumerate().map(|(index, field)| normalize_field(index, field)).collect();
    // A day must match one of two restricted fields, unless `+` demands both. So an empty one leaves it to the other.
    if let [_, _, days, _, weekdays] = fields.as_mut_slice() {
        let is_restricted = |field: &str| !matches!(field, "" | "*" | "?") && !field.starts_with('+');
        if days.is_empty() && is_restricted(weekdays) {
            days.push('*');
        } else if weekdays.is_empty() && is_restricted(days) {
            weekdays.push('*');
        }
    }
    fields.join(" ")
}

fn normalize_field(index: usize, field: &str) -> String {
    let (prefix, list) = field.strip_prefix('+').map_or(("", field), |list| ("+", list));
    if list.contains('+') {
        return field.to_owned();
    }
    let entries = list.split(',').filter(|entry| !entry.is_empty()).filter_map(|entry| match index {
        DAY_OF_MONTH_FIELD if !entry.contains(['-', '/', '#']) => {
            Some(entry.split_inclusive('W').next()?.to_owned())
        }
        DAY_OF_WEEK_FIELD if entry == "L" => None,
        DAY_OF_WEEK_FIELD if entry.ends_with('L') => {
            let weekdays = entry.split(if entry.contains('#') { '#' } else { 'L' }).next()?;
            Some(format!("{weekdays}#L"))
        }
        _ => Some(entry.to_owned()),
    });
    format!("{prefix}{}", entries.collect::<Vec<_>>().join(","))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn irregular_schedules_keep_their_next_run() {
        let after: jiff::Timestamp = "2026-12-24T03:00:00Z".parse().unwrap();
        let after = after.to_zoned_datetime(jiff::tz::TimeZone::UTC);
        for (cron, day) in [
            ("0 3 1, * *", "2027-01-01"),
            ("0 3 * * ,sat,,sun", "2026-12-26"),
            ("0 3 * * jan", "2026-12-28"),
            ("0 3 * mon *", "2027-01-01"),
            ("0 3 * * */FRI", "2026-12-25"),
            ("0 3 * * 1,L", "2026-12-28"),
            ("0 3 * * +1,", "2026-12-28"),
            ("0 3 2 * L", "2027-01-02"),
            ("0 3 , * 2", "2026-12-29"),
            ("0 3 * * 4#2L", "2026-12-31"),
            ("0 3 * * 4LL", "2026-12-31"),
            ("0 3 26W5 * *", "2026-12-25"),
            ("0 3 * * SUN-SUN", "2026-12-27"),
        ] {
            let regular = regular_form(cron).unwrap_or_else(|| cron.to_owned());
            let next = parser().parse(&regular).unwrap().find_next_occurrence(&after, false).unwrap();
            assert_eq!(next.strftime("%F %R").to_string(), format!("{day} 03:00"), "{cron}");
        }
    }

    #[test]
    fn a_regular_schedule_keeps_its_text() {
        assert_eq!(regular_form("*/15 8-17 * jan MON-FRI"), None);
    }
}
