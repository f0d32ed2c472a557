//! Receives the untrusted build context of a request, and finds the Dockerfile in it.

use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;

use bytes::{Buf, Bytes};
use encoding_rs::UTF_8;
use swarm_archive::SpooledArchive;
use swarm_build::Ignore;
use tokio::runtime::Handle;

use crate::call::ApiCall;
use crate::error::{Error, Result};

const MAX_TEXT_BYTES: u64 = 1 << 20;
/// The memory limit of the xz decoder. `xz -9` needs 65 MiB.
const XZ_MEMORY_KIB: u32 = 128 << 10;
const MAGIC_BYTES: u64 = 6;
const IGNORE_FILE: &str = ".dockerignore";

/// Returns the files and the text of the Dockerfile.
pub async fn receive(call: Arc<ApiCall>) -> Result<(SpooledArchive, String)> {
    let name = call.query_text("dockerfile").map(str::to_owned);
    let body = RequestBody { call, runtime: Handle::current(), unread: Bytes::new() };
    let received = tokio::task::spawn_blocking(move || {
        let file = tempfile::tempfile().map_err(|error| {
            Error::failed(format!("cannot create a temporary file for the build context: {error}"))
        })?;
        let mut files =
            decompress(body).and_then(|input| SpooledArchive::receive(input, file)).map_err(unreadable)?;
        take_dockerfile(&mut files, name.as_deref()).map(|dockerfile| (files, dockerfile))
    });
    received.await.map_err(|error| Error::failed(format!("cannot receive the build context: {error}")))?
}

fn unreadable(error: impl std::fmt::Display) -> Error {
    Error::invalid(format!("cannot read the build context: {error}"))
}

/// Detects the compression from the content, as Docker does.
fn decompress<'a>(mut input: impl Read + 'a) -> io::Result<Box<dyn Read + 'a>> {
    let mut start = Vec::new();
    input.by_ref().take(MAGIC_BYTES).read_to_end(&mut start)?;
    let input = io::BufReader::new(Read::chain(io::Cursor::new(start.clone()), input));
    Ok(match start[..] {
        [0x1f, 0x8b, ..] => Box::new(flate2::bufread::MultiGzDecoder::new(input)),
        [b'B', b'Z', b'h', b'1'..=b'9', 0x31, 0x41] => Box::new(bzip2::bufread::MultiBzDecoder::new(input)),
        [0xfd, b'7', b'z', b'X', b'Z', 0] => {
            Box::new(lzma_rust2::XzReader::new_mem_limit(input, true, XZ_MEMORY_KIB))
        }
        [0x28, 0xb5, 0x2f, 0xfd, ..] => {
            return Err(io::Error::other("zstd is not supported; use gzip, bzip2 or xz"));
        }
        _ => Box::new(input),
    })
}

/// Returns the Dockerfile. Clients send it and `.dockerignore` even if they are ignored, so those are removed here.
fn take_dockerfile(files: &mut SpooledArchive, name: Option<&str>) -> Result<String> {
    let read = |name: &str| files.read(Path::new(name), MAX_TEXT_BYTES).map_err(unreadable);
    let name = match name.unwrap_or("Dockerfile") {
        "Dockerfile" if read("Dockerfile")?.is_none() && read("dockerfile")?.is_some() => "dockerfile",
        name => name,
    };
    let dockerfile =
        read(name)?.ok_or_else(|| Error::invalid(format!("Cannot locate specified Dockerfile: {name}")))?;
    let (dockerfile, _, has_invalid_bytes) = UTF_8.decode(&dockerfile);
    if has_invalid_bytes
        && let Some(line) = swarm_build::find_line_with(&dockerfile, char::REPLACEMENT_CHARACTER)
    {
        let cause = "contains bytes that are not valid UTF-8; save the file as UTF-8";
        return Err(Error::invalid(format!("invalid {name}: the instruction in line {line} {cause}")));
    }
    let rules = Ignore::parse(&UTF_8.decode(&read(IGNORE_FILE)?.unwrap_or_default()).0)
        .map_err(|error| Error::invalid(format!("invalid {IGNORE_FILE}: {error}")))?;
    for name in [name.trim_start_matches("./"), IGNORE_FILE].into_iter().filter(|name| rules.excludes(name)) {
        files.remove_file(Path::new(name));
    }
    Ok(dockerfile.into_owned())
}

/// The request body as a reader, for a thread that may block.
struct RequestBody {
    call: Arc<ApiCall>,
    runtime: Handle,
    unread: Bytes,
}

impl Read for RequestBody {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.unread.is_empty() {
            match self
                .runtime
                .block_on(self.call.next_chunk())
                .map_err(|error| io::Error::other(error.message))?
            {
                Some(chunk) => self.unread = chunk,
                None => return Ok(0),
            }
        }
        let length = self.unread.len().min(buffer.len());
        self.unread.copy_to_slice(&mut buffer[..length]);
        Ok(length)
    }
}
