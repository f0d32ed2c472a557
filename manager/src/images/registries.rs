//! The cluster's registry settings and logins. They are stored like secrets, and add to this node's configuration.
//!
//! Credentials are verified before they are stored. Nodes then request them for every pull.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use swarm_image::{Credentials, Reference, Registry, RegistryConfig, RegistryError, registry_domain};
use swarm_manager_core::api::{CreateFile, ListFiles, RemoveFile, UpdateFile};
use swarm_model::{FileContent, FileKind, FileObject, Principal};

use super::{ImageError, Images, credential_helper};

#[derive(Debug, Clone)]
pub struct ConfiguredRegistry {
    pub name: String,
    /// The stored settings, or `None` if they were removed.
    pub file: Option<Arc<FileObject>>,
    pub access: RegistryConfig,
}

/// A change to a registry's settings. Fields that are `None` stay unchanged.
#[derive(Debug, Default)]
pub struct RegistryChange {
    /// Credentials with an empty user name remove the login.
    pub credentials: Option<Credentials>,
    /// The helper takes precedence over `credentials`. The caller must check that an admin chose the helper.
    pub credential_helper: Option<String>,
    pub plain_http: Option<bool>,
    pub certificates: Option<String>,
    pub mirrors: Option<Vec<String>>,
}

impl Images {
    /// Returns the configured registries by domain. Requires a leader.
    pub async fn registries(&self) -> Result<BTreeMap<String, ConfiguredRegistry>, ImageError> {
        let files = self.0.engine.query(ListFiles(FileKind::Registry)).await?;
        let known = files.into_iter().map(|view| {
            let (name, newest) = (view.file.name.clone(), view.file.versions.values().next_back());
            let access = newest.and_then(|version| serde_json::from_slice(&version.content.0).ok());
            (
                name.clone(),
                ConfiguredRegistry { name, file: Some(view.file), access: access.unwrap_or_default() },
            )
        });
        Ok(known.collect())
    }

    /// Returns a client with the current settings. It is reused until they change, to keep its connections and tokens.
    pub(super) async fn registry_client(&self) -> Result<Registry, ImageError> {
        let access: BTreeMap<String, RegistryConfig> =
            self.registries().await?.into_iter().map(|(name, known)| (name, known.access)).collect();
        let mut client = self.0.registry.lock();
        if client.0 != access {
            *client = (access.clone(), Registry::new(self.0.options.with_overrides(access)));
        }
        Ok(client.1.clone())
    }

    /// Like [`Self::registry_client`], but `login` replaces the stored login for the registry of `reference`. A scoped
    /// caller gets the stored logins only for the repositories in the scope.
    pub(super) async fn registry_client_as(
        &self,
        reference: &Reference,
        login: Option<Credentials>,
    ) -> Result<Registry, ImageError> {
        let omits_stored_logins = self.scope_without_login(reference).is_some();
        if login.is_none() && !omits_stored_logins {
            return self.registry_client().await;
        }
        let access = self.registries().await?.into_iter().map(|(name, known)| (name, known.access)).collect();
        let mut options = self.0.options.with_overrides(access);
        if omits_stored_logins {
            // A mirror's login gives access to the same images.
            options.configs.values_mut().for_each(|config| config.credentials = None);
        }
        if let Some(login) = login {
            options.configs.entry(reference.domain().to_owned()).or_default().credentials = Some(login);
            // With the shared cache, other requests could use the tokens that this login obtains.
            options.cache = Arc::default();
        }
        Ok(Registry::new(options))
    }

    /// Returns the settings that a node needs to pull from `domain`: those of the registry and its mirrors, by domain.
    pub async fn configs_for_domain(
        &self,
        domain: &str,
    ) -> Result<BTreeMap<String, RegistryConfig>, ImageError> {
        let mut known = self.registries().await?;
        let mirrors = known.get(domain).map(|known| known.access.mirrors.clone()).unwrap_or_default();
        let domains: BTreeSet<&str> =
            mirrors.iter().filter_map(|mirror| mirror.split('/').next()).chain([domain]).collect();
        known.retain(|name, _| domains.contains(name.as_str()));
        Ok(known.into_iter().map(|(name, known)| (name, known.access)).collect())
    }

