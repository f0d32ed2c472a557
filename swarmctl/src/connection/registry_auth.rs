//! `--with-registry-auth`: stores the logins of `docker login` as the cluster's, so that nodes can pull private images.
//!
//! The cluster has one login per registry. The login of another user or of a credential helper is never replaced.

use std::collections::BTreeSet;

use swarm_proto::v1;
use swarm_proto::v1::update_registry_request::Credentials;

use crate::connection::client::Client;
use crate::connection::docker_login;
use crate::failure::Result;

/// Stores the local logins for the registries of `images`. A failure is only a warning, as the images may be public.
pub async fn store_logins(client: &Client, images: impl IntoIterator<Item = &str>) {
    for registry in images.into_iter().map(registry_of).collect::<BTreeSet<_>>() {
        if let Err(failure) = store_login(client, registry).await {
            eprintln!("warning: your login to {registry} was not stored: {}", failure.to_one_line());
        }
    }
}

async fn store_login(client: &Client, registry: &str) -> Result<()> {
    let Some(login) = docker_login::find(registry).await? else { return Ok(()) };
    let registries = client.registries().list(v1::ListRegistriesRequest {}).await?.into_inner().registries;
    let existing = registries.iter().find(|it| it.name == registry && !it.username.is_empty());
    if let Some(kept) = existing.filter(|existing| !may_replace(existing, &login.username)) {
        eprintln!(
            "warning: the cluster keeps its login to {registry} as {}; to replace it: swarmctl registry login {registry}",
            kept.username
        );
        return Ok(());
    }
    let credentials = Some(Credentials { username: login.username.clone(), password: login.password });
    let request = v1::UpdateRegistryRequest { name: registry.to_owned(), credentials, ..Default::default() };
    client.registries().update(request).await?;
    if existing.is_none() {
        eprintln!("note: the whole cluster now uses your login to {registry} as {}", login.username);
    }
    Ok(())
}

/// The same user may renew the password, which many registries issue for a few hours only.
fn may_replace(existing: &v1::Registry, username: &str) -> bool {
    existing.username == username && existing.credential_helper.is_empty()
}

fn registry_of(image: &str) -> &str {
    match image.split_once('/') {
        Some(("index.docker.io" | "registry-1.docker.io", _)) => "docker.io",
        Some((host, _)) if host.contains(['.', ':']) || host == "localhost" => host,
        _ => "docker.io",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_registry_is_the_host_in_the_image_name() {
        for (image, registry) in [
            ("nginx:1.2", "docker.io"),
            ("ann/shop", "docker.io"),
            ("index.docker.io/ann/shop", "docker.io"),
            ("ghcr.io/ann/shop@sha256:00", "ghcr.io"),
            ("lan:5000/shop", "lan:5000"),
        ] {
            assert_eq!(registry_of(image), registry);
        }
    }

    #[test]
    fn only_the_same_users_password_is_replaced() {
        let own = v1::Registry { username: "ann".into(), ..Default::default() };
        assert!(may_replace(&own, "ann") && !may_replace(&own, "bob"));
        assert!(!may_replace(&v1::Registry { credential_helper: "ecr-login".into(), ..own }, "ann"));
    }
}
