//! The image layers of cluster backups. Backups share them, so each is uploaded once (docs/internals/adr/0046).
//!
//! ```text
//! DESTINATION/_images-ID/BACKUP.index     the layer files that the backup needs; not encrypted
//! DESTINATION/_images-ID/HASH.layer       a layer, encrypted with age
//! DESTINATION/_images-ID/HASH.verified    the layer was read back
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use xxhash_rust::xxh3::Xxh3;

use crate::encryption::{parse_recipients, write_encrypted};
use crate::verify::{ChecksumWriter, VerifyError, read_back};
use crate::{Backup, Store};

/// The start of the name under which a cluster's backups are stored. No volume name starts with an underscore.
pub const CLUSTER_PREFIX: &str = "_cluster-";
const INDEX_EXTENSION: &str = ".index";
const LAYER_EXTENSION: &str = ".layer";
const MAX_INDEX_BYTES: u64 = 16 << 20;
const BUFFER_BYTES: usize = 128 << 10;

/// A blob of the image store. Manifests and configurations are stored like layers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layer {
    pub digest: String,
    pub bytes: u64,
    pub file: String,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct LayerSource {
    pub layer: Layer,
    pub path: PathBuf,
}

impl Layer {
    /// The file in a backup's archive that lists its layers.
    pub const LIST_FILE: &str = "layers.json";

    /// The file's name depends on the keys, so a new key gets its own copy, and the name does not reveal the digest.
    pub fn new(digest: String, bytes: u64, recipients: &[String]) -> Self {
        let keys: BTreeSet<&String> = recipients.iter().collect();
        let hash = keys.into_iter().fold(Sha256::new_with_prefix(&digest), Sha256::chain_update);
        Self { digest, bytes, file: hex(hash) + LAYER_EXTENSION }
    }
}

/// Returns the directory of the layers, given that of the cluster's backups.
pub fn layer_directory(backups: &str) -> String {
    format!("_images-{}", backups.trim_start_matches(CLUSTER_PREFIX))
}

fn hex(hash: Sha256) -> String {
    hex::encode(hash.finalize())
}

fn index_name(backup: &Backup) -> String {
    format!("{}{INDEX_EXTENSION}", backup.name)
}

fn mark_name(layer: &str) -> String {
    layer.replace(LAYER_EXTENSION, ".verified")
}

/// Writes the index of a new backup, and uploads its missing layers. An interrupted call keeps the finished ones.
pub(crate) fn store(
    layers: &dyn Store,
    backups: &dyn Store,
    new: &Backup,
    wanted: &[LayerSource],
    recipients: &[String],
) -> io::Result<()> {
    let files: BTreeMap<String, u64> = layers.files()?.into_iter().collect();
    if !files.keys().any(|file| file.ends_with(LAYER_EXTENSION)) {
        if wanted.is_empty() {
            return Ok(());
        }
        // The backups from before the first layer need none.
        for index in backups.list()?.iter().map(index_name).filter(|it| !files.contains_key(it)) {
            layers.write_small(&index, "[]")?;
        }
    }
    let index: Vec<&String> = wanted.iter().map(|it| &it.layer.file).collect();
    layers.write_small(&index_name(new), &serde_json::to_string(&index)?)?;
    let is_stored =
        |it: &Layer| files.get(&it.file) > Some(&it.bytes) && files.contains_key(&mark_name(&it.file));
    wanted.iter().filter(|it| !is_stored(&it.layer)).try_for_each(|it| upload(layers, it, recipients))
}

fn upload(
    store: &dyn Store,
    LayerSource { layer, path }: &LayerSource,
    recipients: &[String],
) -> io::Result<()> {
    let failed =
        |reason: &str| io::Error::other(format!("cannot back up image layer {}: {reason}", layer.digest));
    let (mut source, mut hash) = (BufReader::with_capacity(BUFFER_BYTES, File::open(path)?), Sha256::new());
    let mut upload = ChecksumWriter(store.write(&layer.file)?, Xxh3::new());
    write_encrypted(&parse_recipients(recipients)?, &mut upload, |encrypted| {
        while !source.fill_buf()?.is_empty() {
            hash.update(source.buffer());
            encrypted.write_all(source.buffer())?;
            source.consume(source.buffer().len());
        }
        Ok(())
    })?;
    if layer.digest != format!("sha256:{}", hex(hash)) {
        return Err(failed("it is corrupt on the leader's disk"));
    }
    match read_back(store, &layer.file, upload.0.finish()?, upload.1.digest128()) {
        Ok(()) => store.write_small(&mark_name(&layer.file), "This layer was read back and is intact.\n"),
        Err(VerifyError::Corrupt(reason) | VerifyError::Unverified(reason)) => Err(failed(&reason)),
    }
}

/// Deletes the layers that no backup needs. Deletes none unless the index of every backup can be read.
pub(crate) fn remove_unneeded(layers: &dyn Store, backups: &dyn Store, created: &Backup) -> io::Result<()> {
    let files: Vec<String> = layers.files()?.into_iter().map(|(name, _)| name).collect();
    let (mut kept, newest) =
        (backups.list()?.iter().map(index_name).collect::<BTreeSet<_>>(), index_name(created));
    if !kept.contains(&newest) {
        return Err(io::Error::other("the listing of the backups is incomplete"));
    }
    let indexes = || files.iter().filter(|file| file.ends_with(INDEX_EXTENSION));
    // A later index belongs to a backup that a new leader has started.
    kept.extend(indexes().filter(|index| **index > newest).cloned());
    let mut unneeded: BTreeSet<&String> =
        files.iter().filter(|file| file.ends_with(LAYER_EXTENSION)).collect();
    for index in kept.iter().rev() {
        if !unneeded.is_empty() {
            let needed = read_index(layers, index)
                .map_err(|error| io::Error::other(format!("cannot read {index}: {error}")))?;
            unneeded.retain(|file| !needed.contains(*file));
        }
    }
    for file in unneeded {
        layers.remove(&mark_name(file))?;
        layers.remove(file)?;
    }
    indexes().filter(|index| !kept.contains(*index)).try_for_each(|index| layers.remove(index))
}

fn read_index(store: &dyn Store, index: &str) -> io::Result<BTreeSet<String>> {
    Ok(serde_json::from_reader(BufReader::new(store.read(index)?.take(MAX_INDEX_BYTES)))?)
}

#[cfg(test)]
mod tests;
