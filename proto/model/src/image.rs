//! An image in the cluster's store. Only its name and digest are replicated; the content is on the managers' disks.

use serde::{Deserialize, Serialize};

use crate::{Platform, Scope, Timestamp};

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
    /// The further platforms whose content is stored, if the digest names an index.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub other_platforms: Vec<Platform>,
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

    pub fn platforms(&self) -> Vec<Platform> {
        let mut all = Vec::from_iter(self.other_platforms.iter().chain([&self.platform]).cloned());
        all.sort();
        all
    }

    /// Returns the digits of the image's ID if `name` is the placeholder name of an untagged image.
    pub fn untagged_id(name: &str) -> Option<&str> {
        name.strip_prefix(Self::UNTAGGED_REPOSITORY)?.strip_prefix(':')
    }

    /// Splits a canonical name into its repository as Docker shows it, e.g. `nginx`, and its tag, which may be empty.
    pub fn split_name(name: &str) -> (&str, &str) {
        let (repository, tag) = split_tag(name);
        let official = repository.strip_prefix("docker.io/library/").filter(|path| !path.contains('/'));
        // Without `docker.io/`, such a path would name another registry.
        let is_domain = |first: &str| first.contains('.') || first == "localhost";
        let on_hub =
            repository.strip_prefix("docker.io/").filter(|it| !it.split('/').next().is_some_and(is_domain));
        (official.or(on_hub).unwrap_or(repository), tag)
    }

    /// Whether the image belongs to a stack of `scope`.
    pub fn is_owned_by(&self, scope: &Scope) -> bool {
        self.stack.as_deref().is_some_and(|stack| scope.allows_stack(stack))
    }

    /// Returns the name under which the store keeps this image while it has no tag.
    pub fn untagged_name(&self) -> String {
        format!("{}:{}", Self::UNTAGGED_REPOSITORY, self.digest.trim_start_matches("sha256:"))
    }
}

impl Scope {
    /// Whether an image pattern matches the repository of a canonical image name, in its full or its short form.
    pub fn grants_repository_of(&self, name: &str) -> bool {
        self.allows_image(split_tag(name).0) || self.allows_image(Image::split_name(name).0)
    }
}

/// Splits a name into its repository and its tag, and drops a digest.
fn split_tag(name: &str) -> (&str, &str) {
    let name = name.split_once('@').map_or(name, |(name, _)| name);
    name.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')).unwrap_or((name, ""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_pattern_matches_the_full_or_short_repository() {
        for (pattern, name, expected) in [
            ("ghcr.io/acme/shop*", "ghcr.io/acme/shop-web:1", true),
            ("ghcr.io/acme/shop*", "ghcr.io/acme/other:shop", false),
            ("ghcr.io/acme/shop*", "docker.io/ghcr.io/acme/shop:1", false),
            ("ghcr.io/acme/shop*", "docker.io/library/ghcr.io/acme/shop:1", false),
            ("lan:5000/shop", "lan:5000/shop@sha256:00", true),
            ("lan:5000/shop", "lan:5000/shop:1@sha256:00", true),
            ("busybox", "docker.io/library/busybox:1", true),
            ("busybox", "ghcr.io/busybox:1", false),
            ("acme/*", "docker.io/acme/shop:1", true),
            ("docker.io/acme/*", "docker.io/acme/shop:1", true),
            ("*shop", "ghcr.io/acme/other:shop", false),
        ] {
            let scope = Scope { images: vec![pattern.to_owned()], ..Scope::default() };
            assert_eq!(scope.grants_repository_of(name), expected, "{pattern} {name}");
        }
    }
}
