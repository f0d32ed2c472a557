//! Collects the shape of JSON output and the headers of tables.

use std::fs;
use std::process::{Command, Stdio};

use serde_json::{Value, json};
use swarm_interface::{Facts, json};
use swarm_tests::e2e::{Cluster, binary, unique_name};

use super::{run, wait_for};

/// Commands whose default output is text for people, or JSON.
const WITHOUT_TABLE: &[&str] = &[
    "capacity",
    "compose config",
    "compose version",
    "doctor",
    "events",
    "explain",
    "info",
    "inspect",
    "show",
    "stack config",
    "stack plan",
    "status",
];

/// Objects in a stable state, with the path suffixes of the enumerated values that describe the state.
const STATES: &[(&str, &str, &[&str])] = &[
    ("cluster operator ls", "", &[".State"]),
    ("events", "--since 0 --limit 1000 --filter actor=root@node-1", &[".Verb"]),
    ("explain", "web", &["$[].Subject.Kind"]),
    ("node inspect", "node-1", &[".State"]),
    ("node ls", "--filter name=node-1", &[".Status", ".ManagerStatus"]),
    ("service inspect", "web unbalanced", &[".State"]),
    ("service ps", "--filter desired-state=running web unplaced", &[".State", ".DesiredState"]),
    ("stack plan", "--scale app=2", &[".Kind"]),
    ("task inspect", "web.1 job.1", &[".State", ".DesiredState"]),
];

/// Returns the facts about JSON and the facts about tables.
pub fn command_facts(cluster: &Cluster) -> (Facts, Facts) {
    let (mut json, mut tables) = (Facts::new(), Facts::new());
    for (command, arguments) in json::COMMANDS {
        json.extend(json_facts(cluster, command, arguments, &[]));
        if !WITHOUT_TABLE.iter().any(|suffix| command.ends_with(suffix)) {
            let table = run(cluster, &format!("{command} {arguments}")).stdout;
            let headers = table.lines().next().unwrap_or_default().split("  ").map(str::trim);
            let headers = headers.filter(|header| !header.is_empty());
            tables.extend(headers.map(|header| format!("swarmctl {command}: column {header}")));
        }
    }
    for (command, arguments, enumerated) in STATES {
        json.extend(json_facts(cluster, command, arguments, enumerated));
    }
    (json, tables)
}

/// Returns the facts about keys that appear only after node 2 was lost.
pub fn failover_facts(cluster: &Cluster) -> Facts {
    wait_for(cluster, "volume inspect data", "/TakeOver");
    let mut facts = json_facts(cluster, "volume inspect", "data", &[]);
    facts.retain(|fact| fact.contains(".TakeOver"));
    facts.extend(json_facts(cluster, "node inspect", "node-2", &[".State"]));
    facts.extend(json_facts(cluster, "node ls", "", &[".Status"]));
    facts
}

fn json_facts(cluster: &Cluster, command: &str, arguments: &str, enumerated: &[&str]) -> Facts {
    let output = run(cluster, &format!("{command} --format json {arguments}"));
    assert!(!output.stdout.is_empty(), "swarmctl {command} {arguments} printed nothing: {output:?}");
    let mut facts = json::facts(&format!("swarmctl {command}"), &output.stdout, enumerated);
    // The results of a node's health checks depend on the host and on timing.
    facts.retain(|fact| !fact.contains(".Conditions[].State can be"));
    facts
}

pub fn oci_runtime_facts(cluster: &Cluster) -> Facts {
    let bundle = cluster.directory().join("bundle");
    fs::create_dir_all(bundle.join("rootfs")).unwrap();
    fs::copy("/bin/busybox", bundle.join("rootfs/sleep")).unwrap();
    let runtime = |line: &str| {
        let mut command = Command::new(binary("swarmd"));
        command.args(["runtime", "--root", "state"]).args(line.split(' ')).current_dir(&bundle);
        command.stdin(Stdio::null());
        command
    };
    assert!(runtime("spec").status().unwrap().success());
    let path = bundle.join("config.json");
    let mut config: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    config["process"]["terminal"] = json!(false);
    config["process"]["args"] = json!(["/sleep", "60"]);
    config["annotations"] = json!({ "key": "value" });
    fs::write(&path, config.to_string()).unwrap();

    let id = unique_name();
    let started = runtime(&format!("run --detach {id}")).stdout(Stdio::null()).status().unwrap();
    let lines = ["features", &format!("state {id}"), "list --format json", &format!("ps --format json {id}")];
    let outputs = lines.map(|line| (line, runtime(line).output().unwrap().stdout));
    let deleted = runtime(&format!("delete --force {id}")).status().unwrap();
    assert!(started.success() && deleted.success(), "run: {started}, delete: {deleted}");
    let facts = |(line, output): &(&str, Vec<u8>)| {
        let command = format!("swarm-runtime {}", line.split(' ').next().unwrap());
        json::facts(&command, &String::from_utf8_lossy(output), &[".status"])
    };
    outputs.iter().flat_map(facts).collect()
}
