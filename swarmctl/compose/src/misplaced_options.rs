//! Finds misplaced or misspelled `x-swarm` options, which would be dropped silently as Compose ignores every `x-` key.

use std::collections::BTreeSet;

use swarm_model::route_options::{OPTIONS, RouteOption};

use crate::value_kind::is_extension;
use crate::yaml_node::{Node, SourcePosition};

pub const X_SWARM_OPTIONS: &[&str] = &[
    "schedule",
    "ports",
    "routes",
    "readiness",
    "autoscale",
    "canary",
    "sleep",
    "session_affinity",
    "on_node_loss",
    "keep_unhealthy",
    "restart_in_place",
    "docker_api",
    "docker_api_scope",
    "replace_outliers",
];
/// Option names that Compose or other tools also use, so they alone do not suggest a misplaced `x-swarm`.
const GENERIC_OPTIONS: [&str; 3] = ["ports", "schedule", "sleep"];
const GENERIC_ROUTE_KEYS: [&str; 2] = ["protocol", "timeout"];
const EXTENSION_KEY: &str = "x-swarm";
const BACKUP_OPTION: &str = "backup";
const TOP_LEVEL_OPTIONS: [&str; 5] = [BACKUP_OPTION, "preview", "storage", WARM_COPIES_OPTION, "max_lag"];
const WARM_COPIES_OPTION: &str = "warm_copies";
pub const WARM_COPIES_ADVICE: &str =
    "write `x-swarm: {warm_copies: 1}` at the top level, or directly under a volume";
pub const BACKUP_ADVICE: &str = "write `x-swarm: {backup: …}` directly under a volume, or at the top level";
/// The maximum edit distance between a misspelling and [`EXTENSION_KEY`].
const MAX_TYPOS: usize = 2;
const MAX_REPORTED_OPTIONS: usize = 20;

#[derive(Debug, Clone)]
pub struct MisplacedOption {
    pub position: SourcePosition,
    /// The key's full path, e.g. `services.web.deploy.x-swarm`.
    pub key: String,
    pub fix: String,
}

/// Adds the misplaced options of one YAML document to `found`. Aliases must already be expanded.
pub fn find(document: &Node, found: &mut Vec<MisplacedOption>) {
    visit(document, document, &mut Vec::new(), found);
}

/// Returns advice for an unknown key if the key was probably meant as `x-swarm` or one of its options.
pub fn advice(name: &str, node: &Node) -> Option<String> {
    if X_SWARM_OPTIONS.contains(&name) && name != "ports" {
        return Some(format!(
            "move the key under the service's {EXTENSION_KEY}: `{EXTENSION_KEY}: {{{name}: …}}`"
        ));
    }
    if is_meant_for_warm_copies(name, node) {
        return Some(WARM_COPIES_ADVICE.to_owned());
    }
    if is_backup_option(name) || is_meant_for_backups(name, node) {
        return Some(BACKUP_ADVICE.to_owned());
    }
    let advice = || format!("write {EXTENSION_KEY}, in lowercase and directly under the service");
    (is_misspelling(name, node) || prefixed_option(name).is_some())
        .then(advice)
        .or_else(|| route_key_advice(name))
}

/// Returns advice if `name` is a key of a route. Keys that also suggest other settings, e.g. `timeout`, get none.
pub fn route_key_advice(name: &str) -> Option<String> {
    let mut keys = OPTIONS.iter().map(RouteOption::route_key).filter(|key| !GENERIC_ROUTE_KEYS.contains(key));
    let key = keys.find(|key| normalize_name(key) == normalize_name(name))?;
    Some(format!("write `{key}` in each entry of {EXTENSION_KEY}.routes that it is for"))
}

fn visit<'a>(document: &Node, node: &'a Node, path: &mut Vec<&'a str>, found: &mut Vec<MisplacedOption>) {
    node.list().iter().for_each(|item| visit(document, item, path, found));
    for (name, value) in node.map().into_iter().flatten() {
        // The entries of a top-level section have names that the author chose, and are not extensions.
        if path.len() == 1 || !is_extension(name) {
            path.push(name);
            visit(document, value, path, found);
            path.pop();
        } else if found.len() < MAX_REPORTED_OPTIONS
            && let Some(fix) = suggest_fix(path, name, value)
            && found.iter().all(|other| other.position != value.position)
            && !(path.is_empty() && is_used_as_anchor(document, value))
        {
            let key = [&path[..], &[name]].concat().join(".");
            found.push(MisplacedOption { position: value.position.clone(), key, fix });
        }
    }
}

