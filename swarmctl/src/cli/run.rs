//! `run`.

use std::time::Duration;

use clap::Args;

use crate::detach_keys::DetachKeys;
use crate::flags::CreateFlags;
use crate::parse;

#[derive(Debug, Args)]
pub struct RunArgs {
    /// Docker's habit; it is always removed
    #[arg(long, hide = true)]
    pub rm: bool,
    /// Pass standard input on; with -t, keys and the window's size
    #[arg(short, long)]
    pub interactive: bool,
    /// Keys that leave the container running
    #[arg(long, value_name = "KEYS", default_value = "ctrl-p,ctrl-q")]
    pub detach_keys: DetachKeys,
    #[command(flatten)]
    pub flags: CreateFlags,
    /// Give up if it does not start in this time
    #[arg(long, value_parser = parse::duration, value_name = "DURATION", default_value = "2m")]
    pub timeout: Duration,
}
