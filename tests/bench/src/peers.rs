//! Runs other proxies in the network namespace of this project's proxy.
//!
//! Their configurations are in `peers/`.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};

use anyhow::Context;
use rustix::process::Signal;
use swarm_test_support::BoundedChild;
use swarm_tests::e2e::signal;
use swarm_tests::programs::{CADDY, HAPROXY, NGINX, Program, TRAEFIK};

use crate::process::command_in_namespace;

pub struct Peer {
    /// The peer's listen port. The network namespace is private, so a fixed port cannot conflict.
    pub port: u16,
    pub program: Program,
    arguments: &'static str,
    config_name: &'static str,
    config: &'static str,
}

/// A running peer proxy. Dropping this value stops the process.
pub struct RunningPeer {
    child: Child,
    log: PathBuf,
}

/// Each peer uses all cores, keeps backend connections open and writes an access log.
pub fn for_throughput() -> [Peer; 3] {
    [
        Peer {
            port: 8441,
            program: NGINX,
            arguments: "-p . -e stderr -c nginx.conf",
            config_name: "nginx.conf",
            config: include_str!("peers/nginx.conf"),
        },
        Peer {
            port: 8442,
            program: CADDY,
            arguments: "run --config Caddyfile",
            config_name: "Caddyfile",
            config: include_str!("peers/Caddyfile"),
        },
        Peer {
            port: 8443,
            program: TRAEFIK,
            arguments: "--configFile=traefik.yml",
            config_name: "traefik.yml",
            config: include_str!("peers/traefik.yml"),
        },
    ]
}

/// Each peer serves its default configuration on `127.0.0.1`, and its tuned one on `127.0.0.2`.
pub fn for_outliers(first_port: u16) -> [Peer; 2] {
    let [nginx, ..] = for_throughput();
    let haproxy = Peer {
        port: first_port + 1,
        program: HAPROXY,
        arguments: "-db -f haproxy.cfg",
        config_name: "haproxy.cfg",
        config: include_str!("peers/haproxy.cfg"),
    };
    [haproxy, Peer { port: first_port, config: include_str!("peers/nginx-outliers.conf"), ..nginx }]
}

impl Peer {
    /// Starts the peer in a new directory under `parent`. `values` replace the placeholders of its configuration.
    pub fn start(
        &self,
        proxy_pid: i32,
        parent: &Path,
        values: &[(&str, String)],
    ) -> anyhow::Result<RunningPeer> {
        let directory = parent.join(format!("{}-{}", self.program.name, self.port));
        fs::create_dir_all(&directory)?;
        let config = self.config.replace("@PORT@", &self.port.to_string());
        let config =
            values.iter().fold(config, |config, (placeholder, value)| config.replace(placeholder, value));
        fs::write(directory.join(self.config_name), config)?;
        let log = directory.join("output.log");
        let file = File::create(&log)?;
        let child = command_in_namespace(proxy_pid, &self.program.path()?)
            .args(self.arguments.split(' '))
            .current_dir(&directory)
            // An inherited HTTP_PROXY or GOMAXPROCS would change the measurement.
            .env_clear()
            .env("PATH", std::env::var_os("PATH").unwrap_or_default())
            .env("HOME", &directory)
            .stdin(Stdio::null())
            .stdout(file.try_clone()?)
            .stderr(file)
            .spawn()
            .with_context(|| format!("cannot start {} with nsenter", self.program.name))?;
        Ok(RunningPeer { child, log })
    }
}

impl RunningPeer {
    /// The peer's stdout and stderr.
    pub fn output(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }
}

impl Drop for RunningPeer {
    /// Sends SIGTERM, because SIGKILL would leave nginx's workers running.
    fn drop(&mut self) {
        signal(&self.child, Signal::TERM);
        let _ = self.child.wait_bounded();
    }
}
