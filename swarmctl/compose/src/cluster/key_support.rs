//! Rules that define whether a Compose key is supported, approximated or rejected, and how it is applied.

use super::{Note, NoteSubject};
use crate::error::Error;
use crate::yaml_node::{Node, Value};

pub type ApplyFn<T> = fn(&mut T, &Node) -> Result<(), Error>;

pub enum KeyHandling<T> {
    /// The key works as in Compose.
    Supported(ApplyFn<T>),
    /// The key is supported only with these values.
    OnlyValues(&'static [&'static str], ApplyFn<T>),
    /// The key is approximated or ignored, as the text describes. The function returns whether a note is needed.
    Approximated(&'static str, fn(&mut T, &Node) -> Result<bool, Error>),
    /// The key is rejected, with the reason and a suggested alternative.
    Rejected(&'static str, &'static str),
}

pub struct KeyRule<T> {
    /// The key's dotted path, e.g. `deploy.replicas`. A `*` matches every entry of a list or mapping.
    pub path: &'static str,
    pub handling: KeyHandling<T>,
    /// Extra text for `docs/reference/compose.md`.
    pub details: &'static str,
}

const fn new_rule<T>(path: &'static str, handling: KeyHandling<T>) -> KeyRule<T> {
    KeyRule { path, handling, details: "" }
}

/// Adds text for `docs/reference/compose.md` to a rule.
pub const fn with_details<T>(details: &'static str, mut rule: KeyRule<T>) -> KeyRule<T> {
    rule.details = details;
    rule
}

pub const fn supported<T>(path: &'static str, set: ApplyFn<T>) -> KeyRule<T> {
    new_rule(path, KeyHandling::Supported(set))
}

/// A rule for a key that was already applied while loading the files, or that needs no action on a cluster.
pub const fn no_op<T>(path: &'static str) -> KeyRule<T> {
    supported(path, |_, _| Ok(()))
}

pub const fn only_values<T>(
    path: &'static str,
    values: &'static [&'static str],
    set: ApplyFn<T>,
) -> KeyRule<T> {
    new_rule(path, KeyHandling::OnlyValues(values, set))
}

pub const fn approximated<T>(
    path: &'static str,
    description: &'static str,
    set: fn(&mut T, &Node) -> Result<bool, Error>,
) -> KeyRule<T> {
    new_rule(path, KeyHandling::Approximated(description, set))
}

pub const fn rejected<T>(path: &'static str, reason: &'static str, alternative: &'static str) -> KeyRule<T> {
    new_rule(path, KeyHandling::Rejected(reason, alternative))
}

/// Applies the rules in order, so later rules may rely on earlier ones. `key` is the dotted path of `node`.
pub fn apply<T>(
    rules: &[KeyRule<T>],
    node: &Node,
    target: &mut T,
    key: &str,
    notes: &mut Vec<Note>,
) -> Result<(), Error> {
    for KeyRule { path, handling, .. } in rules {
        for (path, found) in nodes_at(node, path) {
            let within = |error: Error| error.under_key(&path);
            match handling {
                KeyHandling::Supported(set) => set(target, found).map_err(within)?,
                KeyHandling::OnlyValues(values, set) => {
                    check_allowed(found, values).and_then(|()| set(target, found)).map_err(within)?;
                }
                KeyHandling::Approximated(description, set)
                    if has_effect(found) && set(target, found).map_err(within)? =>
                {
                    let subject = NoteSubject::Section(key.to_owned());
                    let key = format!("{key}.{path}");
                    let position = found.position.clone();
                    notes.push(Note { position, key, text: (*description).to_owned(), subject });
                }
                KeyHandling::Rejected(reason, alternative) if has_effect(found) => {
                    return Err(found
                        .error(format!("is not supported: {reason}"))
                        .advice(*alternative)
                        .under_key(&path));
                }
                KeyHandling::Approximated(..) | KeyHandling::Rejected(..) => {}
            }
        }
    }
    Ok(())
}

/// Returns the nodes that match `path`, each with its concrete path.
fn nodes_at<'n>(node: &'n Node, path: &str) -> Vec<(String, &'n Node)> {
    let mut nodes = vec![(String::new(), node)];
    for name in path.split('.') {
        let below = nodes.into_iter().flat_map(|(path, node)| {
            let at = |name: &str| if path.is_empty() { name.to_owned() } else { format!("{path}.{name}") };
            match (&node.value, name) {
                (Value::Map(map), "*") => map.iter().map(|(name, node)| (at(name), node)).collect(),
                (Value::List(list), "*") => list.iter().map(|node| (path.clone(), node)).collect(),
                _ => node.get(name).map(|node| (at(name), node)).into_iter().collect::<Vec<_>>(),
            }
        });
        nodes = below.collect();
    }
    // An empty value, e.g. from an unset variable, counts as absent.
    nodes.retain(|(_, node)| node.value != Value::Null && node.text() != Some(""));
    nodes
}

fn check_allowed(node: &Node, allowed: &[&str]) -> Result<(), Error> {
    let word = node.text().unwrap_or_default();
    if allowed.contains(&word) {
        return Ok(());
    }
    let reason = match word.split(':').next() {
        Some("service") => "is not supported: this namespace cannot be shared with another service",
        Some("container") => "is not supported: this namespace cannot be shared with another container",
        _ => "is not supported",
    };
    let advice = match allowed {
        [] => "remove this key".to_owned(),
        allowed => format!("remove this key, or use {}", allowed.join(" or ")),
    };
    Err(node.error(format!("{word:?} {reason}")).advice(advice))
}

fn has_effect(node: &Node) -> bool {
    match &node.value {
        Value::Null | Value::Bool(false) | Value::Int(0) => false,
        Value::Text(text) => !text.is_empty(),
        Value::List(list) => !list.is_empty(),
        Value::Map(map) => !map.is_empty(),
        Value::Bool(true) | Value::Int(_) | Value::Float(_) => true,
    }
}
