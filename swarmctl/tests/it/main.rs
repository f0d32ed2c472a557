//! Integration tests of `swarmctl` that need no cluster.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on fails")]

mod config_flags;
mod exit_codes;
mod format_gate;
#[cfg(target_os = "linux")]
mod ssh_servers;
mod text_files;
mod top;

use std::fs;
use std::process::Command;

use swarm_test_support::run_bounded;

/// Runs `swarmctl stack config` on a Compose file, and returns its stdout, stderr and exit code.
fn run_stack_config(compose: &str, arguments: &[&str]) -> (String, String, Option<i32>) {
    let folder = tempfile::tempdir().unwrap();
    let application = folder.path().join("shop");
    fs::create_dir_all(application.join("below")).unwrap();
    fs::write(application.join("compose.yaml"), compose).unwrap();
    fs::write(application.join(".env"), "TAG=1.2\n").unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_swarmctl"));
    command.args(["stack", "config"]).args(arguments).env_clear().current_dir(application.join("below"));
    let output = run_bounded(&mut command).unwrap();
    let text = |bytes: Vec<u8>| String::from_utf8(bytes).unwrap();
    (text(output.stdout), text(output.stderr), output.status.code())
}

#[test]
fn compose_files_are_shown_in_full() {
    let compose =
        "services: {web: {image: 'web:$TAG$NONE', ports: ['80:80']}, job: {image: job, profiles: [jobs]}}";
    let (stdout, warnings, code) = run_stack_config(compose, &[]);
    assert!(stdout.starts_with("name: shop\nservices:\n  web:\n    image: web:1.2\n"), "{stdout}");
    assert!(
        stdout.contains("      - mode: ingress\n        target: 80\n        published: \"80\"\n"),
        "{stdout}"
    );
    assert_eq!((warnings.lines().count(), code), (1, Some(0)), "{warnings}");
    let (images, _, _) = run_stack_config(compose, &["--profile", "jobs", "--images"]);
    assert_eq!(images, "job\nweb:1.2\n");
}

#[test]
fn an_error_reports_its_position_and_a_fix() {
    let (stdout, error, code) =
        run_stack_config("services:\n  web:\n    imag: web\n", &["-f", "../compose.yaml", "-q"]);
    assert_eq!((stdout.as_str(), code), ("", Some(1)));
    assert!(
        error.contains(
            "compose.yaml:3:5: services.web has the unknown key \"imag\"\n  next: did you mean image?"
        ),
        "{error}"
    );
}
