//! Encodes a state snapshot for a follower that is too far behind, as length-prefixed keys and values. The Raft message
//! carries only the snapshot's index. The I/O layer encodes the data while sending it.

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::{ObjectKey, StateCapture, StoredObject};

/// The minimum size of every chunk except the last. A chunk always ends at an object boundary.
const MIN_CHUNK_BYTES: usize = 512 << 10;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the Raft snapshot is truncated")]
pub struct TruncatedSnapshot;

impl StateCapture {
    /// Encodes all objects in chunks of a few hundred KiB, which the receiver concatenates.
    pub fn chunks(&self) -> impl Iterator<Item = Bytes> {
        chunks(self.objects())
    }
}

fn chunks(mut objects: impl Iterator<Item = StoredObject>) -> impl Iterator<Item = Bytes> {
    std::iter::from_fn(move || {
        let mut bytes = BytesMut::new();
        while bytes.len() < MIN_CHUNK_BYTES
            && let Some(object) = objects.next()
        {
            for part in [&object.key.0, &object.value] {
                bytes.put_u32(u32::try_from(part.len()).expect("objects are bounded at admission"));
                bytes.put_slice(part);
            }
        }
        (!bytes.is_empty()).then(|| bytes.freeze())
    })
}

pub fn decode(mut bytes: Bytes) -> Result<Vec<StoredObject>, TruncatedSnapshot> {
    let mut objects = Vec::new();
    while bytes.has_remaining() {
        let key = ObjectKey(read_length_prefixed(&mut bytes)?);
        objects.push(StoredObject { key, value: read_length_prefixed(&mut bytes)? });
    }
    Ok(objects)
}

fn read_length_prefixed(bytes: &mut Bytes) -> Result<Bytes, TruncatedSnapshot> {
    let length = bytes.try_get_u32().map_err(|_| TruncatedSnapshot)? as usize;
    if length > bytes.remaining() {
        return Err(TruncatedSnapshot);
    }
    Ok(bytes.split_to(length))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn objects_round_trip_and_truncation_is_detected() {
        let object = |key: &'static [u8], value: &'static [u8]| StoredObject {
            key: ObjectKey(Bytes::from_static(key)),
            value: Bytes::from_static(value),
        };
        let objects = vec![object(b"a", b"one"), object(b"bb", b"")];
        let bytes = chunks(objects.clone().into_iter()).next().unwrap();
        assert_eq!(decode(bytes.clone()), Ok(objects));
        for cut in 1..bytes.len() {
            // Truncation between two objects is not detectable here. The transport's checksum covers that case.
            if cut != 12 {
                assert_eq!(decode(bytes.slice(..cut)), Err(TruncatedSnapshot), "cut at {cut}");
            }
        }
    }

    #[test]
    fn a_large_state_is_sent_in_chunks_of_whole_objects() {
        let object = |number: u8| StoredObject {
            key: ObjectKey(Bytes::from(vec![number])),
            value: Bytes::from(vec![number; MIN_CHUNK_BYTES / 3]),
        };
        let objects: Vec<_> = (0..10).map(object).collect();
        let encoded_chunks: Vec<_> = chunks(objects.clone().into_iter()).collect();
        assert_eq!(encoded_chunks.len(), 4);
        let each = encoded_chunks.into_iter().flat_map(|chunk| decode(chunk).unwrap());
        assert_eq!(each.collect::<Vec<_>>(), objects);
    }
}
