//! Why an image was not brought in, not found, or not removed; for operators.

use std::fmt;

use swarm_image::archive::{ImportError, SaveError};
use swarm_image::{DigestError, ManifestError, Reference, ReferenceError, RegistryError, StoreError};
use swarm_manager_core::api::ApiError;

use crate::error_text::chain;

#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    #[error("the image's name was refused")]
    Name {
        #[source]
        source: ReferenceError,
    },
    #[error(
        "{name} is neither in the cluster's image store nor at registry {registry}{}: load it with `swarmctl image \
         load -i FILE`, or check the name", DidYouMean(.candidates)
    )]
    Unknown { name: String, registry: String, candidates: Vec<String> },
    #[error(
        "{name} is not in the cluster's image store{}, and registry {registry} did not tell what it is, within \
         bounds: load it with `swarmctl image load -i FILE`, try again, or leave it to the nodes (--no-resolve-image for a \
         service, --pull never for a stack){}",
        DidYouMean(.candidates), .source.as_deref().map(|source| WayOut(source).to_string()).unwrap_or_default()
    )]
    Unreachable {
        name: String,
        registry: String,
        candidates: Vec<String>,
        #[source]
        source: Option<Box<RegistryError>>,
    },
    #[error(
        "{name} is not in the cluster's image store{}, and registry {registry} does not give it: check the name, log in with \
         `swarmctl registry login {registry}`, or load it with `swarmctl image load -i FILE`", DidYouMean(.candidates)
    )]
    NotGiven {
        name: String,
        registry: String,
        candidates: Vec<String>,
        #[source]
        source: Box<RegistryError>,
    },
    #[error("{name} cannot be had from registry {registry}{}", WayOut(.source))]
    Refused {
        name: String,
        registry: String,
        #[source]
        source: Box<RegistryError>,
    },
    #[error("the archive was refused")]
    Import(#[source] ImportError),
    #[error("the archive's image has no name: give it one before it is saved, as with `docker tag`")]
    Nameless,
    #[error("the archive holds {images} images, and one was expected")]
    NotOne { images: usize },
    #[error("{name} is a digest, which follows from the content: name the image by a tag, as web:1")]
    NamedByDigest { name: String },
    #[error("{id} has several names: remove them one by one, or all with --force: {}", .names.join(", "))]
    SeveralNames { id: String, names: Vec<String> },
    #[error("{id} has several names, of which one says where it is to go: {}", .names.join(", "))]
    SeveralToPush { id: String, names: Vec<String> },
    #[error("{name} stands for {digest} in the cluster's image store, not for that digest")]
    OtherDigest { name: String, digest: String },
    #[error("the store has a name without a digest")]
    Digest(#[source] DigestError),
    #[error("no manager has all of the image: build, load or pull it again")]
    NotWhole(#[source] ManifestError),
    #[error("the image cannot be saved")]
    Save(#[source] SaveError),
    #[error("{name} was not pushed{}", WayOut(.source))]
    NotPushed {
        name: String,
        #[source]
        source: Box<RegistryError>,
    },
    #[error("nothing was changed")]
    NotLoggedIn {
        #[source]
        source: Box<RegistryError>,
    },
    #[error(
        "nothing was changed; if its certificate is of a CA of your own, pass --ca FILE, and if it speaks without \
         encryption, --plain-http"
    )]
    NoWay {
        #[source]
        source: Box<RegistryError>,
    },
    #[error(
        "the image reached only {stored} of {managers} managers, which is not a majority ({}); \
         check swarmctl status and repeat the command", .failures.join("; ")
    )]
    NoMajority { stored: usize, managers: usize, failures: Vec<String> },
    #[error("too many images are brought in or sent out at this moment; try again")]
    Busy,
    #[error("reading the image was interrupted")]
    Interrupted,
    #[error("the image store failed")]
    Store(#[from] StoreError),
    #[error(transparent)]
    Api(#[from] ApiError),
}

impl ImageError {
    /// For a pull that the operator asked for by name: the cluster's store is no alternative.
    pub(super) fn from_registry(reference: &Reference, source: RegistryError) -> Self {
        let (name, registry) = (reference.familiar(), reference.domain().to_owned());
        Self::Refused { name, registry, source: Box::new(source) }
    }
}

/// What to do about it, if that is it.
struct WayOut<'a>(&'a RegistryError);

impl fmt::Display for WayOut<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            RegistryError::Unauthorized { registry, .. } => {
                write!(f, "; `swarmctl registry login {registry}` logs the cluster in")
            }
            RegistryError::Unreachable { registry, source } => {
                let why = chain(source.as_ref());
                // In the words of rustls, which its errors have in common.
                if why.contains("InvalidContentType") {
                    let tell = "if it speaks without encryption, tell the cluster so";
                    write!(f, "; {tell}: `swarmctl registry update --plain-http {registry}`")
                } else if why.contains("UnknownIssuer") || why.contains("CaUsedAsEndEntity") {
                    let tell = "if its certificate is of a CA of your own, tell the cluster";
                    write!(f, "; {tell}: `swarmctl registry update --ca FILE {registry}`")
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
    fn who_cannot_be_reached_in_one_way_is_told_of_the_other() {
        let said = |why: &str| {
            let (registry, source) = ("lan:5000".to_owned(), why.to_owned().into());
            let source = Box::new(RegistryError::Unreachable { registry, source });
            ImageError::NotPushed { name: "lan:5000/web:1".to_owned(), source }.to_string()
        };
        let plain = said("received corrupt message of type InvalidContentType");
        assert!(plain.ends_with("`swarmctl registry update --plain-http lan:5000`"), "{plain}");
        assert!(said("invalid peer certificate: UnknownIssuer").contains("--ca FILE lan:5000"));
        assert_eq!(said("connection refused"), "lan:5000/web:1 was not pushed");
    }
}
