//! Restores the recording of each release on a real daemon, and checks its stacks, images and trash.

use std::collections::BTreeMap;
use std::fs;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::Command;

use swarm_stored::{Recording, recordings_since};
use swarm_test_support::run_bounded;
use swarm_tests::e2e::{Cluster, Options, Output};

/// The Compose file of the stacks in the recordings of formats 12 and 13, which do not contain the file.
const UNRECORDED_FILE: &str = r#"
services:
  web: {image: "app:1", command: [web], deploy: {replicas: 0}, secrets: [token], volumes: ["files:/files"]}
secrets: {token: {file: stack-secret}}
volumes: {files: {}}
"#;

/// The fields that the first `up` changes, because the release of this format derived other values from the Compose file.
fn planned_changes(format: u32) -> &'static [&'static str] {
    if format == 12 { &["web primary-network"] } else { &[] }
}

/// The first recording with data in the trash, and with images in its cluster backups.
const TRASH_AND_IMAGES_FORMAT: u32 = 15;

#[test]
fn recorded_stacks_have_only_the_listed_changes_in_their_plans() {
    std::thread::scope(|scope| {
        recordings_since(12).for_each(|recording| _ = scope.spawn(move || check(&recording)));
    });
}

#[test]
fn recorded_backups_restore_their_images() {
    for recording in recordings_since(TRASH_AND_IMAGES_FORMAT) {
        let key = recording.path("backup.key");
        let identity = ["--identity", key.to_str().unwrap()];
        for (backup, flags) in [("images.backup", &[][..]), ("cluster-backups", &identity)] {
            let cluster = restore(&recording, backup, flags);
            let saved = cluster.path("app.tar");
            cluster.ctl_ok(&["image", "save", "--output", &saved, "app:1"]);
            let blobs = |path: &Path| {
                entries(&fs::read(path).unwrap()).into_iter().filter(|(name, _)| name.starts_with("blobs"))
            };
            let expected: Vec<_> = blobs(&recording.path("app.tar")).collect();
            assert!(expected.len() >= 3, "a manifest, a configuration and a layer");
            assert!(blobs(Path::new(&saved)).eq(expected), "format {}: {backup}", recording.format);
        }
    }
}

#[test]
fn the_recorded_trash_is_recovered() {
    for recording in recordings_since(TRASH_AND_IMAGES_FORMAT) {
        let cluster = upgrade(&recording);
        let volumes = cluster.data(1).join("volumes");
        fs::create_dir_all(&volumes).unwrap();
        // A rename, because the node would delete a record whose data has not arrived yet.
        copy(&recording.path("worker/volumes/.trash"), cluster.directory());
        fs::rename(cluster.directory().join(".trash"), volumes.join(".trash")).unwrap();
        cluster.ctl_ok("volume undo removed");
        cluster.ctl_ok("volume undo replaced --as earlier");
        assert!(cluster.ctl_ok("volume inspect removed").contains(r#""kind": "trashed""#));
        for volume in ["removed", "earlier"].map(|name| volumes.join(name)) {
            for file in ["inner/file", "hard", "link"] {
                assert_eq!(fs::read_to_string(volume.join(file)).unwrap(), "hello\n", "{volume:?}: {file}");
            }
            assert!(fs::read(volume.join("hole")).unwrap() == vec![0; 1_000_000], "{volume:?}");
        }
    }
}

fn entries(archive: &[u8]) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut entries = BTreeMap::new();
    for mut entry in tar::Archive::new(archive).entries().unwrap().map(Result::unwrap) {
        let path = entry.path().unwrap().into_owned();
        entry.read_to_end(entries.entry(path).or_default()).unwrap();
    }
    entries
}

pub fn copy(source: &Path, directory: &Path) {
    assert!(run_bounded(Command::new("cp").arg("-a").arg(source).arg(directory)).unwrap().status.success());
}

fn restore(recording: &Recording, backup: &str, flags: &[&str]) -> Cluster {
    let cluster = Cluster::with(Options { nodes: 1, unformed: true, ..Options::default() });
    let (address, backup) = (cluster.address(1).to_string(), recording.path(backup));
    let restore = ["cluster", "restore", "--yes", "--advertise-addr", &address, backup.to_str().unwrap()];
    cluster.ctl_ok(&[&restore, flags].concat());
    cluster
}

/// Restores the recorded state on one new node, which raises the state format once the recorded nodes are removed.
fn upgrade(recording: &Recording) -> Cluster {
    let cluster = restore(recording, "plain.backup", &[]);
    copy(&recording.path("manager/manager/images"), &cluster.data(1).join("manager"));
    cluster.ctl_ok("node rm --force node-2");
    cluster.wait_current_format();
    cluster
}

fn check(recording: &Recording) {
    let cluster = upgrade(recording);
    cluster.write("stack-secret", "from a stack");
    let stacks = cluster.ctl_ok("stack ls --format {{.Name}}");
    let stacks: Vec<&str> = stacks.lines().filter(|name| !name.contains("pr-1")).collect();
    assert!(stacks.len() >= 2, "format {}: {stacks:?}", recording.format);
    for stack in stacks {
        let file = match recording.format {
            ..14 => UNRECORDED_FILE.to_owned(),
            _ => recording.text(&format!("stacks/{stack}.yaml")),
        };
        fs::write(cluster.directory().join("compose.yaml"), file).unwrap();
        let run = |line: &str| Output::of(cluster.ctl_command(1, line).current_dir(cluster.directory()));
        let tasks = run(&format!("stack ps -q {stack}")).stdout;
        let plan = run(&format!("stack plan --format json {stack}"));
        let expected = planned_changes(recording.format);
        assert_eq!(changed_fields(&plan.stdout), expected, "format {}: {plan:?}", recording.format);
        plan.assert_code(if expected.is_empty() { 0 } else { 2 });
        run(&format!("up --detach -p {stack}")).assert_code(0);
        run(&format!("stack plan {stack}")).assert_code(0);
        if expected.is_empty() {
            assert_eq!(run(&format!("stack ps -q {stack}")).stdout, tasks, "format {}", recording.format);
        }
    }
}

/// Returns each changed field of a plan as "SERVICE FIELD", without the stack's prefix. Panics at any other change.
fn changed_fields(plan: &str) -> Vec<String> {
    let mut changed = Vec::new();
    for line in plan.lines() {
        let change: serde_json::Value = serde_json::from_str(line).unwrap();
        assert!(change["Act"] == "update" && change["Kind"] == "service", "{line}");
        let (_, service) = change["Name"].as_str().unwrap().split_once('_').unwrap();
        let fields = change["Fields"].as_array().unwrap().iter();
        changed.extend(fields.map(|field| format!("{service} {}", field["Field"].as_str().unwrap())));
    }
    changed
}
