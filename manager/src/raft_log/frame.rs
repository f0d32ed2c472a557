//! The on-disk format of the Raft log: a segment header followed by frames of records.
//!
//! A frame holds one append, and is valid only as a whole. Its header records its position and the offset up to which
//! the segment was durable when it was written. An invalid frame below a later frame's durable offset is therefore
//! corrupt, not torn.
//!
//! The last frames have no later frame to confirm them, so marks distinguish torn from corrupt. Unwritten space is
//! zero, and a frame has a non-zero mark at the end of each sector, of its header and of its payload. A power cut drops
//! a sector or its tail, which leaves a zero mark. A frame with all its marks and a wrong checksum is corrupt.
//!
//! ```text
//! segment: magic 8 | segment number 8 | end of the previous segment 8 | size 8 | crc32 4 | zero 4 | frames …
//! frame:   magic 4 | payload length 4 | segment number 8 | own offset 8 | durable offset 8 | crc32 of the payload 4 |
//!          crc32 of all this 4 | mark 1 | payload | mark 1
//! payload: encrypted with the data key, bound to the position: records of: kind 1 | length 4 | index 8 | term 8 | data
//! ```
//! All numbers are little-endian. After the segment header, the last byte of every sector is an additional mark.

use bytes::Bytes;
use swarm_manager_core::interface::LogEntry;

use crate::keys::{DataKey, OVERHEAD_BYTES};

pub const SEGMENT_HEADER_BYTES: u64 = 40;
const FRAME_HEADER_BYTES: usize = 41;
const RECORD_HEADER_BYTES: usize = 21;
const SEGMENT_MAGIC: u64 = u64::from_le_bytes(*b"swarmen1");
const FRAME_MAGIC: u32 = u32::from_le_bytes(*b"swfr");
/// The unit that a disk writes either completely or from its start up to some byte.
pub const SECTOR_BYTES: usize = 512;
const SECTOR_MARK: u8 = 0xa5;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Record {
    Entry(LogEntry),
    HardState(Bytes),
    /// Discards all earlier entries. The value is the index of the snapshot that replaced them.
    Reset(u64),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SegmentHeader {
    pub number: u64,
    pub previous_segment_end: u64,
    /// The size of the whole segment file.
    pub size: u64,
}

#[derive(Debug)]
pub enum DecodedFrame {
    Frame(Frame),
    /// Unwritten space, or a frame torn by a power cut.
    Unfinished,
    /// A frame that was completely written and later damaged.
    Corrupt,
}

/// One append to the log, read back with valid checksums and still encrypted.
#[derive(Debug)]
pub struct Frame {
    durable_offset: u64,
    /// The offset just after the frame.
    pub end: u64,
    ciphertext: Vec<u8>,
}

impl SegmentHeader {
    pub fn encode(self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(40);
        bytes.extend(SEGMENT_MAGIC.to_le_bytes());
        bytes.extend(self.number.to_le_bytes());
        bytes.extend(self.previous_segment_end.to_le_bytes());
        bytes.extend(self.size.to_le_bytes());
        bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
        bytes.extend([0; 4]);
        bytes
    }

    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let sum = u32_at(bytes, 32)?;
        let valid = u64_at(bytes, 0)? == SEGMENT_MAGIC && crc32fast::hash(&bytes[..32]) == sum;
        let (number, previous_segment_end, size) =
            (u64_at(bytes, 8)?, u64_at(bytes, 16)?, u64_at(bytes, 24)?);
        valid.then_some(Self { number, previous_segment_end, size })
    }
}

/// Returns the maximum size of a frame with `payload` bytes of records.
pub fn max_frame_bytes(payload: u64) -> u64 {
    let bytes = (FRAME_HEADER_BYTES + OVERHEAD_BYTES) as u64 + payload + 1;
    bytes + bytes / (SECTOR_BYTES as u64 - 1) + 2
}

pub fn record_bytes(record: &Record) -> u64 {
    let data = match record {
        Record::Entry(entry) => entry.data.len(),
        Record::HardState(state) => state.len(),
        Record::Reset(_) => 0,
    };
    (RECORD_HEADER_BYTES + data) as u64
}

