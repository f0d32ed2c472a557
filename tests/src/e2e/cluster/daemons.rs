//! Starts the daemons of a test cluster, and finds their processes and logs.

use std::ffi::OsString;
use std::fs::{File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use swarm_network::DevNetwork;

use super::{Cluster, Node};
use crate::e2e::{Registry, eventually};

impl Node {
    fn daemon(&self) -> Command {
        let Some(boot_id) = &self.boot_id else { return Command::new(&self.swarmd) };
        let script = r#"mount --bind "$0" /proc/sys/kernel/random/boot_id && exec "$@""#;
        let mut command = Command::new("unshare");
        command
            .args(["--mount", "--propagation", "slave", "sh", "-c", script])
            .arg(boot_id)
            .arg(&self.swarmd);
        command
    }
}

impl Cluster {
    /// Adds a flag for every `swarmd` that starts from now on.
    pub fn add_daemon_flag(&mut self, flag: String) {
        self.options.daemon_flags.push(flag);
    }

    /// Starts or restarts a node's `swarmd`, and waits until the daemon listens.
    pub fn restart(&mut self, number: u16) {
        self.start_daemon(number);
        self.wait_listening(number);
    }

    /// Starts a node's `swarmd` without waiting for the daemon to listen.
    pub fn start_daemon(&mut self, number: u16) {
        self.network().link_up(number).expect("a link");
        let data = self.data(number);
        std::fs::create_dir_all(&data).expect("a directory");
        let log = File::options().create(true).append(true).open(self.log(number)).expect("a log file");
        let mut command = self.node(number).daemon();
        command
            .arg("--data-dir")
            .arg(&data)
            .arg("--socket")
            .arg(self.socket(number))
            .args(["--hostname", &format!("node-{number}")])
            .args(["--cgroup-parent", &self.cgroup_parent(number)])
            .args(
                self.options
                    .has_docker
                    .then(|| format!("--docker-engine={}", self.engine_socket(number).display())),
            )
            .args(&self.options.daemon_flags)
            .args(
                self.options
                    .manager_port
                    .filter(|_| number == 1)
                    .map(|port| format!("--listen=0.0.0.0:{port}")),
            )
            .env("PATH", self.path_with_systemctl(number, "echo running"))
            .stdin(Stdio::null())
            .stdout(log.try_clone().expect("a log file"))
            .stderr(log)
            .process_group(0);
        let child = self.network().spawn(number, &mut command).expect("swarmd starts");
        self.node(number).child = Some(child);
    }

    /// Atomically replaces the node's `swarmd` program, which takes effect when the daemon next starts.
    pub fn install(&mut self, number: u16, swarmd: &Path) {
        let (target, new) = (self.root.join(format!("{number}.swarmd")), self.root.join("new.swarmd"));
        std::fs::copy(swarmd, &new).expect("a copy of the program");
        std::fs::rename(&new, &target).expect("the program in its place");
        self.node(number).swarmd = target;
    }

    /// Returns a `PATH` with a fake `systemctl` that runs `script`. The daemon calls it to detect a host shutdown.
    pub(super) fn path_with_systemctl(&self, number: u16, script: &str) -> OsString {
        let directory = self.root.join(format!("{number}.bin"));
        std::fs::create_dir_all(&directory).expect("a directory");
        let program = directory.join("systemctl");
        std::fs::write(&program, format!("#!/bin/sh\n{script}\n")).expect("a program");
        std::fs::set_permissions(&program, Permissions::from_mode(0o755)).expect("it can be run");
        let mut path = directory.into_os_string();
        path.push(":");
        path.push(std::env::var_os("PATH").unwrap_or_default());
        path
    }

    pub fn wait_listening(&self, number: u16) {
        eventually(&format!("swarmd of node {number} listens"), || {
            let output = self.ctl_at(number, "version --format {{.Version}}");
            if output.code == 0 && !output.stdout.contains("not reached") { Ok(()) } else { Err(self.logs()) }
        });
    }

    /// Panics if the daemon is not running.
    pub fn daemon_pid(&self, number: u16) -> u32 {
        let child = self.nodes[usize::from(number) - 1].child.as_ref();
        child.expect("the daemon runs").id()
    }

    /// The PIDs of a node's daemon and of its containers' shims.
    pub fn processes(&self, number: u16) -> Vec<i32> {
        self.all_processes(number).into_iter().filter(|pid| !is_daemon_helper(*pid)).collect()
    }

    /// The PIDs of all processes in a node's network namespace, except the test registry.
    pub fn all_processes(&self, number: u16) -> Vec<i32> {
        let all = DevNetwork::list_processes(&self.name).expect("processes can be listed");
        let registry = self.registry.as_ref().map(Registry::pid);
        all.into_iter()
            .filter(|(node, pid)| *node == number && Some(*pid) != registry)
            .map(|(_, pid)| pid)
            .collect()
    }

    /// The PIDs of the helper processes on a node that have the given purpose in their title.
    pub fn helpers(&self, number: u16, purpose: &str) -> Vec<i32> {
        let title = format!("swarm-shim ({purpose})");
        let cmdline = |pid: &i32| std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        self.all_processes(number)
            .into_iter()
            .filter(|pid| cmdline(pid).starts_with(title.as_bytes()))
            .collect()
    }

    pub fn log(&self, number: u16) -> PathBuf {
        self.root.join(format!("{number}.log"))
    }

    /// Copies the complete logs to `directory`, so that they outlive the cluster.
    pub fn copy_logs(&self, directory: &Path) {
        std::fs::create_dir_all(directory).expect("a directory for logs");
        for number in 1..=self.options.nodes {
            std::fs::copy(self.log(number), directory.join(format!("{number}.log")))
                .expect("a copy of a log");
        }
    }

    /// The last lines of all logs, for the messages of failing tests.
    pub fn logs(&self) -> String {
        (1..=self.options.nodes).fold(String::new(), |text, number| {
            let log = std::fs::read_to_string(self.log(number)).unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            let tail = lines[lines.len().saturating_sub(15)..].join("\n");
            format!("{text}\n--- node {number}\n{tail}\n")
        })
    }
}

/// Helpers include the shim launcher and the holder of the firewall tables. A container's shim has a path in its title
/// instead. The launcher exits with its daemon, and has an empty title while exiting.
fn is_daemon_helper(pid: i32) -> bool {
    let title = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    title.is_empty() || title.starts_with(b"swarm-shim (")
}
