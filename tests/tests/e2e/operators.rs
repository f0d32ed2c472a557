//! Tests operators on a machine without `swarmd`: contexts, roles and the audit trail.

mod lost_link;
mod tokens;
mod vanished_laptop;

use std::process::Stdio;

use serde_json::Value;
use swarm_test_support::BoundedChild;
use swarm_tests::e2e::{Cluster, Laptop, demo_image, eventually};

fn events(laptop: &Laptop, arguments: &[&str]) -> Vec<Value> {
    let text = laptop.ok(&[&["events", "--format", "json"], arguments].concat());
    text.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect()
}

pub fn token(cluster: &Cluster, name: &str, role: &str, flags: &[&str]) -> String {
    let invite = ["cluster", "operator-token", "-q", "--name", name, "--role", role];
    cluster.ctl_ok(&[&invite[..], flags].concat()).trim().to_owned()
}

pub fn manager_addresses(cluster: &Cluster, numbers: std::ops::RangeInclusive<u16>) -> String {
    numbers.map(|number| cluster.address(number).to_string()).collect::<Vec<_>>().join(",")
}

#[test]
fn remote_operators_are_limited_to_their_role() {
    let cluster = Cluster::start(1).with_demo();
    let manager = manager_addresses(&cluster, 1..=1);
    let [admin, deployer, reader] = ["admin", "deployer", "reader"].map(|name| Laptop::new(&cluster, name));
    admin.fails("service ls", 6, "no cluster is selected");
    let alice = token(&cluster, "alice", "admin", &[]);
    let output = admin.ok(&format!("context create prod --manager {manager} --token {alice}"));
    assert!(output.contains("for operator alice (admin)"), "{output}");

    // An operator token is single-use, expires, and is valid only for operators.
    admin.fails(&format!("context create again --manager {manager} --token {alice}"), 5, "was already used");
    let short = token(&cluster, "late", "admin", &["--ttl", "1ms"]);
    cluster.wait_stdout("cluster operator ls --filter name=late", |listed| listed.contains("expired"));
    admin.fails(&format!("context create late --manager {manager} --token {short}"), 5, "has expired");
    let node = cluster.ctl_ok("cluster join-token -q worker");
    let of_node = ["context", "create", "node", "--manager", &manager, "--token", node.trim()];
    admin.fails(&of_node, 64, "this is a join token for nodes");

    // An admin invites the other operators.
    for (laptop, role) in [(&deployer, "deployer"), (&reader, "read-only")] {
        let name = if role == "deployer" { "dora" } else { "rita" };
        let token = admin.ok(&format!("cluster operator-token -q --role {role} --name {name}"));
        laptop.ok(&format!("context create prod --manager {manager} --token {}", token.trim()));
    }
    let create = ["service", "create", "--name", "web", "--replicas", "2", "demo:1"];
    reader.fails(&create, 5, "you are rita (read-only); Services.Create requires the deployer or admin role");
    deployer.ok(&create);
    reader.ok("service ls");
    reader.ok("service logs web");
    assert!(admin.ctl("cluster doctor").stdout.contains("all 1 ready"));
    deployer.fails("cluster join-token worker", 5, "you are dora (deployer)");
    deployer.fails("node update --availability drain node-1", 5, "requires the admin role");
    deployer.fails("cluster leave", 64, "must be run locally on the node");
    admin.ok("node update --label-add zone=a node-1");
    deployer.ok("service scale web=3");
    let archive = demo_image("demo:2", "2").write(cluster.directory());
    deployer.ok(&format!("image load -i '{}'", archive.display()));
    let ran = deployer.ctl("run demo:1 /demo print hello");
    assert!(ran.code == 0 || ran.code == 1, "it ran: {ran:?}");

    // Events record the operator who made each change.
    let changes = events(&reader, &["--type", "service,node"]);
    let by = |verb: &str, name: &str| {
        let found = changes.iter().find(|event| event["Verb"] == verb && event["Name"] == name);
        let found = found.unwrap_or_else(|| panic!("{verb} {name}: {changes:?}"));
        (found["Actor"].as_str().unwrap_or_default(), found["Difference"].as_str().unwrap_or_default())
    };
    assert_eq!(by("create", "web"), ("dora", "image demo:1, replicas 2"));
    assert_eq!(by("update", "web"), ("dora", "replicas 2 -> 3"));
    assert_eq!(by("update", "node-1"), ("alice", "label.zone none -> a"));
    let tasks = events(&reader, &["--type", "task", "--filter", "service=web"]);
    assert_eq!(tasks.iter().filter(|event| event["Verb"] == "create").count(), 3, "{tasks:?}");
    assert!(tasks.iter().all(|event| event["Node"] == "node-1" && event["Actor"] == "system"), "{tasks:?}");
    let images = events(&reader, &["--type", "image"]);
    assert_eq!(images[0]["Actor"], format!("root@{}", "node-1"), "{images:?}");

    // Removing an operator takes effect immediately, and closes the operator's open connections.
    let mut watching = deployer.command("events -f");
    let watching = watching.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().expect("swarmctl runs");
    admin.ok("cluster operator rm dora");
    deployer.fails("service ls", 5, "the operator dora was removed by alice");
    let ended = watching.output_bounded().expect("it ends");
    assert_eq!(ended.status.code(), Some(5), "{ended:?}");
    reader.fails("cluster operator ls", 5, "requires the admin role");
    check_grants_after_removal(&cluster, &admin, &manager);
    reader.ok("service ls");
    cluster.finish();
}

