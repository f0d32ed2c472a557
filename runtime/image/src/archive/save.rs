//! Saving images of a store as an archive that Docker, podman and [`super::import`] read: an OCI layout with Docker's list beside
//! its index. Blobs stay as they are, so that an image has the same digest wherever the archive is loaded.

use std::io::{self, Write};

use serde_json::{Value, json};
use tar::Builder;

use super::oci::CONTAINERD_NAME;
use super::write::{add, add_from, path};
use crate::{ContentStore, ImageManifest, ManifestError, Parts, Reference, StoreError, media_type};

/// Why an archive was not written.
#[derive(Debug, thiserror::Error)]
pub enum SaveError {
    /// An image is not whole.
    #[error("cannot read the manifest or configuration of an image to save")]
    Image(#[from] ManifestError),
    /// The store failed.
    #[error("cannot read image data from the image store")]
    Store(#[from] StoreError),
    /// Whoever takes it does not, or a blob is shorter than its descriptor says.
    #[error("cannot write the archive")]
    Write(#[from] io::Error),
}

/// Writes images with their names. Blocks.
///
/// # Errors
/// It cannot be written, or an image is not whole.
pub fn save(
    out: impl Write,
    images: &[(Parts, Vec<Reference>)],
    store: &ContentStore,
) -> Result<(), SaveError> {
    let (mut entries, mut listed) = (Vec::new(), Vec::new());
    for (parts, names) in images {
        let mut entry = serde_json::to_value(parts.target()).map_err(io::Error::from)?;
        for name in names {
            entry["annotations"] = json!({
                CONTAINERD_NAME: name.to_string(),
                "org.opencontainers.image.ref.name": name.tag().unwrap_or_default(),
            });
            entries.push(entry.clone());
        }
        if names.is_empty() {
            entries.push(entry);
        }
        listed.push(list_entry(&ImageManifest::load_any(store, parts.target())?, names));
    }
    let layout = json!({ "imageLayoutVersion": "1.0.0" });
    let index = json!({ "schemaVersion": 2, "mediaType": media_type::OCI_INDEX, "manifests": entries });
    let mut archive = Builder::new(out);
    for (name, document) in
        [("oci-layout", layout), ("index.json", index), ("manifest.json", Value::from(listed))]
    {
        add(&mut archive, name, document.to_string().as_bytes())?;
    }
    let mut written = Vec::new();
    for blob in images.iter().flat_map(|(parts, _)| parts.blobs()) {
        if !written.contains(&blob.digest) {
            add_from(&mut archive, &path(blob), blob.size, store.open_blob(&blob.digest)?)?;
            written.push(blob.digest);
        }
    }
    archive.into_inner()?.flush()?;
    Ok(())
}

fn list_entry(image: &ImageManifest, names: &[Reference]) -> Value {
    json!({
        "Config": path(&image.config_blob),
        // Docker refuses an archive where a digest stands for a tag.
        "RepoTags": names.iter().filter(|name| name.digest().is_none()).map(Reference::familiar).collect::<Vec<_>>(),
        "Layers": image.layers.iter().map(|layer| path(&layer.blob)).collect::<Vec<_>>(),
    })
}