/// Encodes one append for `offset` in `segment`. Without records, it only stores the synced offset `durable`.
pub fn encode(key: &DataKey, segment: u64, offset: u64, durable: u64, records: &[Record]) -> Vec<u8> {
    let ciphertext = key.seal(&associated_data(segment, offset, durable), &encode_records(records));
    let mut bytes = vec![0; FRAME_HEADER_BYTES];
    bytes.extend(&ciphertext);
    let length = u32::try_from(ciphertext.len()).expect("frames are bounded");
    let sum = crc32fast::hash(&ciphertext);
    bytes[0..4].copy_from_slice(&FRAME_MAGIC.to_le_bytes());
    bytes[4..8].copy_from_slice(&length.to_le_bytes());
    bytes[8..16].copy_from_slice(&segment.to_le_bytes());
    bytes[16..24].copy_from_slice(&offset.to_le_bytes());
    bytes[24..32].copy_from_slice(&durable.to_le_bytes());
    bytes[32..36].copy_from_slice(&sum.to_le_bytes());
    let sum = crc32fast::hash(&bytes[..36]);
    bytes[36..40].copy_from_slice(&sum.to_le_bytes());
    bytes[40] = SECTOR_MARK;
    bytes.push(SECTOR_MARK);
    with_sector_marks(offset, &bytes)
}

/// Returns the associated data for encryption, so that a frame cannot be decrypted at another position.
fn associated_data(segment: u64, offset: u64, durable: u64) -> Vec<u8> {
    let position = [segment, offset, durable].map(u64::to_le_bytes).concat();
    [&b"swarm log 1 "[..], &position].concat()
}

fn encode_records(records: &[Record]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(records.iter().map(record_bytes).sum::<u64>() as usize);
    for record in records {
        let (kind, index, term, data) = match record {
            Record::Entry(entry) => (1, entry.index, entry.term, &entry.data[..]),
            Record::HardState(data) => (2, 0, 0, &data[..]),
            Record::Reset(index) => (3, *index, 0, &[][..]),
        };
        bytes.push(kind);
        bytes.extend(u32::try_from(data.len()).expect("entries are bounded").to_le_bytes());
        bytes.extend(index.to_le_bytes());
        bytes.extend(term.to_le_bytes());
        bytes.extend(data);
    }
    bytes
}

pub fn decode(segment: u64, bytes: &[u8], offset: u64) -> DecodedFrame {
    let Some(header) =
        usize::try_from(offset).ok().and_then(|at| FramePart::read(bytes, at, FRAME_HEADER_BYTES))
    else {
        // No frame fits here, so the remaining bytes must be zero.
        let rest = usize::try_from(offset).ok().and_then(|at| bytes.get(at..)).unwrap_or_default();
        let is_zeroed = rest.iter().all(|byte| *byte == 0);
        return if is_zeroed { DecodedFrame::Unfinished } else { DecodedFrame::Corrupt };
    };
    let Some(head) = FrameHeader::parse(&header.bytes, segment, offset) else {
        return header.classify_damage();
    };
    let Some(body) = FramePart::read(bytes, header.end, head.payload_length + 1) else {
        return DecodedFrame::Corrupt;
    };
    if crc32fast::hash(&body.bytes[..head.payload_length]) != head.payload_checksum {
        return body.classify_damage();
    }
    let mut ciphertext = body.bytes;
    ciphertext.truncate(head.payload_length);
    DecodedFrame::Frame(Frame { durable_offset: head.durable_offset, end: body.end as u64, ciphertext })
}

/// Whether a later valid frame records that the segment had already been synced past `offset`.
pub fn was_durable(segment: u64, bytes: &[u8], offset: u64) -> bool {
    let start = usize::try_from(offset).unwrap_or(usize::MAX).saturating_add(1).min(bytes.len());
    let first = FRAME_MAGIC.to_le_bytes()[0];
    let candidates =
        (start..last_nonzero(bytes).unwrap_or(0)).filter(|at| bytes[*at] == first || is_mark_offset(*at));
    candidates.into_iter().any(|at| match decode(segment, bytes, at as u64) {
        DecodedFrame::Frame(frame) => frame.durable_offset > offset,
        DecodedFrame::Unfinished | DecodedFrame::Corrupt => false,
    })
}

/// Finds the last non-zero byte. Whole blocks are compared first, because a segment ends in megabytes of zeros.
pub fn last_nonzero(bytes: &[u8]) -> Option<usize> {
    static ZEROS: [u8; 512] = [0; 512];
    let block = bytes.chunks(ZEROS.len()).rposition(|block| *block != ZEROS[..block.len()])?;
    bytes[..bytes.len().min((block + 1) * ZEROS.len())].iter().rposition(|byte| *byte != 0)
}

