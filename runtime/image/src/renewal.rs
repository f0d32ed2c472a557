//! A layer's blob that is not in the store, but all of whose frames are at hand: in blobs of earlier versions, or fetched.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use bytes::Bytes;

use crate::{ContentStore, Descriptor, Digest, Frame, IngestError, Layer};

/// Where a store has frames: in which blob, and from where on.
pub type FramePlaces = BTreeMap<Digest, (Digest, u64)>;

/// A new version of a layer. Who says what its frames are is believed until it is assembled.
#[derive(Debug)]
pub struct Renewal {
    /// What comes of it.
    pub blob: Descriptor,
    /// All of them, in their order.
    pub frames: Vec<Frame>,
    /// Those of earlier versions.
    pub here: Arc<FramePlaces>,
    /// The others.
    pub fetched: BTreeMap<Digest, Bytes>,
    /// The version that it has most of.
    pub earlier: Layer,
}

impl Renewal {
    /// The blobs that have to stay until it is assembled.
    pub fn sources(&self) -> BTreeSet<Digest> {
        self.frames.iter().filter_map(|frame| Some(self.here.get(&frame.digest)?.0)).collect()
    }

    /// Writes the blob, and checks it as a whole. Blocks.
    pub fn assemble(&self, store: &ContentStore) -> Result<(), IngestError> {
        let digest = self.blob.digest;
        if store.contains(&digest) {
            return Ok(());
        }
        let (blob, mut offset) = (store.patchwork(&self.blob)?, 0);
        for frame in &self.frames {
            let bytes = self.read(store, frame).map_err(|source| IngestError::Read { digest, source })?;
            blob.write(offset, &bytes)?;
            offset += u64::from(frame.bytes);
        }
        blob.commit()?;
        store.remember_frames(&digest, &self.frames);
        Ok(())
    }

    /// The content of a frame, unchecked. Blocks.
    pub(crate) fn read(&self, store: &ContentStore, frame: &Frame) -> io::Result<Bytes> {
        if let Some(bytes) = self.fetched.get(&frame.digest) {
            return Ok(bytes.clone());
        }
        let (blob, offset) = self.here.get(&frame.digest).ok_or(io::ErrorKind::NotFound)?;
        store.read_part(blob, *offset, frame.bytes as usize).map(Bytes::from).map_err(io::Error::other)
    }
}
