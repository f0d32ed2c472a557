//! Compares the loaded model with the output of Docker Compose. Both must also reject the same files.
//!
//! The inputs are the repository's files and the external corpus in `$SWARM_SHARED/compose`, which `COMPOSE_FILES`
//! overrides. `tools/setup` installs Compose under `target/tools`; `DOCKER_COMPOSE` selects another binary.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;

use serde_json::Value;
use swarm_compose::cluster::{LocalPathKind, Permissions, Stack};
use swarm_compose::{LoadOptions, OutputFormat, Variables, open};
use swarm_test_support::{Missing, run_bounded, shared_data, skip};

use crate::DiskFiles;

/// The cases in which Compose's JSON differs from its own model, each with the expected difference. Their YAML matches.
const JSON_DEFECTS: [(&str, &str); 3] = [
    // Compose prints Go's field names.
    ("all-about-a-service", ".services.all.blkio_config.device_read_bps[0].Path is missing"),
    // Compose cannot print SSH keys as JSON.
    ("how-it-is-built", "accepted, but Compose says: json: error calling MarshalJSON for type types.SSHKey"),
    // Compose omits the top-level models.
    ("models-and-providers", ".models is too much"),
];

#[test]
fn repository_files_match_compose_semantics() {
    let Some(program) = compose_binary() else { return };
    let directory = tempfile::tempdir().unwrap();
    let mut files = vec![repository().join("deploy/examples/shop/compose.yaml")];
    files.extend(crate::cases::write_all(directory.path()));
    let outcome =
        compare_all(runs_of(&files), |file, variables, form| run_compose(&program, file, variables, form));
    let differences = &outcome.differences;
    assert_eq!(differences.len(), JSON_DEFECTS.len(), "{}", differences.join("\n"));
    for (found, (case, known)) in differences.iter().zip(JSON_DEFECTS) {
        assert!(found.contains(&format!("{case}/app/compose.yaml as json: {known}")), "{found}");
    }
    // Nearly half of the files are invalid on purpose.
    let accepted = outcome.accepted;
    assert!(files.len() >= 79 && accepted >= 70, "{accepted} runs of {} files", files.len());
}

#[test]
fn some_real_applications_match_compose_semantics() {
    compare_real_applications(25);
}

#[test]
#[ignore = "long; run tools/test --all corpus"]
fn all_real_applications_match_compose_semantics() {
    compare_real_applications(1);
}

fn compare_real_applications(step: usize) {
    let Some(mut files) = real_applications() else { return };
    let Some(program) = compose_binary() else { return };
    files.sort();
    let files: Vec<_> = files.into_iter().step_by(step).collect();
    let mut runs = runs_of(&files);
    // The two runs of a file without variables load the same model, and the other files cover the JSON form.
    runs.retain(|(_, variables, form)| matches!(form, OutputFormat::Yaml) || !variables.is_empty());
    let count = runs.len();
    let Comparison { accepted, differences } =
        compare_all(runs, |file, variables, form| run_compose_cached(&program, file, variables, form));
    assert!(differences.is_empty(), "{} runs differ:\n{}", differences.len(), differences.join("\n"));
    // A Compose binary that rejects everything must not count as agreement.
    assert!(accepted * 2 >= count, "Compose accepted only {accepted} of {count} runs");
}

type ComposeResult = Result<String, String>;

struct Comparison {
    accepted: usize,
    differences: Vec<String>,
}

type Run<'a> = (&'a PathBuf, Variables, OutputFormat);

/// Returns two runs of each file: as YAML with no variables set, and as JSON with all variables set.
fn runs_of(files: &[PathBuf]) -> Vec<Run<'_>> {
    let mut runs = Vec::new();
    for file in files {
        runs.push((file, Variables::new(), OutputFormat::Yaml));
        runs.push((file, sample_variables(&std::fs::read_to_string(file).unwrap()), OutputFormat::Json));
    }
    runs
}

