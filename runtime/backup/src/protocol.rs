//! The protocol between a backup worker and its caller. A frame is a one-letter kind, a length and a payload.
//!
//! The caller sends a [`Job`](crate::Job), and the worker responds once the destination has responded. Archive chunks
//! then flow in one direction. Only an `End` frame completes an archive, because a pipe also closes if the caller is
//! killed.

use std::io::{self, Read, Write};

/// The largest frame is a job, with about 350 bytes per image layer.
pub(crate) const MAX_FRAME_BYTES: usize = 32 << 20;
pub(crate) const HEADER_BYTES: usize = 5;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FrameKind {
    /// The caller's frame carries the job. The worker's frame confirms that the job has started.
    Start,
    Chunk,
    /// The data is complete. The caller's `End` frame carries the reason why the archive is not consistent, if any.
    /// The worker's carries the job's result.
    End,
    /// The job failed. The payload is the error message.
    Failure,
}

impl FrameKind {
    const ALL: [(Self, u8); 4] =
        [(Self::Start, b'b'), (Self::Chunk, b'p'), (Self::End, b'e'), (Self::Failure, b'f')];

    pub fn encode_header(self, length: usize) -> io::Result<[u8; HEADER_BYTES]> {
        let length = u32::try_from(length).ok().filter(|_| length <= MAX_FRAME_BYTES);
        let [a, b, c, d] = length
            .ok_or_else(|| {
                io::Error::other("internal error: a message to or from the backup process is too large")
            })?
            .to_le_bytes();
        let letter = Self::ALL.iter().find(|(kind, _)| *kind == self).map_or(0, |(_, letter)| *letter);
        Ok([letter, a, b, c, d])
    }

    pub fn decode_header([letter, length @ ..]: [u8; HEADER_BYTES]) -> io::Result<(Self, usize)> {
        let kind = Self::ALL.iter().find(|(_, known)| *known == letter).map(|(kind, _)| *kind);
        let length = usize::try_from(u32::from_le_bytes(length)).unwrap_or(usize::MAX);
        kind.zip(Some(length).filter(|length| *length <= MAX_FRAME_BYTES)).ok_or_else(|| {
            io::Error::other("internal error: invalid message between swarmd and its backup process")
        })
    }
}

pub(crate) fn write_frame(to: &mut impl Write, kind: FrameKind, bytes: &[u8]) -> io::Result<()> {
    to.write_all(&kind.encode_header(bytes.len())?)?;
    to.write_all(bytes)?;
    to.flush()
}

pub(crate) fn read_frame(from: &mut impl Read) -> io::Result<(FrameKind, Vec<u8>)> {
    let mut header = [0; HEADER_BYTES];
    from.read_exact(&mut header)?;
    let (kind, length) = FrameKind::decode_header(header)?;
    let mut bytes = vec![0; length];
    from.read_exact(&mut bytes)?;
    Ok((kind, bytes))
}

pub(crate) struct ChunkReader<R> {
    reader: R,
    chunk: io::Cursor<Vec<u8>>,
    /// The payload of the `End` frame, once it was read.
    pub end: Option<Vec<u8>>,
}

impl<R: Read> ChunkReader<R> {
    pub fn new(reader: R) -> Self {
        Self { reader, chunk: io::Cursor::default(), end: None }
    }
}

impl<R: Read> Read for ChunkReader<R> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        loop {
            let length = self.chunk.read(bytes)?;
            if length > 0 || self.end.is_some() || bytes.is_empty() {
                return Ok(length);
            }
            match read_frame(&mut self.reader)? {
                (FrameKind::Chunk, chunk) => self.chunk = io::Cursor::new(chunk),
                (FrameKind::End, payload) => self.end = Some(payload),
                (FrameKind::Start | FrameKind::Failure, _) => {
                    return Err(io::Error::other("the backup archive stream ended unexpectedly"));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_archive_is_complete_only_after_an_end_frame() {
        let mut frames = Vec::new();
        write_frame(&mut frames, FrameKind::Chunk, b"hel").unwrap();
        write_frame(&mut frames, FrameKind::Chunk, b"lo").unwrap();
        assert_eq!(
            ChunkReader::new(&frames[..]).read_to_end(&mut Vec::new()).unwrap_err().kind(),
            io::ErrorKind::UnexpectedEof
        );
        write_frame(&mut frames, FrameKind::End, b"").unwrap();
        let mut read = String::new();
        ChunkReader::new(&frames[..]).read_to_string(&mut read).unwrap();
        assert_eq!(read, "hello");
        assert!(FrameKind::decode_header([b'p', 0, 0, 0, 9]).is_err());
    }
}
