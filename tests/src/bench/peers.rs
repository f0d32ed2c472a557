//! Runs other proxies in the network namespace of this project's proxy.
//!
//! Their configurations are in `peers/`.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::Context;
use rustix::process::Signal;
use swarm_test_support::BoundedChild;

use crate::bench::process::{command_in_namespace, output};
use crate::e2e::signal;

const TRAEFIK: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../target/tools/traefik/bin/traefik");

pub struct Peer {
    pub name: &'static str,
    /// The peer's listen port. The network namespace is private, so a fixed port cannot conflict.
    pub port: u16,
    program: PathBuf,
    arguments: &'static str,
    version_argument: &'static str,
    install_hint: &'static str,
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
            name: "nginx",
            port: 8441,
            program: "nginx".into(),
            arguments: "-p . -e stderr -c nginx.conf",
            version_argument: "-v",
            install_hint: "apt-get install --no-install-recommends nginx-light",
            config_name: "nginx.conf",
            config: include_str!("peers/nginx.conf"),
        },
        Peer {
            name: "caddy",
            port: 8442,
            program: "caddy".into(),
            arguments: "run --config Caddyfile",
            version_argument: "version",
            install_hint: "apt-get install --no-install-recommends caddy",
            config_name: "Caddyfile",
            config: include_str!("peers/Caddyfile"),
        },
        Peer {
            name: "traefik",
            port: 8443,
            program: std::env::var_os("TRAEFIK").map_or_else(|| PathBuf::from(TRAEFIK), PathBuf::from),
            arguments: "--configFile=traefik.yml",
            version_argument: "version",
            install_hint: "run tools/test, or set TRAEFIK to the program's absolute path",
            config_name: "traefik.yml",
            config: include_str!("peers/traefik.yml"),
        },
    ]
}

/// Each peer serves its default configuration on `127.0.0.1`, and its tuned one on `127.0.0.2`.
pub fn for_outliers(first_port: u16) -> [Peer; 2] {
    let [nginx, ..] = for_throughput();
    let haproxy = Peer {
        name: "haproxy",
        port: first_port + 1,
        program: "haproxy".into(),
        arguments: "-db -f haproxy.cfg",
        version_argument: "-v",
        install_hint: "apt-get install --no-install-recommends haproxy",
        config_name: "haproxy.cfg",
        config: include_str!("peers/haproxy.cfg"),
    };
    [haproxy, Peer { port: first_port, config: include_str!("peers/nginx-outliers.conf"), ..nginx }]
}

impl Peer {
    pub fn check_installed(&self) -> anyhow::Result<()> {
        let version = output(Command::new(&self.program).arg(self.version_argument));
        version
            .map(drop)
            .with_context(|| format!("cannot run {}; to install it: {}", self.name, self.install_hint))
    }

    /// Starts the peer in a new directory under `parent`. `values` replace the placeholders of its configuration.
    pub fn start(
        &self,
        proxy_pid: i32,
        parent: &Path,
        values: &[(&str, String)],
    ) -> anyhow::Result<RunningPeer> {
        let directory = parent.join(format!("{}-{}", self.name, self.port));
        fs::create_dir_all(&directory)?;
        let config = self.config.replace("@PORT@", &self.port.to_string());
        let config =
            values.iter().fold(config, |config, (placeholder, value)| config.replace(placeholder, value));
        fs::write(directory.join(self.config_name), config)?;
        let log = directory.join("output.log");
        let file = File::create(&log)?;
        let child = command_in_namespace(proxy_pid, &self.program)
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
            .with_context(|| format!("cannot start {} with nsenter", self.name))?;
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