fn compare_all(
    runs: Vec<Run<'_>>,
    compose: impl Fn(&Path, &Variables, OutputFormat) -> ComposeResult + Sync,
) -> Comparison {
    let count = runs.len();
    let (open, results) = (Mutex::new(runs.into_iter()), Mutex::new(BTreeMap::new()));
    let next = || open.lock().unwrap().next();
    std::thread::scope(|scope| {
        for _ in 0..std::thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| {
                while let Some((file, mut variables, form)) = next() {
                    variables.insert("HOME".to_owned(), "/home/somebody".to_owned());
                    let theirs = compose(file, &variables, form);
                    let result = (theirs.is_ok(), compare(file, variables, form, theirs));
                    results
                        .lock()
                        .unwrap()
                        .insert(format!("{} as {}", file.display(), format_name(form)), result);
                }
            });
        }
    });
    let results = results.into_inner().unwrap();
    assert_eq!(results.len(), count);
    let differences: Vec<_> = results
        .iter()
        .filter_map(|(run, (_, difference))| Some(format!("{run}: {}", difference.as_ref()?)))
        .collect();
    let accepted = results.values().filter(|(accepted, _)| *accepted).count();
    println!("{count} runs, {accepted} accepted by Compose");
    Comparison { accepted, differences }
}

/// At most one in twenty valid applications may need a change, and each error must have a position and advice.
#[test]
fn nearly_all_real_applications_translate_without_changes() {
    let Some(files) = real_applications() else { return };
    let (mut accepted, mut rejected) = (0, Vec::new());
    for file in files {
        let variables = sample_variables(&std::fs::read_to_string(&file).unwrap());
        let Ok(project) = open(&request(&file, variables), &DiskFiles) else { continue };
        match Stack::new(&project, &inspect_path) {
            Ok(_) => accepted += 1,
            Err(error) => {
                assert!(
                    error.position.is_some() && error.advice.is_some(),
                    "{error}: where, and what instead?"
                );
                rejected.push(format!("{error}: {}", error.advice.as_deref().unwrap()));
            }
        }
    }
    assert!(accepted > 0, "no application was accepted");
    assert!(rejected.len() * 20 <= accepted, "{} of {accepted}:\n{}", rejected.len(), rejected.join("\n"));
}

fn inspect_path(path: &str, _: bool) -> LocalPathKind {
    match std::fs::metadata(path) {
        Ok(found) if found.is_file() => LocalPathKind::UploadedFile(Permissions::default()),
        Ok(_) => LocalPathKind::DataDirectory { reason: String::new() },
        Err(_) => LocalPathKind::Missing,
    }
}

fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap()
}

/// Returns the path of the Docker Compose binary. Reports a skipped test if it is not installed.
fn compose_binary() -> Option<PathBuf> {
    if let Some(given) = std::env::var_os("DOCKER_COMPOSE") {
        return Some(given.into());
    }
    let installed = repository().join("target/tools/compose/bin/docker-compose");
    if !installed.is_file() {
        skip(Missing::Program, "Docker Compose not found; tools/test installs it, or set DOCKER_COMPOSE");
        return None;
    }
    Some(installed)
}

/// Returns the files of the external corpus, which must not be empty. Reports a skipped test if the corpus is absent.
fn real_applications() -> Option<Vec<PathBuf>> {
    let folder = std::env::var_os("COMPOSE_FILES").map(PathBuf::from).or_else(|| shared_data("compose"))?;
    let mut files = Vec::new();
    collect_files(&folder, &mut files);
    assert!(!files.is_empty(), "no Compose file in {}", folder.display());
    Some(files)
}

fn request(file: &Path, variables: Variables) -> LoadOptions {
    let directory = file.parent().unwrap().display().to_string();
    LoadOptions { directory, variables, files: vec![file.display().to_string()], ..LoadOptions::default() }
}

fn collect_files(folder: &Path, files: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            collect_files(&path, files);
        } else if path.extension().is_some_and(|extension| extension == "yml" || extension == "yaml") {
            files.push(path);
        }
    }
}

/// Returns every variable that `text` may refer to, each with a value that is valid almost everywhere.
fn sample_variables(text: &str) -> Variables {
    let names = text.split('$').skip(1).map(|after| {
        let after = after.strip_prefix('{').unwrap_or(after);
        let end =
            after.find(|part: char| !part.is_ascii_alphanumeric() && part != '_').unwrap_or(after.len());
        &after[..end]
    });
    let names = names.filter(|name| name.starts_with(|first: char| !first.is_ascii_digit()));
    names.map(|name| (name.to_owned(), "1234".to_owned())).collect()
}

