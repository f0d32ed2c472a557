//! Test support: a private runtime, busybox containers, and checks for anything left behind.

use std::fs;
use std::os::fd::AsFd;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use swarm_runtime::logs::{ReadOptions, Stream};
use swarm_runtime::{Container, ContainerSpec, Exit, Mount, Outcome, Runtime, RuntimeConfig, StartError};
use swarm_test_support::Deadline;
use tempfile::TempDir;

pub static WAIT_TIMEOUT: LazyLock<Duration> = LazyLock::new(|| {
    // An emulated processor takes minutes for the tests that print many lines.
    Duration::from_mins(if std::env::var_os("SWARM_TEST_EMULATED").is_some() { 10 } else { 1 })
});

static NEXT_HOST_ID: AtomicU32 = AtomicU32::new(0);

/// A runtime in a temporary directory, with a busybox image layer.
pub struct Host {
    pub home: TempDir,
    pub runtime: Runtime,
    pub cgroup_parent: String,
}

#[derive(Debug)]
pub struct RunResult {
    pub exit: Exit,
    pub stdout: String,
    pub stderr: String,
}

impl Host {
    pub fn new() -> Self {
        Self::new_in(&std::env::temp_dir())
    }

    pub fn new_in(parent: &Path) -> Self {
        assert!(rustix::process::geteuid().is_root(), "these tests start real containers: run them as root");
        let home = tempfile::tempdir_in(parent).unwrap();
        make_layer(&home.path().join("layer"));
        let number = NEXT_HOST_ID.fetch_add(1, Ordering::Relaxed);
        let cgroup_parent = format!("swarm-it-{}-{number}", std::process::id());
        let runtime = Runtime::open(config(home.path(), &cgroup_parent)).unwrap();
        Self { home, runtime, cgroup_parent }
    }

    pub fn layer(&self) -> PathBuf {
        self.home.path().join("layer")
    }

    pub fn config(&self) -> RuntimeConfig {
        config(self.home.path(), &self.cgroup_parent)
    }

    /// Returns a spec that runs a script in the busybox image.
    pub fn shell(&self, id: &str, script: &str) -> ContainerSpec {
        let mut spec = ContainerSpec::new(id, ["sh", "-c", script]);
        spec.layers = vec![self.layer()];
        spec
    }

    pub fn start(&self, spec: ContainerSpec) -> Container {
        self.runtime.start(spec).unwrap()
    }

    /// Starts a container, and waits until it has printed a line that contains `text`.
    pub fn start_until(&self, spec: ContainerSpec, text: &str) -> Container {
        let container = self.start(spec);
        self.wait_for_line(container.id(), text);
        container
    }

    /// Runs a container until it exits, and removes it.
    pub fn run(&self, spec: ContainerSpec) -> RunResult {
        let container = self.start(spec);
        let run = self.finish(&container);
        self.runtime.remove(container.id()).unwrap();
        run
    }

    /// Runs a script that must succeed, and returns its stdout.
    pub fn output(&self, script: &str) -> String {
        let run = self.run(self.shell("output", script));
        assert_eq!(run.exit.code, 0, "{run:?}");
        run.stdout
    }

    pub fn finish(&self, container: &Container) -> RunResult {
        let Outcome::Exited(exit) = wait(container) else {
            panic!("{} is lost", container.id());
        };
        let read = |stream| self.read_log(container.id(), stream);
        RunResult { exit, stdout: read(Stream::Stdout), stderr: read(Stream::Stderr) }
    }

    pub fn read_log(&self, id: &str, stream: Stream) -> String {
        let mut reader = self.runtime.log_reader(id, ReadOptions::default());
        let mut text = String::new();
        loop {
            let batch = reader.read_batch().unwrap();
            if batch.is_empty() {
                return text;
            }
            for entry in batch.into_iter().filter(|entry| entry.stream == stream) {
                text.push_str(&String::from_utf8_lossy(&entry.bytes));
                if !entry.partial {
                    text.push('\n');
                }
            }
        }
    }

    pub fn wait_for_line(&self, id: &str, text: &str) {
        let mut reader = self.runtime.log_reader(id, ReadOptions::default());
        let deadline = Deadline::after(*WAIT_TIMEOUT);
        loop {
            for entry in reader.read_batch().unwrap() {
                if String::from_utf8_lossy(&entry.bytes).contains(text) {
                    return;
                }
            }
            deadline.check(&format!("{id} to print {text:?}"));
            std::thread::sleep(Duration::from_millis(2));
        }
    }

    /// Starts a container that must fail and leave nothing behind, and returns the error text.
    pub fn start_error(&self, spec: ContainerSpec) -> String {
        let id = spec.id.clone();
        let error = match self.runtime.start(spec) {
            Ok(container) => panic!("{id} started: {:?}", self.finish(&container)),
            Err(error) => error,
        };
        assert!(!self.home.path().join("run").join(&id).exists(), "{id} left its directory");
        assert!(!matches!(error, StartError::ShimDied { .. }), "{error}");
        error.to_string()
    }