/// The removal of alice revokes her unused and reusable tokens, and lists her operators and schedules.
fn check_grants_after_removal(cluster: &Cluster, alice: &Laptop, manager: &str) {
    let spare = alice.ok("cluster operator-token -q --name spare");
    let of_root = token(cluster, "kept", "admin", &[]);
    let nas = cluster.path("nas");
    std::fs::create_dir(&nas).expect("a directory");
    alice.ok("service create --name db --mount source=data,target=/data demo:1");
    alice.ok(&["volume", "backup", "data", "--to", &nas, "--every", "1h"]);
    alice.ok("token create ci");
    alice.ok("service create --detach --name nightly --mode replicated-job --schedule '0 3 29 2 *' demo:1");
    let removal = cluster.ctl("cluster operator rm alice spare");
    assert_eq!((removal.code, removal.stdout.as_str()), (0, "alice\nspare\n"), "{removal:?}");
    for grant in [
        "unused token spare",
        "operator rita",
        "scheduled backups of volume data",
        "reusable token ci",
        "scheduled job nightly",
    ] {
        removal.assert_stderr(grant);
    }
    let laptop = Laptop::new(cluster, "later");
    let create = format!("context create later --manager {manager} --token");
    laptop.fails(&format!("{create} {}", spare.trim()), 5, "was revoked");
    laptop.ok(&format!("{create} {of_root}"));
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_client_fails_over_when_its_manager_is_lost() {
    let mut cluster = Cluster::with_managers(4, 3).with_demo();
    let laptop = Laptop::connect(&cluster, "alice", "admin");
    laptop.ok("service create --name web --replicas 2 demo:1");
    let before = events(&laptop, &[]);
    let last = before.last().expect("events")["Index"].as_u64().expect("a number");
    let mut following = laptop.command(&["events", "-f", "--format", "json", "--since", &last.to_string()]);
    let log = cluster.directory().join("followed");
    following.stdout(std::fs::File::create(&log).expect("a file"));
    let mut following = following.spawn().expect("swarmctl runs");
    // The command waits until a node satisfies the new constraint.
    let wait = ["service", "update", "--constraint-add", "node.labels.zone==b", "--timeout", "60s", "web"];
    let waiting =
        laptop.command(&wait).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().expect("it runs");
    eventually("the update is under way", || {
        let seen = std::fs::read_to_string(&log).unwrap_or_default();
        if seen.contains("constraint none -> node.labels.zone==b") { Ok(()) } else { Err(seen) }
    });
    cluster.kill(1);
    laptop.ok("service ls");
    laptop.ok("node update --label-add zone=b node-4");
    let waited = waiting.output_bounded().expect("it ends");
    assert_eq!(waited.status.code(), Some(0), "{waited:?}");

    // The event stream resumes on another manager after the last received event, with no gap or duplicate.
    let all = events(&laptop, &["--since", &last.to_string()]);
    let position = |event: &Value| (event["Index"].as_u64(), event["Position"].as_u64());
    eventually("everything was followed", || {
        let text = std::fs::read_to_string(&log).unwrap_or_default();
        let seen: Vec<Value> = text.lines().filter_map(|line| serde_json::from_str(line).ok()).collect();
        let seen: Vec<_> = seen.iter().map(position).collect();
        let expect: Vec<_> = all.iter().map(position).collect();
        if seen.starts_with(&expect) { Ok(()) } else { Err(format!("{seen:?}, not {expect:?}")) }
    });
    following.kill().expect("killed");
    following.wait().expect("waited for");
    let labelled = all.iter().find(|event| event["Difference"] == "label.zone none -> b").expect("the label");
    assert_eq!((&labelled["Actor"], &labelled["Role"]), (&Value::from("alice"), &Value::from("admin")));
    // The manager that responded is now tried first.
    let shown = laptop.ok("context ls --format {{.Managers}}");
    assert!(!shown.starts_with(&cluster.address(1).to_string()), "{shown}");
    cluster.kill(2);
    cluster.kill(3);
    laptop.fails("service ls", 6, "no manager could be reached");
    let unreached = laptop.ctl("service ls").stderr;
    assert_eq!(unreached.matches(":2378  ").count(), 3, "a line for each address: {unreached}");
    for number in 1..=3 {
        cluster.restart_daemon(number);
    }
    cluster.finish();
}
