//! Reads the source of the messages that a deployment can get, and checks that none keeps a flag that `up` lacks.

use std::path::{Path, PathBuf};

use super::*;

/// The files and directories with the checks of a deployment.
const SOURCES: &[&str] = &[
    "manager/core/api/src/admission",
    "manager/core/api/src/admission.rs",
    "manager/src/images/error.rs",
    "manager/src/operations/services.rs",
    "manager/src/operations/stacks.rs",
    "proto/model/src/backup.rs",
    "proto/model/src/container_options.rs",
    "proto/model/src/host_access.rs",
    "proto/model/src/log_driver.rs",
    "proto/model/src/validate",
    "proto/model/src/validate.rs",
];

/// The admission modules of other commands.
const OTHER_COMMANDS: &[&str] =
    &["adoption.rs", "cluster.rs", "file.rs", "image.rs", "move_volume.rs", "node.rs", "operator.rs"];

/// The flags of `up`, and those with which an admin extends a scope.
const KEPT_FLAGS: &[&str] = &[
    "--force-recreate",
    "--no-recreate",
    "--preview",
    "--pull",
    "--ttl",
    "--unmount-volume",
    "--route-host",
    "--stack",
];

/// Parts of the texts that no deployment gets, or that are only inserted into a command.
const KEPT_TEXTS: &[&str] = &[
    "cluster update --health-port",
    "--proxy-constraint {}",
    "--dns-names needs",
    "--follow-tag",
    "warm copies are not supported for",
    "has several names",
    "pass --ca FILE",
];

fn source_files(path: &Path) -> Vec<PathBuf> {
    let name = path.file_name().unwrap().to_str().unwrap();
    if name.contains("tests")
        || path.parent().unwrap().ends_with("admission") && OTHER_COMMANDS.contains(&name)
    {
        return Vec::new();
    }
    match std::fs::read_dir(path) {
        Ok(entries) => entries.flat_map(|entry| source_files(&entry.unwrap().path())).collect(),
        Err(_) => vec![path.to_owned()],
    }
}

/// Returns the string literals outside comments and tests, with continued lines joined.
fn literals(path: &Path) -> Vec<String> {
    let source = std::fs::read_to_string(path).unwrap();
    let code = source.split("#[cfg(test)]\nmod tests {").next().unwrap();
    let lines = code.lines().map(str::trim_start).filter(|line| !line.starts_with("//"));
    let code =
        lines.collect::<Vec<_>>().join("\n").replace("\\\n", "").replace("\\\"", "'").replace("'\"'", "");
    code.split('"').skip(1).step_by(2).map(str::to_owned).collect()
}

fn messages() -> Vec<String> {
    let repository = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    SOURCES
        .iter()
        .flat_map(|path| source_files(&repository.join(path)))
        .flat_map(|path| literals(&path))
        .collect()
}

#[test]
fn no_message_of_a_deployment_keeps_a_flag_that_up_lacks() {
    let has_foreign_flag = |message: &String| {
        let mut flags =
            bare_flags(message).filter_map(|start| message[start..].split(|it| !is_flag_part(it)).next());
        flags.any(|flag| !KEPT_FLAGS.contains(&flag))
    };
    // A sidecar's suggestion, which is dropped, takes its flag from a separate text.
    let is_suggestion =
        |text: &str| text.starts_with("--") && text.split(' ').skip(1).any(|it| it == it.to_uppercase());
    let is_kept = |text: &String| {
        KEPT_TEXTS.iter().any(|kept| text.contains(kept))
            || text.split(' ').count() == 2 && is_suggestion(text)
    };
    let reworded = messages().into_iter().filter(|text| !is_kept(text)).map(|text| flags_to_keys(&text));
    let found: Vec<_> = reworded.filter(has_foreign_flag).collect();
    assert!(found.is_empty(), "add the flags of these messages to KEYS or PASSAGES: {found:#?}");
}

#[test]
fn every_passage_still_occurs_in_a_message() {
    let messages = messages();
    for passage in PASSAGES.iter().map(|(old, _)| old).chain(KEPT_TEXTS).chain([&SIDECAR_SUGGESTION]) {
        assert!(
            messages.iter().any(|message| message.contains(passage)),
            "{passage:?} was reworded or removed"
        );
    }
}

#[test]
fn flags_become_keys_except_in_commands_and_values() {
    for (message, expected) in [
        (
            "a --network host (--replicas-max-per-node)",
            "a network_mode: host (deploy.placement.max_replicas_per_node)",
        ),
        (
            "--on-node-loss warm; run: swarmctl a --on-node-loss b",
            "x-swarm.on_node_loss: warm; run: swarmctl a --on-node-loss b",
        ),
        ("run `swarmctl a --force`, or add --pid host", "run `swarmctl a --force`, or add pid: host"),
        ("a--dns and \"--dns\" and --dnssec", "a--dns and \"--dns\" and --dnssec"),
    ] {
        assert_eq!(flags_to_keys(message), expected);
    }
}

#[test]
fn the_field_of_an_invalid_spec_becomes_its_key() {
    let invalid = |field| describe(&SpecError::Invalid { field, reason: "use --mode global".to_owned() });
    assert_eq!(invalid("schedule"), "x-swarm.schedule: use deploy.mode: global");
    assert_eq!(invalid("replicas"), "deploy.replicas: use deploy.mode: global");
    assert_eq!(invalid("image"), "image: use deploy.mode: global");
}
