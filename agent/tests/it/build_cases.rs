//! Builds of other builders' own tests, with the files that came out there. They are no part of this repository: `SWARM_SHARED` says
//! where they are, or they lie beside it in `shared`.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use serde_json::{Value, json};
use swarm_agent::{BuildError, BuildRequest};
use swarm_build::{Answer, Context, Ignore};
use swarm_image::Digest;
use swarm_model::ImageRef;
use tempfile::TempDir;

use crate::builds::{Builder, Built, with_builder};
use crate::host::rich_image;

/// Builds that come out otherwise, and why: docs/building.md tells operators.
const DIFFERENT: &[(&str, &str)] = &[
    (
        "copy-integration1",
        "exceptions with wildcards reach into excluded directories, as in Docker 23 and later",
    ),
    ("dockerignore-exceptions-weirdness-1", "as above"),
    ("MountTmpfs", "nothing is left of a directory that was only mounted on, as in Docker 23 and later"),
    ("DefaultPathEnvOnWindows", "there are no nodes with Windows"),
    ("shell-test", "its image has a bash"),
    ("WorkdirUser", "its image has another adduser"),
    // These end as they did with Docker's builder: their files are not all as in the tests that they are from.
    ("mount-targets-new", "it copies a program that is not there"),
    ("mount-targets-old", "as above"),
    ("replace-directory-with-symlink-subdir", "a directory does not take the place of a file"),
    ("replace-symlink-with-directory-subdir", "nor a file that of a directory"),
    ("WildcardRenameCache-2", "its file was not renamed"),
];

#[test]
fn what_other_builders_build_comes_out_the_same() {
    let beside = || Path::new(env!("CARGO_MANIFEST_DIR")).join("../../shared");
    let cases = std::env::var_os("SWARM_SHARED").map_or_else(beside, PathBuf::from).join("build/cases");
    if !cases.is_dir() {
        return eprintln!("left out: there is no {}", cases.display());
    }
    let entries = |folder: &str| fs::read_dir(cases.join(folder)).unwrap().map(|entry| entry.unwrap().path());
    let mut all: Vec<PathBuf> = entries("buildkit").chain(entries("buildah")).collect();
    let only = std::env::var("SWARM_BUILD_CASE").unwrap_or_default();
    all.retain(|case| case.ends_with(&only) || only.is_empty());
    // Those with numbers use what the one before left.
    all.sort();
    with_builder(|builder| async move {
        let base = rich_image(&builder.host.content());
        let (mut wrong, mut compared) = (Vec::new(), 0);
        for case in &all {
            let name = case.file_name().unwrap().to_string_lossy();
            compared += 1;
            if let Err(difference) = compare(&builder, &base, case).await
                && !DIFFERENT.iter().any(|(known, _)| *known == name)
            {
                wrong.push(format!("{name}: {difference}"));
            }
        }
        assert!(wrong.is_empty(), "{} of {compared}:\n{}", wrong.len(), wrong.join("\n"));
        println!("{compared} builds came out the same, but for {}", DIFFERENT.len());
    });
}

async fn compare(builder: &Builder, base: &ImageRef, case: &Path) -> Result<(), String> {
    let expected: Value = serde_json::from_str(&fs::read_to_string(case.join("case.json")).unwrap()).unwrap();
    let context = tempfile::tempdir().unwrap();
    let messages = expected["error_contains"].as_array().unwrap().iter().filter_map(Value::as_str);
    let (built, events) = match request(builder, base, case, &expected, &context) {
        Ok(request) => builder.try_build(request).await,
        Err(error) => (Err(BuildError::Image(error.to_string())), Vec::new()),
    };
    let archive = match (built, expected["outcome"] == "failure") {
        (Ok(archive), false) => archive,
        (Ok(archive), true) => {
            fs::remove_file(archive).unwrap();
            return Err("it should have failed".to_owned());
        }
        (Err(error), false) => return Err(error.to_string()),
        (Err(error), true) => {
            let text = error.to_string();
            let missing: Vec<&str> = messages.filter(|message| !text.contains(message)).collect();
            return if missing.is_empty() { Ok(()) } else { Err(format!("{text}, not {missing:?}")) };
        }
    };
    let built = builder.read(&archive, events);
    for (path, content) in expected["files"].as_object().unwrap() {
        let found = fs::read(built.path(path)).map_err(|error| format!("{path}: {error}"))?;
        if content.as_str().unwrap().as_bytes() != found {
            return Err(format!("{path} holds {:?}, not {content}", String::from_utf8_lossy(&found)));
        }
    }
    // The builder whose trees were recorded was too old for some cases: of those, what they assert counts.
    let recorded = fs::read_to_string(case.join("recorded.json")).unwrap_or_default();
    if serde_json::from_str::<Value>(&recorded).is_ok_and(|recorded| recorded["agrees"] == false) {
        return Ok(());
    }
    match fs::read_to_string(case.join("tree.json")) {
        Ok(tree) => same_tree(&built, &serde_json::from_str(&tree).unwrap(), &expected["present"]),
        Err(_) => Ok(()),
    }
}

