//! Output as tables, JSON or templates.
//!
//! A list is a sequence of [`Row`]s: values under Docker's field names, in the order of the table's columns.

mod filter;
mod template;

use std::collections::BTreeMap;
use std::io::Write;
use std::time::Duration;

use serde_json::{Map, Value};
use swarm_model::terminal_text::{escape_line, escape_where, is_terminal_control};
use swarm_model::units;

use crate::failure::{Failure, Result};
pub use filter::{ANY_VALUE, filter};

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Format {
    Table,
    Json,
    /// A Go template that is applied to each row. A leading `table ` adds headers and aligns tab-separated columns.
    Template {
        source: String,
        table: bool,
    },
}

/// One line of a list.
#[derive(Debug, Default)]
pub struct Row {
    fields: Vec<(String, Option<&'static str>, Value)>,
    /// The labels for filtering. The `Labels` field is ambiguous, because a value may contain commas.
    labels: BTreeMap<String, String>,
}

impl Row {
    /// Adds a table column. `field` is its name in JSON and templates.
    pub fn column(mut self, header: &'static str, field: &'static str, value: impl Into<Value>) -> Self {
        self.fields.push((field.to_owned(), Some(header), value.into()));
        self
    }

    /// Adds a field that only JSON and templates show.
    pub fn field(mut self, field: &'static str, value: impl Into<Value>) -> Self {
        self.fields.push((field.to_owned(), None, value.into()));
        self
    }

    /// Sets the labels and the `Labels` field.
    pub fn labels(self, labels: &BTreeMap<String, String>) -> Self {
        Self { labels: labels.clone(), ..self }.field("Labels", join_labels(labels))
    }

    pub fn field_text(&self, field: &str) -> Option<String> {
        self.get(field).map(value_text)
    }

    /// Builds a row from the top-level fields of an `inspect` object.
    pub fn from_object(object: Value) -> Self {
        let fields = match object {
            Value::Object(fields) => fields.into_iter().map(|(field, value)| (field, None, value)).collect(),
            other => vec![("Value".to_owned(), None, other)],
        };
        Self { fields, ..Self::default() }
    }

    /// The value at a path such as `Spec.Name`.
    fn get(&self, path: &str) -> Option<&Value> {
        let (field, rest) = path.split_once('.').map_or((path, None), |(field, rest)| (field, Some(rest)));
        let value = self
            .fields
            .iter()
            .find(|(name, _, _)| name.eq_ignore_ascii_case(field))
            .map(|(_, _, value)| value)?;
        rest.map_or(Some(value), |rest| rest.split('.').try_fold(value, |value, key| value.get(key)))
    }

    pub fn json(&self) -> Value {
        Value::Object(
            self.fields.iter().map(|(field, _, value)| (field.clone(), value.clone())).collect::<Map<_, _>>(),
        )
    }

    /// Returns an object that maps each field to its header, for a template's header line.
    fn headers(&self) -> Value {
        let header = |(field, header, _): &(String, Option<&'static str>, Value)| {
            let header = header.map_or_else(|| field.to_uppercase(), str::to_owned);
            (field.clone(), Value::from(header))
        };
        Value::Object(self.fields.iter().map(header).collect())
    }
}

impl std::str::FromStr for Format {
    type Err = String;

