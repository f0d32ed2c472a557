//! Formats the changes of a deployment: one line per object, with its changed fields.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::json;
use swarm_compose::cluster::Note;
use swarm_model::FieldValue;
use swarm_proto::v1;
use swarm_proto::v1::change::Act;

use crate::display::output::{Format, Row, print};

const MAX_SHOWN_FIELDS: usize = 3;
/// The maximum number of characters shown of a value. `--format json` shows the whole value.
const MAX_VALUE_CHARS: usize = 60;

/// Formats every change with all its fields and its rollout order. `services` are all services of the new spec.
pub fn detailed_change_lines(
    name: &str,
    changes: &[v1::Change],
    services: &[v1::ServiceSpec],
) -> Vec<String> {
    let mut lines = Vec::new();
    for change in changes {
        let tasks = task_summary(change);
        let symbol = change_symbol(change);
        lines.push(format!("  {symbol} {} {}{tasks}", change.kind, short_name(name, &change.name)));
        lines.extend(change.fields.iter().map(|field| format!("      {}", format_field_change(field))));
        lines.extend(
            rollout_order(name, change, changes, services).map(|order| format!("      order: {order}")),
        );
    }
    lines
}

/// Describes which other changes the new tasks wait for, and how many tasks are replaced at once, if relevant.
fn rollout_order(
    stack: &str,
    change: &v1::Change,
    changes: &[v1::Change],
    services: &[v1::ServiceSpec],
) -> Option<String> {
    let has_new_tasks = |it: &v1::Change| it.kind == "service" && it.tasks > 0 && it.act() != Act::Remove;
    let spec = services.iter().find(|spec| spec.name == change.name).filter(|_| has_new_tasks(change))?;
    let needed = spec.depends_on.iter().map(|dependency| dependency.service.as_str());
    let primary = spec.task.iter().flat_map(|task| &task.container).map(|it| it.network_of.as_str());
    let needed: BTreeSet<&str> = needed.chain(primary).collect();
    let awaited =
        needed.into_iter().filter(|name| changes.iter().any(|it| it.name == *name && has_new_tasks(it)));
    let awaited: Vec<&str> = awaited.map(|name| short_name(stack, name)).collect();
    let after = (!awaited.is_empty()).then(|| format!("after {}", awaited.join(" and ")));
    let at_once = spec.update.as_ref().and_then(|policy| policy.parallelism).unwrap_or(1);
    let pace = (change.act() == Act::Update && change.tasks > 1).then(|| match at_once {
        0 => "all at once".to_owned(),
        count => format!("{count} at a time"),
    });
    let words: Vec<String> = after.into_iter().chain(pace).collect();
    (!words.is_empty()).then(|| words.join(", "))
}

/// Formats one line per service, and only counts the other objects.
pub fn brief_change_lines(name: &str, changes: &[v1::Change]) -> Vec<String> {
    let (services, others): (Vec<_>, Vec<_>) = changes.iter().partition(|change| change.kind == "service");
    let service = |change: &&v1::Change| {
        // For a new service, `replicas` would repeat the task count.
        let is_informative = |it: &&v1::FieldChange| change.act() != Act::Create || it.field != "replicas";
        let fields = change.fields.iter().filter(is_informative);
        let mut fields: Vec<String> = fields.take(MAX_SHOWN_FIELDS).map(format_field_change).collect();
        if change.fields.len() > MAX_SHOWN_FIELDS {
            fields.push(format!("{} more", change.fields.len() - MAX_SHOWN_FIELDS));
        }
        let fields = if fields.is_empty() { String::new() } else { format!("   {}", fields.join(", ")) };
        let symbol = change_symbol(change);
        format!("  {symbol} {}{fields}{}", short_name(name, &change.name), task_summary(change))
    };
    let mut counts: BTreeMap<(&str, &str), u32> = BTreeMap::new();
    for change in others {
        *counts.entry((change_symbol(change), &change.kind)).or_default() += 1;
    }
    let other = |((sign, kind), count): ((&str, &str), u32)| {
        format!("  {sign} {count} {kind}{}", if count == 1 { "" } else { "s" })
    };
    services.iter().map(service).chain(counts.into_iter().map(other)).collect()
}

fn change_symbol(change: &v1::Change) -> &'static str {
    match change.act() {
        Act::Create => "+",
        Act::Update => "~",
        Act::Remove => "-",
    }
}

fn task_summary(change: &v1::Change) -> String {
    let is_stopped = change.fields.iter().any(|it| it.field == "stopped" && it.after == "true");
    let grows = |it: &v1::FieldChange| it.after.parse::<u32>().ok() > it.before.parse().ok();
    let what = match (change.act(), &change.fields[..]) {
        (Act::Create, _) if is_stopped => "created",
        (Act::Create, _) => "started",
        (Act::Update, _) if is_stopped => "stopped",
        (Act::Update, [only]) if only.field == "replicas" && grows(only) => "started",
        (Act::Update, [only]) if only.field == "replicas" => "stopped",
        (Act::Update, _) => "replaced",
        (Act::Remove, _) => "stopped",
    };
    match change.tasks {
        0 => String::new(),
        1 => format!("   1 task is {what}"),
        count => format!("   {count} tasks are {what}"),
    }
}

pub fn short_name<'a>(stack: &str, name: &'a str) -> &'a str {
    name.strip_prefix(stack).and_then(|name| name.strip_prefix('_')).unwrap_or(name)
}

