//! `/swarm`: the cluster's settings, and the membership of the node that serves the API.

use axum::http::header::WARNING;
use axum::http::{HeaderValue, StatusCode};
use bollard_stubs::models as docker;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use swarm_model::OperatorRole;
use swarm_proto::v1;
use tonic::{Code, Status};

use crate::call::ApiCall;
use crate::cluster::Cluster;
use crate::error::{Error, Result};
use crate::from_docker::{Warnings, is_set, reject_if_set, str_or_empty};
use crate::go_json;
use crate::response::{empty, json};
use crate::swarm_settings::{AddressPools, Change, cluster_info};

#[derive(Serialize)]
struct Swarm {
    #[serde(flatten)]
    info: docker::ClusterInfo,
    #[serde(rename = "JoinTokens")]
    join_tokens: docker::JoinTokens,
}

/// The fields of init and join requests that Docker's API description lacks.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct UndocumentedFields {
    availability: Option<docker::NodeSpecAvailabilityEnum>,
    auto_lock_managers: Option<bool>,
}

/// Returns an empty response. Docker defines no body for these requests, so the warnings go into HTTP headers.
pub fn done_with_warnings(warnings: Warnings) -> Result {
    add_warnings(empty(StatusCode::OK)?, warnings)
}

fn add_warnings(mut response: axum::response::Response, warnings: Warnings) -> Result {
    for warning in warnings.into_vec() {
        if let Ok(value) = HeaderValue::from_bytes(format!("299 - {warning:?}").as_bytes()) {
            response.headers_mut().append(WARNING, value);
        }
    }
    Ok(response)
}

pub async fn inspect(call: ApiCall) -> Result {
    let cluster = call.cluster();
    let (settings, worker, manager) = tokio::try_join!(
        cluster.settings(),
        join_token(cluster, v1::NodeRole::Worker),
        join_token(cluster, v1::NodeRole::Manager)
    )?;
    json(Swarm {
        info: cluster_info(&settings, cluster.is_restricted),
        join_tokens: docker::JoinTokens { worker: Some(worker), manager: Some(manager) },
    })
}

/// Roles other than admin get an empty token instead of an error, because dashboards read `/swarm` with any role.
async fn join_token(cluster: &Cluster, role: v1::NodeRole) -> Result<String> {
    if cluster.role != OperatorRole::Admin {
        return Ok(String::new());
    }
    let request = v1::GetJoinTokenRequest { role: role.into() };
    Ok(cluster.clusters().get_join_token(request).await?.into_inner().token)
}

pub async fn update(call: ApiCall) -> Result {
    let (cluster, spec) = (call.cluster(), call.json::<Option<docker::SwarmSpec>>().await?);
    let current = cluster.settings().await?;
    if call.object_version()? != current.meta.unwrap_or_default().version {
        return Err(Error::conflict("update out of sequence"));
    }
    let mut warnings = Warnings::default();
    let change = Change::new(spec.unwrap_or_default(), None, &current, &mut warnings)?;
    let rotates_root = change.rotates_root;
    apply(cluster, change).await?;
    if rotates_root {
        cluster.clusters().rotate_root(v1::RotateRootRequest {}).await?;
    }
    for (flag, role) in
        [("rotateWorkerToken", v1::NodeRole::Worker), ("rotateManagerToken", v1::NodeRole::Manager)]
    {
        if call.query_flag(flag) {
            cluster.clusters().rotate_join_token(v1::GetJoinTokenRequest { role: role.into() }).await?;
        }
    }
    if call.query_flag("rotateManagerUnlockKey") {
        cluster.clusters().rotate_unlock_key(v1::RotateUnlockKeyRequest {}).await?;
    }
    done_with_warnings(warnings)
}

async fn apply(cluster: &Cluster, change: Change) -> Result<()> {
    if let Some(settings) = change.docker_settings {
        cluster.clusters().set_docker_settings(settings).await?;
    }
    if let Some(certificate_life) = change.certificate_life {
        let request = v1::SetCertificateLifeRequest { certificate_life, for_testing: false };
        cluster.clusters().set_certificate_life(request).await?;
    }
    if let Some(autolock) = change.autolock {
        cluster.clusters().set_autolock(v1::SetAutolockRequest { autolock }).await?;
    }
    Ok(())
}

pub async fn unlock_key(call: ApiCall) -> Result {
    let key = call.cluster().clusters().get_unlock_key(v1::GetUnlockKeyRequest {}).await?.into_inner();
    json(docker::UnlockKeyResponse { unlock_key: Some(key.unlock_key) })
}

async fn membership_request<T: serde::de::DeserializeOwned>(
    call: &ApiCall,
) -> Result<(T, UndocumentedFields)> {
    let body = call.json::<Value>().await?.to_string();
    let parsed =
        go_json::from_slice(body.as_bytes()).and_then(|it| Ok((it, go_json::from_slice(body.as_bytes())?)));
    parsed.map_err(|error| Error::invalid(format!("invalid JSON in the request body: {error}")))
}

