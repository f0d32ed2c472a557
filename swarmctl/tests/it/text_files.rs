//! Text files in every usual encoding give the same result as clean ones, or an error that names the file and cause.

use std::fs;
use std::process::Command;

use serde_json::{Value, json};
use swarm_test_support::run_bounded;

const CONFIG_COMMAND: &str = "stack config -p app --format json";
const BUILD_COMMAND: &str = "image build --dry-run -t localhost/app .";
const CREATE_COMMAND: &str = "-H unix://missing.sock service create --env-file app.env image";

const PROJECT: [(&str, &str); 6] = [
    (
        "compose.yaml",
        "include: [included.yaml]\nservices:\n  web:\n    extends: {file: base.yaml, service: base}\n    \
         env_file: app.env\n    label_file: app.labels\n    environment:\n      PASSWORD: ${PASSWORD:-default}\n",
    ),
    ("base.yaml", "services:\n  base:\n    image: web\n    user: \"root\"# why\n"),
    ("included.yaml", "services:\n  db:\n    image: db\n"),
    (".env", "PASSWORD=mïne🔑\n"),
    ("app.env", "LINES=\"one\ntwo\"\n"),
    ("app.labels", "team=café\n"),
];

/// Runs `swarmctl` in a directory with `files`, of which later ones replace earlier ones. Returns stdout or stderr.
fn run(arguments: &str, files: &[(&str, &[u8])]) -> Result<String, String> {
    let directory = tempfile::tempdir().unwrap();
    for (name, content) in files {
        let path = directory.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }
    let mut command = Command::new(env!("CARGO_BIN_EXE_swarmctl"));
    command.args(arguments.split(' ')).env_clear().env("HOME", directory.path()).current_dir(&directory);
    let output = run_bounded(&mut command).unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    if output.status.success() { Ok(text(output.stdout)) } else { Err(text(output.stderr)) }
}

/// The services of [`PROJECT`] with one file replaced.
fn services(name: &str, content: &[u8]) -> Result<Value, String> {
    let files = [&PROJECT.map(|(name, text)| (name, text.as_bytes()))[..], &[(name, content)]].concat();
    run(CONFIG_COMMAND, &files).map(|json| serde_json::from_str::<Value>(&json).unwrap()["services"].take())
}

