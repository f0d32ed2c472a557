//! The arguments of `compose watch`.

use clap::Args;

#[derive(Debug, Args)]
pub struct ComposeWatchArgs {
    /// Services to watch [default: all services with a develop.watch key]
    pub services: Vec<String>,
    /// Do not build and deploy the services before watching
    #[arg(long)]
    pub no_up: bool,
    /// Do not show the progress of builds and deployments
    #[arg(long)]
    pub quiet: bool,
    /// Accepted for Compose compatibility; the managers delete an image when no name or revision refers to it
    #[arg(long = "prune", hide = true, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    _prune: Option<bool>,
}
