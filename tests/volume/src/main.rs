//! `volume-trial`: runs one side of a volume copy over TCP. It is only for tests, because it has no authentication.

use std::io::{self, BufRead, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::PathBuf;

use anyhow::Context;
use clap::Parser;
use swarm_volume::{Destination, NextCopyStep, Options, Sender, next_step, receive};

#[derive(Debug, Parser)]
enum Side {
    /// Copies a directory in rounds; then says `stop` and waits for a line before the last one
    Send { volume: PathBuf, to: SocketAddr },
    /// Says where it listens and takes one copy
    Receive { directory: PathBuf, name: String },
}

fn main() -> anyhow::Result<()> {
    match Side::parse() {
        Side::Send { volume, to } => {
            let stream = TcpStream::connect(to)?;
            let mut sender = Sender::start(volume, stream, &Options::default())?;
            let mut rounds = Vec::new();
            while next_step(&rounds) == NextCopyStep::CopyAgain {
                rounds.push(sender.run_round()?.duration);
            }
            print_line("stop")?;
            io::stdin().lock().lines().next().context("nobody answers")??;
            sender.run_last_round()?;
            sender.commit()?;
            print_line("done")
        }
        Side::Receive { directory, name } => {
            let listener = TcpListener::bind(("127.0.0.1", 0))?;
            print_line(&listener.local_addr()?.to_string())?;
            let to = Destination {
                directory: &directory,
                name: &name,
                id: "trial",
                keep_free_bytes: 0,
                free_up_space: None,
            };
            Ok(receive(listener.accept()?.0, to)?)
        }
    }
}

fn print_line(line: &str) -> anyhow::Result<()> {
    println!("{line}");
    Ok(io::stdout().flush()?)
}
