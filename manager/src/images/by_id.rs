//! Finds images by ID, which is a prefix of the digest as `image ls` shows it. An existing name takes precedence.

use std::sync::Arc;

use swarm_manager_core::api::{ApiError, ResourceKind};
use swarm_model::Image;

use super::{ImageError, Images, parse_reference};

/// With fewer digits, many ordinary words would be mistaken for IDs.
const MIN_ID_DIGITS: usize = 4;
const DIGEST_PREFIX: &str = "sha256:";

impl Images {
    /// Returns all names of the image whose ID starts with `text`. The result is empty if `text` is not an ID, is an
    /// existing name, or matches no image. Fails if several images match.
    pub(super) async fn find_by_id(&self, text: &str) -> Result<Vec<Arc<Image>>, ImageError> {
        let digits = text.strip_prefix(DIGEST_PREFIX).unwrap_or(text);
        let is_digit = |byte: u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
        if digits.len() < MIN_ID_DIGITS || !digits.bytes().all(is_digit) {
            return Ok(Vec::new());
        }
        let mut images = self.list().await?;
        let name = parse_reference(text).map(|reference| reference.to_string());
        if name.is_ok_and(|name| images.iter().any(|image| image.name == name)) {
            return Ok(Vec::new());
        }
        images.retain(|image| {
            image.digest.strip_prefix(DIGEST_PREFIX).is_some_and(|id| id.starts_with(digits))
        });
        if images.iter().any(|image| image.digest != images[0].digest) {
            let matches = images.iter().map(|image| format!("{} ({})", image.digest, image.name)).collect();
            let ambiguous =
                ApiError::Ambiguous { kind: ResourceKind::Image, query: text.to_owned(), matches };
            return Err(ambiguous.into());
        }
        Ok(images)
    }
}
