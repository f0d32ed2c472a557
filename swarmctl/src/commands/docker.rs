//! `docker`: serves the Docker Engine API on a local socket, with the operator's identity.

use std::ffi::OsString;
use std::os::unix::fs::FileTypeExt;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{ExitCode, Stdio};
use std::time::Duration;

use swarm_docker::{Cluster, Server};
use tokio::net::UnixListener;
use tokio::process::Command;

use super::run::TerminationSignals;
use crate::cli::DockerArgs;
use crate::connection::client::Client;
use crate::connection::context::SelectedCluster;
use crate::connection::token_login::SECRET_ENV_VARS;
use crate::failure::{Failure, Result};

const CONTEXT_COMMAND_TIMEOUT: Duration = Duration::from_secs(30);
/// Marks the Docker contexts that this command may replace.
const CONTEXT_DESCRIPTION: &str = "Served by swarmctl docker";

pub async fn run(client: &Client, place: &SelectedCluster, args: DockerArgs) -> Result<ExitCode> {
    let directory = tempfile::Builder::new().prefix("swarmctl-").tempdir()?;
    let socket = std::path::absolute(args.socket.unwrap_or_else(|| directory.path().join("docker.sock")))?;
    let (listener, stop_signals) = (bind(&socket)?, TerminationSignals::install()?);
    let (server, cluster) = (Server::default(), Cluster::new(client.channel(), place.role));
    tokio::spawn(server.listen(listener, rustix::process::geteuid().as_raw(), cluster));
    let host = format!("unix://{}", socket.display());
    let outcome = match args.arguments.as_slice() {
        [] => serve_context(&host, &place.name, !args.no_use, stop_signals).await.map(|()| ExitCode::SUCCESS),
        arguments => run_docker(&host, arguments, stop_signals).await,
    };
    let _ = std::fs::remove_file(socket);
    outcome
}

/// Binds the socket. Replaces a stale socket, but no other kind of file.
fn bind(path: &Path) -> Result<UnixListener> {
    let is_socket = path.symlink_metadata().is_ok_and(|found| found.file_type().is_socket());
    let is_refused = |error: std::io::Error| error.kind() == std::io::ErrorKind::ConnectionRefused;
    if is_socket && std::os::unix::net::UnixStream::connect(path).is_err_and(is_refused) {
        std::fs::remove_file(path)?;
    }
    UnixListener::bind(path).map_err(|error| {
        Failure::failed(format!("cannot listen on {}", path.display())).cause(error.to_string())
    })
}

async fn run_docker(host: &str, arguments: &[OsString], mut signals: TerminationSignals) -> Result<ExitCode> {
    use rustix::process::{Pid, Signal, kill_process};
    let mut docker = docker_command()
        .env("DOCKER_HOST", host)
        // The API serves only the classic builder.
        .env("DOCKER_BUILDKIT", std::env::var_os("DOCKER_BUILDKIT").unwrap_or_else(|| "0".into()))
        .args(arguments)
        .spawn()
        .map_err(|error| spawn_failure(&error))?;
    let pid = docker.id().and_then(|id| Pid::from_raw(id.try_into().ok()?));
    loop {
        tokio::select! {
            status = docker.wait() => {
                let status = status?;
                return Ok(super::exec::exit_code(status.code().unwrap_or(128 + status.signal().unwrap_or(0))));
            }
            // Do not stop docker on Ctrl-C: the terminal signals docker too, which needs this API to forward the
            // signal.
            code = signals.wait() => if let Some(pid) = pid.filter(|_| i32::from(code) != crate::display::interrupt::EXIT_INTERRUPTED) {
                let _ = kill_process(pid, Signal::TERM);
            },
        }
    }
}

/// Creates a Docker context for the API, waits for a stop signal, and then removes the context.
async fn serve_context(
    host: &str,
    cluster: &str,
    make_current: bool,
    mut stop_signals: TerminationSignals,
) -> Result<()> {
    let name = format!("swarmctl-{}", cluster.replace(|c: char| !c.is_ascii_alphanumeric(), "-"));
    let previous = create_context(&name, host, make_current).await;
    match &previous {
        Ok(_) if make_current => println!("The current Docker context is now {name}."),
        Ok(_) => println!("Created the Docker context {name}. Select it with: docker --context {name}"),
        Err(failure) => eprintln!(
            "warning: cannot set the Docker context, so use DOCKER_HOST instead: {}",
            failure.to_one_line()
        ),
    }
    println!("Serving the Docker API at DOCKER_HOST={host}\nPress Ctrl-C to stop.");
    stop_signals.wait().await;
    let Ok(previous) = previous else { return Ok(()) };
    if current_context().await? == name {
        run_docker_context(&["use", &previous]).await?;
    }
    run_docker_context(&["rm", "--force", &name]).await.map(drop)
}

/// Creates or updates the Docker context `name`, and returns the name of the context that was current before.
async fn create_context(name: &str, host: &str, make_current: bool) -> Result<String> {
    let previous = current_context().await?;
    let existing = run_docker_context(&["inspect", "--format", "{{.Metadata.Description}}", name]).await;
    let is_ours = existing.is_ok_and(|description| description == CONTEXT_DESCRIPTION);
    let verb = if is_ours { "update" } else { "create" };
    run_docker_context(&[
        verb,
        "--description",
        CONTEXT_DESCRIPTION,
        "--docker",
        &format!("host={host}"),
        name,
    ])
    .await?;
    if make_current {
        run_docker_context(&["use", name]).await?;
    }
    Ok(previous)
}

async fn current_context() -> Result<String> {
    run_docker_context(&["inspect", "--format", "{{.Name}}"]).await
}

async fn run_docker_context(arguments: &[&str]) -> Result<String> {
    let failed = || Failure::failed(format!("`docker context {}` failed", arguments[0]));
    let running =
        docker_command().arg("context").args(arguments).stdin(Stdio::null()).kill_on_drop(true).output();
    let output = tokio::time::timeout(CONTEXT_COMMAND_TIMEOUT, running)
        .await
        .map_err(|_| failed().cause("the docker command timed out"))?;
    let output = output.map_err(|error| spawn_failure(&error))?;
    if !output.status.success() {
        return Err(failed().cause(String::from_utf8_lossy(&output.stderr).trim()));
    }
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

fn docker_command() -> Command {
    let mut command = Command::new("docker");
    let connection = ["DOCKER_HOST", "DOCKER_CONTEXT", "DOCKER_TLS", "DOCKER_TLS_VERIFY"];
    for variable in connection.iter().chain(SECRET_ENV_VARS) {
        command.env_remove(variable);
    }
    command
}

fn spawn_failure(error: &std::io::Error) -> Failure {
    Failure::failed("cannot run docker").cause(error.to_string()).hint("install the Docker CLI")
}