/// Returns the address to advertise. As in Docker, it defaults to the host of the listen address.
fn advertise_address(advertise: Option<String>, listen: &str, warnings: &mut Warnings) -> String {
    let (host, port) = listen.rsplit_once(':').unwrap_or((listen, ""));
    let host = if matches!(host, "0.0.0.0" | "[::]") { "" } else { host };
    if !host.is_empty() || !matches!(port, "" | "2377") {
        warnings.push("--listen-addr has no effect; a manager listens on the address of `swarmd --listen`");
    }
    advertise.filter(|address| !address.is_empty()).unwrap_or_else(|| host.to_owned())
}

pub async fn init(call: ApiCall) -> Result {
    let (body, UndocumentedFields { availability, auto_lock_managers }) = membership_request(&call).await?;
    #[rustfmt::skip]
    let docker::SwarmInitRequest {
        listen_addr, advertise_addr, data_path_addr, data_path_port, default_addr_pool, force_new_cluster, subnet_size, spec,
    } = body;
    if is_set(&force_new_cluster) {
        return Err(Error::not_implemented("--force-new-cluster", "cluster recover"));
    }
    let (cluster, mut spec, mut warnings) = (call.cluster(), spec.unwrap_or_default(), Warnings::default());
    if is_set(&auto_lock_managers) {
        spec.encryption_config = Some(docker::SwarmSpecEncryptionConfig { auto_lock_managers });
    }
    let pools =
        AddressPools { ranges: default_addr_pool.unwrap_or_default(), subnet_size: subnet_size.unwrap_or(0) };
    // An invalid setting must not leave a cluster behind.
    Change::new(spec.clone(), Some(&pools), &v1::Cluster::default(), &mut Warnings::default())?;
    let request = v1::InitRequest {
        advertise_address: advertise_address(advertise_addr, str_or_empty(&listen_addr), &mut warnings),
        data_address: data_path_addr.unwrap_or_default(),
        data_port: data_path_port.unwrap_or(0),
        gateway_pool: String::new(),
        availability: match str_or_empty(&availability) {
            "pause" => v1::NodeAvailability::Pause,
            "drain" => v1::NodeAvailability::Drain,
            _ => v1::NodeAvailability::Active,
        }
        .into(),
    };
    let node = match cluster.local().init(request).await {
        Ok(node) => node.into_inner(),
        Err(status) => return Err(entry_error(cluster, status).await),
    };
    apply(cluster, Change::new(spec, Some(&pools), &cluster.settings().await?, &mut warnings)?).await?;
    add_warnings(json(node.node_id)?, warnings)
}

pub async fn join(call: ApiCall) -> Result {
    // Only init requests have an autolock field.
    let (body, UndocumentedFields { availability, auto_lock_managers: _ }) =
        membership_request(&call).await?;
    let docker::SwarmJoinRequest { listen_addr, advertise_addr, data_path_addr, remote_addrs, join_token } =
        body;
    // The node would run tasks that the operator wants to keep away from it.
    reject_if_set(&[("joining with --availability", !matches!(str_or_empty(&availability), "" | "active"))])?;
    let mut warnings = Warnings::default();
    let request = v1::JoinRequest {
        token: join_token,
        managers: remote_addrs,
        advertise_address: advertise_address(advertise_addr, &listen_addr, &mut warnings),
        data_address: data_path_addr.unwrap_or_default(),
    };
    match call.cluster().local().join(request).await {
        Ok(_) => done_with_warnings(warnings),
        Err(status) => Err(entry_error(call.cluster(), status).await),
    }
}

/// Converts the error of an init or join. If the node is a member, it starts with the sentence that clients look for.
async fn entry_error(cluster: &Cluster, status: Status) -> Error {
    let error = membership_error(status);
    let local = cluster.local().status(v1::LocalStatusRequest {}).await;
    if error.status == StatusCode::SERVICE_UNAVAILABLE
        && local.is_ok_and(|it| !it.get_ref().node_id.is_empty())
    {
        return Error::unavailable(format!(
            "This node is already part of a swarm. Details: {}",
            error.message
        ));
    }
    error
}

pub async fn leave(call: ApiCall) -> Result {
    let request = v1::LeaveRequest { force: call.query_flag("force") };
    call.cluster().local().leave(request).await.map_err(membership_error)?;
    empty(StatusCode::OK)
}

pub async fn unlock(call: ApiCall) -> Result {
    let unlock_key = call.json::<docker::SwarmUnlockRequest>().await?.unlock_key.unwrap_or_default();
    call.cluster().local().unlock(v1::UnlockRequest { unlock_key }).await.map_err(membership_error)?;
    empty(StatusCode::OK)
}

fn membership_error(status: Status) -> Error {
    match status.code() {
        Code::Unimplemented => Error::denied(
            "this command changes the local node; run it as root on the node that you want to change",
        ),
        Code::FailedPrecondition => Error::unavailable(status.message()),
        _ => status.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_warning_keeps_text_that_is_not_ascii() {
        let mut warnings = Warnings::default();
        warnings.push("café");
        let response = done_with_warnings(warnings).unwrap();
        assert_eq!(response.headers()[WARNING].as_bytes(), "299 - \"café\"".as_bytes());
    }
}
