//! Compares JSON output, table headers, exit codes, HTTP routes and metrics with the snapshot in `tests/interface`.

mod exit_codes;
mod metrics;
mod objects;
mod output;
mod routes;

use std::process::{Command, Stdio};

use swarm_interface::check;
use swarm_tests::e2e::{Cluster, Options, Output, binary, eventually};

#[test]
fn cluster_interface_is_compatible_with_releases() {
    let devices = objects::device_descriptions();
    let daemon_flags = format!(
        "--label disk=ssd --node-generic-resource licence=4 --cdi-spec-dir {} --metrics-listen 0.0.0.0:{}",
        devices.path().display(),
        metrics::PORT
    );
    let daemon_flags = shlex::split(&daemon_flags).unwrap();
    let mut cluster = Cluster::with(Options { nodes: 2, daemon_flags, registry: true, ..Options::default() });
    let mut exit_codes = exit_codes::empty_cluster_facts(&cluster);
    objects::create(&cluster);
    let (mut json, tables) = output::command_facts(&cluster);
    json.extend(output::oci_runtime_facts(&cluster));
    let routes = routes::collect_facts(&cluster);

    // The failover of node 2 takes over 20 s. The other exit codes are collected meanwhile.
    cluster.crash_host(2);
    exit_codes.extend(exit_codes::operation_facts(&cluster));
    json.extend(output::failover_facts(&cluster));
    let metrics = metrics::collect_facts(&cluster);
    exit_codes.extend(exit_codes::locked_manager_facts(&mut cluster));

    let parts = [
        ("json", json),
        ("tables", tables),
        ("exit-codes", exit_codes),
        ("routes", routes),
        ("metrics", metrics),
    ];
    let errors = parts.iter().filter_map(|(part, facts)| check(part, facts).err());
    let errors: Vec<_> = errors.map(|error| format!("{error:?}")).collect();
    // Drop the cluster first, because a panic would append the daemons' logs.
    drop(cluster);
    assert!(errors.is_empty(), "{}", errors.join("\n"));
}

/// Prepares `swarmctl LINE` in the cluster's directory. It uses node 1, unless the line selects a context.
fn command(cluster: &Cluster, line: &str) -> Command {
    let mut command = Command::new(binary("swarmctl"));
    command.args(shlex::split(line).unwrap()).current_dir(cluster.directory()).stdin(Stdio::null());
    command.env_clear().env("XDG_CONFIG_HOME", cluster.directory().join("home"));
    if !line.starts_with("--context") {
        command.env("SWARM_HOST", format!("unix://{}", cluster.socket(1).display()));
    }
    command
}

fn run(cluster: &Cluster, line: &str) -> Output {
    command(cluster, line).output().unwrap().into()
}

fn run_ok(cluster: &Cluster, line: &str) -> String {
    let output = run(cluster, line);
    assert_eq!(output.code, 0, "swarmctl {line}: {output:?}");
    output.stdout
}

/// Waits until the inspected object has a value other than null at the JSON `pointer`.
fn wait_for(cluster: &Cluster, line: &str, pointer: &str) {
    eventually(&format!("{pointer} in swarmctl {line}"), || {
        let output = run(cluster, line);
        let objects: serde_json::Value = serde_json::from_str(&output.stdout).unwrap_or_default();
        objects[0].pointer(pointer).filter(|value| !value.is_null()).map(drop).ok_or(format!("{output:?}"))
    });
}