/// Returns the position of the non-zero marker byte that ends the frame header at `offset`.
pub fn header_mark_offset(offset: u64) -> u64 {
    let mut at = offset;
    let mut left = FRAME_HEADER_BYTES;
    loop {
        if !is_mark_offset(at as usize) {
            left -= 1;
            if left == 0 {
                return at;
            }
        }
        at += 1;
    }
}

impl Frame {
    /// Decrypts the records of the frame at `offset`. Returns `None` if the key or the position is wrong.
    pub fn records(&self, key: &DataKey, segment: u64, offset: u64) -> Option<Vec<Record>> {
        let plain = key.open(&associated_data(segment, offset, self.durable_offset), &self.ciphertext)?;
        records(&Bytes::from(plain))
    }
}

fn records(payload: &Bytes) -> Option<Vec<Record>> {
    let mut records = Vec::new();
    let mut at = 0;
    while at < payload.len() {
        let head = payload.get(at..at + RECORD_HEADER_BYTES)?;
        let (index, term) = (u64_at(head, 5)?, u64_at(head, 13)?);
        let start = at + RECORD_HEADER_BYTES;
        let end = start.checked_add(u32_at(head, 1)? as usize).filter(|end| *end <= payload.len())?;
        let data = payload.slice(start..end);
        records.push(match head[0] {
            1 => Record::Entry(LogEntry { index, term, data }),
            2 => Record::HardState(data),
            3 => Record::Reset(index),
            _ => return None,
        });
        at = end;
    }
    Some(records)
}

struct FrameHeader {
    payload_length: usize,
    durable_offset: u64,
    payload_checksum: u32,
}

impl FrameHeader {
    fn parse(bytes: &[u8], segment: u64, offset: u64) -> Option<Self> {
        let is_valid = u32_at(bytes, 0)? == FRAME_MAGIC
            && u64_at(bytes, 8)? == segment
            && u64_at(bytes, 16)? == offset
            && crc32fast::hash(&bytes[..36]) == u32_at(bytes, 36)?;
        is_valid.then_some(Self {
            payload_length: u32_at(bytes, 4)? as usize,
            durable_offset: u64_at(bytes, 24)?,
            payload_checksum: u32_at(bytes, 32)?,
        })
    }
}

/// A frame's header or body, without the marker byte that ends each disk sector.
struct FramePart {
    bytes: Vec<u8>,
    /// The offset just after this part.
    end: usize,
    /// Whether a sector's marker byte is zero, which means that the sector was not completely written.
    torn: bool,
}

impl FramePart {
    /// Reads `count` bytes, skipping each sector's marker byte. Returns `None` if the segment is too short.
    fn read(segment: &[u8], mut at: usize, count: usize) -> Option<Self> {
        if segment.len().checked_sub(at)? < count {
            return None;
        }
        let mut bytes = Vec::with_capacity(count);
        let mut torn = false;
        while bytes.len() < count {
            if is_mark_offset(at) {
                torn |= *segment.get(at)? == 0;
                at += 1;
            }
            let run = (SECTOR_BYTES - 1 - at % SECTOR_BYTES).min(count - bytes.len());
            bytes.extend_from_slice(segment.get(at..at + run)?);
            at += run;
        }
        Some(Self { bytes, end: at, torn })
    }

    /// Classifies a part with a wrong checksum: torn if a marker byte, such as its last byte, is zero; else corrupt.
    fn classify_damage(&self) -> DecodedFrame {
        let torn = self.torn || self.bytes.last() == Some(&0);
        if torn { DecodedFrame::Unfinished } else { DecodedFrame::Corrupt }
    }
}

fn with_sector_marks(offset: u64, bytes: &[u8]) -> Vec<u8> {
    let mut marked = Vec::with_capacity(bytes.len() + bytes.len() / (SECTOR_BYTES - 1) + 2);
    let mut at = usize::try_from(offset).expect("segments are far below the address space");
    let mut rest = bytes;
    while !rest.is_empty() {
        if is_mark_offset(at) {
            marked.push(SECTOR_MARK);
            at += 1;
        }
        let (run, remaining) = rest.split_at((SECTOR_BYTES - 1 - at % SECTOR_BYTES).min(rest.len()));
        marked.extend_from_slice(run);
        at += run.len();
        rest = remaining;
    }
    marked
}

fn is_mark_offset(at: usize) -> bool {
    at % SECTOR_BYTES == SECTOR_BYTES - 1
}

fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    bytes.get(at..at + 4).and_then(|bytes| bytes.try_into().ok()).map(u32::from_le_bytes)
}

fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    bytes.get(at..at + 8).and_then(|bytes| bytes.try_into().ok()).map(u64::from_le_bytes)
}
