//! Runs builds from the test suites of BuildKit and Buildah, and compares them with their expected results.
//!
//! The cases are external data in `build/cases` below `SWARM_SHARED`. `SWARM_BUILD_CASE` selects one case by name.

mod derived;
mod links;
mod tree;

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use serde_json::Value;
use swarm_agent::{BuildError, BuildRequest};
use swarm_build::{Ignore, NamedContext, PlanOutcome};
use swarm_model::ImageRef;
use swarm_test_support::shared_data;
use tempfile::TempDir;

use self::links::Links;
use self::tree::Tree;
use crate::builds::{Builder, UnpackedImage, with_builder};
use crate::host::rich_image;

/// The exact difference of each case from its expected result. Any other result fails, even the expected one.
const KNOWN_DIFFERENCES: &[(&str, &str)] = &[
    // Exception patterns with wildcards apply inside excluded directories, as in Docker 23 and later.
    ("copy-integration1", "the build succeeded"),
    (
        "dockerignore-exceptions-weirdness-1",
        "newdir/subdir is unexpected; newdir/subdir/sub1.txt is unexpected",
    ),
    // A mount point leaves no directory, as in Docker 23 and later.
    ("MountTmpfs", "mytmp is missing"),
    // Buildah lets a symbolic link and a directory replace each other. Docker's builder fails too; see `recorded.json`.
    (
        "replace-directory-with-symlink-subdir",
        "Dockerfile: line 3: [2/2] COPY tree2/ /tree/: /maybe-directory: cannot copy to non-directory",
    ),
    (
        "replace-symlink-with-directory-subdir",
        "Dockerfile: line 3: [2/2] COPY tree1/ /tree/: /maybe-directory: a directory with the same name already exists at the destination",
    ),
    // The test's base image is busybox, which has no Windows user, no bash, and a simpler adduser.
    (
        "DefaultPathEnvOnWindows",
        "Dockerfile: line 4: [2/2] RUN echo %PATH% > env_path.txt: user \"ContainerAdministrator\": \
         the image's /etc/passwd has no user \"ContainerAdministrator\"",
    ),
    (
        "shell-test",
        r#"Dockerfile: line 3: [2/2] RUN env: command not found: "/bin/bash" does not exist in the image: no such file or directory"#,
    ),
    (
        "WorkdirUser",
        "etc/group is file 755 (0, 0), not file 644 (0, 0); etc/passwd is file 755 (0, 0), not file 644 (0, 0); \
         home/user is missing",
    ),
    // The remaining cases have incomplete contexts, and Docker's builder gives the same results. These two lack a
    // compiled program.
    ("mount-targets-new", MISSING_PROGRAM_ERROR),
    ("mount-targets-old", MISSING_PROGRAM_ERROR),
    // The case's file was not renamed after the first build.
    ("WildcardRenameCache-2", "the build succeeded"),
];

const MISSING_PROGRAM_ERROR: &str = r#"Dockerfile: line 4: [builder 2/4] COPY true /true/: "true": not found; is it excluded by .dockerignore?"#;

