//! Facts about JSON output: key paths, value types and enumerated values.

use serde_json::Value;

use crate::Facts;

/// Every `swarmctl` command that has `--format`, with arguments that name objects of the end-to-end test.
///
/// A unit test of `swarmctl` checks that no command is missing. A command can appear several times.
pub const COMMANDS: &[(&str, &str)] = &[
    ("cluster backups", ""),
    ("cluster doctor", ""),
    ("cluster info", ""),
    ("cluster operator ls", ""),
    ("compose config", ""),
    ("compose images", ""),
    ("compose ls", ""),
    ("compose ps", ""),
    ("compose stats", "--no-stream"),
    ("compose version", ""),
    ("compose volumes", ""),
    ("config inspect", "settings"),
    ("config ls", ""),
    ("container ls", ""),
    ("context ls", ""),
    ("context show", "viewer"),
    ("context show", "socket"),
    ("events", "--since 0 --limit 1000"),
    ("capacity", ""),
    ("explain", "service unplaced"),
    ("explain", "service web"),
    ("explain", "task web.1"),
    ("explain", "node node-1"),
    ("explain", "stack shop"),
    ("image history", "built:1"),
    ("image inspect", "built:1"),
    ("image ls", ""),
    ("images", ""),
    ("inspect", "web"),
    ("network doctor", "front"),
    ("network inspect", "front"),
    ("network ls", ""),
    ("node inspect", "node-1 node-2"),
    ("node ls", ""),
    ("node ps", "node-1"),
    ("ps", ""),
    ("registry ls", ""),
    ("route ls", ""),
    ("secret inspect", "password"),
    ("secret ls", ""),
    ("service inspect", "web db unplaced options sidecar global job global-job routed single canary"),
    ("service ls", ""),
    ("service ps", "web job"),
    ("stack config", ""),
    ("stack history", "shop"),
    ("stack ls", ""),
    ("stack plan", "--scale app=2"),
    ("stack ps", "shop"),
    ("stack services", "shop"),
    ("stats", "--no-stream web"),
    ("stats", "--connections"),
    ("status", ""),
    ("system df", ""),
    ("task inspect", "web.1 job.1"),
    ("task ls", ""),
    ("token ls", ""),
    ("top", "web.1"),
    ("version", ""),
    ("volume backups", ""),
    ("volume backups", "archived"),
    ("volume inspect", "data archived moving local"),
    ("volume ls", ""),
    ("volume trash", ""),
];

/// Objects whose keys are data or display text. Their keys are recorded as `*`.
const MAP_OBJECTS: &[&str] = &["Facts", "Labels", "Services", "Sysctls"];

/// Path suffixes of enumerated values that do not depend on timing or on the host.
const ENUMERATED_PATHS: &[&str] = &[
    ".Act",
    ".Availability",
    ".DependsOn[].Condition",
    ".DockerAPI",
    ".Driver",
    ".FailureAction",
    ".Health.Status",
    ".Mode",
    ".NetworkMode",
    ".OnNodeLoss",
    ".Order",
    ".Overlap",
    ".PidMode",
    ".Promote",
    ".Protocol",
    ".ProxyProtocol",
    ".PublishMode",
    ".RestartPolicy.Condition",
    ".Role",
    ".Scope",
    ".SessionAffinity",
    ".TLS",
    ".Traffic",
    ".Type",
    ".UsernsMode",
];

/// Describes the JSON documents that `command` printed. Panics if `output` is empty or is not JSON.
///
/// A `null` only shows that its key exists, so a later release may fill it in. `enumerated` extends
/// [`ENUMERATED_PATHS`].
pub fn facts(command: &str, output: &str, enumerated: &[&str]) -> Facts {
    let documents: Result<Vec<Value>, _> = serde_json::Deserializer::from_str(output).into_iter().collect();
    let documents = documents.unwrap_or_else(|error| panic!("{command}: invalid JSON: {error}\n{output}"));
    assert!(!documents.is_empty(), "{command} printed no JSON");
    let mut facts = Vec::new();
    if documents.len() == output.lines().count() {
        facts.push("one document per line".to_owned());
    }
    let enumerated = [ENUMERATED_PATHS, enumerated].concat();
    documents.iter().for_each(|document| describe("$", document, &enumerated, &mut facts));
    facts.iter().map(|fact| format!("{command}: {fact}")).collect()
}

fn describe(path: &str, value: &Value, enumerated: &[&str], facts: &mut Vec<String>) {
    let kind = match value {
        Value::Null => return,
        Value::Bool(_) => "boolean",
        Value::Number(number) if number.is_f64() => "float",
        Value::Number(_) => "integer",
        Value::String(text) => {
            if !text.is_empty() && enumerated.iter().any(|suffix| path.ends_with(suffix)) {
                facts.push(format!("{path} can be {value}"));
            }
            "string"
        }
        Value::Array(items) => {
            items.iter().for_each(|item| describe(&format!("{path}[]"), item, enumerated, facts));
            "array"
        }
        Value::Object(fields) => {
            let is_map = path.rsplit('.').next().is_some_and(|name| MAP_OBJECTS.contains(&name));
            for (key, field) in fields {
                let path = format!("{path}.{}", if is_map { "*" } else { key });
                facts.push(format!("{path} exists"));
                describe(&path, field, enumerated, facts);
            }
            "object"
        }
    };
    facts.push(format!("{path} is {kind}"));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_incompatible_output_loses_facts() {
        let released = facts("ls", r#"{"A":[{"B":1}],"C":null,"Role":"admin","Text":"old"}"#, &[]);
        let check = |output: &str, expect: &[&str]| {
            assert_eq!(released.difference(&facts("ls", output, &[])).collect::<Vec<_>>(), expect);
        };
        check(r#"{"A":[{"B":2,"New":1}],"C":"set","Role":"admin","Text":"new"}"#, &[]);
        check(r#"{"A":[{"B":"1"}],"C":null,"Role":"admin","Text":""}"#, &["ls: $.A[].B is integer"]);
        check(r#"{"A":[{"B":1}],"Role":"admin","Text":""}"#, &["ls: $.C exists"]);
        check(r#"{"A":[{"B":1}],"C":null,"Role":"Admin","Text":""}"#, &[r#"ls: $.Role can be "admin""#]);
    }
}
