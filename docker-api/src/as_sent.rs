//! Lets a Docker client read an object back exactly as it sent it.
//!
//! The cluster's specs keep what an option means, but not its spelling, its place in a list, whether it was omitted, or
//! options without effect. Tools such as Ansible compare all of these. A *record* lists the places where the client's
//! JSON differs from the *canonical* JSON, which `to_docker` derives from the spec. It is stored with the object.
//!
//! A difference applies only while the canonical value at its place is unchanged, so a record never hides a later change.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use swarm_model::MAX_DOCKER_AS_SENT_BYTES;

/// The keys that lead to a place, its canonical value, and the client's value. Null stands for an absent key.
#[derive(Serialize, Deserialize)]
struct Difference(Vec<String>, Value, Value);

/// What happens to a canonical key that the client omitted or sent as null.
#[derive(Clone, Copy, PartialEq)]
enum Omitted {
    Shown,
    Hidden,
}

/// Returns the record of `sent`. Keys that the client omitted read back with their canonical values.
pub fn record(sent: &Value, canonical: &Value) -> String {
    encode(sent, canonical, Omitted::Shown)
}

/// Returns the record of `sent`. Keys that the client omitted are absent when it reads the object back.
pub fn record_exact(sent: &Value, canonical: &Value) -> String {
    encode(sent, canonical, Omitted::Hidden)
}

pub fn record_of(sent: &impl Serialize, canonical: &impl Serialize) -> String {
    record(&to_json(sent), &to_json(canonical))
}

/// Puts the client's values back. Any deployer can store a record through gRPC, so an invalid one has no effect.
pub fn restore(canonical: &mut Value, record: &str) {
    let differences: Vec<Difference> = serde_json::from_str(record).unwrap_or_default();
    for Difference(path, recorded, sent) in differences {
        let Some((key, parents)) = path.split_last() else { continue };
        let parent = parents.iter().try_fold(&mut *canonical, |value, key| value.get_mut(key));
        let Some(Value::Object(parent)) = parent else { continue };
        if *parent.get(key).unwrap_or(&Value::Null) != recorded {
            continue;
        }
        if sent.is_null() {
            parent.remove(key);
        } else {
            parent.insert(key.clone(), sent);
        }
    }
}

/// [`restore`] for one of Docker's types.
pub fn restored<T: Serialize + DeserializeOwned>(canonical: T, record: &str) -> T {
    if record.is_empty() {
        return canonical;
    }
    let mut json = to_json(&canonical);
    restore(&mut json, record);
    serde_json::from_value(json).unwrap_or(canonical)
}

fn to_json(value: &impl Serialize) -> Value {
    serde_json::to_value(value).expect("Docker's types have only strings as keys")
}

fn encode(sent: &Value, canonical: &Value, omitted: Omitted) -> String {
    let mut differences = Vec::new();
    compare(&[], sent, canonical, omitted, &mut differences);
    let record = serde_json::to_string(&differences).expect("JSON values can be serialized");
    if differences.is_empty() || record.len() > MAX_DOCKER_AS_SENT_BYTES { String::new() } else { record }
}

fn compare(path: &[String], sent: &Value, canonical: &Value, omitted: Omitted, found: &mut Vec<Difference>) {
    if let (Value::Object(sent_keys), Value::Object(canonical_keys)) = (sent, canonical) {
        let only_canonical = canonical_keys.keys().filter(|key| !sent_keys.contains_key(*key));
        let mut keys: Vec<&String> = sent_keys.keys().chain(only_canonical).collect();
        // The same request must give the same record, or repeating it would count as a change.
        keys.sort();
        for key in keys {
            compare(&[path, std::slice::from_ref(key)].concat(), &sent[key], &canonical[key], omitted, found);
        }
    } else if sent != canonical && (omitted == Omitted::Hidden || !sent.is_null()) {
        let [mut canonical, mut sent] = [canonical.clone(), sent.clone()];
        canonical.sort_all_objects();
        sent.sort_all_objects();
        found.push(Difference(path.to_vec(), canonical, sent));
    }
}

#[cfg(test)]
mod tests {
    use rand::prelude::*;
    use serde_json::json;

    use super::*;

    fn read_back(mut canonical: Value, record: &str) -> Value {
        restore(&mut canonical, record);
        canonical
    }

    fn random_object(random: &mut StdRng, depth: u32) -> Value {
        let mut object = serde_json::Map::new();
        for key in ["a", "b", "c.d/e"] {
            let value = match random.random_range(0..5) {
                0 => continue,
                1 => json!([random.random_range(0..2), "x"]),
                2 | 3 if depth > 0 => random_object(random, depth - 1),
                _ => json!(random.random_range(0..2)),
            };
            object.insert(key.to_owned(), value);
        }
        object.into()
    }

    #[test]
    fn any_object_reads_back_from_any_canonical_form() {
        for seed in 0..2_000 {
            let random = &mut StdRng::seed_from_u64(seed);
            let (sent, canonical) = (random_object(random, 3), random_object(random, 3));
            let record = record_exact(&sent, &canonical);
            assert_eq!(read_back(canonical, &record), sent, "seed {seed}");
        }
    }

    #[test]
    fn a_later_change_shows_and_the_other_spellings_stay() {
        let sent = json!({"Placement": {"Constraints": ["a == 1"]}, "Signal": "15", "Isolation": "default"});
        let canonical = json!({"Placement": {"Constraints": ["a==1"]}, "Signal": "TERM", "Delay": 5});
        let changed = json!({"Placement": {"Constraints": ["a==2"]}, "Signal": "TERM", "Delay": 6});
        assert_eq!(
            read_back(changed, &record_exact(&sent, &canonical)),
            json!({"Placement": {"Constraints": ["a==2"]}, "Signal": "15", "Isolation": "default", "Delay": 6})
        );
        assert_eq!(read_back(canonical.clone(), &record(&sent, &canonical))["Delay"], 5);
    }

    #[test]
    fn equal_objects_and_oversized_differences_have_no_record() {
        assert_eq!(record_exact(&json!({"a": [1]}), &json!({"a": [1]})), "");
        assert_eq!(record(&json!({"a": "x".repeat(MAX_DOCKER_AS_SENT_BYTES)}), &json!({})), "");
    }

    #[test]
    fn an_invalid_record_has_no_effect() {
        for record in ["", "{", "[[[],null,1]]", r#"[[["a","b"],null,1]]"#, r#"[[["x","y"],null,1]]"#] {
            assert_eq!(read_back(json!({"a": 1}), record), json!({"a": 1}), "{record}");
        }
    }
}