/// The expected error text for cases that must fail but do not specify an error.
const EXPECTED_ERRORS: &[(&str, &str)] = &[
    // The mount is rejected before its source could lead out of the cache.
    ("CacheMountSourceEscape", "line 9: a cache mount with source= also requires from="),
    ("DockerignoreInvalid", r#"illegal exclusion pattern: "!""#),
    ("HistoryError", r#"line 3: [1/1] COPY notexist /foo: "notexist": not found"#),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum CheckKind {
    RecordedTree,
    DerivedTree,
    /// The contents of the files that the case names.
    NamedFiles,
    Error,
    KnownDifference,
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn buildkit_and_buildah_cases_give_the_expected_results() {
    let Some(cases) = shared_data("build/cases") else { return };
    let links = Links::read(cases.parent().unwrap());
    let entries = |folder: &str| fs::read_dir(cases.join(folder)).unwrap().map(|entry| entry.unwrap().path());
    let mut all: Vec<PathBuf> = entries("buildkit").chain(entries("buildah")).collect();
    let only = std::env::var("SWARM_BUILD_CASE").ok();
    all.retain(|case| only.as_ref().is_none_or(|only| case.ends_with(only)));
    assert!(!all.is_empty(), "no case matches {only:?}");
    // A numbered case uses the build cache of the previous case.
    all.sort();
    with_builder(|builder| async move {
        let base = rich_image(&builder.host.content());
        let (mut wrong, mut counts) = (Vec::new(), BTreeMap::<CheckKind, usize>::new());
        for case in &all {
            let name = case.file_name().unwrap().to_str().unwrap();
            match run_case(&builder, &base, &links, case, name).await {
                Ok(checks) => checks.into_iter().for_each(|check| *counts.entry(check).or_default() += 1),
                Err(difference) => wrong.push(format!("{name}: {difference}")),
            }
        }
        assert!(wrong.is_empty(), "{} of {}:\n{}", wrong.len(), all.len(), wrong.join("\n"));
        println!("{} cases: {counts:?}", all.len());
        if only.is_none() {
            assert_eq!(counts[&CheckKind::KnownDifference], KNOWN_DIFFERENCES.len());
            assert_eq!(counts[&CheckKind::DerivedTree], derived::CASE_COUNT);
            // These are lower bounds, because the external data may grow.
            for (check, least) in
                [(CheckKind::RecordedTree, 58), (CheckKind::NamedFiles, 12), (CheckKind::Error, 20)]
            {
                assert!(counts[&check] >= least, "fewer than {least} of {check:?}: {counts:?}");
            }
        }
    });
}

/// Builds a case. Returns the checks that it passed (at least one), or how it differs.
async fn run_case(
    builder: &Builder,
    base: &ImageRef,
    links: &Links,
    case: &Path,
    name: &str,
) -> Result<Vec<CheckKind>, String> {
    let expected = read_json(&case.join("case.json")).unwrap();
    let context = tempfile::tempdir().unwrap();
    let (built, events) = match request(builder, base, links, case, &expected, &context) {
        Ok(request) => builder.try_build(request).await,
        Err(error) => (Err(BuildError::Image(error.to_string())), Vec::new()),
    };
    let built = built.map(|archive| builder.read(&archive, events)).map_err(|error| error.to_string());
    let compared = match (&built, expected["outcome"] == "failure") {
        (Ok(built), false) => compare_files(built, case, &expected),
        (Ok(_), true) => Err("the build succeeded".to_owned()),
        (Err(error), false) => Err(error.clone()),
        (Err(error), true) => compare_error(error, name, &expected),
    };
    let (mut checks, mut differences) = match compared {
        Ok(checks) => (checks, Vec::new()),
        Err(difference) => (Vec::new(), vec![difference]),
    };
    if let (Ok(built), Some(derived)) = (&built, derived::expected(name, context.path())) {
        differences.extend(derived.differences(built));
        checks.push(CheckKind::DerivedTree);
    }
    match (no_differences(&differences), lookup(KNOWN_DIFFERENCES, name)) {
        (result, None) => result?,
        (Err(difference), Some(known)) if difference == known => checks.push(CheckKind::KnownDifference),
        (Err(difference), Some(known)) => return Err(format!("{difference:?}, not the known {known:?}")),
        (Ok(()), Some(_)) => return Err("no longer differs; remove it from KNOWN_DIFFERENCES".to_owned()),
    }
    if checks.is_empty() {
        return Err("nothing was compared; add its expected result to derived.rs".to_owned());
    }
    Ok(checks)
}

fn compare_error(error: &str, name: &str, expected: &Value) -> Result<Vec<CheckKind>, String> {
    let line = expected["fails_at_line"].as_u64().map(|line| format!("line {line}: "));
    let mut parts = texts(&expected["error_contains"]);
    parts.extend(line.as_deref().into_iter().chain(lookup(EXPECTED_ERRORS, name)));
    if parts.is_empty() {
        return Err(format!("{error}: the case names no error; add one to ERRORS"));
    }
    parts.retain(|part| !error.contains(part));
    if parts.is_empty() { Ok(vec![CheckKind::Error]) } else { Err(format!("{error}, without {parts:?}")) }
}

fn compare_files(built: &UnpackedImage, case: &Path, expected: &Value) -> Result<Vec<CheckKind>, String> {
    let mut checks = Vec::new();
    let files = expected["files"].as_object().unwrap();
    for (path, content) in files {
        let found = fs::read(built.path(path)).map_err(|error| format!("{path}: {error}"))?;
        if content.as_str().unwrap().as_bytes() != found {
            return Err(format!("{path} holds {:?}, not {content}", String::from_utf8_lossy(&found)));
        }
    }
    checks.extend((!files.is_empty()).then_some(CheckKind::NamedFiles));
    // Ignore the recorded tree if the reference builder contradicts the case.
    let agrees = read_json(&case.join("recorded.json")).is_none_or(|recorded| recorded["agrees"] != false);
    if let Some(tree) = read_json(&case.join("tree.json")).filter(|_| agrees) {
        no_differences(&Tree::recorded(&tree, &texts(&expected["present"])).differences(built))?;
        checks.push(CheckKind::RecordedTree);
    }
    Ok(checks)
}

fn no_differences(differences: &[String]) -> Result<(), String> {
    if differences.is_empty() { Ok(()) } else { Err(differences.join("; ")) }
}

fn lookup(table: &[(&str, &'static str)], name: &str) -> Option<&'static str> {
    table.iter().find(|(case, _)| *case == name).map(|(_, text)| *text)
}

fn texts(array: &Value) -> Vec<&str> {
    array.as_array().unwrap().iter().map(|text| text.as_str().unwrap()).collect()
}

fn read_json(path: &Path) -> Option<Value> {
    path.exists().then(|| serde_json::from_slice(&fs::read(path).unwrap()).unwrap())
}

fn request(
    builder: &Builder,
    base: &ImageRef,
    links: &Links,
    case: &Path,
    expected: &Value,
    context: &TempDir,
) -> Result<BuildRequest, swarm_build::Error> {
    let texts = |name: &str| -> BTreeMap<String, String> {
        let object = expected[name].as_object().unwrap().iter();
        object.map(|(name, value)| (name.clone(), value.as_str().unwrap_or_default().to_owned())).collect()
    };
    let text = links.read_to_string(&case.join(expected["dockerfile"].as_str().unwrap()));
    let mut request = builder.request(&text);
    request.request.target = expected["target"].as_str().map(str::to_owned);
    request.request.arguments = texts("build_args");
    for (name, value) in texts("attrs") {
        if let Some(name) = name.strip_prefix("context:") {
            let image = value.strip_prefix("docker-image://").unwrap().to_owned();
            request.request.contexts.insert(name.to_owned(), NamedContext::Image(image));
        } else if let Some(label) = name.strip_prefix("label:") {
            request.request.labels.insert(label.to_owned(), value);
        }
    }
    request.secrets = texts("secrets").into_iter().map(|(id, value)| (id, value.into_bytes())).collect();
    let ignore = fs::read_to_string(case.join("context/.dockerignore")).unwrap_or_default();
    // The directory and file modes that the contexts had in their original test suites.
    let modes = if case.parent().unwrap().ends_with("buildkit") { [0o700, 0o600] } else { [0o775, 0o664] };
    copy_context(&case.join("context"), context.path(), "", &Ignore::parse(&ignore)?, links, modes);
    request.context = context.path().to_owned();
    let mut planned = request.request.clone();
    planned.platform = swarm_image::Platform::current().to_string();
    // All base images of the cases are small images with a shell, so busybox can replace them.
    if let Ok(PlanOutcome::NeedsImages(names)) = swarm_build::plan(&planned, &BTreeMap::new()) {
        request.images.extend(names.into_iter().map(|name| (name, base.clone())));
    }
    Ok(request)
}

fn copy_context(from: &Path, to: &Path, below: &str, ignore: &Ignore, links: &Links, modes: [u32; 2]) {
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        let name = entry.file_name().into_string().unwrap();
        let relative = if below.is_empty() { name.clone() } else { format!("{below}/{name}") };
        let (source, target) = (entry.path(), to.join(&name));
        let is_left_out = ignore.excludes(&relative);
        if let Some(link) = links.target(&source) {
            if !is_left_out {
                symlink(link, &target).unwrap();
            }
        } else if source.is_dir() {
            if is_left_out && !ignore.may_include_below(&relative) {
                continue;
            }
            fs::create_dir(&target).unwrap();
            fs::set_permissions(&target, fs::Permissions::from_mode(modes[0])).unwrap();
            copy_context(&source, &target, &relative, ignore, links, modes);
            if is_left_out && fs::read_dir(&target).unwrap().next().is_none() {
                fs::remove_dir(&target).unwrap();
            }
        } else if !is_left_out {
            fs::write(&target, fs::read(&source).unwrap()).unwrap();
            let is_program = source.metadata().unwrap().mode() & 0o100 != 0;
            let mode = modes[1] | if is_program { 0o111 } else { 0 };
            fs::set_permissions(&target, fs::Permissions::from_mode(mode)).unwrap();
        }
    }
}
