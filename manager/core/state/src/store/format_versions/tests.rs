//! Tests the gate on example types, so that the tests do not depend on what the newest format adds.

use super::*;

#[derive(Debug, Clone, PartialEq)]
struct Options {
    old: u32,
    new: Option<u32>,
    hint: u32,
    name: String,
}

#[derive(Debug, Clone, PartialEq)]
enum Change {
    Set(Options),
    Reset,
}

fn has_dot(name: &str) -> bool {
    name.contains('.')
}

structs! {
    Options { old, #[since(17, "--new")] new, #[since(17, "")] hint, #[since(17, "a dot", has_dot)] name }
}
enums! {
    Change { Set(options), #[since(17, "reset")] Reset }
}

fn set(new: Option<u32>, hint: u32, name: &str) -> Change {
    Change::Set(Options { old: 1, new, hint, name: name.to_owned() })
}

/// Returns what remains of the change in `format`, and the names of the removed features.
fn strip(mut change: Change, format: u32) -> (Option<Change>, Vec<&'static str>) {
    let mut gate = FormatGate::new(format);
    let is_kept = gate.retains(&mut change);
    let names = gate.stripped_features.iter().map(|it| it.name).collect();
    (is_kept.then_some(change), names)
}

#[test]
fn only_the_older_format_loses_new_fields_values_and_variants() {
    let plain = || Some(set(None, 0, "a"));
    for (change, remainder, names) in [
        (set(None, 0, "a"), plain(), vec![]),
        (set(Some(2), 0, "a"), plain(), vec!["--new"]),
        (set(None, 3, "a"), plain(), vec![]),
        (set(None, 0, "a.b"), None, vec!["a dot"]),
        (Change::Reset, None, vec!["reset"]),
    ] {
        assert_eq!(strip(change.clone(), 17), (Some(change.clone()), vec![]));
        assert_eq!(strip(change, 16), (remainder, names));
    }
}
