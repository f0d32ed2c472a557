//! Compressed layers as rows of frames, which are members of a gzip file: each is packed by itself. Layers that are packed here have one for every few files, so
//! two versions of a layer have most frames in common, and a new one can be made of an earlier one and what changed.

use std::fs;
use std::io::{self, Read};

use serde::{Deserialize, Serialize};

use crate::store::create_private_dir;
use crate::{ContentStore, Digest, StoreError};

/// How our packer begins a frame (RFC 1952): gzip, no name, no time, fast, no system. If packed content ever looks so, there is one more.
const BEGINNING: [u8; 10] = [0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 4, 0xff];
/// Ours are smaller, whatever is in them. Layers with larger ones are taken for one piece.
pub(crate) const MAX_FRAME_BYTES: usize = 2 << 20;
/// So many describe a layer of several gigabytes.
pub(crate) const MAX_FRAMES: usize = 65_536;

/// A part of a layer that is packed by itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Frame {
    /// Its length as it is packed.
    pub bytes: u32,
    /// Of its packed content.
    pub digest: Digest,
}

impl ContentStore {
    /// The frames of a blob, one behind the other. Empty: it does not consist of frames of a useful size. Blocks, the first time for
    /// as long as it takes to hash all of it.
    pub fn frames(&self, blob: &Digest) -> Result<Vec<Frame>, StoreError> {
        let size = self.size(blob)?;
        let known = fs::read(self.frames_path(blob)).ok();
        let known = known.and_then(|bytes| serde_json::from_slice::<Vec<Frame>>(&bytes).ok());
        if let Some(known) = known.filter(|it| it.iter().map(|it| u64::from(it.bytes)).sum::<u64>() == size) {
            return Ok(known);
        }
        let frames = find(self.open_blob(blob)?).map_err(StoreError::io("read", &self.path(blob)))?;
        self.remember_frames(blob, &frames);
        Ok(frames)
    }

    /// It only spares work: what is not written, or not all of it, is found out again.
    pub(crate) fn remember_frames(&self, blob: &Digest, frames: &[Frame]) {
        let path = self.frames_path(blob);
        if let (Some(directory), Ok(bytes)) = (path.parent(), serde_json::to_vec(frames))
            && frames.len() > 1
            && create_private_dir(directory).is_ok()
        {
            let _ = fs::write(&path, bytes);
        }
    }
}

/// See [`ContentStore::frames`].
pub(crate) fn find(mut file: impl Read) -> io::Result<Vec<Frame>> {
    let (mut frames, mut buffer, mut at, mut has_ended) = (Vec::new(), Vec::new(), 0, false);
    loop {
        if buffer.len() - at < MAX_FRAME_BYTES && !has_ended {
            buffer.drain(..at);
            at = 0;
            let room = 4 * MAX_FRAME_BYTES - buffer.len();
            let read = (&mut file).take(room as u64).read_to_end(&mut buffer);
            has_ended = read? < room;
        }
        let rest = &buffer[at..];
        if rest.is_empty() {
            return Ok(frames);
        }
        let looked_at = &rest[..rest.len().min(MAX_FRAME_BYTES)];
        let next = memchr::memmem::find(&looked_at[1..], &BEGINNING);
        let is_last = has_ended && rest.len() <= MAX_FRAME_BYTES;
        let length = next.map(|before| before + 1).or(is_last.then_some(rest.len()));
        match length.filter(|_| rest.starts_with(&BEGINNING) && frames.len() < MAX_FRAMES) {
            Some(length) => {
                let bytes = u32::try_from(length).expect("it is within the limit");
                frames.push(Frame { bytes, digest: Digest::of(&rest[..length]) });
                at += length;
            }
            None => return Ok(Vec::new()),
        }
    }
}
