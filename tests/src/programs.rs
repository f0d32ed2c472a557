//! Finds the programs that tests and benchmarks need, so that `swarm-bench` can report the missing ones before it starts.

use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, ensure};

use crate::e2e::find_binary;
use crate::host_programs::postgres_directory;

const TOOLS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../target/tools");

pub const SWARMD: Program = Program { name: "swarmd", source: Source::Workspace };
pub const SWARMCTL: Program = Program { name: "swarmctl", source: Source::Workspace };
pub const DEMO: Program = Program { name: "swarm-demo", source: Source::Workspace };
pub const POSTGRES: Program = Program { name: "initdb", source: Source::Postgres };
pub const COMPOSE: Program = Program::tool("docker-compose", "compose", "DOCKER_COMPOSE");
pub const RCLONE: Program = Program::tool("rclone", "rclone", "RCLONE");
pub const TRAEFIK: Program = Program::tool("traefik", "traefik", "TRAEFIK");
pub const BUSYBOX: Program = Program::debian("/bin/busybox", "busybox-static");
pub const CADDY: Program = Program::debian("caddy", "caddy");
pub const CURL: Program = Program::debian("curl", "curl");
pub const HAPROXY: Program = Program::debian("haproxy", "haproxy");
pub const IP: Program = Program::debian("ip", "iproute2");
pub const IPTABLES: Program = Program::debian("iptables-legacy", "iptables");
pub const NGINX: Program = Program::debian("nginx", "nginx-light");
pub const WRK: Program = Program::debian("wrk", "wrk");
pub const DOCKER: [Program; 4] =
    [Program::debian("docker", "docker.io"), Program::debian("dockerd", "docker.io"), IP, IPTABLES];

#[derive(Debug, Clone, Copy)]
pub struct Program {
    /// A file name or an absolute path.
    pub name: &'static str,
    source: Source,
}

#[derive(Debug, Clone, Copy)]
enum Source {
    Workspace,
    Debian {
        package: &'static str,
    },
    /// Debian keeps these programs outside the `PATH`.
    Postgres,
    /// `tools/setup` installs the program into `target/tools`, unless the variable names another one.
    Tool {
        directory: &'static str,
        variable: &'static str,
    },
}

impl Program {
    pub const fn debian(name: &'static str, package: &'static str) -> Self {
        Self { name, source: Source::Debian { package } }
    }

    const fn tool(name: &'static str, directory: &'static str, variable: &'static str) -> Self {
        Self { name, source: Source::Tool { directory, variable } }
    }

    /// The error explains how to install the program.
    pub fn path(self) -> anyhow::Result<PathBuf> {
        let Self { name, source } = self;
        let (found, fix) = match source {
            Source::Workspace => {
                (find_binary(name), "build it as in docs/internals/benchmarks.md".to_owned())
            }
            Source::Debian { package } => (search_path(name), format!("run apt-get install {package}")),
            Source::Postgres => return Ok(postgres_directory()?.join(name)),
            Source::Tool { directory, variable } => {
                let installed =
                    || search_path(format!("{TOOLS}/{directory}/bin/{name}")).or_else(|| search_path(name));
                let fix = format!("run tools/test, or set {variable} to the program's absolute path");
                (env::var_os(variable).map_or_else(installed, search_path), fix)
            }
        };
        found.with_context(|| format!("{name} not found; {fix}"))
    }

    pub fn command(self) -> Command {
        Command::new(self.path().expect("the benchmark's programs were checked"))
    }
}

/// Fails with a line for each missing program.
pub fn require(programs: &[Program]) -> anyhow::Result<()> {
    let mut missing: Vec<_> = programs.iter().filter_map(|it| Some(it.path().err()?.to_string())).collect();
    missing.sort();
    missing.dedup();
    ensure!(missing.is_empty(), "cannot start the benchmark:\n  {}", missing.join("\n  "));
    Ok(())
}

fn search_path(name: impl AsRef<Path>) -> Option<PathBuf> {
    env::split_paths(&env::var_os("PATH")?).map(|directory| directory.join(&name)).find(|it| it.is_file())
}