fn request(
    builder: &Builder,
    base: &ImageRef,
    case: &Path,
    expected: &Value,
    context: &TempDir,
) -> Result<BuildRequest, swarm_build::Error> {
    let texts = |name: &str| -> BTreeMap<String, String> {
        let object = expected[name].as_object().unwrap().iter();
        object.map(|(name, value)| (name.clone(), value.as_str().unwrap_or_default().to_owned())).collect()
    };
    let dockerfile = case.join(expected["dockerfile"].as_str().unwrap());
    let text = fs::read_to_string(&dockerfile).unwrap();
    // What was a link there is a file with its target here.
    let text = fs::read_to_string(dockerfile.with_file_name(text.trim())).unwrap_or(text);
    let mut request = builder.request(&text);
    request.request.target = expected["target"].as_str().map(str::to_owned);
    request.request.arguments = texts("build_args");
    for (name, value) in texts("attrs") {
        if let Some(name) = name.strip_prefix("context:") {
            let image = value.strip_prefix("docker-image://").unwrap().to_owned();
            request.request.contexts.insert(name.to_owned(), Context::Image(image));
        } else if let Some(label) = name.strip_prefix("label:") {
            request.request.labels.insert(label.to_owned(), value);
        }
    }
    request.secrets = texts("secrets").into_iter().map(|(id, value)| (id, value.into_bytes())).collect();
    let ignore = fs::read_to_string(case.join("context/.dockerignore")).unwrap_or_default();
    // Before they were collected.
    let modes = if case.parent().unwrap().ends_with("buildkit") { [0o700, 0o600] } else { [0o775, 0o664] };
    copy(&case.join("context"), context.path(), "", &Ignore::parse(&ignore)?, modes);
    request.context = context.path().to_owned();
    let mut planned = request.request.clone();
    planned.platform = swarm_image::Platform::current().to_string();
    // Whatever they are called, they were all small ones with a shell.
    if let Ok(Answer::Needs(names)) = swarm_build::plan(&planned, &BTreeMap::new()) {
        request.images.extend(names.into_iter().map(|name| (name, base.clone())));
    }
    Ok(request)
}

fn copy(from: &Path, to: &Path, below: &str, ignore: &Ignore, modes: [u32; 2]) {
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        let name = entry.file_name().into_string().unwrap();
        let relative = if below.is_empty() { name.clone() } else { format!("{below}/{name}") };
        let (source, target) = (entry.path(), to.join(&name));
        let is_left_out = ignore.excludes(&relative);
        if source.is_dir() {
            if is_left_out && !ignore.may_include_below(&relative) {
                continue;
            }
            fs::create_dir(&target).unwrap();
            fs::set_permissions(&target, fs::Permissions::from_mode(modes[0])).unwrap();
            copy(&source, &target, &relative, ignore, modes);
            if is_left_out && fs::read_dir(&target).unwrap().next().is_none() {
                fs::remove_dir(&target).unwrap();
            }
        } else if !is_left_out {
            let content = fs::read(&source).unwrap();
            let link = std::str::from_utf8(&content).ok().filter(|it| !it.is_empty() && !it.contains('\n'));
            if let Some(link) = link.filter(|link| name != *link && source.with_file_name(link).exists()) {
                symlink(link, &target).unwrap();
                continue;
            }
            fs::write(&target, content).unwrap();
            let is_program = source.metadata().unwrap().mode() & 0o100 != 0;
            let mode = modes[1] | if is_program { 0o111 } else { 0 };
            fs::set_permissions(&target, fs::Permissions::from_mode(mode)).unwrap();
        }
    }
}

/// `any`: files with whatever came out.
fn same_tree(built: &Built, expected: &Value, any: &Value) -> Result<(), String> {
    let mut found = BTreeMap::new();
    // The base's own files were not recorded, but for those that were written again.
    for layer in &built.layers[usize::from(built.has_base())..] {
        add_layer(layer, Path::new(""), &mut found);
    }
    let expected = expected.as_object().unwrap();
    let mut differences = Vec::new();
    for (path, entry) in expected {
        let mode = u32::from_str_radix(entry[1].as_str().unwrap(), 8).unwrap() & 0o7777;
        let entry = json!([entry[0], format!("{mode:o}"), entry[2], entry[3], entry[4]]);
        match found.remove(path) {
            Some(own) if own == entry => {}
            Some(_) if any.as_array().unwrap().contains(&json!(path)) => {}
            Some(own) => differences.push(format!("{path} is {own}, not {entry}")),
            None => differences.push(format!("{path} is missing")),
        }
    }
    // Directories of the base are in later layers only because something was put in them.
    found.retain(|path, _| !(built.has_base() && built.layers[0].join(path).is_dir()));
    differences.extend(found.keys().map(|path| format!("{path} is too much")));
    if differences.is_empty() { Ok(()) } else { Err(differences.join("; ")) }
}

fn add_layer(layer: &Path, below: &Path, found: &mut BTreeMap<String, Value>) {
    for entry in fs::read_dir(layer.join(below)).unwrap().map(Result::unwrap) {
        let path = below.join(entry.file_name());
        let metadata = entry.path().symlink_metadata().unwrap();
        let key = path.to_str().unwrap().to_owned();
        let under = format!("{key}/");
        if metadata.file_type().is_char_device() && metadata.rdev() == 0 {
            found.retain(|path, _| *path != key && !path.starts_with(&under));
            continue;
        }
        let (kind, content) = if metadata.is_dir() {
            ("dir", String::new())
        } else if metadata.is_symlink() {
            found.retain(|path, _| !path.starts_with(&under));
            ("link", fs::read_link(entry.path()).unwrap().to_str().unwrap().to_owned())
        } else {
            found.retain(|path, _| !path.starts_with(&under));
            ("file", Digest::of(&fs::read(entry.path()).unwrap()).hex())
        };
        let mode = format!("{:o}", metadata.mode() & 0o7777);
        found.insert(key, json!([kind, mode, metadata.uid(), metadata.gid(), content]));
        if metadata.is_dir() {
            add_layer(layer, &path, found);
        }
    }
}