/// The changed fields whose values the API reports in bytes, and which are formatted as sizes.
const SIZE_FIELDS: [&str; 5] = ["limit-disk", "limit-memory", "memory-swap", "reserve-memory", "shm-size"];

fn format_field_change(field: &v1::FieldChange) -> String {
    let v1::FieldChange { field, before, after } = field;
    let shown = |value: &str| match value.parse() {
        Ok(bytes) if SIZE_FIELDS.contains(&field.as_str()) => FieldValue::Bytes(bytes).to_string(),
        _ => truncate_value(value),
    };
    match (before.as_str(), after.as_str()) {
        ("", "") => format!("{field} changed"),
        ("", after) => format!("{field} {}", shown(after)),
        (before, "") => format!("{field} {} -> none", shown(before)),
        (before, after) => format!("{field} {} -> {}", shown(before), shown(after)),
    }
}

fn truncate_value(value: &str) -> String {
    let line = value.lines().next().unwrap_or_default();
    let shown: String = line.chars().take(MAX_VALUE_CHARS).collect();
    if shown.len() < value.len() { shown + "…" } else { shown }
}

pub fn print_json(changes: &[v1::Change], format: &Format) -> crate::failure::Result<()> {
    let field = |it: &v1::FieldChange| json!({ "Field": it.field, "Before": it.before, "After": it.after });
    let row = |change: &v1::Change| {
        let fields: Vec<_> = change.fields.iter().map(field).collect();
        Row::default()
            .column("ACT", "Act", change.act().as_str_name().to_lowercase())
            .column("KIND", "Kind", change.kind.clone())
            .column("NAME", "Name", change.name.clone())
            .column("TASKS", "Tasks", change.tasks)
            .field("Fields", fields)
    };
    print(&changes.iter().map(row).collect::<Vec<_>>(), format, &[])
}

/// Formats the notes on how the cluster differs from a single machine. Each text appears once, with all its keys.
pub fn note_lines(notes: &[Note]) -> Vec<String> {
    let mut keys_by_text: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for Note { key, text, .. } in notes {
        let key = key.strip_prefix("services.").unwrap_or(key);
        let keys = keys_by_text.entry(text).or_default();
        if !keys.contains(&key) {
            keys.push(key);
        }
    }
    keys_by_text.into_iter().map(|(text, keys)| format!("  ! {}: {text}", keys.join(", "))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_sizes_are_shown_with_units() {
        for (field, expected) in
            [("limit-memory", "limit-memory 64 MiB -> none"), ("limit-pids", "limit-pids 67108864 -> none")]
        {
            let change =
                v1::FieldChange { field: field.into(), before: "67108864".into(), after: String::new() };
            assert_eq!(format_field_change(&change), expected);
        }
    }

    #[test]
    fn brief_format_lists_services_and_counts_other_objects() {
        let field = |name: &str, before: &str, after: &str| v1::FieldChange {
            field: name.into(),
            before: before.into(),
            after: after.into(),
        };
        let change = |act: Act, kind: &str, name: &str, fields, tasks| v1::Change {
            act: act as i32,
            kind: kind.into(),
            name: name.into(),
            fields,
            tasks,
        };
        let fields = vec![
            field("image", "web:1", "web:2"),
            field("env.A", "", "1\n2"),
            field("config.shop_a", "version 1", "version 2"),
        ];
        let changes = [
            change(Act::Update, "service", "shop_web", fields, 6),
            change(Act::Remove, "service", "shop_old", Vec::new(), 1),
            change(Act::Create, "config", "shop_a", Vec::new(), 0),
            change(Act::Create, "config", "shop_b", Vec::new(), 0),
        ];
        assert_eq!(
            brief_change_lines("shop", &changes),
            [
                "  ~ web   image web:1 -> web:2, env.A 1…, config.shop_a version 1 -> version 2   6 tasks are replaced",
                "  - old   1 task is stopped",
                "  + 2 configs",
            ]
        );
        assert_eq!(
            detailed_change_lines("shop", &changes, &[])[..2],
            ["  ~ service web   6 tasks are replaced", "      image web:1 -> web:2"]
        );
        let needs = |name: &str| v1::Dependency { service: name.to_owned(), ..Default::default() };
        let depends_on = vec![needs("shop_db"), needs("shop_cache")];
        let web = v1::ServiceSpec { name: "shop_web".to_owned(), depends_on, ..Default::default() };
        let changes = [("shop_web", 6), ("shop_db", 1)]
            .map(|(name, tasks)| change(Act::Update, "service", name, Vec::new(), tasks));
        assert_eq!(detailed_change_lines("shop", &changes, &[web])[1], "      order: after db, 1 at a time");
    }

    #[test]
    fn scaling_and_stopping_are_not_called_a_replacement() {
        for (field, before, after, expected) in [
            ("replicas", "9", "10", "started"),
            ("replicas", "1", "0", "stopped"),
            ("stopped", "", "true", "stopped"),
            ("image", "a", "b", "replaced"),
        ] {
            let field = v1::FieldChange { field: field.into(), before: before.into(), after: after.into() };
            let change =
                v1::Change { act: Act::Update.into(), tasks: 1, fields: vec![field], ..Default::default() };
            assert_eq!(task_summary(&change).trim(), format!("1 task is {expected}"));
        }
    }
}
