//! The flags of `stack config` and `compose config` that change the output.

use serde_json::{Value, json};

use crate::run_stack_config;

const COMPOSE: &str = r#"
services:
  web:
    image: "web:${TAG:-1}"
    build: ./app
    env_file: [{path: .env, required: false}]
    environment: ["A=${NEEDED:?set it} $$B", "C=${FLAG:+${NESTED}}", TAG]
    ports: ["${ONE:-80}:80", "${TWO:-81}:81", "82:82"]
    volumes: ["${HERE:-./a}:/a", "${THERE:-./b}:/b"]
    deploy: {replicas: "${COUNT:-2}"}
"#;

fn stdout(compose: &str, arguments: &[&str]) -> String {
    let (stdout, stderr, code) = run_stack_config(compose, arguments);
    assert_eq!(code, Some(0), "{stderr}");
    stdout
}

fn model(compose: &str, flag: &str) -> Value {
    serde_json::from_str(&stdout(compose, &["--format", "json", flag])).unwrap()
}

#[test]
fn without_interpolation_the_output_means_the_same_as_the_input() {
    let compose = COMPOSE.replace(":?set it", ":-x");
    let web = &model(&compose, "--no-interpolate")["services"]["web"];
    assert_eq!((&web["image"], &web["environment"]["TAG"]), (&json!("web:${TAG:-1}"), &Value::Null));
    assert_eq!(web["env_file"][0]["required"], false);
    let printed = stdout(&compose, &["--skip-interpolation", "--no-path-resolution"]);
    assert_eq!(model(&printed, "--no-path-resolution"), model(&compose, "--no-path-resolution"));
}

#[test]
fn variables_are_listed_with_their_defaults() {
    let variables = model(COMPOSE, "--variables");
    let names: Vec<_> = variables.as_object().unwrap().keys().collect();
    assert_eq!(names, ["COUNT", "FLAG", "HERE", "NEEDED", "NESTED", "ONE", "TAG", "THERE", "TWO"]);
    assert_eq!(variables["NEEDED"]["Required"], true);
    assert_eq!(variables["FLAG"]["PresenceValue"], "${NESTED}");
    let table = stdout(COMPOSE, &["--variables"]);
    assert!(table.contains("\nCOUNT               false               2                   \n"), "{table}");
}

#[test]
fn each_step_of_loading_can_be_skipped() {
    let compose = "services: {web: {build: ./app, env_file: .env, volumes: ['./d:/d']}}";
    let web = |flag| model(compose, flag)["services"]["web"].clone();
    assert_eq!(web("--no-normalize")["networks"], Value::Null);
    assert_eq!(web("--no-env-resolution")["environment"], Value::Null);
    let relative = web("--no-path-resolution");
    assert_eq!([&relative["build"]["context"], &relative["volumes"][0]["source"]], ["./app", "./d"]);
    assert_eq!(relative["environment"]["TAG"], "1.2");
    stdout("services: {web: {depends_on: [missing]}}", &["--no-consistency"]);
}

#[test]
fn a_hash_is_the_one_that_compose_prints() {
    let compose = "services: {db: {image: pg, depends_on: [web]}, web: {image: web}}";
    let expected = "db 42056163be685aa6d7c1cedf1a6e25d69dfecedd33429247ab170050696e6312\n";
    assert_eq!(stdout(compose, &["--hash", "db"]), expected);
    assert_eq!(stdout(compose, &["--hash", "*"]).lines().count(), 2);
    assert_eq!(run_stack_config(compose, &["--hash", "missing"]).2, Some(1));
}

#[test]
fn the_output_can_go_to_a_file() {
    let (compose, file) = ("services: {db: {image: pg}}", tempfile::NamedTempFile::new().unwrap());
    assert_eq!(stdout(compose, &["-o", file.path().to_str().unwrap()]), "");
    assert_eq!(std::fs::read_to_string(&file).unwrap(), stdout(compose, &[]));
}

#[test]
fn a_project_that_is_too_large_for_a_stack_gets_a_warning() {
    let services: String = (0..501).map(|number| format!("  s{number}: {{image: a}}\n")).collect();
    let (_, warning, code) = run_stack_config(&format!("services:\n{services}"), &["-q"]);
    assert!(warning.contains("501 services") && warning.contains("500") && code == Some(0), "{warning}");
}