    fn from_str(text: &str) -> std::result::Result<Self, String> {
        match text {
            "table" => Ok(Self::Table),
            "json" => Ok(Self::Json),
            _ if !text.contains("{{") => Err(format!(
                "invalid format {text:?}: must be table, json, or a template such as '{{{{.ID}}}} \
                 {{{{.Name}}}}'"
            )),
            _ => {
                let (table, text) = text.strip_prefix("table ").map_or((false, text), |text| (true, text));
                template::compile(text)?;
                Ok(Self::Template { source: text.to_owned(), table })
            }
        }
    }
}

/// Prints the rows in the given format. `fallback_headers` are used for a table without rows.
pub fn print(rows: &[Row], format: &Format, fallback_headers: &[&str]) -> Result<()> {
    let mut out = std::io::stdout().lock();
    match format {
        Format::Table => {
            let headers: Vec<&str> = match rows.first() {
                Some(row) => row.fields.iter().filter_map(|(_, header, _)| *header).collect(),
                None => fallback_headers.to_vec(),
            };
            let cells = |row: &Row| {
                let columns = row.fields.iter().filter(|column| column.1.is_some());
                columns
                    .map(|column| escape_line(&value_text(&column.2)).into_owned())
                    .collect::<Vec<_>>()
                    .join("\t")
            };
            let lines: Vec<String> =
                std::iter::once(headers.join("\t")).chain(rows.iter().map(cells)).collect();
            write!(out, "{}", align_columns(&lines)?)?;
        }
        Format::Json => {
            for row in rows {
                writeln!(out, "{}", row.json())?;
            }
        }
        Format::Template { source, table } => write!(out, "{}", render_template(rows, source, *table)?)?,
    }
    Ok(())
}

fn render_template(rows: &[Row], text: &str, table: bool) -> Result<String> {
    let template = template::compile(text).map_err(Failure::usage)?;
    // A control character in the template itself is the operator's own, e.g. for a colour.
    let escaped =
        |line: String| escape_where(&line, |c| is_terminal_control(c) && !text.contains(c)).into_owned();
    let expand = |mut object: Value, labels: &BTreeMap<String, String>| {
        if text.contains(template::LABEL_METHOD) {
            // A missing label is empty, as in Docker.
            let named = text.split(template::LABEL_METHOD).skip(1).filter_map(|rest| rest.split('"').next());
            let value = |name: &str| (name.to_owned(), labels.get(name).cloned().unwrap_or_default().into());
            object[template::LABELS_FIELD] = Value::Object(named.map(value).collect());
        }
        template::expand(&template, &object)
    };
    let lines = rows.iter().map(|row| expand(row.json(), &row.labels).map(escaped));
    let mut lines = lines.collect::<Result<Vec<String>>>()?;
    if table && let Some(row) = rows.first() {
        lines.insert(0, expand(row.headers(), &BTreeMap::new())?);
        return Ok(align_columns(&lines)?);
    }
    Ok(lines.into_iter().map(|line| line + "\n").collect())
}

fn value_text(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        Value::Bool(_) | Value::Number(_) | Value::Array(_) | Value::Object(_) => value.to_string(),
    }
}

/// Formats lines of tab-separated cells as left-aligned columns three spaces apart, like Docker.
fn align_columns(lines: &[String]) -> std::io::Result<String> {
    let mut table = tabwriter::TabWriter::new(Vec::new()).minwidth(0).padding(3);
    table.write_all(lines.join("\n").as_bytes())?;
    let aligned = table.into_inner().map_err(|error| error.error().kind())?;
    Ok(String::from_utf8_lossy(&aligned).split('\n').map(|line| format!("{}\n", line.trim_end())).collect())
}

pub fn join_labels(labels: &BTreeMap<String, String>) -> String {
    labels.iter().map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join(",")
}

/// Truncates an ID to 12 characters, unless `full` is set.
pub fn short_id(id: &str, full: bool) -> String {
    if full { id.to_owned() } else { id.chars().take(12).collect() }
}

/// Formats a size in decimal units like Docker, e.g. `1.50GB`.
#[expect(clippy::cast_precision_loss, reason = "three digits are shown")]
pub fn format_size(bytes: u64) -> String {
    let units = ["B", "kB", "MB", "GB", "TB"];
    let mut value = bytes as f64;
    let mut unit = 0;
    while value >= 1000.0 && unit + 1 < units.len() {
        value /= 1000.0;
        unit += 1;
    }
    let decimals = match value {
        _ if unit == 0 || value >= 100.0 => 0,
        10.0.. => 1,
        _ => 2,
    };
    format!("{value:.decimals$}{}", units[unit])
}

/// Formats nano-CPUs as a number of CPUs, e.g. `1.5`.
#[expect(clippy::cast_precision_loss, reason = "three digits are shown")]
pub fn format_cpus(nanos: u64) -> String {
    format!("{}", (nanos as f64 / 1e7).round() / 100.0)
}

/// Formats a size in binary units, e.g. `512MiB`.
#[expect(clippy::cast_precision_loss, reason = "three digits are shown")]
pub fn format_memory(bytes: u64) -> String {
    let (unit, size) = if bytes >= 1 << 30 { ("GiB", 1u64 << 30) } else { ("MiB", 1 << 20) };
    format!("{}{unit}", (bytes as f64 / size as f64 * 100.0).round() / 100.0)
}

/// Formats microseconds since the epoch as RFC 3339 in UTC. Empty for 0.
pub fn rfc3339(micros: u64) -> String {
    swarm_docker::inspect::format_time(micros)
}