/// Returns the fix for the extension `name` under `path`, or `None` if it is in effect or meant for another tool.
fn suggest_fix(path: &[&str], name: &str, value: &Node) -> Option<String> {
    let options: &[&str] = match path {
        [] => &TOP_LEVEL_OPTIONS,
        ["volumes", _] => &[BACKUP_OPTION, WARM_COPIES_OPTION],
        _ => &[],
    };
    let valid: Vec<&str> = options.iter().copied().filter(|option| value.get(option).is_some()).collect();
    let is_lag = |key: &str| key.contains("lag") && !valid.contains(&key);
    if name == EXTENSION_KEY && !valid.is_empty() {
        if value.map().into_iter().flatten().any(|(key, _)| is_lag(key)) {
            return Some(
                "the limit for the lag of warm copies is `x-swarm.max_lag`, at the top level".to_owned(),
            );
        }
        let verb = if valid.len() == 1 { "takes" } else { "take" };
        let fix = || {
            format!("only `{}` {verb} effect here; move the other keys to a service", valid.join("` and `"))
        };
        return (children(value).count() > valid.len()).then(fix);
    }
    if is_meant_for_warm_copies(name, value) && !(name == EXTENSION_KEY && matches!(path, ["services", _])) {
        return Some(WARM_COPIES_ADVICE.to_owned());
    }
    // The translation rejects the unknown keys of a service's `x-swarm`.
    if is_meant_for_backups(name, value) && !(name == EXTENSION_KEY && matches!(path, ["services", _])) {
        return Some(BACKUP_ADVICE.to_owned());
    }
    let (service, is_in_place) = match path {
        ["services", service, below @ ..] => (format!("services.{service}"), below.is_empty()),
        _ => ("the service that it is for".to_owned(), false),
    };
    let bare_option =
        name.strip_prefix("x-").and_then(known_option).filter(|it| !GENERIC_OPTIONS.contains(it));
    if let Some(option) = prefixed_option(name).or(bare_option.filter(|_| path.first() == Some(&"services")))
    {
        return Some(format!("write `{EXTENSION_KEY}: {{{option}: …}}` directly under {service}"));
    }
    // A rule that is silently ignored could leave a route open.
    if let Some(fix) =
        normalize_name(name).strip_prefix(&normalize_name(EXTENSION_KEY)).and_then(route_key_advice)
    {
        return Some(fix);
    }
    if children(value).next().is_none() || !is_misspelling(name, value) {
        return None;
    }
    match (name == EXTENSION_KEY, is_in_place) {
        (true, true) => None,
        (true, false) => Some(format!("move it directly under {service}")),
        (false, true) => Some(format!("rename it to {EXTENSION_KEY}")),
        (false, false) => Some(format!("rename it to {EXTENSION_KEY} and move it directly under {service}")),
    }
}

fn is_meant_for_warm_copies(name: &str, value: &Node) -> bool {
    let resembles = |key: &str| normalize_name(key).contains("warmcop");
    resembles(name) || value.map().is_some_and(|map| map.keys().any(|it| resembles(it)))
}

pub fn is_backup_option(name: &str) -> bool {
    strsim::damerau_levenshtein(&normalize_name(name), BACKUP_OPTION) <= 1
}

/// Whether the key and its value resemble `x-swarm: {backup: …}` or `x-swarm.backup`.
fn is_meant_for_backups(name: &str, value: &Node) -> bool {
    let (name, expected) = (normalize_name(name), normalize_name(EXTENSION_KEY));
    let mut keys = value.map().into_iter().flat_map(|map| map.keys());
    name.strip_prefix(&expected).is_some_and(is_backup_option)
        || strsim::damerau_levenshtein(&name, &expected) <= 1 && keys.any(|key| is_backup_option(key))
}

/// Whether the key is meant as `x-swarm`. A name that is only similar counts if the value contains an option.
fn is_misspelling(name: &str, value: &Node) -> bool {
    let (name, expected) = (normalize_name(name), normalize_name(EXTENSION_KEY));
    let typos = strsim::damerau_levenshtein(&name, &expected);
    let resembles = |key: &String, option: &&str| {
        strsim::damerau_levenshtein(&normalize_name(key), &normalize_name(option)) <= 1
    };
    // Ordinary keys such as `x-alarm` are two edits away too, so require an option unique to `x-swarm`.
    let is_evidence = |option: &&&str| typos <= 1 || !GENERIC_OPTIONS.contains(option);
    let mut keys = value.map().into_iter().flat_map(|map| map.keys());
    let is_similar = typos <= MAX_TYPOS || name.starts_with(&expected);
    typos == 0
        || is_similar
            && keys.any(|key| X_SWARM_OPTIONS.iter().filter(is_evidence).any(|it| resembles(key, it)))
}

/// The option in a key such as `x-swarm.routes` or `x-swarm-routes`.
fn prefixed_option(name: &str) -> Option<&'static str> {
    known_option(normalize_name(name).strip_prefix(&normalize_name(EXTENSION_KEY))?)
}

fn known_option(name: &str) -> Option<&'static str> {
    X_SWARM_OPTIONS.iter().copied().find(|option| normalize_name(option) == normalize_name(name))
}

/// Returns `name` in lowercase and without separators.
fn normalize_name(name: &str) -> String {
    name.chars().filter(char::is_ascii_alphanumeric).map(|letter| letter.to_ascii_lowercase()).collect()
}

/// Whether a YAML alias uses part of `block`. Aliased copies are recognized by their source position.
fn is_used_as_anchor(document: &Node, block: &Node) -> bool {
    let mut places = BTreeSet::new();
    any_descendant(block, &mut |node| {
        places.insert((node.position.line, node.position.column));
        false
    });
    let mut sections = document.map().into_iter().flatten().filter(|(name, _)| !is_extension(name));
    // A block without children counts as used, because an aliased scalar loses its source position.
    places.is_empty()
        || sections.any(|(_, section)| {
            any_descendant(section, &mut |it| places.contains(&(it.position.line, it.position.column)))
        })
}

fn any_descendant(node: &Node, matches: &mut impl FnMut(&Node) -> bool) -> bool {
    children(node).any(|child| matches(child) || any_descendant(child, matches))
}

fn children(node: &Node) -> impl Iterator<Item = &Node> {
    node.map().into_iter().flat_map(|map| map.values()).chain(node.list())
}