fn compare(file: &Path, variables: Variables, form: OutputFormat, theirs: ComposeResult) -> Option<String> {
    let ours = open(&request(file, variables), &DiskFiles).and_then(|project| project.print(form));
    let parse = |text: &str| -> Value {
        match form {
            OutputFormat::Json => serde_json::from_str(text).unwrap(),
            OutputFormat::Yaml => serde_saphyr::from_str(text).unwrap(),
        }
    };
    match (ours, theirs) {
        // Most outputs are identical strings, which is faster to check than parsing them.
        (Ok(ours), Ok(theirs)) if ours == theirs => None,
        (Ok(ours), Ok(theirs)) => first_difference("", &parse(&ours), &parse(&theirs)),
        (Err(_), Err(_)) => None,
        (Ok(_), Err(theirs)) => Some(format!("accepted, but Compose says: {theirs}")),
        (Err(ours), Ok(_)) => Some(format!("refused: {ours}")),
    }
}

fn format_name(form: OutputFormat) -> &'static str {
    if form == OutputFormat::Json { "json" } else { "yaml" }
}

fn run_compose(program: &Path, file: &Path, variables: &Variables, form: OutputFormat) -> ComposeResult {
    let mut command = Command::new(program);
    command.arg("-f").arg(file).args(["config", "--format", format_name(form)]);
    // Compose exits at once, so its garbage collector and more threads only cost time.
    command
        .env_clear()
        .envs([("GOGC", "off"), ("GOMAXPROCS", "1")])
        .envs(variables)
        .current_dir(file.parent().unwrap());
    let output = run_bounded(&mut command).unwrap_or_else(|error| panic!("{}: {error}", program.display()));
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    assert!(output.status.code().is_some(), "Compose was killed: {}", output.status);
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
}

/// Use this only for the external corpus, because the cache key does not cover the files that `file` refers to.
fn run_compose_cached(
    program: &Path,
    file: &Path,
    variables: &Variables,
    form: OutputFormat,
) -> ComposeResult {
    let version = program.metadata().ok().map(|found| (found.len(), found.modified().unwrap()));
    let mut hash = DefaultHasher::new();
    (program, version, file, std::fs::read(file).unwrap(), variables, form == OutputFormat::Json)
        .hash(&mut hash);
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join("docker-compose");
    let kept = folder.join(format!("{:016x}.json", hash.finish()));
    if let Some(answer) = std::fs::read(&kept).ok().and_then(|kept| serde_json::from_slice(&kept).ok()) {
        return answer;
    }
    let answer = run_compose(program, file, variables, form);
    std::fs::create_dir_all(&folder).unwrap();
    std::fs::write(kept, serde_json::to_vec(&answer).unwrap()).unwrap();
    answer
}

/// Describes the first difference between two values, with the path of keys that leads to it.
pub fn first_difference(place: &str, ours: &Value, theirs: &Value) -> Option<String> {
    match (ours, theirs) {
        (Value::Object(ours), Value::Object(theirs)) => {
            let missing = theirs.keys().find(|key| !ours.contains_key(*key));
            if let Some(key) = missing {
                return Some(format!("{place}.{key} is missing: {}", theirs[key]));
            }
            ours.iter().find_map(|(key, value)| match theirs.get(key) {
                Some(other) => first_difference(&format!("{place}.{key}"), value, other),
                // Compose's JSON omits ulimits that are 0, as if they were not set.
                None if place.contains(".ulimits.") && *value == 0 => None,
                None => Some(format!("{place}.{key} is too much: {value}")),
            })
        }
        // Compose reads these from a Go map, so their order varies between runs.
        (Value::Array(ours), Value::Array(theirs)) if place.ends_with(".build.ssh") => {
            let sorted =
                |keys: &[Value]| keys.iter().map(Value::to_string).collect::<std::collections::BTreeSet<_>>();
            (sorted(ours) != sorted(theirs)).then(|| format!("{place} is {ours:?}, not {theirs:?}"))
        }
        (Value::Array(ours), Value::Array(theirs)) if ours.len() == theirs.len() => {
            let pairs = ours.iter().zip(theirs).enumerate();
            pairs
                .into_iter()
                .find_map(|(at, (ours, theirs))| first_difference(&format!("{place}[{at}]"), ours, theirs))
        }
        (Value::Number(ours), Value::Number(theirs)) if ours.as_f64() == theirs.as_f64() => None,
        _ => (ours != theirs).then(|| format!("{place} is {ours}, not {theirs}")),
    }
}
