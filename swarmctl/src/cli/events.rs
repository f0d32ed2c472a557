//! The arguments of `events`.

use clap::{Args, ValueEnum};
use swarm_proto::v1;

use super::FormatArgs;
use crate::cli::parse;

#[derive(Debug, Args)]
pub struct EventsArgs {
    /// Only events after this event index (e.g. 1234) or time, e.g. 10m, 2020-01-02, RFC 3339 or Unix seconds (ten digits)
    #[arg(long, value_name = "INDEX|DURATION|TIME")]
    pub since: Option<String>,
    /// Keep printing new events
    #[arg(short, long)]
    pub follow: bool,
    /// Only events about these object types
    #[arg(long = "type", value_enum, value_delimiter = ',', value_name = "TYPE")]
    pub kinds: Vec<EventKind>,
    /// Filter by actor, verb, name, id, node, service or state, e.g. service=web
    #[arg(long, value_parser = parse::key_value, value_name = "KEY=VALUE")]
    pub filter: Vec<(String, String)>,
    /// Maximum number of events: the newest, or the oldest with --since or --filter
    #[arg(short = 'n', long)]
    pub limit: Option<usize>,
    #[command(flatten)]
    pub format: FormatArgs,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum EventKind {
    Cluster,
    Operator,
    Node,
    Service,
    Image,
    Task,
    Secret,
    Config,
    Volume,
    Registry,
    Network,
    Stack,
}

impl EventKind {
    pub fn to_wire(self) -> v1::ObjectKind {
        match self {
            Self::Cluster => v1::ObjectKind::Cluster,
            Self::Operator => v1::ObjectKind::Operator,
            Self::Node => v1::ObjectKind::Node,
            Self::Service => v1::ObjectKind::Service,
            Self::Image => v1::ObjectKind::Image,
            Self::Task => v1::ObjectKind::Task,
            Self::Secret => v1::ObjectKind::Secret,
            Self::Config => v1::ObjectKind::Config,
            Self::Volume => v1::ObjectKind::Volume,
            Self::Registry => v1::ObjectKind::Registry,
            Self::Network => v1::ObjectKind::Network,
            Self::Stack => v1::ObjectKind::Stack,
        }
    }
}
