//! `swarmctl`: the operator's command line. Talks to a manager over gRPC; holds no state but contexts.
//!
//! Data goes to stdout, progress and errors to stderr. Exit codes are in [`failure::Code`].
#![forbid(unsafe_code)]

#[macro_use]
mod stdio;

mod certificate_renewal;
mod cli;
mod client;
mod commands;
mod context;
mod docker_login;
mod failure;
mod flags;
mod interrupt;
mod output;
mod parse;
mod progress;
mod prompt;
mod whole_file;

use std::process::ExitCode;

use clap::Parser;
use clap::error::{ContextKind, ContextValue};

fn main() -> ExitCode {
    let cli = match cli::Cli::try_parse() {
        Ok(cli) => cli,
        Err(error) => return usage(&error),
    };
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return report(&failure::Failure::failed(format!("cannot start: {error}"))),
    };
    let done = runtime.block_on(commands::run(cli));
    // Nobody waits for a thread that reads what may never come.
    runtime.shutdown_background();
    match done {
        Ok(code) => code,
        Err(failure) => report(&failure),
    }
}

/// What somebody looks for who types a command of Docker's that is another one here.
fn of_docker(command: &str) -> Option<&'static str> {
    Some(match command {
        "ps" => "swarmctl stack ps, swarmctl service ps SERVICE or swarmctl node ps NODE",
        "logs" => "swarmctl stack logs, or swarmctl service logs SERVICE",
        "build" => "swarmctl image build -t NAME .",
        "images" | "load" | "pull" | "rmi" => "swarmctl image ls, load, pull or rm",
        "inspect" => "swarmctl service, node or task inspect NAME",
        "info" | "swarm" => "swarmctl cluster --help",
        "create" | "start" | "stop" | "restart" | "rm" | "kill" | "scale" | "update" => {
            "swarmctl service --help"
        }
        "compose" => "swarmctl up, swarmctl down, and swarmctl stack --help for the rest",
        "deploy" => "swarmctl stack deploy -c compose.yaml NAME",
        _ => return None,
    })
}

/// What is different about an argument of Docker's, and what to type instead.
fn argument_of_docker(argument: &str) -> Option<(&'static str, &'static str)> {
    Some(match argument {
        "--with-registry-auth" => (
            "is not needed: nodes pull as the cluster is logged in",
            "swarmctl registry login REGISTRY, once; then the same command without it",
        ),
        "--log-driver" | "--log-opt" => (
            "is not there: each node keeps the newest 30 MiB that a task wrote",
            "the same command without it; swarmctl service logs -f SERVICE reads them from all nodes",
        ),
        "--watch" => (
            "is for single services: it builds and deploys at every save",
            "swarmctl image build --deploy SERVICE --watch DIRECTORY",
        ),
        "--abort-on-container-exit" | "--exit-code-from" => (
            "is not there: what runs on a cluster does not end with a command",
            "swarmctl run IMAGE COMMAND, which passes its exit code on",
        ),
        "--no-deps" => {
            ("is not there: services that did not change are left alone", "the same command without it")
        }
        "--rmi" => ("is not there: images are the cluster's", "swarmctl image prune"),
        _ => return None,
    })
}

fn report(failure: &failure::Failure) -> ExitCode {
    if !failure.is_broken_pipe() {
        eprintln!("{failure}");
    }
    failure.code.into()
}

fn usage(error: &clap::Error) -> ExitCode {
    // What clap proposes would make it the name of an image or service.
    if let Some(ContextValue::String(typed)) = error.get(ContextKind::InvalidArg)
        && let Some((why, next)) = argument_of_docker(typed)
    {
        return report(&failure::Failure::usage(format!("{typed} {why}")).next(next));
    }
    let _ = error.print();
    if let Some(ContextValue::String(typed)) = error.get(ContextKind::InvalidSubcommand)
        && let Some(ours) = of_docker(typed)
    {
        eprintln!("\n  next: {ours}");
    }
    if error.use_stderr() { failure::Code::Usage.into() } else { ExitCode::SUCCESS }
}
