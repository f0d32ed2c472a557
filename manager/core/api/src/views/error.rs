//! API errors. Each message names the failure, its cause and the fix.

pub use swarm_model::ObjectKind as ResourceKind;
use swarm_model::SpecError;

/// The reason why an operation was rejected. A rejected operation changed nothing, except for an
/// [`ApiError::Unavailable`] whose text reports an unknown outcome.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ApiError {
    #[error("{kind} {query:?} not found{}", did_you_mean(.candidates, .kind))]
    NotFound { kind: ResourceKind, query: String, candidates: Vec<String> },
    #[error("{query:?} matches more than one {kind}: {}; use a longer ID prefix", .matches.join(", "))]
    Ambiguous { kind: ResourceKind, query: String, matches: Vec<String> },
    /// No object of any kind matches the query.
    #[error(
        "service, task, node or stack {query:?} not found{}",
        if .candidates.is_empty() { String::new() } else { format!("; did you mean {}?", .candidates.join(" or ")) }
    )]
    NoMatch { query: String, candidates: Vec<String> },
    #[error("{query:?} matches a {}; specify the type, e.g. swarmctl explain {} {query}", join_kinds(.kinds), .kinds[0])]
    SeveralKinds { query: String, kinds: Vec<ResourceKind> },
    #[error("{object} is already in use by {holder}; {advice}")]
    AlreadyExists { object: String, holder: String, advice: &'static str },
    /// Like `AlreadyExists`, for a port of the HTTP proxy.
    #[error("port {port} is already in use by {holder}; {advice}")]
    ProxyPortInUse { port: swarm_model::HostPort, holder: String, advice: String },
    #[error("invalid spec")]
    Invalid(#[source] SpecError),
    #[error(
        "update out of sequence: the {kind} is at version {current}, but the update is based on \
         version {base_version}; fetch the current version and retry"
    )]
    VersionMismatch { kind: ResourceKind, base_version: u64, current: u64 },
    #[error("{0}")]
    FailedPrecondition(String),
    #[error("{subject} is {size}, which exceeds the limit of {limit}")]
    TooLarge { subject: &'static str, size: u64, limit: u64 },
    /// This manager is not the leader. `leader` is the current leader's Raft ID.
    #[error("this manager is not the leader; {}", match .leader {
        Some(_) => "send the request to the leader",
        None => "there is no leader at the moment; retry the command",
    })]
    NotLeader { leader: Option<u64> },
    /// The requested events are no longer stored.
    #[error(
        "some events up to index {oldest} are no longer stored; use --since {oldest} to start after \
         them, or omit --since"
    )]
    EventsEvicted { oldest: u64 },
    #[error("{0}")]
    Denied(String),
    #[error("{0}")]
    Unavailable(String),
    /// The error of one object in a request that covers several objects.
    #[error("{kind} {name}")]
    ForObject { kind: ResourceKind, name: String, source: Box<ApiError> },
}

impl ApiError {
    pub(crate) fn for_object(self, kind: ResourceKind, name: &str) -> Self {
        Self::ForObject { kind, name: name.to_owned(), source: Box::new(self) }
    }

    /// Returns the error for a proposal whose result was lost in a change of leader.
    pub fn outcome_unknown() -> Self {
        Self::Unavailable(
            "the outcome is unknown: the leader changed during the request; check whether the \
             change was applied before you retry"
                .to_owned(),
        )
    }
}

fn join_kinds(kinds: &[ResourceKind]) -> String {
    kinds.iter().map(ToString::to_string).collect::<Vec<_>>().join(" and a ")
}

fn did_you_mean(candidates: &[String], kind: &ResourceKind) -> String {
    if candidates.is_empty() {
        let noun = match kind {
            ResourceKind::Operator => "cluster operator",
            ResourceKind::Cluster
            | ResourceKind::Node
            | ResourceKind::Service
            | ResourceKind::Task
            | ResourceKind::Image
            | ResourceKind::Secret
            | ResourceKind::Config
            | ResourceKind::Volume
            | ResourceKind::Registry
            | ResourceKind::Network
            | ResourceKind::Stack => &kind.to_string(),
        };
        format!("; run `swarmctl {noun} ls` to list them")
    } else {
        format!("; did you mean {}?", candidates.join(" or "))
    }
}
