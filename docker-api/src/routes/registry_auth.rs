//! Registry credentials. Docker clients send them with each request, and the cluster stores one login per registry.
//!
//! Only `docker login` and `--with-registry-auth` store credentials. Other requests use them once.

use std::collections::BTreeMap;

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use bollard_stubs::models as docker;
use serde::de::DeserializeOwned;
use swarm_proto::v1;
use swarm_proto::v1::update_registry_request::Credentials;

use crate::call::ApiCall;
use crate::error::{Error, Result};
use crate::from_docker::{is_set, str_or_empty};
use crate::go_json;
use crate::response::json;

pub async fn login(call: ApiCall) -> Result {
    let auth: docker::AuthConfig = call.json().await?;
    if !is_set(&auth.username) {
        return Err(Error::invalid("a username is required to log in"));
    }
    store(&call, auth).await?;
    json(docker::AuthResponse {
        status: "Login Succeeded: the whole cluster now uses this login".to_owned(),
        identity_token: None,
    })
}

/// Stores the credentials of `--with-registry-auth`, unless another user or a credential helper provides the
/// cluster's login. Returns a warning for the user.
pub async fn store_from_header(call: &ApiCall) -> Result<Option<String>> {
    let Some(auth) = parse_auth_header(call).filter(|auth| is_set(&auth.username)) else { return Ok(None) };
    let name = registry_host(str_or_empty(&auth.serveraddress)).to_owned();
    let registries =
        call.cluster().registries().list(v1::ListRegistriesRequest {}).await?.into_inner().registries;
    let existing =
        registries.into_iter().find(|existing| existing.name == name && !existing.username.is_empty());
    if let Some(existing) = existing
        .as_ref()
        .filter(|it| it.username != str_or_empty(&auth.username) || !it.credential_helper.is_empty())
    {
        let user = &existing.username;
        return Ok(Some(format!(
            "the cluster keeps its login to {name} as {user}; run `docker login` to replace it"
        )));
    }
    Ok(match store(call, auth).await {
        Ok(()) => existing.is_none().then(|| format!("the whole cluster now uses your login to {name}")),
        Err(error) => Some(format!("your login to {name} was not stored: {}", error.message)),
    })
}

/// Returns the login that the client sent for this request. Without one, the cluster's login applies.
pub fn request_login(call: &ApiCall) -> Option<v1::RegistryLogin> {
    to_login(parse_auth_header(call)?)
}

/// Returns the logins that the client sent for the base images of a build, by registry.
pub fn build_logins(call: &ApiCall) -> BTreeMap<String, v1::RegistryLogin> {
    let sent: BTreeMap<String, docker::AuthConfig> =
        parse_header(call, "x-registry-config").unwrap_or_default();
    let login = |(address, auth): (String, _)| Some((registry_host(&address).to_owned(), to_login(auth)?));
    sent.into_iter().filter_map(login).collect()
}

/// Returns the registry of an image name.
pub fn registry_of(image: &str) -> &str {
    match image.split_once('/') {
        Some((host, _)) if host.contains(['.', ':']) || host == "localhost" => registry_host(host),
        _ => registry_host(""),
    }
}

fn to_login(auth: docker::AuthConfig) -> Option<v1::RegistryLogin> {
    let docker::AuthConfig { username, password, serveraddress: _ } = auth;
    // Like Docker, send the login to the image's registry regardless of `serveraddress`.
    let (username, password) = (username.filter(|it| !it.is_empty())?, password.filter(|it| !it.is_empty())?);
    Some(v1::RegistryLogin { username, password })
}

fn parse_auth_header(call: &ApiCall) -> Option<docker::AuthConfig> {
    parse_header(call, "x-registry-auth")
}

/// Parses a header with JSON in base64. Like Docker, it ignores a malformed header.
fn parse_header<T: DeserializeOwned>(call: &ApiCall, name: &str) -> Option<T> {
    let encoded = call.headers.get(name)?.to_str().ok()?.trim_end_matches('=');
    go_json::from_slice(&BASE64_URL_SAFE_NO_PAD.decode(encoded.replace('+', "-").replace('/', "_")).ok()?)
        .ok()
}

async fn store(call: &ApiCall, auth: docker::AuthConfig) -> Result<()> {
    let request = v1::UpdateRegistryRequest {
        name: registry_host(str_or_empty(&auth.serveraddress)).to_owned(),
        credentials: Some(Credentials {
            username: auth.username.unwrap_or_default(),
            password: auth.password.unwrap_or_default(),
        }),
        ..Default::default()
    };
    call.cluster().registries().update(request).await?;
    Ok(())
}

fn registry_host(address: &str) -> &str {
    match address.split_once("://").map_or(address, |(_, rest)| rest).split('/').next() {
        None | Some("" | "index.docker.io" | "registry-1.docker.io") => "docker.io",
        Some(host) => host,
    }
}
