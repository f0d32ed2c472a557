//! An isolated host for one test: a network namespace with one interface, a directory, a cgroup parent and an image.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, Weak};

use nix::sched::{CloneFlags, unshare};
use swarm_agent::{Agent, LocalConfig, LocalExecutor, Managers, NetworkOptions, OpenLocalError};
use swarm_image::{ContentStore, Digest, RegistryOptions, media_type};
use swarm_model::{ImageRef, PullSource};
use swarm_runtime::LogLimits;
use tempfile::TempDir;

use crate::manager::{Manager, NODE, config, managers};

static NEXT_HOST_NUMBER: AtomicU32 = AtomicU32::new(0);

pub struct Host {
    home: TempDir,
    cgroup_parent: String,
    executor: Mutex<Weak<LocalExecutor>>,
}

impl Host {
    fn new() -> Self {
        let number = NEXT_HOST_NUMBER.fetch_add(1, Ordering::Relaxed);
        let cgroup_parent = format!("swarm-agent-it-{}-{number}", std::process::id());
        Self { home: tempfile::tempdir().unwrap(), cgroup_parent, executor: Mutex::default() }
    }

    pub fn directory(&self) -> PathBuf {
        self.home.path().join("agent")
    }

    pub fn volumes(&self) -> PathBuf {
        self.home.path().join("volumes")
    }

    /// Opens the store from which the test manager serves images.
    pub fn content(&self) -> ContentStore {
        ContentStore::open(self.home.path().join("manager")).unwrap()
    }

    pub fn start(&self, manager: &Manager) -> Agent {
        self.start_with_managers(manager, managers())
    }

    pub fn start_configured(&self, manager: &Manager, adapt: impl FnOnce(&mut LocalConfig)) -> Agent {
        self.start_agent(manager, managers(), adapt)
    }

    pub fn start_with_managers(&self, manager: &Manager, managers: Managers) -> Agent {
        self.start_agent(manager, managers, |_| {})
    }

    fn start_agent(
        &self,
        manager: &Manager,
        managers: Managers,
        adapt: impl FnOnce(&mut LocalConfig),
    ) -> Agent {
        let config = config(&[manager.address]);
        let mut local = LocalConfig {
            docker_engine: Some("/nonexistent".into()),
            manager_disk: None,
            directory: self.directory(),
            volumes: self.volumes(),
            node: NODE,
            engine: swarm_model::EngineDescription {
                data_address: std::net::Ipv4Addr::new(192, 0, 2, 1),
                ..config.engine.clone()
            },
            device_directories: Vec::new(),
            cgroup_parent: self.cgroup_parent.clone(),
            shim_executable: shim_path(),
            executable_path: shim_path(),
            log_limits: LogLimits::default(),
            log_history: Default::default(),
            network: NetworkOptions::default(),
            registry: RegistryOptions::default(),
            peer_tls: None,
        };
        adapt(&mut local);
        let open = |answers| {
            let (executor, recovered) = LocalExecutor::open(local, managers.clone(), answers)?;
            *self.executor.lock().unwrap() = Arc::downgrade(&executor);
            Ok::<_, OpenLocalError>((executor, recovered))
        };
        Agent::start(config, managers.clone(), open).unwrap()
    }

    /// Returns the executor of the most recently started agent.
    pub fn executor(&self) -> Arc<LocalExecutor> {
        self.executor.lock().unwrap().upgrade().unwrap()
    }

    pub fn cgroups(&self) -> Vec<PathBuf> {
        let in_parent = |parent: PathBuf| fs::read_dir(parent).into_iter().flatten();
        let found = self.cgroup_parents().into_iter().flat_map(in_parent).map(|entry| entry.unwrap().path());
        found.filter(|path| path.is_dir()).collect()
    }

