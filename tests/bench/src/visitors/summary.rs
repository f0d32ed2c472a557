//! Turns the rows into the report. Only counts become errors, because durations depend on the machine's load.

use super::Event;
use super::files::Front;
use super::row::{Row, Subject};
use crate::Report;
use crate::statistics::rounded;

const MAX_GOOD_FAILED_PERCENT: f64 = 0.1;

pub fn summarize(rows: &[Row]) -> Report {
    let mut report = Report::new(&[
        "EVENT",
        "SITE",
        "FAILED",
        "LONGEST WAIT",
        "ERRORS",
        "LOST",
        "EXIT",
        "REPORTS",
        "DETAILS",
    ]);
    rows.iter().for_each(|row| add_row(&mut report, row));
    let (docker, ours): (Vec<&Row>, Vec<&Row>) =
        rows.iter().partition(|it| matches!(it.subject, Subject::Docker(_)));
    report.errors = ours.iter().flat_map(|row| errors(row)).collect();
    let worst = |figure: fn(&Row) -> f64, is_included: &dyn Fn(&Row) -> bool| {
        ours.iter().filter(|it| is_included(it)).map(|it| figure(it)).reduce(f64::max)
    };
    let seconds = |row: &Row| row.error_seconds as f64;
    let bad = |front| worst(seconds, &|it| it.event == Event::Bad && it.subject.is_shop_behind(front));
    let total = |count: fn(&Row) -> usize| ours.iter().map(|it| count(it) as f64).reduce(|sum, it| sum + it);
    for (name, value) in [
        ("good_failed_percent", worst(Row::failed_percent, &|it| it.event.is_harmless())),
        ("docker_good_failed_percent", docker.iter().map(|it| it.failed_percent()).reduce(f64::max)),
        ("bad_routed_s", bad(Front::App)),
        ("bad_internal_s", bad(Front::Nginx)),
        ("migration_s", worst(seconds, &|it| it.event == Event::Migration)),
        ("etcd_failed_percent", worst(Row::failed_percent, &|it| it.event.is_for_etcd())),
        ("false_reports", total(|it| it.false_reports.len())),
        ("lost_writes", total(|it| it.lost_writes)),
        ("wrong_outcomes", total(|it| it.wrong_outcome.iter().count())),
    ] {
        if let Some(value) = value.map(rounded) {
            report.row("summary", name.to_owned(), value.to_string());
            report.metric(name, value);
        }
    }
    report
}

fn add_row(report: &mut Report, row: &Row) {
    let failures = row.failures.iter().map(|(kind, count)| format!("{kind}: {count}"));
    report.table.add_row([
        row.event.to_string(),
        row.subject.name(),
        format!("{} of {}", row.failed(), row.requests),
        format!("{:.1} s", row.longest_wait.as_secs_f64()),
        format!("{} s", row.error_seconds),
        row.lost_writes.to_string(),
        row.exit_code.to_string(),
        row.false_reports.is_empty().to_string(),
        failures.chain(row.wrong_outcome.clone()).collect::<Vec<_>>().join("; "),
    ]);
}

fn errors(row: &Row) -> Vec<String> {
    let mut errors: Vec<String> = row.false_reports.iter().map(|it| format!("false report: {it}")).collect();
    errors.extend(row.wrong_outcome.clone());
    if row.lost_writes > 0 {
        errors.push(format!("{} acknowledged writes are lost", row.lost_writes));
    }
    if row.event.is_harmless() && row.failed_percent() > MAX_GOOD_FAILED_PERCENT {
        errors.push(format!("{} of {} requests failed", row.failed(), row.requests));
    }
    errors.iter().map(|error| format!("{} {}: {error}", row.event, row.subject.name())).collect()
}
