//! Errors of the image store, with messages for operators.

use std::fmt;

use swarm_errors::chain;
use swarm_image::archive::{ImportError, SaveError};
use swarm_image::{DigestError, ManifestError, Reference, ReferenceError, RegistryError, StoreError};
use swarm_manager_core::api::ApiError;

use super::credential_helper::HelperError;

#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    #[error("invalid image name")]
    InvalidName {
        #[source]
        source: ReferenceError,
    },
    #[error(
        "image {name} not found in the cluster's image store or in registry {registry}{}: check the \
         name, or load it with `swarmctl image load -i FILE`{scope_hint}", DidYouMean(.candidates)
    )]
    NotFound { name: String, registry: String, candidates: Vec<String>, scope_hint: &'static str },
    #[error(
        "{name} is not in the cluster's image store{}, and the lookup in registry {registry} failed \
         or timed out: load it with `swarmctl image load -i FILE`, retry, or let each node resolve \
         it (--no-resolve-image for a service, --pull never for a stack){scope_hint}{}",
        DidYouMean(.candidates), .source.as_deref().map(|source| RegistryHint(source).to_string()).unwrap_or_default()
    )]
    Unreachable {
        name: String,
        registry: String,
        candidates: Vec<String>,
        scope_hint: &'static str,
        #[source]
        source: Option<Box<RegistryError>>,
    },
    #[error(
        "{name} is not in the cluster's image store{}, and registry {registry} did not return it: check \
         the name, log in with `swarmctl registry login {registry}`, or load it with `swarmctl image \
         load -i FILE`", DidYouMean(.candidates)
    )]
    RegistryRejected {
        name: String,
        registry: String,
        candidates: Vec<String>,
        #[source]
        source: Box<RegistryError>,
    },
    #[error("cannot pull {name} from registry {registry}{}", RegistryHint(.source))]
    PullFailed {
        name: String,
        registry: String,
        #[source]
        source: Box<RegistryError>,
    },
    #[error("{0}")]
    InvalidOption(String),
    #[error("cannot load the image archive")]
    Import(#[source] ImportError),
    #[error("the image in the archive has no name: tag it before saving it, e.g. with `docker tag`")]
    Unnamed,
    #[error("the archive contains {images} images, expected exactly one")]
    NotSingleImage { images: usize },
    #[error("cannot name an image {name}: the name must not contain a digest; use a tag, e.g. web:1")]
    NamedByDigest { name: String },
    #[error("image {id} has several names; remove them one by one, or all with --force: {}", .names.join(", "))]
    SeveralNames { id: String, names: Vec<String> },
    #[error("image {id} has several names; specify which one to push: {}", .names.join(", "))]
    AmbiguousPush { id: String, names: Vec<String> },
    #[error("the requested digest does not match: {name} has digest {digest} in the cluster's image store")]
    DigestMismatch { name: String, digest: String },
    #[error("an entry in the image store has an invalid digest")]
    Digest(#[source] DigestError),
    #[error("no manager has a complete copy of the image: build, load or pull it again")]
    Incomplete(#[source] ManifestError),
    #[error("cannot save the image")]
    Save(#[source] SaveError),
    #[error("cannot push {name}{}", RegistryHint(.source))]
    PushFailed {
        name: String,
        #[source]
        source: Box<RegistryError>,
    },
    #[error("credential helper docker-credential-{helper} failed on the leader")]
    Helper {
        helper: String,
        #[source]
        source: HelperError,
    },
    #[error("cannot verify the login or settings with the registry, so nothing was changed")]
    LoginFailed {
        #[source]
        source: Box<RegistryError>,
    },
    #[error(
        "cannot connect to the registry, so nothing was changed; pass --ca FILE if it uses a \
         private CA, or --plain-http if it does not use TLS"
    )]
    ConnectFailed {
        #[source]
        source: Box<RegistryError>,
    },
    #[error(
        "the image was copied to only {stored} of {managers} managers, which is not a majority ({}); \
         check `swarmctl status` and retry", .failures.join("; ")
    )]
    NoMajority { stored: usize, managers: usize, failures: Vec<String> },
    #[error("too many image transfers are in progress; retry later")]
    Busy,
    #[error("internal error: the manager stopped reading the image unexpectedly; retry")]
    Interrupted,
    #[error("cannot read or write the manager's image store")]
    Store(#[from] StoreError),
    #[error(transparent)]
    Api(#[from] ApiError),
}

impl ImageError {
    /// Wraps the error of an explicit pull. The message does not suggest the cluster's store as an alternative.
    pub(super) fn from_registry(reference: &Reference, source: RegistryError) -> Self {
        let (name, registry) = (reference.familiar_name(), reference.domain().to_owned());
        Self::PullFailed { name, registry, source: Box::new(source) }
    }
}

struct RegistryHint<'a>(&'a RegistryError);

impl fmt::Display for RegistryHint<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            RegistryError::Unauthorized { registry, .. } => {
                write!(f, "; log in with `swarmctl registry login {registry}`")
            }
            RegistryError::Unreachable { registry, source } => {
                let cause = chain(source.as_ref());
                // Matches the text of rustls errors, which is the same in every error that wraps them.
                if cause.contains("InvalidContentType") {
                    let hint = "if the registry does not use TLS, run";
                    write!(f, "; {hint}: `swarmctl registry update --plain-http {registry}`")
                } else if cause.contains("UnknownIssuer") || cause.contains("CaUsedAsEndEntity") {
                    let hint = "if the registry uses a private CA, run";
                    write!(f, "; {hint}: `swarmctl registry update --ca FILE {registry}`")
                } else {
                    Ok(())
                }
            }
            _ => Ok(()),
        }
    }
}

struct DidYouMean<'a>(&'a [String]);

impl fmt::Display for DidYouMean<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            [] => Ok(()),
            candidates => write!(f, " (did you mean {}?)", candidates.join(" or ")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tls_error_suggests_the_matching_registry_option() {
        let message_for = |cause: &str| {
            let (registry, source) = ("lan:5000".to_owned(), cause.to_owned().into());
            let source = Box::new(RegistryError::Unreachable { registry, source });
            ImageError::PushFailed { name: "lan:5000/web:1".to_owned(), source }.to_string()
        };
        let plain = message_for("received corrupt message of type InvalidContentType");
        assert!(plain.ends_with("`swarmctl registry update --plain-http lan:5000`"), "{plain}");
        assert!(message_for("invalid peer certificate: UnknownIssuer").contains("--ca FILE lan:5000"));
        assert_eq!(message_for("connection refused"), "cannot push lan:5000/web:1");
    }
}