    /// Returns the PIDs of the helper processes, which belong to neither the agent nor a container.
    pub fn shims(&self) -> Vec<i32> {
        let cgroups = cgroups_named(&format!("{}-shims", self.cgroup_parent));
        let lists = cgroups.iter().filter_map(|path| fs::read_to_string(path.join("cgroup.procs")).ok());
        let numbers =
            lists.flat_map(|list| list.lines().map(|line| line.parse().unwrap()).collect::<Vec<_>>());
        numbers.collect::<BTreeSet<_>>().into_iter().collect()
    }

    fn cgroup_parents(&self) -> Vec<PathBuf> {
        cgroups_named(&self.cgroup_parent)
    }

    pub fn veth_interfaces(&self) -> Vec<String> {
        let text = Command::new("ip").args(["-o", "link", "show", "type", "veth"]).output().unwrap();
        String::from_utf8(text.stdout).unwrap().lines().map(str::to_owned).collect()
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        let shims = cgroups_named(&format!("{}-shims", self.cgroup_parent));
        for path in self.cgroups().into_iter().chain(self.cgroup_parents()).chain(shims) {
            let _ = fs::remove_dir(path);
        }
    }
}

/// Returns the cgroups with this name in all hierarchies.
fn cgroups_named(name: &str) -> Vec<PathBuf> {
    let hierarchies = fs::read_dir("/sys/fs/cgroup").unwrap().map(|entry| entry.unwrap().path());
    let all = hierarchies.chain([PathBuf::from("/sys/fs/cgroup")]);
    all.map(|hierarchy| hierarchy.join(name)).filter(|path| path.is_dir()).collect()
}

/// The timeout of a whole test, shorter than nextest's. The longest test runs more than a hundred builds.
const TEST_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(540);

pub fn on_host<F: Future<Output = ()>>(test: impl FnOnce(Arc<Host>) -> F + Send) {
    assert!(nix::unistd::geteuid().is_root(), "these tests start real containers: run them as root");
    std::thread::scope(|scope| {
        let thread = scope.spawn(|| {
            // This thread spawns the runtime's threads, so they inherit its network namespace.
            unshare(CloneFlags::CLONE_NEWNET).unwrap();
            ip("link set lo up");
            ip("link add uplink type bridge");
            ip("addr add 192.0.2.1/24 dev uplink");
            ip("link set uplink up");
            let runtime = tokio::runtime::Builder::new_multi_thread();
            let runtime = { runtime }.worker_threads(2).enable_all().build().unwrap();
            let test = test(Arc::new(Host::new()));
            runtime
                .block_on(async { tokio::time::timeout(TEST_TIMEOUT, test).await })
                .expect("the test timed out");
        });
        if let Err(panic) = thread.join() {
            std::panic::resume_unwind(panic);
        }
    });
}

fn ip(arguments: &str) {
    assert!(Command::new("ip").args(arguments.split(' ')).status().unwrap().success(), "ip {arguments}");
}

/// Returns the path of the shim binary, which the workspace build puts next to the tests.
fn shim_path() -> PathBuf {
    let test = std::env::current_exe().unwrap();
    let shim = test.ancestors().map(|directory| directory.join("swarm-shim")).find(|path| path.is_file());
    shim.expect("swarm-shim not found: run `cargo build --workspace --bins --tests`")
}

/// Stores an image with the host's static busybox in `content`.
pub fn busybox_image(content: &ContentStore) -> ImageRef {
    image(content, &layer(&[]))
}

/// The users and groups of [`rich_image`].
pub const PASSWD: &str = "root:x:0:0:root:/root:/bin/sh\ndaemon:x:1:1:daemon:/usr/sbin:/bin/false\nnobody:x:65534:65534:nobody:/home:/bin/false\n";
pub const GROUP: &str = "root:x:0:\ndaemon:x:1:\nwheel:x:10:root\nnobody:x:65534:\n";

