//! The format gate, which keeps all clients from using a cluster that is older than the previous release.
//!
//! Older managers would drop the fields that they do not know, so a change waits until the format is known. A read is
//! sent together with the check, and so needs no further round trip.

#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared, join};
use http::{Request, Response};
use swarm_model::{PREVIOUS_FORMAT, PREVIOUS_RELEASE};
use swarm_proto::v1;
use tokio::sync::Mutex;
use tokio::time::timeout;
use tonic::body::Body;
use tonic::{Code, Status};
use tower::Service;

use super::Api;

/// The prefixes of the operations that need no leader and change no cluster state. The check would need a leader.
const LEADERLESS_OPERATIONS: [&str; 5] =
    ["Events/", "Images/Inspect", "Images/Push", "Images/Save", "Local/"];
/// The prefixes of the methods that only read. Every other method counts as a change.
const READ_METHODS: [&str; 8] = ["Explain", "Get", "List", "Plan", "Stats", "Subscribe", "Top", "Watch"];
/// How long a read waits for the check. Unread responses can fill the connection's window, and so block the check.
const READ_CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// The end of the error with which managers deny an operation that is not in their table of permissions.
const UNKNOWN_OPERATION_SUFFIX: &str = "is not a known operation";

/// The cluster's state format. The request is sent when the first call awaits it.
type FormatQuery = Shared<BoxFuture<'static, Result<u32, Status>>>;

pub(crate) struct FormatGate {
    api: Api,
    query: Mutex<FormatQuery>,
}

impl FormatGate {
    pub(crate) fn new(api: Api) -> Self {
        Self { query: Mutex::new(query_format(&api)), api }
    }

    pub(crate) async fn send(self: Arc<Self>, request: Request<Body>) -> Result<Response<Body>, Status> {
        let operation = request.uri().path().trim_start_matches("/swarm.v1.").to_owned();
        let (mut api, method) = (self.api.clone(), operation.rsplit('/').next().unwrap_or_default());
        if LEADERLESS_OPERATIONS.iter().any(|prefix| operation.starts_with(prefix)) {
            return api.call(request).await;
        }
        if !READ_METHODS.iter().any(|prefix| method.starts_with(prefix)) {
            require_supported_format(self.format().await?)?;
            return api.call(request).await;
        }
        let (format, response) = join(timeout(READ_CHECK_TIMEOUT, self.format()), api.call(request)).await;
        // A read does no harm, so its own result applies while the format is unknown.
        if let Ok(Ok(format)) = format {
            require_supported_format(format)?;
        }
        response
    }

    /// Concurrent calls share one request. Only a supported format is kept, because a format never decreases.
    async fn format(&self) -> Result<u32, Status> {
        let mut query = self.query.lock().await;
        if matches!(query.peek(), Some(Err(_) | Ok(..PREVIOUS_FORMAT))) {
            *query = query_format(&self.api);
        }
        let current = query.clone();
        drop(query);
        current.await
    }
}

fn query_format(api: &Api) -> FormatQuery {
    let mut clusters = api.clusters();
    async move { Ok(clusters.get(v1::GetClusterRequest {}).await?.into_inner().state_format()) }
        .boxed()
        .shared()
}

/// Fails if the state format is older than that of the previous release.
pub fn require_supported_format(format: u32) -> Result<(), Status> {
    if format < PREVIOUS_FORMAT {
        return Err(upgrade_required(&format!(
            "the cluster has nodes that are older than {PREVIOUS_RELEASE}, so nothing was changed"
        )));
    }
    Ok(())
}

/// Replaces the response to an operation that the managers do not implement with an error that names the fix.
pub(crate) fn reject_unknown_call(response: Response<Body>) -> Result<Response<Body>, Status> {
    let is_unknown = |status: Status| {
        status.code() == Code::Unimplemented
            || status.code() == Code::PermissionDenied && status.message().ends_with(UNKNOWN_OPERATION_SUFFIX)
    };
    if Status::from_header_map(response.headers()).is_some_and(is_unknown) {
        return Err(upgrade_required("the managers run an older version that does not support this request"));
    }
    Ok(response)
}

fn upgrade_required(cause: &str) -> Status {
    Status::unimplemented(format!("{cause}; to upgrade the cluster: swarmctl cluster upgrade"))
}
