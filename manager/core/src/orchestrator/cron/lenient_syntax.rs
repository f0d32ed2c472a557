//! Rewrites irregular cron expressions that the parser rejects, but that releases have accepted and stored.

/// A name stands for its number in every field. Sunday is 7 at the end of a range.
const WEEKDAYS: [&str; 7] = ["SUN", "MON", "TUE", "WED", "THU", "FRI", "SAT"];
const MONTHS: [&str; 12] =
    ["JAN", "FEB", "MAR", "APR", "MAY", "JUN", "JUL", "AUG", "SEP", "OCT", "NOV", "DEC"];
const DAY_OF_MONTH_FIELD: usize = 2;
const DAY_OF_WEEK_FIELD: usize = 4;

/// Returns the expression with numbers for names, and without the list entries and characters that have no effect.
pub(super) fn normalize(cron: &str) -> String {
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
