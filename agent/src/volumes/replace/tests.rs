//! Runs each operation on each kind of location, with a crash at each rename. Needs root for its mounts.

use std::collections::BTreeMap;
use std::os::unix::fs::symlink;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, SystemTime};

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use swarm_model::{ProtectedPath, TrashAccess, TrashTerms, VolumeScope};

use super::*;
use crate::volumes::directory::RENAMES_UNTIL_CRASH;

const DISK_BYTES: usize = 4 << 20;
const DAY: Duration = TrashTerms::DEFAULT_RETENTION;

type Files = BTreeMap<PathBuf, String>;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Place {
    Store,
    StoreDisk,
    Live,
    Directory,
    Disk,
    Link,
    File,
}

struct Node {
    home: tempfile::TempDir,
    source: Option<HostSource>,
    /// The directory in which the volume's files appear.
    data: PathBuf,
    rules: DataRules,
    place: Place,
}

impl Drop for Node {
    fn drop(&mut self) {
        umount2(self.home.path(), MntFlags::MNT_DETACH).unwrap();
    }
}

fn mount_disk(path: &Path) {
    fs::create_dir_all(path).unwrap();
    mount(Some("tmpfs"), path, Some("tmpfs"), MsFlags::empty(), Some(&*format!("size={DISK_BYTES}")))
        .unwrap();
}

fn write(path: &Path, text: &str) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, text).unwrap();
}

fn files(root: &Path) -> Files {
    let entries = fs::read_dir(root).into_iter().flatten().flatten();
    let read = |entry: fs::DirEntry| match fs::read_to_string(entry.path()) {
        Ok(text) => vec![(entry.file_name().into(), text)],
        Err(_) => files(&entry.path())
            .into_iter()
            .map(|(path, text)| (Path::new(&entry.file_name()).join(path), text))
            .collect(),
    };
    entries.filter(|it| !it.file_name().to_string_lossy().contains("trash")).flat_map(read).collect()
}

impl Node {
    fn new(place: Place) -> Self {
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS).unwrap();
        mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_PRIVATE, None::<&str>).unwrap();
        let home = tempfile::tempdir().unwrap();
        mount_disk(home.path());
        let is_users = !matches!(place, Place::Store | Place::StoreDisk | Place::Live);
        let data = home.path().join(if is_users { "project/data" } else { "volumes/db" });
        write(&home.path().join("project/main.py"), "code");
        if matches!(place, Place::Disk | Place::StoreDisk) {
            mount_disk(&data);
        } else if place == Place::Link {
            mount_disk(&home.path().join("disk"));
            fs::create_dir_all(home.path().join("disk/deep/real")).unwrap();
            symlink("../disk/deep/real", &data).unwrap();
        }
        let is_file = place == Place::File;
        for (root, version) in [(&data, "old"), (&home.path().join("incoming"), "new")] {
            let names = ["table", version, &format!("index/{version}")];
            names.iter().take(if is_file { 1 } else { 3 }).for_each(|name| write(&root.join(name), version));
        }
        let path = if is_file { data.join("table") } else { data.clone() }.display().to_string();
        let terms = TrashTerms { retention: DAY, ..Default::default() };
        let trash = TrashMetadata {
            terms,
            labels: [].into(),
            scope: VolumeScope::Single,
            warm_copies: 0,
            backups: None,
            is_old_copy: false,
        };
        let access = TrashAccess { is_admin: true, ..Default::default() };
        let rules = DataRules { trash: Some(trash), access, ..Default::default() };
        Self {
            home,
            source: is_users.then_some(HostSource { path, is_file, beneath: None }),
            data,
            rules,
            place,
        }
    }

    /// Each call is like a new start of the daemon.
    fn store(&self) -> VolumeStore {
        VolumeStore::new(self.home.path().join("volumes"), self.home.path().to_owned())
    }

    fn sweep(&self, later: Duration) {
        for disks in [Disks::Store, Disks::Others].repeat(2) {
            assert_eq!(self.store().sweep(disks, SystemTime::now() + later), []);
        }
    }

    fn keys(&self) -> Vec<String> {
        self.store().trash().list(&self.rules.access).into_iter().map(|it| it.key).collect()
    }

    fn run(&self, cause: TrashCause) -> io::Result<OldData> {
        let (key, incoming) = (self.keys().pop().unwrap_or_default(), self.home.path().join("incoming"));
        let content = match cause {
            TrashCause::Removal => Content::Nothing,
            TrashCause::Undo => Content::Trashed(&key),
            _ => Content::CopyOf(&incoming),
        };
        let mirror = Mirror { uploaded_at: u64::MAX, ..Default::default() };
        let mirror = (self.place == Place::Live && cause == TrashCause::Import).then_some(&mirror);
        self.store().replace(
            &Replacement { mirror, ..Replacement::new("db", self.source.as_ref(), &self.rules, cause) },
            content,
            |_| Ok(()),
        )
    }
}

