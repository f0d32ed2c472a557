//! The short syntax of volumes and devices: `[SOURCE:]TARGET[:OPTION,…]`.

use super::{ExpandResult, Scope, insert_default, map, text};
use crate::paths;
use crate::yaml_node::{Node, Value};

const PROPAGATION_MODES: [&str; 6] = ["rprivate", "private", "rshared", "shared", "rslave", "slave"];

pub fn volume(node: Node, scope: &Scope<'_>) -> ExpandResult {
    let mut node = match node.text() {
        Some(line) => {
            let volume = expand_short_volume(line, &node).map_err(|reason| {
                let error = node.error(format!("{line:?} {reason}"));
                error.advice("use the format SOURCE:TARGET, e.g. ./data:/var/lib/data")
            })?;
            node.with_value(volume)
        }
        None => node,
    };
    let is_bind = node.text_of("type") == "bind";
    if is_bind && node.get("source").is_none() {
        return Err(node
            .error("has a bind mount without a source")
            .advice("add a source, e.g. `source: ./data`"));
    }
    let is_local = is_bind && !node.text_of("source").starts_with('/');
    let is_home = is_bind && node.text_of("source").starts_with('~');
    let place = node.clone();
    let Some(map) = node.map_mut() else { return Ok(node) };
    if is_local {
        insert_default(map, "#local", &place, Value::Bool(true));
    }
    if is_home {
        insert_default(map, "#home", &place, Value::Bool(true));
    }
    let mut change = |key: &str, changed: &dyn Fn(&str) -> String| {
        if let Some(node) = map.get_mut(key)
            && let Some(path) = node.text()
        {
            node.value = text(changed(path));
        }
    };
    change("target", &paths::clean);
    if is_bind {
        change("source", &|path| scope.model_path(path));
    }
    Ok(node)
}

/// Expands the short syntax of a volume. An error completes a sentence about `line`, e.g. "is empty".
fn expand_short_volume(line: &str, place: &Node) -> Result<Value, String> {
    let (source, target, options) = match &split_fields(line)[..] {
        [] | [""] => return Err("is empty".to_owned()),
        fields if fields.contains(&"") => {
            return Err("has an empty field before or after a colon".to_owned());
        }
        [target] if target.len() < 3 => {
            return Ok(map(place, [("type", text("volume")), ("target", text(*target))]));
        }
        [target] => ("", *target, ""),
        [source, target] => (*source, *target, ""),
        [source, target, options] => (*source, *target, *options),
        _ => return Err("has too many colons".to_owned()),
    };
    let (mut bind, mut volume, mut is_read_only) = (Vec::new(), Vec::new(), false);
    for option in options.split(',') {
        match option {
            "ro" => is_read_only = true,
            "rw" => is_read_only = false,
            "nocopy" => volume.push(("nocopy", Value::Bool(true))),
            "z" | "Z" => bind.push(("selinux", text(option))),
            _ if PROPAGATION_MODES.contains(&option) => bind.push(("propagation", text(option))),
            // Like Compose, this ignores unknown options.
            _ => {}
        }
    }
    let is_path = is_path(source);
    if is_path {
        bind.push(("create_host_path", Value::Bool(true)));
    }
    let kind = if is_path { "bind" } else { "volume" };
    let mut entries = vec![("type", text(kind)), ("target", text(target))];
    if !source.is_empty() {
        entries.push(("source", text(source)));
    }
    if is_read_only {
        entries.push(("read_only", Value::Bool(true)));
    }
    if !bind.is_empty() {
        entries.push(("bind", map(place, bind)));
    }
    if !is_path || !volume.is_empty() {
        entries.push(("volume", map(place, volume)));
    }
    Ok(map(place, entries))
}

/// Splits `line` at colons. A colon after a single letter belongs to a Windows drive and does not split.
fn split_fields(line: &str) -> Vec<&str> {
    let (mut fields, mut start) = (Vec::new(), 0);
    for (at, _) in line.match_indices(':') {
        let section = &line[start..at];
        let is_drive = section.chars().count() == 1 && section.starts_with(char::is_alphabetic);
        if !is_drive {
            fields.push(section);
            start = at + 1;
        }
    }
    fields.push(&line[start..]);
    fields
}

fn is_path(source: &str) -> bool {
    let mut characters = source.chars();
    let first = characters.next();
    matches!(first, Some('.' | '/' | '~'))
        || source.starts_with("\\\\")
        || (first.is_some_and(char::is_alphabetic) && characters.next() == Some(':'))
}

pub fn device(node: Node, _: &Scope<'_>) -> ExpandResult {
    let Some(line) = node.text() else { return Ok(node) };
    let mut parts = line.split(':');
    let source = parts.next().unwrap_or_default();
    let target = parts.next().filter(|target| !target.is_empty()).unwrap_or(source);
    let permissions = parts.next().unwrap_or("rwm");
    if parts.next().is_some() {
        let error = node.error(format!("{line:?} has too many colons"));
        return Err(error.advice("use the long syntax with `source:` and `target:`"));
    }
    let device = [("source", text(source)), ("target", text(target)), ("permissions", text(permissions))];
    Ok(node.with_value(map(&node, device)))
}
