//! Stores an untrusted tar archive of files as a layer, and assembles an image from stored layers.

use std::io::{self, Read, Write};

use flate2::write::GzEncoder;
use serde_json::{Value, json};

use super::ImportError;
use crate::compression::{Decompressor, InflateLimits};
use crate::tarball::TarReader;
use crate::{
    BlobWriter, Compression, ContentStore, Descriptor, Hasher, ImageManifest, Layer, MAX_LAYER_BYTES,
    TarError, media_type,
};

/// Stores an archive, which may be compressed, as a gzip layer. Nothing is stored if the archive is invalid. Blocks.
pub fn add_layer(source: impl Read, store: &ContentStore) -> Result<Layer, ImportError> {
    let unreadable = |source| TarError::Read { offset: 0, source };
    let source =
        Decompressor::autodetect(source, InflateLimits::up_to(MAX_LAYER_BYTES)).map_err(unreadable)?;
    let blob = GzEncoder::new(BlobOutput(store.writer()?), flate2::Compression::fast());
    let mut copier = LayerCopier { source, hasher: Hasher::default(), blob };
    let mut archive = TarReader::new(&mut copier);
    while archive.next_entry()?.is_some() {}
    archive.drain()?;
    let staged = copier.blob.finish().map_err(unreadable)?.0.finish();
    let media_type = media_type::OCI_LAYER_GZIP.to_owned();
    let blob = Descriptor { media_type, digest: *staged.digest(), size: staged.size() };
    staged.commit()?;
    Ok(Layer { blob, compression: Compression::Gzip, diff_id: copier.hasher.finish() })
}

/// Stores the configuration and manifest of an image. `config` must be a JSON object; its `rootfs` is replaced. Blocks.
pub fn add_image(
    mut config: Value,
    layers: &[Layer],
    store: &ContentStore,
) -> Result<ImageManifest, ImportError> {
    let diff_ids: Vec<_> = layers.iter().map(|layer| layer.diff_id).collect();
    config["rootfs"] = json!({ "type": "layers", "diff_ids": diff_ids });
    let config = store.write_bytes(media_type::OCI_CONFIG, config.to_string().as_bytes())?;
    let blobs: Vec<_> = layers.iter().map(|layer| &layer.blob).collect();
    let manifest = json!({ "schemaVersion": 2, "mediaType": media_type::OCI_MANIFEST, "config": config, "layers": blobs });
    let manifest = store.write_bytes(media_type::OCI_MANIFEST, manifest.to_string().as_bytes())?;
    // Loading the image checks the configuration and the limits.
    Ok(ImageManifest::load_any_platform(store, &manifest)?)
}

/// A reader that hashes and compresses all data that passes through it.
struct LayerCopier<R> {
    source: R,
    hasher: Hasher,
    blob: GzEncoder<BlobOutput>,
}

impl<R: Read> Read for LayerCopier<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.source.read(buffer)?;
        self.hasher.update(&buffer[..read]);
        self.blob.write_all(&buffer[..read])?;
        Ok(read)
    }
}

struct BlobOutput(BlobWriter);

impl Write for BlobOutput {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write(bytes).map(|()| bytes.len()).map_err(io::Error::other)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
