//! The arguments of a deployment that apply only with `--preview`.

use std::time::Duration;

use clap::Args;
use swarm_compose::Preview;
use swarm_model::SleepPolicy;

use crate::cli::parse;

#[derive(Debug, Clone, Default, PartialEq, Eq, Args)]
pub struct PreviewArgs {
    /// Remove the preview this long after its last deployment [default: x-swarm.preview.ttl, else 72h]
    #[arg(long, value_parser = parse_ttl, value_name = "DURATION")]
    pub ttl: Option<Duration>,
    /// Stop the preview after this time without requests; 0 keeps it running [default: x-swarm.preview.sleep_after, else 15m]
    #[arg(long, value_parser = parse_sleep_after, value_name = "DURATION")]
    pub sleep_after: Option<Duration>,
    /// Start a new preview's volumes as a consistent copy of this stack's data; an existing preview keeps its data
    #[arg(long, value_parser = clap::builder::NonEmptyStringValueParser::new(), value_name = "STACK")]
    pub copy_data_from: Option<String>,
}

/// Converts a text such as a branch name to the preview's name.
pub fn parse_preview_name(text: &str) -> Result<String, String> {
    Preview::valid_name(text).map_err(|error| error.reason)
}

fn parse_sleep_after(text: &str) -> Result<Duration, String> {
    let after =
        Some(parse::duration(text)?).filter(|it| it.is_zero() || SleepPolicy::AFTER_RANGE.contains(it));
    after.ok_or_else(|| "use a duration between 1s and 30 days, or 0".to_owned())
}

fn parse_ttl(text: &str) -> Result<Duration, String> {
    let ttl = Some(parse::duration(text)?).filter(|ttl| Preview::TTL_RANGE.contains(ttl));
    ttl.ok_or_else(|| "use a duration between 1s and 365 days, e.g. 72h".to_owned())
}