#[test]
fn a_crash_at_any_step_leaves_the_old_or_the_new_data_and_can_be_undone() {
    use Place::*;
    let replacements = [Store, StoreDisk, Live, Directory, Disk, Link, File]
        .into_iter()
        .flat_map(|it| [(it, TrashCause::Import), (it, TrashCause::Undo)]);
    for (place, cause) in replacements.chain([Store, StoreDisk].map(|it| (it, TrashCause::Removal))) {
        let steps = (0..40).find(|renames| run_until_crash(&Node::new(place), cause, *renames));
        assert!(steps > Some(3), "{place:?} {cause:?}");
    }
}

/// Returns whether the operation finished before the crash.
fn run_until_crash(node: &Node, cause: TrashCause, renames: usize) -> bool {
    println!("{:?} {cause:?} {renames}", node.place);
    let after = match cause {
        TrashCause::Removal => Files::new(),
        TrashCause::Undo => (files(&node.data), node.run(TrashCause::Import).unwrap()).0,
        _ => files(&node.home.path().join("incoming")),
    };
    let before = files(&node.data);
    RENAMES_UNTIL_CRASH.set(renames);
    let result = catch_unwind(AssertUnwindSafe(|| node.run(cause))).ok();
    RENAMES_UNTIL_CRASH.set(usize::MAX);
    let has_finished = result.is_some();
    node.sweep(Duration::ZERO);
    if let Some(result) = result.or_else(|| (files(&node.data) == before).then(|| node.run(cause))) {
        assert_eq!(result.unwrap(), OldData::InTrash);
    }
    assert_eq!((files(&node.data), node.keys().len()), (after, 1));
    let mut backup = Vec::new();
    let _ = archive::pack(&node.data.join("."), &mut backup);
    assert!(!String::from_utf8_lossy(&backup).contains("trash"));
    node.run(TrashCause::Undo).unwrap();
    node.sweep(DAY * 32);
    assert_eq!(files(&node.data), before);
    assert_eq!(fs::read_dir(node.home.path().join("volumes/.trash")).unwrap().count(), 0);
    assert_eq!(
        fs::read_dir(node.home.path().join("project")).unwrap().count(),
        1 + usize::from(node.source.is_some())
    );
    assert!(files(&node.home.path().join("volumes")).keys().all(|it| it.starts_with("db")));
    has_finished
}

#[test]
fn a_users_directory_is_not_replaced_if_it_holds_other_data() {
    type Arrange = fn(&Path, &Path);
    let cases: [(Arrange, Option<&str>); 7] = [
        (|data, _| write(&data.join("compose.yaml"), ""), Some("a Compose file")),
        (|data, _| write(&data.join("saved/db/20260102T030405.000Z.tar.zst"), ""), Some("a backup location")),
        (|data, _| mount_disk(&data.join("my media")), Some("a mounted file system")),
        (|data, other| symlink(data.join("index"), other).unwrap(), Some("volume other")),
        (|data, other| symlink(data, other).unwrap(), Some("volume other")),
        (|data, other| symlink(data.parent().unwrap(), other).unwrap(), None),
        (
            |data, _| {
                ["wiki/.git/HEAD", "stacks/1/compose.yaml"].iter().for_each(|it| write(&data.join(it), ""))
            },
            None,
        ),
    ];
    for place in [Place::Directory, Place::Disk, Place::Link] {
        for (arrange, rejection) in cases {
            let mut node = Node::new(place);
            let other = node.home.path().join("other");
            arrange(&node.data, &other);
            node.rules.protected_paths = vec![ProtectedPath {
                path: other.display().to_string(),
                description: "volume other".to_owned(),
            }];
            let (before, result) = (files(&node.data), node.run(TrashCause::Restore));
            assert!(
                format!("{result:?}").contains(rejection.unwrap_or("InTrash")),
                "{place:?} {rejection:?}: {result:?}"
            );
            assert_eq!(files(&node.data) == before, rejection.is_some());
        }
    }
}

