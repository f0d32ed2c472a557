//! `swarmd`, the node daemon. It waits for `cluster init` or `cluster join` on its local socket, and then runs the
//! node's agent and, on managers, the manager.
//!
//! The same binary also runs as:
//! - `swarmd shim`: the parent process of a container.
//! - `swarmd backup-worker`: the process that stores backups.
//! - `swarmd wireguard`: WireGuard for kernels that lack it.
//! - `swarmd ingress` and `swarmd dns-server`: the HTTP proxy and the DNS server.
//! - `swarmd dev`: a temporary cluster.
//! - `swarm-runtime`: an OCI runtime for other programs.
#![forbid(unsafe_code)]

mod cli;
mod clock;
mod config;
mod daemon;
mod dev;
mod docker_api;
mod local_socket;
mod node;
mod oci_runtime_cli;
mod run_container;
mod systemd;

#[cfg(test)]
mod interface_tests;

use std::io::IsTerminal;
use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use swarm_backup::worker;
use swarm_runtime::allocator::Allocator;
use tracing_subscriber::EnvFilter;

use cli::{Cli, Command};

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

/// How long the process waits at exit for threads that are still busy.
const RUNTIME_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);
const MEMORY_RELEASE_INTERVAL: Duration = Duration::from_secs(10);

fn main() -> ExitCode {
    // This check comes before any thread starts, because the shim must stay single-threaded and small.
    if std::env::args_os().nth(1).is_some_and(|first| first == "shim") {
        swarm_runtime::shim::main(std::env::args_os().skip(2));
    }
    if std::env::args_os().nth(1).is_some_and(|first| first == worker::SUBCOMMAND) {
        return worker::main();
    }
    if std::env::args_os().nth(1).is_some_and(|first| first == swarm_wireguard::SUBCOMMAND) {
        return swarm_wireguard::main();
    }
    if std::env::args_os().nth(1).is_some_and(|first| first == swarm_proxy::SUBCOMMAND) {
        return swarm_proxy::main(|| ALLOCATOR.use_mimalloc());
    }
    if std::env::args_os().nth(1).is_some_and(|first| first == swarm_agent::mount_probe::SUBCOMMAND) {
        return swarm_agent::mount_probe::main();
    }
    if std::env::args_os().nth(1).is_some_and(|first| first == swarm_agent::dns_server::SUBCOMMAND) {
        return swarm_agent::dns_server::main();
    }
    if let Some(arguments) = oci_runtime_cli::runtime_arguments() {
        return oci_runtime_cli::run(arguments);
    }
    ALLOCATOR.use_mimalloc();
    let cli = Cli::parse();
    if let Some(Command::Run(args)) = cli.command {
        return exit_code(run_container::run(*args));
    }
    log_to_stderr(cli.log_json);
    let outcome = build_runtime().and_then(|runtime| {
        runtime.spawn(keep_releasing_memory());
        let outcome = match cli.command {
            None => runtime.block_on(daemon::run(cli.node)),
            Some(Command::Dev(args)) => runtime.block_on(dev::run(args)),
            Some(Command::Run(_)) => unreachable!("it has ended before"),
        };
        // A thread that is blocked on a hung file system must not prevent the exit.
        runtime.shutdown_timeout(RUNTIME_SHUTDOWN_TIMEOUT);
        outcome
    });
    exit_code(outcome.map(|()| 0))
}

async fn keep_releasing_memory() {
    loop {
        tokio::time::sleep(MEMORY_RELEASE_INTERVAL).await;
        // The panic hook has already reported any panic.
        let _ = tokio::task::spawn_blocking(Allocator::release_free_memory).await;
    }
}

fn exit_code(outcome: anyhow::Result<i32>) -> ExitCode {
    match outcome {
        Ok(code) => ExitCode::from(u8::try_from(code).unwrap_or(u8::MAX)),
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn build_runtime() -> anyhow::Result<tokio::runtime::Runtime> {
    // Container starts and blob operations block a thread each. The agent's limits keep them far below this maximum.
    Ok(tokio::runtime::Builder::new_multi_thread().enable_all().max_blocking_threads(128).build()?)
}

fn log_to_stderr(json: bool) {
    let filter =
        EnvFilter::try_from_env("SWARM_LOG").unwrap_or_else(|_| EnvFilter::new("info,h2=warn,sled=warn"));
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(std::io::stderr)
        .with_ansi(std::io::stderr().is_terminal());
    if json { builder.json().init() } else { builder.with_target(false).init() }
}
