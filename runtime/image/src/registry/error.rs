//! Why a registry did not do what it was asked for.

use std::time::Duration;

use crate::{IngestError, ManifestError, Reference, StoreError};

/// Why a registry did not give an image, or take one.
#[derive(Debug, thiserror::Error)]
pub enum RegistryError {
    /// The registry does not have it.
    #[error("{} does not exist in the registry {registry}: check its name and tag", reference.familiar())]
    NotFound {
        /// What was asked for.
        reference: Box<Reference>,
        /// The registry's domain.
        registry: String,
    },
    /// The registry does not give it to us. Many say so of images that do not exist.
    #[error(
        "registry {registry} does not give access to {}{}: the image may not exist, or credentials \
         are missing or wrong",
        reference.familiar(), detail(.message)
    )]
    Unauthorized {
        /// What was asked for.
        reference: Box<Reference>,
        /// The registry's domain.
        registry: String,
        /// What the registry says about it; may be empty.
        message: String,
    },
    /// The registry does not take the credentials.
    #[error("registry {registry} refuses this user and password{}", detail(.message))]
    Refused {
        /// The registry's domain.
        registry: String,
        /// What the registry says about it; may be empty.
        message: String,
    },
    /// There is something else than a registry.
    #[error("{registry} does not appear to be a container registry: {problem}")]
    NoRegistry {
        /// The domain.
        registry: String,
        /// What is wrong with its answer.
        problem: String,
    },
    /// No connection, or it broke.
    #[error("cannot reach the registry {registry}")]
    Unreachable {
        /// The registry's domain.
        registry: String,
        /// Why.
        #[source]
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// The registry did not answer in time.
    #[error("the registry {registry} did not {what} within {} s", after.as_secs_f32())]
    TimedOut {
        /// The registry's domain.
        registry: String,
        /// What it should have done.
        what: &'static str,
        /// How long was waited.
        after: Duration,
    },
    /// The registry is there, but cannot serve now.
    #[error(
        "the registry {registry} is unavailable: HTTP status {status}{}{}",
        detail(.message), retry_hint(.retry_after)
    )]
    Unavailable {
        /// The registry's domain.
        registry: String,
        /// 429 or one of 500 to 599.
        status: u16,
        /// What the registry says about it; may be empty.
        message: String,
        /// The delay that the registry requested.
        retry_after: Option<Duration>,
    },
    /// The registry's answer breaks the protocol.
    #[error("the registry {registry} sent an invalid response for {}: {problem}", reference.familiar())]
    BadAnswer {
        /// What was asked for.
        reference: Box<Reference>,
        /// The registry's domain.
        registry: String,
        /// What is wrong with it.
        problem: String,
    },
    /// The image is not acceptable or not built for the platform.
    #[error("image {} is not usable", reference.familiar())]
    Image {
        /// What was asked for.
        reference: Box<Reference>,
        /// Why.
        #[source]
        source: ManifestError,
    },
    /// A blob that is to be pushed cannot be read.
    #[error("cannot push {}", reference.familiar())]
    Read {
        /// What was to be pushed.
        reference: Box<Reference>,
        /// Why.
        #[source]
        source: StoreError,
    },
    /// A blob did not come, or is not what its digest or size says.
    #[error("cannot pull {}", reference.familiar())]
    Blob {
        /// What was asked for.
        reference: Box<Reference>,
        /// Why.
        #[source]
        source: IngestError,
    },
    /// The store failed.
    #[error("cannot store {}", reference.familiar())]
    Store {
        /// What was asked for.
        reference: Box<Reference>,
        /// Why.
        #[source]
        source: StoreError,
    },
}

fn detail(message: &str) -> String {
    if message.is_empty() { String::new() } else { format!(" ({message})") }
}

fn retry_hint(delay: &Option<Duration>) -> String {
    delay.map(|delay| format!("; retry in {} s", delay.as_secs_f32().ceil())).unwrap_or_default()
}

impl RegistryError {
    /// How long the registry asked the client to wait before the next attempt.
    pub fn retry_after(&self) -> Option<Duration> {
        if let Self::Unavailable { retry_after, .. } = self { *retry_after } else { None }
    }

    /// Whether trying again later may help, nothing else being changed.
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Unreachable { .. } | Self::TimedOut { .. } | Self::Unavailable { .. } => true,
            Self::Blob { source, .. } => match source {
                IngestError::Read { .. } | IngestError::Truncated { .. } => true,
                IngestError::TooLarge { .. }
                | IngestError::TooLong { .. }
                | IngestError::WrongDigest { .. }
                | IngestError::Store { .. } => false,
            },
            Self::NotFound { .. }
            | Self::Unauthorized { .. }
            | Self::Refused { .. }
            | Self::NoRegistry { .. }
            | Self::Read { .. }
            | Self::BadAnswer { .. }
            | Self::Image { .. }
            | Self::Store { .. } => false,
        }
    }
}
