//! Two projects whose directories are arranged at random, and the files of those projects and of their volumes.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use rand::RngExt;
use rand::rngs::StdRng;
use swarm_tests::e2e::{Cluster, Output};

/// What the first project mounts as its data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Arrangement {
    OwnDisk,
    NestedMounts,
    HoldsLinkedStack,
    LinkToDisk,
    Plain,
    HoldsOtherStack,
    HoldsDisk,
    HoldsBackups,
    WholeProject,
}

impl Arrangement {
    pub fn from_seed(seed: u64) -> Self {
        use Arrangement::*;
        let all = [
            OwnDisk,
            NestedMounts,
            HoldsLinkedStack,
            LinkToDisk,
            Plain,
            HoldsOtherStack,
            HoldsDisk,
            HoldsBackups,
            WholeProject,
        ];
        all[seed as usize % all.len()]
    }

    /// Whether the directory holds nothing that a replacement must spare.
    pub fn is_only_data(self) -> bool {
        matches!(self, Self::Plain | Self::LinkToDisk | Self::OwnDisk)
    }
}

#[derive(Debug, Clone)]
pub struct Stack {
    pub name: String,
    pub directory: PathBuf,
    pub is_on_laptop: bool,
}

/// File contents by the volume that has the file, and by path. The volume is empty for a file that no volume owns.
pub type Files = BTreeMap<(String, PathBuf), Vec<u8>>;

pub struct Site {
    pub root: PathBuf,
    pub backups: PathBuf,
    pub stacks: [Stack; 2],
    disk: Option<PathBuf>,
}

pub fn write(path: &Path, text: &str) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, text).unwrap();
}

impl Site {
    pub fn new(cluster: &Cluster, seed: u64, random: &mut StdRng) -> Self {
        use Arrangement::*;
        let (root, arrangement) = (
            cluster.directory().canonicalize().unwrap().join(format!("site{seed}")),
            Arrangement::from_seed(seed),
        );
        let is_shared = matches!(arrangement, HoldsOtherStack | HoldsLinkedStack);
        let on_laptop = [
            matches!(arrangement, Plain | NestedMounts | LinkToDisk) && random.random_ratio(1, 3),
            !is_shared && random.random_ratio(3, 4),
        ];
        let stacks = [("a", on_laptop[0]), ("b", on_laptop[1])].map(|(name, is_on_laptop)| Stack {
            name: format!("s{seed}{name}"),
            directory: root.join(name),
            is_on_laptop,
        });
        let disk = match arrangement {
            OwnDisk => Some("a/data"),
            LinkToDisk => Some("disk"),
            HoldsDisk => Some("a/data/foreign"),
            _ => None,
        };
        let backups = root.join(if arrangement == HoldsBackups { "a/data/foreign" } else { "nas" });
        let site = Self { disk: disk.map(|it| root.join(it)), backups, stacks, root: root.clone() };
        let own = match arrangement {
            WholeProject => "'.:/data'",
            NestedMounts => "./data:/data, ./data/sub:/sub",
            _ => "./data:/data",
        };
        let other = if arrangement == HoldsOtherStack { "../a/data/b:/data" } else { "./data:/data" };
        for (stack, mounts) in site.stacks.iter().zip([own, other]) {
            let keys = "image: 'busybox:1', restart: always, stop_signal: KILL, deploy: {update_config: {monitor: 1ms}}";
            let service = format!("{keys}, volumes: [db:/db, './conf:/conf:ro', {mounts}]");
            write(
                &stack.directory.join("compose.yaml"),
                &format!("name: {}\nservices: {{db: {{{service}}}}}\nvolumes: {{db: }}\n", stack.name),
            );
            write(&stack.directory.join("conf/settings"), "1");
            write(&stack.directory.join(".git/foreign"), "unpushed");
        }
        if let Some(disk) = &site.disk {
            fs::create_dir_all(disk).unwrap();
            Output::of(Command::new("mount").args(["-t", "tmpfs", "-o", "size=32m", "tmpfs"]).arg(disk))
                .assert_code(0);
            write(&disk.join("real/first"), "on the second disk");
        }
        match arrangement {
            LinkToDisk => symlink("../disk/real", root.join("a/data")).unwrap(),
            HoldsLinkedStack => symlink("../a/data/sub", root.join("b/data")).unwrap(),
            _ => {}
        }
        write(&root.join("a/data/sub/first"), "1");
        write(&root.join("archive/sub/imported"), "1");
        fs::create_dir_all(&site.backups).unwrap();
        Output::of(Command::new("tar").args(["-cf", "archive.tar", "-C", "archive", "."]).current_dir(root))
            .assert_code(0);
        site
    }

    /// Returns the directory of each volume of the two stacks.
    pub fn volumes(&self, cluster: &Cluster) -> BTreeMap<String, PathBuf> {
        let listed = cluster.ctl_ok("volume ls --format '{{.Name}} {{.Node}} {{.HostPath}}'");
        let locate = |line: &str| match line.split_whitespace().collect::<Vec<_>>()[..] {
            [name, _, path] => Some((name.to_owned(), Path::new(path).canonicalize().ok()?)),
            [name, node] => Some((
                name.to_owned(),
                cluster.data(node[node.len() - 1..].parse().ok()?).join("volumes").join(name),
            )),
            _ => None,
        };
        listed
            .lines()
            .filter(|line| self.stacks.iter().any(|it| line.starts_with(&it.name)))
            .filter_map(locate)
            .collect()
    }

    /// Reads all files. A host file is listed under the innermost volume of `owners` that it is data of.
    pub fn files(&self, volumes: &BTreeMap<String, PathBuf>, owners: &BTreeMap<String, PathBuf>) -> Files {
        let mut files = Files::new();
        for (path, content) in read_tree(&self.root) {
            let is_foreign = path.iter().any(|name| name == "foreign" || name == "compose.yaml");
            let owner =
                owners.iter().filter(|(_, it)| path.starts_with(it) && !is_foreign).max_by_key(|it| it.1);
            files.insert((owner.map(|it| it.0.clone()).unwrap_or_default(), path), content);
        }
        for (name, directory) in volumes.iter().filter(|(_, it)| !it.starts_with(&self.root)) {
            let key = |path: PathBuf| (name.clone(), path.strip_prefix(directory).unwrap().to_owned());
            files.extend(read_tree(directory).into_iter().map(|(path, content)| (key(path), content)));
        }
        files
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        self.disk.iter().for_each(|disk| drop(Output::of(Command::new("umount").arg("--lazy").arg(disk))));
    }
}

fn read_tree(path: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let link = fs::read_link(path).map(|target| target.into_os_string().into_encoded_bytes());
    if let Ok(content) = link.or_else(|_| fs::read(path)) {
        return vec![(path.to_owned(), content)];
    }
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    entries
        .filter(|it| !it.file_name().to_string_lossy().starts_with(".swarm-trash-"))
        .flat_map(|it| read_tree(&it.path()))
        .collect()
}
