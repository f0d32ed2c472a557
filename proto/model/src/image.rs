//! An image in the cluster's store. Only its name and digest are replicated; the content is on the managers' disks.

use serde::{Deserialize, Serialize};

use crate::{Platform, Timestamp};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Image {
    /// The canonical name with its tag, e.g. `docker.io/library/web:1`. It identifies the image.
    pub name: String,
    pub version: u64,
    pub created_at: Timestamp,
    /// Digest of the manifest, `sha256:…`.
    pub digest: String,
    pub manifest_bytes: u64,
    /// The size of all blobs.
    pub total_bytes: u64,
    pub platform: Platform,
    /// The stack for which the tag was built or loaded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stack: Option<String>,
    /// Whether the tag hides no registry image from other stacks, because a scoped operator chose its name.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_private: bool,
}

impl Image {
    /// The repository of untagged images. The store replaces any tag in it with the digits of the image's digest. No
    /// registry can have this domain.
    pub const UNTAGGED_REPOSITORY: &str = "untagged.invalid/image";

    /// Returns the digits of the image's ID if `name` is the placeholder name of an untagged image.
    pub fn untagged_id(name: &str) -> Option<&str> {
        name.strip_prefix(Self::UNTAGGED_REPOSITORY)?.strip_prefix(':')
    }

    /// Returns the name under which the store keeps this image while it has no tag.
    pub fn untagged_name(&self) -> String {
        format!("{}:{}", Self::UNTAGGED_REPOSITORY, self.digest.trim_start_matches("sha256:"))
    }
}
