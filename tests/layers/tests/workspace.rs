//! Applies the import check to every crate of the workspace.

use std::fs;
use std::path::Path;

/// Crates whose top-level modules still form a cycle. Remove a crate when its last cycle is gone.
const CYCLIC_CRATES: &[&str] = &["proto/model", "pki", "runtime/build", "swarmctl/compose", "tests/sim"];

/// Large modules whose submodules must not form a cycle either, each with its crate.
const NESTED_MODULES: &[(&str, &str)] = &[
    ("manager/core/decisions", "orchestrator"),
    ("manager/core/state", "store"),
    ("agent/network", "node"),
    ("agent/network", "overlay"),
];

/// The directories of the workspace's crates. A member `DIRECTORY/*` stands for each entry of that directory.
fn members(workspace: &Path) -> anyhow::Result<Vec<String>> {
    let manifest: toml::Table = fs::read_to_string(workspace.join("Cargo.toml"))?.parse()?;
    let listed: Vec<String> = manifest["workspace"]["members"].clone().try_into()?;
    let mut members = Vec::new();
    for member in listed {
        if let Some(parent) = member.strip_suffix("/*") {
            for entry in fs::read_dir(workspace.join(parent))? {
                members.push(format!("{parent}/{}", entry?.file_name().display()));
            }
        } else {
            members.push(member);
        }
    }
    Ok(members)
}

#[test]
fn modules_have_no_cycles_and_no_upward_imports() {
    let workspace = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let mut failures = Vec::new();
    for member in members(&workspace).unwrap().iter().map(String::as_str) {
        let violations = swarm_layers::check(&workspace.join(member)).expect(member);
        let mut messages = violations.layers;
        if !CYCLIC_CRATES.contains(&member) {
            messages.extend(violations.cycles);
        } else if violations.cycles.is_empty() {
            messages.push(format!("no cycle is left; remove the crate from CYCLIC_CRATES in {}", file!()));
        }
        failures.extend(messages.iter().map(|message| format!("{member}: {message}")));
    }
    for (member, module) in NESTED_MODULES {
        let cycles = swarm_layers::cycles_within(&workspace.join(member), module).expect(member);
        failures.extend(cycles.iter().map(|message| format!("{member}: in {module}: {message}")));
    }
    assert!(failures.is_empty(), "\n{}", failures.join("\n"));
}