fn encodings(text: &str) -> [(&'static str, Vec<u8>); 6] {
    let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    [
        ("UTF-8", text.into()),
        ("CR", text.replace('\n', "\r").into()),
        ("Latin-1 comment", [b"# f\xfcr mich\n", text.as_bytes()].concat()),
        ("UTF-8 with BOM", windows.clone().into()),
        ("UTF-16LE", windows.encode_utf16().flat_map(u16::to_le_bytes).collect()),
        ("UTF-16BE", windows.encode_utf16().flat_map(u16::to_be_bytes).collect()),
    ]
}

#[track_caller]
fn assert_fails<T: std::fmt::Debug>(result: Result<T, String>, expected: &str) {
    let error = result.unwrap_err();
    assert!(error.contains(expected), "{error}");
}

#[test]
fn project_files_are_read_in_every_encoding() {
    for (name, text) in PROJECT {
        for (encoding, content) in encodings(text) {
            let services = services(name, &content).unwrap_or_else(|error| panic!("{encoding}: {error}"));
            let web = &services["web"];
            assert_eq!(
                json!([web["environment"], web["labels"], web["user"], services["db"]["image"]]),
                json!([{"PASSWORD": "mïne🔑", "LINES": "one\ntwo"}, {"team": "café"}, "root", "db"]),
                "{name} in {encoding}"
            );
        }
    }
}

#[test]
fn invalid_utf8_in_a_trailing_comment_is_ignored() {
    for content in [&b"PASSWORD=mine # caf\xe9\n"[..], b"PASSWORD='mine' # caf\xe9\n"] {
        assert_eq!(services(".env", content).unwrap()["web"]["environment"]["PASSWORD"], "mine");
    }
    let included = services("included.yaml", b"services: {db: {image: db}} # caf\xe9\n");
    assert_eq!(included.unwrap()["db"]["image"], "db");
}

#[test]
fn invalid_utf8_in_a_value_is_reported_with_file_and_line() {
    for name in [".env", "app.env", "app.labels"] {
        for content in [&b"A=1\nB=caf\xe9\n"[..], b"A=1\nB\xe9=1\n", b"A=1\nB='\n# caf\xe9'\n"] {
            assert_fails(services(name, content), &format!("{name}:2:1: "));
            assert_fails(services(name, content), "not valid UTF-8\n  next: save the file as UTF-8");
        }
    }
    for (name, keys) in [("compose.yaml", ""), ("base.yaml", "services "), ("included.yaml", "")] {
        assert_fails(
            services(name, b"services:\n  a: \"# caf\xe9\"\n"),
            &format!("{name}:2:6: {keys}contains bytes"),
        );
    }
    assert_fails(
        run(CREATE_COMMAND, &[("app.env", b"# caf\xe9\nA=caf\xe9\n")]),
        "app.env:2:1: contains bytes",
    );
}

#[test]
fn binary_and_oversized_files_are_reported() {
    let oversized = "# padding\n".repeat(500_000) + "LAST=1\n";
    for (name, _) in PROJECT {
        assert_fails(services(name, b"A\0=\0"), &format!("cannot read {name}: line 1 contains a NUL byte"));
        assert_fails(services(name, oversized.as_bytes()), &format!("{name}: the file is larger than 4 MiB"));
    }
    assert_fails(
        run(CREATE_COMMAND, &[("app.env", oversized.as_bytes())]),
        "app.env: the file is larger than 1 MiB",
    );
}

#[test]
fn a_directory_named_dotenv_is_ignored() {
    let files = [("compose.yaml", &b"services: {web: {image: web}}"[..]), (".env/pyvenv.cfg", b"")];
    assert_eq!(run("stack config -p app --images", &files).unwrap(), "web\n");
}

#[test]
fn a_raw_env_file_keeps_quotes_and_dollar_signs() {
    let compose = b"services: {web: {image: web, env_file: [{path: app.env, format: raw}]}}";
    let shown = run(CONFIG_COMMAND, &[("compose.yaml", compose), ("app.env", b"A=\"a$b\" # c\n")]).unwrap();
    let shown: Value = serde_json::from_str(&shown).unwrap();
    // `config` escapes dollar signs, so that its output is a valid Compose file.
    assert_eq!(shown["services"]["web"]["environment"]["A"], "\"a$$b\" # c");
}

#[test]
fn the_env_file_flag_rejects_whitespace_in_names() {
    let result = run(CREATE_COMMAND, &[("app.env", b"export A=1\nB = 2\nC: 3\n")]);
    assert_fails(result, "app.env:1:1: the variable name \"export A\" contains whitespace");
}

#[test]
fn long_chains_are_not_reported_as_cycles() {
    let extends = |depth: usize, last: &str| {
        let links: String = (0..depth).map(|n| format!("  s{n}: {{extends: s{}}}\n", n + 1)).collect();
        run(CONFIG_COMMAND, &[("compose.yaml", format!("services:\n{links}  s{depth}: {last}\n").as_bytes())])
    };
    extends(50, "{image: web}").unwrap();
    assert_fails(extends(52, "{image: web}"), "extends is nested more than 50 levels deep");
    assert_fails(extends(1, "{extends: s0}"), "forms a cycle: s0 extends s1 extends s0");

    let files: Vec<_> =
        (0..52).map(|n| (format!("{n}.yaml"), format!("include: [{}.yaml]", n + 1))).collect();
    let files: Vec<_> = files.iter().map(|(name, text)| (name.as_str(), text.as_bytes())).collect();
    assert_fails(run("stack config -p app -f 0.yaml", &files), "include is nested more than 50 levels deep");
}

#[test]
fn dockerfiles_are_read_in_every_encoding() {
    for (encoding, content) in encodings("FROM base\nRUN echo \\\n  café\n") {
        let plan = run(BUILD_COMMAND, &[("Dockerfile", &content)]).unwrap();
        assert!(plan.starts_with("FROM base\n") && plan.contains("RUN echo café"), "{encoding}: {plan}");
    }
}

#[test]
fn invalid_utf8_in_build_files_is_reported_with_file_and_line() {
    for content in
        [&b"# caf\xe9\nFROM base\nENV A=caf\xe9\n"[..], b"FROM base\nCOPY <<EOF /a\n# caf\xe9\nEOF\n"]
    {
        assert_fails(
            run(BUILD_COMMAND, &[("Dockerfile", content)]),
            "Dockerfile\n  why: line 3 contains bytes",
        );
    }
    let files = [("Dockerfile", &b"FROM base\n"[..]), (".dockerignore", b"# caf\xe9\ncaf\xe9\n")];
    assert_fails(run(BUILD_COMMAND, &files), ".dockerignore\n  why: line 2 contains bytes");
}
