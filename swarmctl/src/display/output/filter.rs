//! The `--filter` flag of list commands.

use super::Row;
use crate::failure::{Failure, Result};

/// An empty list of allowed values, which means that the filter key accepts any value.
pub const ANY_VALUE: &[&str] = &[];

/// Keeps the rows that match all `KEY=VALUE` filters. Of several values for one key, any may match, but all labels must
/// match.
///
/// Each of `keys` has the filter name, the row's field and the allowed values. Other keys and values are errors.
pub fn filter(
    rows: Vec<Row>,
    filters: &[(String, String)],
    keys: &[(&str, &str, &[&str])],
) -> Result<Vec<Row>> {
    for (key, value) in filters {
        let Some((_, _, values)) = keys.iter().find(|(known, _, _)| known == key) else {
            let known: Vec<&str> = keys.iter().map(|(key, _, _)| *key).collect();
            return Err(Failure::usage(format!("invalid filter {key:?}"))
                .cause(format!("known filters: {}", known.join(", "))));
        };
        if !values.is_empty() && !values.iter().any(|known| known.eq_ignore_ascii_case(value)) {
            return Err(Failure::usage(format!("invalid value {value:?} for filter {key}"))
                .cause(format!("must be one of: {}", values.join(", "))));
        }
    }
    let accepts = |row: &Row, key: &str, field: &str| {
        let mut expected = filters.iter().filter(|(name, _)| name == key).map(|(_, value)| value).peekable();
        if key == "label" {
            return expected.all(|value| has_label(row, value));
        }
        let actual = row.field_text(field).unwrap_or_default().to_lowercase();
        expected.peek().is_none() || expected.any(|value| value_matches(key, &actual, &value.to_lowercase()))
    };
    Ok(rows.into_iter().filter(|row| keys.iter().all(|(key, field, _)| accepts(row, key, field))).collect())
}

fn has_label(row: &Row, expected: &str) -> bool {
    match expected.split_once('=') {
        Some((key, value)) => row.labels.get(key).is_some_and(|it| it == value),
        None => row.labels.contains_key(expected),
    }
}

fn value_matches(key: &str, actual: &str, expected: &str) -> bool {
    match key {
        "id" | "name" => actual.starts_with(expected),
        _ => actual == expected || actual.split(' ').next() == Some(expected),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression test: `service rm $(service ls -q -f … -f …)` must not remove services that match only one label.
    #[test]
    fn all_label_filters_must_match_exactly() {
        let found = |labels: &[&str]| {
            let filters: Vec<_> = labels.iter().map(|it| ("label".to_owned(), (*it).to_owned())).collect();
            let row_labels = [("old", "yes,new=no"), ("tier", "front")]
                .map(|(key, value)| (key.to_owned(), value.to_owned()));
            let rows = vec![Row::default().labels(&row_labels.into())];
            filter(rows, &filters, &[("label", "Labels", ANY_VALUE)]).unwrap().len()
        };
        assert_eq!(
            [found(&[]), found(&["tier=front", "old"]), found(&["tier=front", "new"]), found(&["TIER"])],
            [1, 1, 0, 0]
        );
    }

    #[test]
    fn an_impossible_filter_value_is_rejected() {
        let filtered = |key: &str, value: &str| {
            let rows = vec![Row::default().field("Role", "worker").field("Name", "node-1")];
            let keys = [("role", "Role", &["worker", "manager"][..]), ("name", "Name", ANY_VALUE)];
            filter(rows, &[(key.to_owned(), value.to_owned())], &keys)
                .map(|rows| rows.len())
                .map_err(|failure| failure.to_string())
        };
        assert_eq!((filtered("role", "Worker"), filtered("role", "manager")), (Ok(1), Ok(0)));
        assert_eq!((filtered("name", "node"), filtered("name", "x")), (Ok(1), Ok(0)));
        assert!(filtered("role", "boss").is_err_and(|said| said.contains("worker, manager")));
        assert!(filtered("size", "1").is_err_and(|said| said.contains("role, name")));
    }
}
