//! Converts errors to gRPC statuses, whose messages are shown to the operator. A manager that is not the leader adds
//! the trailer `swarm-leader`, with the leader's address if the caller needs it.

use http::HeaderMap;
use swarm_errors::chain;
use swarm_manager_core::api::ApiError;
use swarm_model::{NodeId, Timestamp};
use swarm_proto::convert::ConvertError;
use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

use crate::authority::AdmissionError;
use crate::images::ImageError;
use crate::operations::OperationError;

const LEADER_TRAILER: &str = "swarm-leader";
/// The trailer with the time of the calling node's removal, in microseconds since 1970.
const REMOVED_TRAILER: &str = "swarm-removed";

/// Converts an [`ApiError`] to the gRPC status that an operator receives.
pub fn from_api_error(error: &ApiError) -> Status {
    let code = match error {
        ApiError::NotFound { .. } | ApiError::NoMatch { .. } => Code::NotFound,
        ApiError::AlreadyExists { .. } | ApiError::ProxyPortInUse { .. } => Code::AlreadyExists,
        ApiError::Ambiguous { .. }
        | ApiError::SeveralKinds { .. }
        | ApiError::Invalid(_)
        | ApiError::TooLarge { .. } => Code::InvalidArgument,
        ApiError::VersionMismatch { .. } => Code::Aborted,
        ApiError::FailedPrecondition(_) => Code::FailedPrecondition,
        ApiError::EventsEvicted { .. } => Code::OutOfRange,
        ApiError::Denied(_) => Code::PermissionDenied,
        ApiError::NotLeader { .. } | ApiError::Unavailable(_) => Code::Unavailable,
        ApiError::ForObject { source, .. } => from_api_error(source).code(),
    };
    let mut status = Status::new(code, chain(error));
    if let ApiError::NotLeader { .. } = error {
        status.metadata_mut().insert(LEADER_TRAILER, MetadataValue::from_static(""));
    }
    status
}

/// Whether the response is from a manager that is not the leader, so that the call had no effect.
pub fn is_not_leader(headers: &HeaderMap) -> bool {
    headers.contains_key(LEADER_TRAILER)
}

/// Whether the response is from an older manager that does not implement the call.
pub fn is_unknown_call(headers: &HeaderMap) -> bool {
    Status::from_header_map(headers).is_some_and(|status| status.code() == Code::Unimplemented)
}

pub fn from_convert_error(error: ConvertError) -> Status {
    Status::invalid_argument(chain(&error))
}

impl From<OperationError> for Status {
    fn from(error: OperationError) -> Self {
        match error {
            OperationError::Api(error) => from_api_error(&error),
            OperationError::Image(error) => error.into(),
            OperationError::Authority(error) => error.into(),
            OperationError::UnlockKey => Self::internal(error.to_string()),
            OperationError::Exhausted(text) => Self::resource_exhausted(text),
        }
    }
}

impl From<ImageError> for Status {
    fn from(error: ImageError) -> Self {
        let code = match &error {
            ImageError::Api(error) => return from_api_error(error),
            ImageError::InvalidName { .. }
            | ImageError::Import(_)
            | ImageError::InvalidOption(_)
            | ImageError::Unnamed
            | ImageError::NotSingleImage { .. }
            | ImageError::AmbiguousPush { .. }
            | ImageError::NamedByDigest { .. } => Code::InvalidArgument,
            ImageError::NotFound { .. } => Code::NotFound,
            ImageError::Unreachable { .. }
            | ImageError::RegistryRejected { .. }
            | ImageError::PullFailed { .. }
            | ImageError::DigestMismatch { .. }
            | ImageError::Incomplete(_)
            | ImageError::PushFailed { .. }
            | ImageError::LoginFailed { .. }
            | ImageError::Helper { .. }
            | ImageError::ConnectFailed { .. }
            | ImageError::NoMajority { .. }
            | ImageError::SeveralNames { .. } => Code::FailedPrecondition,
            ImageError::Busy => Code::ResourceExhausted,
            ImageError::Store(_) | ImageError::Digest(_) | ImageError::Save(_) | ImageError::Interrupted => {
                Code::Internal
            }
        };
        Self::new(code, chain(&error))
    }
}

impl From<AdmissionError> for Status {
    fn from(error: AdmissionError) -> Self {
        let code = match &error {
            AdmissionError::Api(error) => return from_api_error(error),
            // With UNAVAILABLE, the client would report that the manager is unreachable.
            AdmissionError::Oidc { source: crate::oidc::OidcError::KeysUnavailable { .. }, .. } => {
                Code::FailedPrecondition
            }
            AdmissionError::TokenRejected
            | AdmissionError::Oidc { .. }
            | AdmissionError::OidcRuleNotFound(_)
            | AdmissionError::NotAMember(_)
            | AdmissionError::UnverifiedMember(_)
            | AdmissionError::ManagerTokenRequired => Code::PermissionDenied,
            AdmissionError::DemotionPending => Code::FailedPrecondition,
            AdmissionError::InvalidToken(_)
            | AdmissionError::InvalidOperatorToken(_)
            | AdmissionError::InvalidAccessToken(_)
            | AdmissionError::InvalidIssuerCa(_)
            | AdmissionError::InvalidField { .. }
            | AdmissionError::SigningRequest(_) => Code::InvalidArgument,
            AdmissionError::Authority(_) | AdmissionError::CorruptStoredToken => Code::Internal,
        };
        Self::new(code, chain(&error))
    }
}

/// Returns the status for a removed node, which must stop its tasks and send no more requests.
pub fn removed_node_status(node: NodeId, at: Timestamp) -> Status {
    let mut status = Status::permission_denied(format!("node {node} was removed from the cluster"));
    status.metadata_mut().insert(REMOVED_TRAILER, at.as_micros().into());
    status
}

/// Returns a status that redirects a node: a gRPC trailer holds the leader's address, or is empty if unknown.
pub fn not_leader_status(message: String, leader: Option<&str>) -> Status {
    let mut status = Status::failed_precondition(message);
    if let Ok(address) = leader.unwrap_or_default().parse() {
        status.metadata_mut().insert(LEADER_TRAILER, address);
    }
    status
}