    /// Changes a registry's settings. Nothing changes if the name is invalid or the registry rejects the new settings.
    pub async fn change_registry(
        &self,
        by: Principal,
        name: &str,
        mut change: RegistryChange,
    ) -> Result<ConfiguredRegistry, ImageError> {
        let name = registry_domain(name).map_err(|source| ImageError::InvalidName { source })?;
        if let Some(helper) = &change.credential_helper {
            change.credentials = Some(credentials_from_helper(helper, &name).await?);
        }
        let known = self.registries().await?.remove(&name);
        let (file, mut access) =
            known.map_or((None, RegistryConfig::default()), |known| (known.file, known.access));
        let is_logout = change.credentials.as_ref().is_some_and(|user| user.username.is_empty());
        let needs_check = !is_logout
            && (change.credentials.is_some() || change.plain_http.is_some() || change.certificates.is_some());
        change.apply(&mut access)?;
        if needs_check {
            self.verify_access(&name, &access).await?;
        }
        let file = self.store_settings(by, &name, file, &access).await?;
        Ok(ConfiguredRegistry { name, file, access })
    }

    /// Stores the helper's current credentials. Fails if an operator has changed the registry since `known` was read.
    pub(super) async fn renew_login(&self, known: ConfiguredRegistry) -> Result<(), ImageError> {
        let ConfiguredRegistry { name, file, mut access } = known;
        let Some(helper) = &access.credential_helper else { return Ok(()) };
        let credentials = Some(credentials_from_helper(helper, &name).await?);
        if credentials != access.credentials {
            access.credentials = credentials;
            self.verify_access(&name, &access).await?;
            self.store_settings(Principal::Manager, &name, file, &access).await?;
        }
        Ok(())
    }

    async fn verify_access(&self, name: &str, access: &RegistryConfig) -> Result<(), ImageError> {
        let access = BTreeMap::from([(name.to_owned(), access.clone())]);
        let tried = Registry::new(self.0.options.with_overrides(access)).check_login(name).await;
        tried.map_err(|source| match source {
            RegistryError::Unreachable { .. } => ImageError::ConnectFailed { source: Box::new(source) },
            source => ImageError::LoginFailed { source: Box::new(source) },
        })
    }

    /// Stores the settings. Default settings are not stored, and remove an existing record.
    async fn store_settings(
        &self,
        by: Principal,
        name: &str,
        file: Option<Arc<FileObject>>,
        access: &RegistryConfig,
    ) -> Result<Option<Arc<FileObject>>, ImageError> {
        let (kind, engine) = (FileKind::Registry, &self.0.engine);
        let has_settings = *access != RegistryConfig::default();
        let content = serde_json::to_vec(access).expect("texts in memory always encode");
        let content = FileContent(content.into());
        let (name, labels) = (name.to_owned(), BTreeMap::new());
        let stored = match file {
            None if !has_settings => return Ok(None),
            None => {
                engine.command(by, CreateFile { kind, name, labels, content, is_template: false }).await?
            }
            Some(file) if !has_settings => {
                engine.command(by, RemoveFile { kind, file: file.id.to_string() }).await?;
                return Ok(None);
            }
            Some(file) => {
                let (version, file) = (file.version, file.id.to_string());
                let content = Some(content);
                engine.command(by, UpdateFile { kind, file, version, labels, content, signal: None }).await?
            }
        };
        Ok(Some(stored.file))
    }
}

impl RegistryChange {
    fn apply(self, access: &mut RegistryConfig) -> Result<(), ImageError> {
        if let Some(credentials) = self.credentials {
            access.credentials = Some(credentials).filter(|user| !user.username.is_empty());
            access.credential_helper = self.credential_helper;
        }
        access.plain_http = self.plain_http.unwrap_or(access.plain_http);
        if let Some(certificates) = self.certificates {
            access.certificates = certificates;
        }
        if let Some(mirrors) = self.mirrors {
            let mirrors = mirrors.iter().map(|mirror| normalize_mirror(mirror)).collect::<Result<_, _>>();
            access.mirrors = mirrors.map_err(|source| ImageError::InvalidName { source })?;
        }
        Ok(())
    }
}

async fn credentials_from_helper(helper: &str, domain: &str) -> Result<Credentials, ImageError> {
    let credentials = credential_helper::fetch_credentials(helper, domain).await;
    credentials.map_err(|source| ImageError::Helper { helper: helper.to_owned(), source })
}

/// Normalizes a mirror to its domain and optional path.
fn normalize_mirror(input: &str) -> Result<String, swarm_image::ReferenceError> {
    let domain = registry_domain(input)?;
    let bare = input.split_once("://").map_or(input, |(_, rest)| rest);
    match bare.split_once('/').map(|(_, path)| path.trim_matches('/')) {
        None | Some("") => Ok(domain),
        // Appending a repository must yield a valid image reference.
        Some(path) => {
            format!("{domain}/{path}/a").parse().map(|_: swarm_image::Reference| format!("{domain}/{path}"))
        }
    }
}
