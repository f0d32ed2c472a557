//! Compares the exit codes that need no cluster with the snapshot in `tests/interface`.

use std::process::{Command, Stdio};

use swarm_interface::{Error, Facts};

const COMMAND_LINES: &[&str] = &[
    "--help",
    "--version",
    "completion bash",
    "-H unix://missing.sock version",
    "stack config -q -f valid.yaml",
    "stack config -q -f invalid.yaml",
    "stack config -q -f missing.yaml",
    "context use missing",
    "-H unix://missing.sock service ls",
    "-H unix://missing.sock status",
    "-H not-a-socket service ls",
    "no-such-command",
    "service",
    "service inspect",
    "service ls --no-such-flag",
    "service ls --format no-such-format",
    "service create --credential-spec file://a image",
];

#[test]
fn exit_codes_are_compatible_with_releases() -> Result<(), Error> {
    let home = tempfile::tempdir().unwrap();
    std::fs::write(home.path().join("valid.yaml"), "{name: shop, services: {web: {image: web}}}").unwrap();
    std::fs::write(home.path().join("invalid.yaml"), "{name: shop, services: {web: {imag: web}}}").unwrap();
    let code = |line: &str, stdout: Stdio| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_swarmctl"));
        command.args(line.split(' ')).env_clear().env("HOME", home.path()).current_dir(&home).stdout(stdout);
        command.output().unwrap().status.code().expect("no signal")
    };
    let mut facts: Facts = COMMAND_LINES
        .iter()
        .map(|line| format!("swarmctl {line}: exit {}", code(line, Stdio::null())))
        .collect();
    // The script is larger than a pipe's buffer, so the write fails even if another test's child inherits the reader.
    let (_, closed) = std::io::pipe().unwrap();
    facts.insert(format!("swarmctl completion bash | true: exit {}", code("completion bash", closed.into())));
    swarm_interface::check("exit-codes-offline", &facts)
}
