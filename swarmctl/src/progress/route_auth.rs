//! Fails a deployment while the forward authentication of one of its routes cannot work.

use std::time::{Duration, Instant};

use swarm_model::Route;
use swarm_proto::v1;

use crate::connection::client::Client;
use crate::failure::{Failure, Result};

/// How long an auth service may take to open its port, or its agent to report the port.
const WAIT_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub async fn require_auth_services(client: &Client, services: &[v1::Service]) -> Result<()> {
    let is_user = |service: &&v1::Service| {
        !service.is_stopped()
            && crate::cli::routes::from_service(service)
                .iter()
                .any(|route| route.rules.forward_auth.is_some())
    };
    let users: Vec<&String> = services.iter().filter(is_user).map(|service| &service.id).collect();
    if users.is_empty() {
        return Ok(());
    }
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        let response = client.retry(|| async { client.routes().list(v1::ListRoutesRequest {}).await });
        let mut routes = response.await?.into_inner().routes.into_iter();
        let Some(listed) = routes.find(|it| !it.auth_failure.is_empty() && users.contains(&&it.service_id))
        else {
            return Ok(());
        };
        if Instant::now() >= deadline {
            let url = listed
                .route
                .and_then(|it| Route::try_from(it).ok())
                .map(|it| it.address())
                .unwrap_or_default();
            let message =
                format!("{} is deployed, but its route {url} fails all requests", listed.service_name);
            return Err(Failure::failed(message).cause(listed.auth_failure).hint("swarmctl status"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
