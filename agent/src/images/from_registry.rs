//! Fetches images from registries with the cluster's credentials.
//!
//! Each pull requests the credentials from the managers. A changed password therefore applies at once, and this node
//! holds the password only in memory and only during the pull.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures_util::FutureExt;
use swarm_errors::chain;
use swarm_image::{Descriptor, Digest, ImageManifest, Platform, Reference, Registry, RegistryConfig};
use swarm_proto::v1::GetRegistryAccessRequest;
use swarm_proto::v1::registries_client::RegistriesClient;
use tokio::sync::watch;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::from_managers::try_each_manager;
use super::progress::PullProgress;
use super::{FetchError, ImageStore};

impl ImageStore {
    pub(super) async fn fetch_from_registry(
        &self,
        name: &str,
        digest: Option<Digest>,
        progress: &watch::Sender<String>,
    ) -> Result<(Descriptor, ImageManifest), FetchError> {
        let reference = name.parse::<Reference>().map_err(|error| FetchError::permanent(chain(&error)))?;
        let reference = match digest {
            Some(digest) => reference.with_digest(digest),
            None => reference,
        };
        let access = self.registry_access(reference.domain()).await?;
        let registry = Registry::new(self.registries.with_overrides(access));
        let resolved =
            registry.resolve(&reference).await.map_err(|error| FetchError::from_registry(&error))?;
        let meter = PullProgress::new(progress.clone());
        let report = |step| meter.apply_registry_progress(step);
        let platform = Platform::current();
        let pull = registry.pull_resolved(&reference, &resolved.target, &platform, &self.content, report);
        let manifest = pull.await.map_err(|error| FetchError::from_registry(&error))?;
        Ok((resolved.target, manifest))
    }

    /// Requests the cluster's settings and credentials for a registry and its mirrors.
    async fn registry_access(&self, domain: &str) -> Result<BTreeMap<String, RegistryConfig>, FetchError> {
        let response =
            try_each_manager(&self.managers, |channel| request_access(channel, domain.to_owned()).boxed())
                .await;
        let failed = |failure| {
            FetchError::transient(format!(
                "cannot get the credentials for registry {domain} from any manager: {failure}"
            ))
        };
        let access = response.map_err(failed)?.unwrap_or_default().into_iter();
        // Skip entries that do not parse: they come from a newer version.
        let read = |(name, access): (String, Bytes)| Some((name, serde_json::from_slice(&access).ok()?));
        Ok(access.filter_map(read).collect())
    }
}

async fn request_access(channel: Channel, name: String) -> Result<BTreeMap<String, Bytes>, Status> {
    let response = RegistriesClient::new(channel).get_access(GetRegistryAccessRequest { name }).await;
    response.map(|response| response.into_inner().access).map_err(|status| match status.code() {
        // Try the next manager, because another one handles the build that needs the image.
        Code::PermissionDenied => Status::not_found(status.message()),
        _ => status,
    })
}