/// Formats a past time, e.g. `2 minutes ago`. Empty for 0.
pub fn time_ago(micros: u64) -> String {
    let Some(time) = timestamp(micros) else { return String::new() };
    match jiff::Timestamp::now().duration_since(time).as_secs() {
        ..=0 => "less than a second ago".to_owned(),
        seconds => format!("{} ago", format_period(seconds)),
    }
}

/// Formats a future or past time, e.g. `in 2 minutes` or `2 minutes ago`. Empty for 0.
pub fn relative_time(micros: u64) -> String {
    let Some(time) = timestamp(micros) else { return String::new() };
    match time.duration_since(jiff::Timestamp::now()).as_secs() {
        ..=0 => time_ago(micros),
        // Periods are rounded down. With the margin, a lifetime of 72 hours that has just begun is "in 3 days".
        seconds => format!("in {}", format_period(seconds + (seconds / 100).min(60))),
    }
}

fn format_period(seconds: i64) -> String {
    let (count, unit) = match seconds {
        ..60 => (seconds, "second"),
        60..3_600 => (seconds / 60, "minute"),
        3_600..172_800 => (seconds / 3_600, "hour"),
        _ => (seconds / 86_400, "day"),
    };
    format!("{count} {unit}{}", if count == 1 { "" } else { "s" })
}

fn timestamp(micros: u64) -> Option<jiff::Timestamp> {
    i64::try_from(micros)
        .ok()
        .filter(|micros| *micros > 0)
        .and_then(|micros| jiff::Timestamp::from_microsecond(micros).ok())
}

/// Formats the API's milliseconds, e.g. as `6h` or `1h30m`.
pub fn format_duration(milliseconds: u64) -> String {
    units::format_duration(Duration::from_millis(milliseconds), units::Notation::Compact)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn templates_print_one_line_per_row_and_table_templates_add_headers() {
        let row = |name: &str| {
            Row::default()
                .column("NAME", "Name", name)
                .field("Replicas", 3)
                .labels(&[("tier".to_owned(), name.to_owned())].into())
        };
        let rows = [row("web"), row("database")];
        let filled = |source: &str| match source.parse() {
            Ok(Format::Template { source, table }) => {
                render_template(&rows, &source, table).unwrap_or_else(|failure| failure.to_string())
            }
            other => format!("{other:?}"),
        };
        assert_eq!(filled("{{.Name}}"), "web\ndatabase\n");
        assert_eq!(
            filled("table {{.Name}}\\t{{.Replicas}}"),
            "NAME       REPLICAS\nweb        3\ndatabase   3\n"
        );
        assert_eq!(filled(r#"{{.Label "tier"}}{{.Label "other"}}"#), "web\ndatabase\n");
        assert!(filled("plain").contains("invalid format"));
    }

    #[test]
    fn templates_escape_the_controls_that_they_do_not_contain() {
        let rows = [Row::default().field("Name", "\x1b]0;a\x07")];
        assert_eq!(render_template(&rows, "{{.Name}}\0", false).unwrap(), "\\u001b]0;a\\u0007\0\n");
    }

    #[test]
    fn a_lifetime_that_has_just_begun_is_shown_in_full() {
        let now = u64::try_from(jiff::Timestamp::now().as_microsecond()).unwrap();
        assert_eq!(relative_time(now + (72 * 3_600 - 1) * 1_000_000), "in 3 days");
        assert_eq!(relative_time(now + 71 * 3_600 * 1_000_000), "in 2 days");
    }

    #[test]
    fn tables_and_sizes_are_formatted_like_docker() {
        assert_eq!(align_columns(&["ID\tNAME".into(), "abc\tw".into()]).unwrap(), "ID    NAME\nabc   w\n");
        assert_eq!(
            (format_size(999), format_size(1_500_000), format_size(140_000_000)),
            ("999B".into(), "1.50MB".into(), "140MB".into())
        );
        assert_eq!(
            (format_memory(64 << 20), format_cpus(1_500_000_000)),
            ("64MiB".to_owned(), "1.5".to_owned())
        );
    }

    #[test]
    fn empty_and_wide_cells_keep_the_columns_aligned() {
        let lines = ["A\tB\tC", "漢字\t\t", "\tb\tc"].map(str::to_owned);
        assert_eq!(align_columns(&lines).unwrap(), "A      B   C\n漢字\n       b   c\n");
    }
}