/// Stores a busybox image with all applets and some users, comparable to common small base images.
pub fn rich_image(content: &ContentStore) -> ImageRef {
    let applets = std::process::Command::new("busybox").arg("--list").output().unwrap().stdout;
    let applets = String::from_utf8(applets).unwrap();
    // Debian's busybox has no adduser applet.
    let adduser = "#!/bin/sh\necho \"$2:x:1000:1000::/home/$2:/bin/sh\" >> /etc/passwd\necho \"$2:x:1000:\" >> /etc/group\n";
    let mut more: Vec<Entry<'_>> = ["usr", "usr/bin", "var", "root", "home"].map(Entry::Directory).into();
    more.extend(
        [
            ("etc/passwd", PASSWD),
            ("etc/group", GROUP),
            ("etc/nsswitch.conf", ""),
            ("etc/alpine-release", "3"),
            ("bin/adduser", adduser),
        ]
        .map(Entry::File),
    );
    more.extend(
        applets
            .lines()
            .filter(|name| !matches!(*name, "busybox" | "[" | "[[") && !APPLETS.contains(name))
            .map(Entry::Applet),
    );
    more.extend(["[", "[["].map(Entry::Applet));
    image(content, &layer(&more))
}

enum Entry<'a> {
    Directory(&'a str),
    File((&'a str, &'a str)),
    Applet(&'a str),
}

const APPLETS: [&str; 14] = [
    "sh", "sleep", "cat", "nc", "httpd", "head", "tail", "hostname", "env", "dd", "rm", "ln", "mkdir", "tar",
];

fn image(content: &ContentStore, layer: &[u8]) -> ImageRef {
    let blob = content.write_bytes(media_type::OCI_LAYER, layer).unwrap();
    let config = serde_json::json!({
        "os": "linux",
        "architecture": swarm_image::Platform::current().architecture,
        "config": {"Env": ["PATH=/bin"], "Cmd": ["sh", "-c", "echo no command"], "StopSignal": "SIGINT"},
        "rootfs": {"type": "layers", "diff_ids": [Digest::of(layer).to_string()]},
    });
    let config = content.write_bytes(media_type::OCI_CONFIG, config.to_string().as_bytes()).unwrap();
    let manifest = serde_json::json!({
        "schemaVersion": 2, "mediaType": media_type::OCI_MANIFEST, "config": config, "layers": [blob],
    });
    let manifest = content.write_bytes(media_type::OCI_MANIFEST, manifest.to_string().as_bytes()).unwrap();
    ImageRef {
        name: "docker.io/library/busybox:latest".to_owned(),
        digest: Some(manifest.digest.to_string()),
        source: PullSource::Cluster,
    }
}

fn layer(more: &[Entry<'_>]) -> Vec<u8> {
    let mut archive = tar::Builder::new(Vec::new());
    let mut add = |path: &str, kind: tar::EntryType, mode: u32, content: &[u8], link: &str| {
        let mut header = tar::Header::new_ustar();
        header.set_entry_type(kind);
        header.set_mode(mode);
        header.set_size(content.len() as u64);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(0);
        if !link.is_empty() {
            header.set_link_name(link).unwrap();
        }
        header.set_cksum();
        archive.append_data(&mut header, Path::new(path), content).unwrap();
    };
    for directory in ["bin", "etc", "tmp", "proc", "sys", "dev"] {
        add(directory, tar::EntryType::Directory, 0o755, &[], "");
    }
    let busybox = ["/bin/busybox", "/usr/bin/busybox"].into_iter().find_map(|path| fs::read(path).ok());
    let busybox = busybox.expect("a static busybox is needed: apt install busybox-static");
    add("bin/busybox", tar::EntryType::Regular, 0o755, &busybox, "");
    for entry in APPLETS.map(Entry::Applet).iter().chain(more) {
        match entry {
            Entry::Applet(name) => {
                add(&format!("bin/{name}"), tar::EntryType::Symlink, 0o777, &[], "busybox")
            }
            Entry::Directory(path) => add(path, tar::EntryType::Directory, 0o755, &[], ""),
            Entry::File((path, text)) => add(path, tar::EntryType::Regular, 0o755, text.as_bytes(), ""),
        }
    }
    archive.into_inner().unwrap()
}