#[test]
fn the_trash_gives_way_to_time_and_space_oldest_first() {
    let node = Node::new(Place::Store);
    let fill = |path: &Path, percent: usize| write(path, &"x".repeat(DISK_BYTES / 100 * percent));
    for _ in 0..2 {
        fill(&node.data.join("large"), 30);
        assert_eq!(node.run(TrashCause::Removal).unwrap(), OldData::InTrash);
    }
    let keys = node.keys();
    fill(&node.home.path().join("logs"), 30);
    node.sweep(DAY / 2);
    assert_eq!(node.keys(), keys[1..]);
    node.sweep(DAY);
    assert!(node.keys().is_empty());
    fill(&node.data.join("large"), 55);
    assert_eq!(node.run(TrashCause::Import).unwrap(), OldData::Deleted);
    fs::write(node.data.join("large"), vec![1; DISK_BYTES]).expect_err("the disk is full");
    assert_eq!(node.run(TrashCause::Removal).unwrap(), OldData::Deleted);
    assert!(has_spare_space(node.home.path()).unwrap() && !node.data.exists());
}

#[test]
fn an_undo_that_fills_the_disk_loses_neither_version() {
    let node = Node::new(Place::Store);
    node.run(TrashCause::Removal).unwrap();
    let (store, keys) = (node.store(), node.keys());
    store.trash().hold(&keys[0], &node.rules.access).unwrap();
    write(&node.data.join("moved here"), &"x".repeat(DISK_BYTES / 10 * 9));
    store.sweep(Disks::Store, SystemTime::now());
    assert!(node.run(TrashCause::Undo).unwrap_err().to_string().contains("would purge"));
    assert_eq!((node.keys(), files(&node.data).len()), (keys, 1));
}

#[test]
fn a_held_removal_outlasts_a_full_disk_its_expiry_and_a_restart_until_it_is_released() {
    let mut node = Node::new(Place::Store);
    node.rules.trash.as_mut().unwrap().terms.id = "a1".to_owned();
    write(&node.data.join("large"), &"x".repeat(DISK_BYTES / 10 * 9));
    let store = node.store();
    store.trash().holds.set_ids(["a1".to_owned()].into());
    store.remove("db", node.rules.trash.clone()).unwrap();
    node.sweep(DAY * 2);
    assert_eq!(node.keys().len(), 1);
    store.trash().holds.set_ids([].into());
    store.sweep(Disks::Store, SystemTime::now());
    assert_eq!(fs::read_dir(store.directory().join(".trash")).unwrap().count(), 0);
}

#[test]
fn a_removal_cancels_an_import_and_takes_only_the_link_to_a_directory() {
    let node = Node::new(Place::Directory);
    let (store, before) = (node.store(), files(&node.data));
    fs::create_dir(store.directory()).unwrap();
    symlink(&node.data, store.directory().join("db")).unwrap();
    let (request, incoming) =
        (Replacement::new("db", None, &node.rules, TrashCause::Import), node.home.path().join("incoming"));
    let error =
        store.replace(&request, Content::CopyOf(&incoming), |_| store.remove("db", None)).unwrap_err();
    assert_eq!(error.to_string(), "volume db was removed during the operation");
    assert_eq!((files(&node.data), store.has_data("db")), (before, false));
}

#[test]
fn a_record_of_format_15_is_recovered() {
    let node = Node::new(Place::Store);
    write(&node.home.path().join("volumes/.trash/1.kept"), include_str!("record_15.json"));
    write(&node.home.path().join("volumes/.trash/.swarm-trash-1/old/table"), "kept");
    node.run(TrashCause::Undo).unwrap();
    assert_eq!(files(&node.data), [("table".into(), "kept".to_owned())].into());
}