    pub fn hierarchies(&self) -> impl Iterator<Item = PathBuf> {
        let root = PathBuf::from("/sys/fs/cgroup");
        let mounts = fs::read_dir(&root).unwrap().map(|entry| entry.unwrap().path());
        let all = std::iter::once(root).chain(mounts.filter(|path| path.is_dir()));
        let names = [self.cgroup_parent.clone(), format!("{}-shims", self.cgroup_parent)];
        all.flat_map(move |mount| names.clone().map(|name| mount.join(name)))
    }

    pub fn cgroups(&self) -> Vec<PathBuf> {
        let mut found = Vec::new();
        for parent in self.hierarchies() {
            let Ok(entries) = fs::read_dir(parent) else { continue };
            found.extend(entries.map(|e| e.unwrap().path()).filter(|path| path.is_dir()));
        }
        found
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        let found = self.runtime.adopt().unwrap();
        for container in &found {
            self.runtime.remove(&container.id).unwrap();
        }
        if std::thread::panicking() {
            if let Some(holder) = self.runtime.fd_holder(swarm_runtime::HeldResource::Firewall) {
                let _ = holder.kill();
            }
            self.runtime.remove_cgroup_parent();
            return;
        }
        let ids: Vec<_> = found.iter().map(|container| &container.id).collect();
        assert!(ids.is_empty(), "the test left {ids:?}");
        assert!(self.cgroups().is_empty(), "cgroups left: {:?}", self.cgroups());
        let home = self.home.path().to_str().unwrap();
        let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap();
        assert!(!mounts.contains(home), "mounts left below {home}");
        assert_eq!(shims_under(home), Vec::<i32>::new(), "processes left");
        self.runtime.remove_cgroup_parent();
        let parents = self.hierarchies().filter(|path| path.exists()).collect::<Vec<_>>();
        assert!(parents.is_empty(), "{parents:?} left");
    }
}

fn config(home: &Path, cgroup_parent: &str) -> RuntimeConfig {
    let mut config = RuntimeConfig::new(home.join("run"), cgroup_parent.to_owned());
    config.shim_executable = PathBuf::from(env!("CARGO_BIN_EXE_swarm-shim"));
    config
}

pub fn wait(container: &Container) -> Outcome {
    let shim = container.shim_pidfd();
    let timeout = Timespec::try_from(*WAIT_TIMEOUT).unwrap();
    let ended = poll(&mut [PollFd::new(&shim.as_fd(), PollFlags::IN)], Some(&timeout)).unwrap();
    assert_eq!(ended, 1, "{} does not end", container.id());
    container.exit_status().unwrap().unwrap()
}

/// Returns the processes that have `home` in their arguments, i.e. the shims.
pub fn shims_under(home: &str) -> Vec<i32> {
    let processes = fs::read_dir("/proc")
        .unwrap()
        .filter_map(|entry| entry.unwrap().file_name().to_str().and_then(|name| name.parse::<i32>().ok()));
    let is_in_home = |pid: &i32| {
        let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        String::from_utf8_lossy(&line).contains(home)
    };
    processes.filter(is_in_home).collect()
}

/// Forks a process that shares nothing with the test's threads and runs `body`.
pub fn fork_child(body: impl FnOnce()) -> i32 {
    // SAFETY: the child uses only its own data and the allocator, which the C library keeps usable across a fork.
    match unsafe { nix::unistd::fork() }.unwrap() {
        nix::unistd::ForkResult::Parent { child } => child.as_raw(),
        nix::unistd::ForkResult::Child => {
            body();
            std::process::exit(0)
        }
    }
}

pub fn parent_pid(pid: i32) -> i32 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("PPid:")).unwrap();
    line.trim().parse().unwrap()
}

/// Creates a minimal image layer with users and the busybox commands that the tests use.
pub fn make_layer(layer: &Path) {
    for directory in ["bin", "etc", "tmp", "root"] {
        fs::create_dir_all(layer.join(directory)).unwrap();
    }
    let busybox = layer.join("bin/busybox");
    fs::copy("/bin/busybox", &busybox)
        .unwrap_or_else(|error| panic!("/bin/busybox is needed: apt-get install busybox-static ({error})"));
    let applets = [
        "sh", "cat", "ls", "id", "env", "sleep", "head", "seq", "mknod", "mount", "unshare", "dd",
        "hostname", "pwd", "touch", "grep", "tail", "wc", "true", "readlink", "kill", "ps", "nc", "stat",
        "su", "mkdir", "ln", "rm", "tr", "yes", "tty", "stty", "sort", "sed", "mv", "chown",
    ];
    for applet in applets {
        symlink("busybox", layer.join("bin").join(applet)).unwrap();
    }
    let passwd = "root:x:0:0:root:/root:/bin/sh\nweb:x:33:44:Web:/var/www:/bin/false\n";
    fs::write(layer.join("etc/passwd"), passwd).unwrap();
    fs::write(layer.join("etc/group"), "root:x:0:\nadm:x:4:web\nwww:x:44:\n").unwrap();
}

/// A bind mount that is not filled from the image.
pub fn bind(source: impl Into<PathBuf>, target: &str, readonly: bool) -> Mount {
    Mount::Bind {
        source: source.into(),
        target: target.to_owned(),
        readonly,
        from_image: false,
        flags: Default::default(),
    }
}
