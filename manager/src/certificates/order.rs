//! The steps of an ACME order for one host. Each step follows from the CA's state.

use std::time::Duration;

use instant_acme::{AuthorizationStatus, ChallengeStatus, ChallengeType, Order, OrderStatus, Problem};
use swarm_manager_core::api::ListRoutingTables;
use swarm_model::{AcmeOrder, Secret};
use swarm_pki::host_certificate::signing_request;
use tokio::time::{sleep, timeout};

use super::error::AcmeError;
use crate::engine::Engine;

/// The delay between two polls of the order doubles from `MIN_POLL_INTERVAL` to `MAX_POLL_INTERVAL`.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(250);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(4);
/// How long to wait for all proxies to serve the ACME challenge, so that a hung node cannot block certificates.
const PROXIES_TIMEOUT: Duration = Duration::from_secs(10);
const PROXY_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The maximum length of an ACME challenge token. Tokens usually have 43 characters.
const MAX_TOKEN_BYTES: usize = 256;
const NO_CHALLENGE: AcmeError = AcmeError::Unsupported("the order has no usable HTTP-01 or DNS-01 challenge");

/// Adds the response to the order's challenge to `stored`, unless the CA needs no validation. With `txt_name`, the
/// DNS-01 challenge is used if the CA offers it.
pub(super) async fn choose_challenge(
    order: &mut Order,
    txt_name: Option<String>,
    stored: &mut AcmeOrder,
) -> Result<(), AcmeError> {
    let mut authorizations = order.authorizations();
    let Some(mut authorization) = authorizations.next().await.transpose()? else { return Ok(()) };
    if authorization.status != AuthorizationStatus::Pending {
        return Ok(());
    }
    let offers_dns = authorization.challenges.iter().any(|it| it.r#type == ChallengeType::Dns01);
    let txt_name = txt_name.filter(|_| offers_dns);
    let kind = if txt_name.is_some() { ChallengeType::Dns01 } else { ChallengeType::Http01 };
    let challenge = authorization.challenge(kind).ok_or(NO_CHALLENGE)?;
    let is_base64url = challenge.token.bytes().all(|it| it.is_ascii_alphanumeric() || b"-_".contains(&it));
    if !is_base64url || !(1..=MAX_TOKEN_BYTES).contains(&challenge.token.len()) {
        return Err(AcmeError::Unsupported("the challenge has an invalid token"));
    }
    let response = challenge.key_authorization();
    match txt_name {
        Some(name) => stored.txt_record = Some((name, response.dns_value())),
        None => stored.challenge = Some(response.as_str().to_owned()),
    }
    Ok(())
}

/// Continues a stored order from any state, and returns the chain as PEM. The caller publishes the order's TXT record
/// first, and limits the duration.
pub(super) async fn complete_order(
    engine: &Engine,
    mut order: Order,
    host: &str,
    stored: &AcmeOrder,
) -> Result<String, AcmeError> {
    let (mut previous, mut repeats) = (None, 0);
    loop {
        let status = order.state().status;
        let is_new = previous.replace(status) != Some(status);
        let step = match status {
            OrderStatus::Pending if is_new => start_validation(engine, &mut order, stored).await,
            OrderStatus::Ready if is_new => finalize(&mut order, host, &stored.key).await,
            OrderStatus::Pending | OrderStatus::Ready | OrderStatus::Processing => Ok(()),
            OrderStatus::Valid => {
                return order
                    .certificate()
                    .await?
                    .ok_or(AcmeError::Unsupported("the order has no certificate"));
            }
            OrderStatus::Invalid => return Err(AcmeError::InvalidOrder(failure_cause(&mut order).await)),
        };
        repeats = if is_new { 0 } else { repeats + 1 };
        sleep(swarm_model::backoff(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL, repeats)).await;
        // Report the step's error only if the order did not advance: the step may have succeeded or been done before.
        if order.refresh().await?.status == status {
            step?;
        }
    }
}

async fn start_validation(engine: &Engine, order: &mut Order, stored: &AcmeOrder) -> Result<(), AcmeError> {
    let kind = if stored.txt_record.is_some() {
        ChallengeType::Dns01
    } else {
        let _ = timeout(PROXIES_TIMEOUT, wait_for_proxies(engine)).await;
        ChallengeType::Http01
    };
    let mut authorizations = order.authorizations();
    let Some(mut authorization) = authorizations.next().await.transpose()? else { return Ok(()) };
    if authorization.status != AuthorizationStatus::Pending {
        return Ok(());
    }
    let mut challenge = authorization.challenge(kind).ok_or(NO_CHALLENGE)?;
    if challenge.status == ChallengeStatus::Pending {
        challenge.set_ready().await?;
    }
    Ok(())
}

/// Returns when every connected node has applied a routes table with the stored challenge.
async fn wait_for_proxies(engine: &Engine) {
    // The route table version with the challenge. It is read once, so that later changes do not prolong the wait.
    let mut needed: Option<u64> = None;
    loop {
        let nodes = engine.query(ListRoutingTables).await.unwrap_or_default();
        let versions: Vec<(u64, u64)> = nodes.iter().filter_map(|node| node.route_table_versions).collect();
        // Require at least version 1, because 0 means that no table has been applied.
        needed = needed.or(versions.first().map(|&(_, newest)| newest.max(1)));
        let is_applied = needed.is_some_and(|needed| versions.iter().all(|&(applied, _)| applied >= needed));
        // Also wait for agents that have not reconnected to a new leader, because `nodes` omits them.
        if is_applied && !engine.awaits_agents() {
            return;
        }
        sleep(PROXY_POLL_INTERVAL).await;
    }
}

async fn finalize(order: &mut Order, host: &str, key: &Secret) -> Result<(), AcmeError> {
    let request = signing_request(host, key)?;
    Ok(order.finalize_csr(&request).await?)
}

/// Returns the reason why the order is invalid. Let's Encrypt reports a failed validation only in the challenge.
async fn failure_cause(order: &mut Order) -> Option<Problem> {
    let order_error = order.state().error.clone();
    let mut authorizations = order.authorizations();
    let Some(Ok(mut authorization)) = authorizations.next().await else { return order_error };
    let Ok(state) = authorization.refresh().await else { return order_error };
    state.challenges.iter().find_map(|challenge| challenge.error.clone()).or(order_error)
}
