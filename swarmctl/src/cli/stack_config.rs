//! The arguments of `stack config` and `compose config`.

use std::path::PathBuf;

use clap::{Args, ValueEnum};
use swarm_compose::SkippedSteps;

use super::ProjectArgs;

pub(super) const EXAMPLE: &str = "Example:
  swarmctl stack config                                    # compose.yaml in this or a parent directory
  swarmctl stack config -f compose.yaml -f production.yaml --format json
  swarmctl stack config --quiet && echo fine";

#[derive(Debug, Args)]
pub struct ConfigArgs {
    #[command(flatten)]
    pub project: ProjectArgs,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    pub format: ModelFormat,
    /// Write to this file instead of stdout
    #[arg(short, long, value_name = "FILE")]
    pub output: Option<PathBuf>,
    #[command(flatten)]
    pub part: ConfigSectionArgs,
    #[command(flatten)]
    pub steps: ConfigStepArgs,
    /// Only these services and their dependencies
    pub services: Vec<String>,
}

#[derive(Debug, Clone, Copy, Default, ValueEnum)]
pub enum ModelFormat {
    #[default]
    Yaml,
    Json,
}

/// Names instead of everything.
#[derive(Debug, Args)]
#[group(multiple = false)]
pub struct ConfigSectionArgs {
    /// Print only the service names
    #[arg(id = "service-names", long = "services")]
    pub services: bool,
    /// Print only the volume names
    #[arg(long)]
    pub volumes: bool,
    /// Print only the network names
    #[arg(long)]
    pub networks: bool,
    /// Print only the model names
    #[arg(long)]
    pub models: bool,
    /// Print only the variables that the files use, with their defaults
    #[arg(long)]
    pub variables: bool,
    /// Print only a hash of the settings of these services, separated by commas; "*" selects all
    #[arg(long, value_name = "SERVICES")]
    pub hash: Option<String>,
    /// Print only the image names
    #[arg(long)]
    pub images: bool,
    /// Print only the profile names
    #[arg(long)]
    pub profiles: bool,
    /// Print only the variables available for interpolation
    #[arg(long)]
    pub environment: bool,
    /// Only check the Compose syntax and print errors; `up --dry-run` also checks that the cluster supports the values
    #[arg(short, long)]
    pub quiet: bool,
}

/// The steps of loading to leave out.
#[derive(Debug, Args)]
pub struct ConfigStepArgs {
    /// Do not expand variables; also prints env_file keys, unused objects and the services of all profiles
    #[arg(long, alias = "skip-interpolation")]
    no_interpolate: bool,
    /// Do not add the default network, object names and other implied values
    #[arg(long)]
    no_normalize: bool,
    /// Do not check for undefined references and contradicting keys
    #[arg(long)]
    no_consistency: bool,
    /// Do not make relative paths absolute
    #[arg(long)]
    no_path_resolution: bool,
    /// Print env_file keys instead of the variables in those files
    #[arg(long)]
    no_env_resolution: bool,
}

impl ConfigArgs {
    pub fn skipped_steps(&self) -> SkippedSteps {
        SkippedSteps {
            interpolation: self.steps.no_interpolate || self.part.variables,
            normalization: self.steps.no_normalize,
            consistency: self.steps.no_consistency,
            path_resolution: self.steps.no_path_resolution,
            env_files: self.steps.no_env_resolution,
        }
    }
}
