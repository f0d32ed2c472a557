//! The arguments of `run`.

use std::time::Duration;

use clap::Args;

use crate::cli::detach_keys::DetachKeys;
use crate::cli::flags::CreateFlags;
use crate::cli::parse;

#[derive(Debug, Args)]
pub struct RunArgs {
    /// Accepted for Docker compatibility; the container is always removed
    #[arg(long, hide = true)]
    pub rm: bool,
    /// Attach stdin; with -t, also forward keys and the window size
    #[arg(short, long)]
    pub interactive: bool,
    /// Keys that detach from the container and leave it running
    #[arg(long, value_name = "KEYS", default_value = "ctrl-p,ctrl-q")]
    pub detach_keys: DetachKeys,
    #[command(flatten)]
    pub flags: CreateFlags,
    /// Time limit for the container to start
    #[arg(long, value_parser = parse::duration, value_name = "DURATION", default_value = "2m")]
    pub timeout: Duration,
}
