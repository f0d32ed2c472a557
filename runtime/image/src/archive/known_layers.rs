//! Layers that an archive need not hold, because the store that it goes to has them.

use std::collections::BTreeMap;

use crate::manifest::{self, Documents, MAX_DOCUMENT_BYTES};
use crate::{
    ContentStore, Descriptor, Digest, ImageManifest, Lookup, ManifestError, MediaKind, Platform,
    media_type_of,
};

/// By the digests of their blobs, what each is when it is unpacked.
#[derive(Debug, Default)]
pub struct KnownLayers(BTreeMap<Digest, Digest>);

impl KnownLayers {
    /// Of all layers of these images, those that the store has. `documents` are indexes, manifests and configurations that it
    /// may lack; they are believed as far as an image's digest leads to them. Blocks.
    pub fn of(
        store: &ContentStore,
        images: &[Digest],
        documents: &[impl AsRef<[u8]>],
        platform: &Platform,
    ) -> Self {
        let documents = documents.iter().map(AsRef::as_ref);
        let sight = Sight { store, documents: documents.map(|it| (Digest::of(it), it)).collect() };
        let outlines = images.iter().filter_map(|image| sight.outline(*image, platform));
        let mut known = BTreeMap::new();
        for layer in outlines.flat_map(|image| image.layers) {
            if store.contains(&layer.blob.digest) {
                known.entry(layer.blob.digest).or_insert(layer.diff_id);
            }
        }
        Self(known)
    }

    /// Whether an archive may lack this blob.
    pub fn contains(&self, blob: &Digest) -> bool {
        self.0.contains_key(blob)
    }

    pub(super) fn diff_id(&self, blob: &Digest) -> Option<Digest> {
        self.0.get(blob).copied()
    }
}

/// Documents of a store, and others.
struct Sight<'a> {
    store: &'a ContentStore,
    documents: BTreeMap<Digest, &'a [u8]>,
}

impl Sight<'_> {
    fn document(&self, digest: Digest) -> Option<Vec<u8>> {
        if let Some(document) = self.documents.get(&digest) {
            return Some(document.to_vec());
        }
        let size = self.store.size(&digest).ok()?;
        self.store.read(&Descriptor { media_type: String::new(), digest, size }, MAX_DOCUMENT_BYTES).ok()
    }

    fn outline(&self, image: Digest, platform: &Platform) -> Option<ImageManifest> {
        let document = self.document(image)?;
        let media_type = media_type_of(&document).ok()?;
        let target = Descriptor { media_type, digest: image, size: document.len() as u64 };
        match manifest::look_up(self, &target, platform) {
            Ok(Lookup::Complete(image)) => Some(*image),
            Ok(Lookup::Missing(_)) | Err(_) => None,
        }
    }
}

impl Documents for Sight<'_> {
    /// Layers are looked for afterwards.
    fn has(&self, blob: &Descriptor) -> bool {
        matches!(blob.kind(), MediaKind::Layer(_))
            || self.documents.contains_key(&blob.digest)
            || self.store.contains(&blob.digest)
    }

    fn read(&self, blob: &Descriptor) -> Result<Option<Vec<u8>>, ManifestError> {
        Ok(self.document(blob.digest))
    }
}
