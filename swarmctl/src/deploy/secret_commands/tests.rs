//! Tests of secret commands, with real shell commands and no cluster.

use swarm_compose::cluster::{Content, LocalPathKind, Stack};
use swarm_model::FileKind;

use super::*;
use crate::cli::ProjectArgs;
use crate::deploy::project;

const COMPOSE: &str = "
name: shop
services:
  web: {build: {context: ., secrets: [npm]}, secrets: [db, shared], configs: [db]}
  backup: {image: busybox, profiles: [jobs], secrets: [s3]}
configs:
  db: {content: plain}
secrets:
  db: {file: db.enc}
  npm: {environment: SWARMCTL_TEST_UNSET}
  s3: {file: s3.enc}
  shared: {external: true}
";

fn project() -> Project {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("compose.yaml");
    std::fs::write(&file, COMPOSE).unwrap();
    std::fs::write(directory.path().join(".env"), "FROM_DOTENV=changed\n").unwrap();
    let args = ProjectArgs { file: vec![file.display().to_string()], ..ProjectArgs::default() };
    project::open(&args).unwrap()
}

fn args(commands: &[&str]) -> SecretCommandArgs {
    SecretCommandArgs {
        secret_command: commands.iter().map(|it| crate::cli::parse::key_value(it).unwrap()).collect(),
    }
}

#[tokio::test]
async fn output_replaces_secrets_of_services_and_builds_and_unused_commands_do_not_run() {
    let mut project = project();
    let commands = args(&[r"db=printf 'a=\377\n'", "npm=printf \"token$FROM_DOTENV\"", "s3=exit 1"]);
    run(&mut project, &commands).await.unwrap();
    let stack = Stack::new(&project, &|_: &str, _: bool| LocalPathKind::Missing).unwrap();
    let file = |kind| &stack.files[&(kind, "shop_db".to_owned())];
    assert_eq!(file(FileKind::Secret).content, Content::CommandOutput(b"a=\xff\n".to_vec()));
    assert!(file(FileKind::Secret).labels.contains_key("swarm.secret.command"));
    assert_eq!(file(FileKind::Config).content, Content::Text("plain".to_owned()));
    let build = stack.services["web"].build.as_ref().unwrap();
    assert_eq!(build.secrets["npm"], Content::CommandOutput(b"token".to_vec()));
}

#[tokio::test]
async fn invalid_flags_and_failed_commands_are_errors_without_the_value() {
    let cases: [(&[&str], &str); 9] = [
        (&["bd=echo hunter2"], "available secrets: db, npm, s3, shared"),
        (&["shared=echo hunter2"], "is external"),
        (&["db= "], "empty command"),
        (&["db=echo hunter2", "db=echo hunter2"], "more than one"),
        (&["db=echo hunter2; exit 3"], "exit status: 3"),
        (&["db=echo hunter2; kill -KILL $$"], "signal: 9"),
        (&["db=true"], "output is empty"),
        (&["db=echo"], "output is empty"),
        (&["db=exec yes hunter2 2>/dev/null"], "exceeds the limit of 500 KiB"),
    ];
    for (commands, expected) in cases {
        let message = run(&mut project(), &args(commands)).await.unwrap_err().to_string();
        assert!(message.contains(expected) && !message.contains("hunter2"), "{commands:?}: {message}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_command_that_hangs_times_out() {
    for command in ["exec sleep 600", "exec sleep 600 >&-"] {
        assert_eq!(read_output(command, COMMAND_TIMEOUT).await.unwrap_err(), "it timed out after 120 s");
    }
}

#[test]
fn a_secret_that_came_from_a_command_requires_a_command_again() {
    let deployed = |name: &str, label: &str| {
        let labels = [(label.to_owned(), "true".to_owned())].into();
        [v1::FileObject { name: name.to_owned(), labels, ..Default::default() }]
    };
    let check =
        |commands: &[&str], deployed: &[_]| check_sources(&project(), &args(commands), deployed).is_ok();
    assert!(!check(&[], &deployed("shop_db", "swarm.secret.command")));
    assert!(!check(&["npm=x"], &deployed("shop_db", "swarm.secret.command")));
    assert!(check(&["db=x"], &deployed("shop_db", "swarm.secret.command")));
    assert!(check(&[], &deployed("shop_db", "other")));
    assert!(check(&[], &deployed("shop_s3", "swarm.secret.command")));
    assert!(check(&[], &deployed("shared", "swarm.secret.command")));
}

#[test]
fn encrypted_files_are_recognized() {
    let file = tempfile::NamedTempFile::new().unwrap();
    for (content, expected) in [
        (&b"password: ENC[AES256_GCM,data:AA==,type:str]"[..], true),
        (b"age-encryption.org/v1\n\xff\xfe", true),
        (b"hunter2", false),
    ] {
        std::fs::write(file.path(), content).unwrap();
        assert_eq!(is_encrypted(file.path()), expected);
    }
    assert!(!is_encrypted(Path::new("")));
}
