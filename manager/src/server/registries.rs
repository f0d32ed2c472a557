//! The `Registries` gRPC service: operators manage the settings, and nodes fetch them before a pull.

use swarm_image::{Credentials, Reference};
use swarm_manager_core::api::{ApiError, GetNodeRegistries};
use swarm_model::{NodeRole, OperatorRole, Principal};
use swarm_proto::v1;
use swarm_proto::v1::registries_server::Registries;
use tonic::{Request, Response, Status};

use super::Reply;
use super::callers::{principal, split_principal};
use super::grpc_status::from_api_error;
use super::sessions::calling_member;
use crate::images::{ConfiguredRegistry, RegistryChange};
use crate::operations::Operations;
use crate::task_streams::BaseImage;

impl Registries for Operations {
    async fn update(&self, request: Request<v1::UpdateRegistryRequest>) -> Reply<v1::Registry> {
        let (by, request) = split_principal(request)?;
        let v1::UpdateRegistryRequest {
            name,
            credentials,
            credential_helper,
            plain_http,
            certificates,
            mirrors,
        } = request;
        let credentials =
            credentials.map(|wire| Credentials { username: wire.username, password: wire.password });
        let needs_admin = plain_http.is_some() || certificates.is_some() || mirrors.is_some();
        if let Some(by) = by.actor_lacking_role(OperatorRole::Admin).filter(|_| needs_admin) {
            let text = format!(
                "you are {by}; changing a registry's mirrors, certificates or plain HTTP setting \
                 requires the admin role, because they control where images come from"
            );
            return Err(from_api_error(&ApiError::Denied(text)));
        }
        if let Some(by) = by.actor_lacking_role(OperatorRole::Admin).filter(|_| credential_helper.is_some()) {
            let text = format!(
                "you are {by}; setting a credential helper requires the admin role, because the \
                 helper runs as root on the managers"
            );
            return Err(from_api_error(&ApiError::Denied(text)));
        }
        let mirrors = mirrors.map(|wire| wire.mirrors);
        let change = RegistryChange { credentials, credential_helper, plain_http, certificates, mirrors };
        Ok(Response::new(wire_registry(&self.images.change_registry(by, &name, change).await?)))
    }

    async fn list(&self, request: Request<v1::ListRegistriesRequest>) -> Reply<v1::ListRegistriesResponse> {
        let by = principal(&request)?;
        let mut registries = self.images.registries().await?;
        if let Some(scope) = by.scope() {
            let examples =
                scope.images.iter().filter_map(|it| it.replace('*', "a").parse::<Reference>().ok());
            let domains: Vec<String> = examples.map(|name| name.domain().to_owned()).collect();
            registries.retain(|domain, _| domains.contains(domain));
        }
        Ok(Response::new(v1::ListRegistriesResponse {
            registries: registries.values().map(wire_registry).collect(),
        }))
    }

    async fn get_access(&self, request: Request<v1::GetRegistryAccessRequest>) -> Reply<v1::RegistryAccess> {
        let (node, role) = calling_member(&request)?;
        let domain = request.into_inner().name;
        let needed = self.query(&Principal::Manager, GetNodeRegistries(node)).await?;
        let is_from_domain = |base: &BaseImage| base.registry.as_ref() == Some(&domain);
        let is_needed =
            needed.contains(&domain) || self.task_streams.images_readable_by(node).iter().any(is_from_domain);
        if role != NodeRole::Manager && !is_needed {
            return Err(Status::permission_denied(format!(
                "permission denied: no task or build on the requesting node uses an image from {domain}"
            )));
        }
        let access = self.images.configs_for_domain(&domain).await?.into_iter().map(|(name, access)| {
            let access = serde_json::to_vec(&access).expect("texts in memory always encode");
            (name, access.into())
        });
        Ok(Response::new(v1::RegistryAccess { access: access.collect() }))
    }
}

/// Converts a registry for operators, without its password.
fn wire_registry(ConfiguredRegistry { name, file, access }: &ConfiguredRegistry) -> v1::Registry {
    let user = access.credentials.as_ref();
    v1::Registry {
        name: name.clone(),
        meta: file.as_ref().map(|file| v1::Meta::new(file.version, file.created_at, file.updated_at)),
        username: user.map(|user| user.username.clone()).unwrap_or_default(),
        credential_helper: access.credential_helper.clone().unwrap_or_default(),
        plain_http: access.plain_http,
        certificates: access.certificates.clone(),
        mirrors: access.mirrors.clone(),
        expires_at: user.and_then(Credentials::expires_at).map_or(0, |at| at.saturating_mul(1_000_000)),
    }
}
