//! Compares the keys of the Compose specification that a cluster accepts with the snapshot in `tests/interface`.

use swarm_interface::{Error, Facts, check_with};

use super::key_support::{KeyHandling, KeyRule};
use super::{build, service, shared_objects};
use crate::keys::APPLICATION;
use crate::value_kind::Kind;

/// Separates a key from one of its allowed values in a fact.
const VALUE_SEPARATOR: &str = ": can be ";

#[derive(PartialEq)]
enum Support {
    Supported,
    OnlyValues(&'static [&'static str]),
    Approximated,
    Rejected,
}

/// The support of a key and of all keys below it.
struct Rule {
    path: String,
    support: Support,
}

impl Rule {
    fn covers(&self, path: &str) -> bool {
        let mut names = path.split('.');
        self.path.split('.').all(|pattern| names.next().is_some_and(|name| pattern == "*" || pattern == name))
    }
}

#[test]
fn compose_keys_are_compatible_with_releases() -> Result<(), Error> {
    let rules: Vec<Rule> = [
        rules("services.*", service::KEY_RULES),
        rules("services.*.build", build::KEY_RULES),
        rules("networks.*", shared_objects::NETWORK_RULES),
        rules("volumes.*", shared_objects::VOLUME_RULES),
        rules("secrets.*", shared_objects::FILE_RULES),
        rules("configs.*", shared_objects::FILE_RULES),
    ]
    .into_iter()
    .flatten()
    .collect();
    let mut facts = Facts::new();
    describe("", &APPLICATION, &rules, &mut facts);
    check_with("compose-keys", || facts.clone(), |fact| verify(&facts, fact))
}

/// A key that no longer restricts its values still accepts the released ones.
fn verify(facts: &Facts, fact: &str) -> Result<(), String> {
    let accepts_any_value = |(path, _): (&str, &str)| {
        let restriction = format!("{path}{VALUE_SEPARATOR}");
        facts.contains(&format!("{path}: accepted")) && !facts.iter().any(|it| it.starts_with(&restriction))
    };
    let is_true = facts.contains(fact) || fact.split_once(VALUE_SEPARATOR).is_some_and(accepts_any_value);
    is_true.then_some(()).ok_or_else(|| "removed or changed".to_owned())
}

fn rules<T>(section: &str, key_rules: &[KeyRule<T>]) -> Vec<Rule> {
    let rule = |key_rule: &KeyRule<T>| {
        let support = match key_rule.handling {
            KeyHandling::Supported(_) => Support::Supported,
            KeyHandling::OnlyValues(values, _) => Support::OnlyValues(values),
            KeyHandling::Approximated(..) => Support::Approximated,
            KeyHandling::Rejected(..) => Support::Rejected,
        };
        Rule { path: format!("{section}.{}", key_rule.path), support }
    };
    key_rules.iter().map(rule).collect()
}

/// Adds the facts about the value at `path` and about the keys below it.
fn describe(path: &str, kind: &Kind, rules: &[Rule], facts: &mut Facts) {
    match kind {
        Kind::Optional(kind) | Kind::Unmerged(kind) | Kind::ShortSyntax(_, kind) => {
            describe(path, kind, rules, facts)
        }
        Kind::List(kind, _) | Kind::Table(kind) => describe(&format!("{path}.*"), kind, rules, facts),
        Kind::OneOf(words) => facts.extend(words.iter().map(|word| format!("{path}{VALUE_SEPARATOR}{word}"))),
        Kind::Object(keys) | Kind::DriverConfig(keys) => {
            // A name that starts with `#` is internal.
            for key in keys.iter().filter(|key| !key.name.starts_with('#')) {
                let path = if path.is_empty() { key.name.to_owned() } else { format!("{path}.{}", key.name) };
                describe_key(&path, &key.kind, rules, facts);
            }
        }
        _ => {}
    }
}

/// An approximated key is only `accepted`, so that a later release can support it.
fn describe_key(path: &str, kind: &Kind, rules: &[Rule], facts: &mut Facts) {
    let covering: Vec<&Rule> = rules.iter().filter(|rule| rule.covers(path)).collect();
    let has = |support: Support| covering.iter().any(|rule| rule.support == support);
    if has(Support::Rejected) {
        return;
    }
    facts.insert(format!("{path}: accepted"));
    if !covering.is_empty() && !has(Support::Approximated) {
        facts.insert(format!("{path}: supported"));
    }
    let values = covering.iter().find_map(|rule| match rule.support {
        Support::OnlyValues(values) => Some(values),
        Support::Supported | Support::Approximated | Support::Rejected => None,
    });
    describe(path, &values.map_or(*kind, Kind::OneOf), rules, facts);
}
