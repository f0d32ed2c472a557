//! Opens a cluster backup: a plain backup file, or the encrypted archive that the leader stores. An archive is unpacked
//! as a stream, so that its secrets never reach the disk.

use std::fs::File;
use std::io::{self, BufReader, Read};
use std::path::Path;

use crate::commands::volume::backup::read_identity;
use crate::failure::{Failure, Result};

const AGE_MAGIC: &[u8] = b"age-encryption.org/";
const TAR_BLOCK_BYTES: usize = 512;

/// Returns the bytes of the plain backup file.
pub fn open(path: &Path, identity: Option<&Path>) -> Result<Box<dyn Read + Send>> {
    let shown = path.display();
    let unreadable = |error: io::Error| Failure::unreadable(&shown, error);
    let file = BufReader::new(File::open(path).map_err(unreadable)?);
    if !is_encrypted(path) {
        return Ok(Box::new(file));
    }
    if identity.is_none() {
        return Err(Failure::usage(format!("{shown} is encrypted with age"))
            .hint("add --identity FILE, with the key from age-keygen"));
    }
    let keys = read_identity(identity)?;
    let keys: Vec<age::x25519::Identity> = keys.lines().filter_map(|line| line.trim().parse().ok()).collect();
    let decrypted = age::Decryptor::new_buffered(file)
        .and_then(|it| it.decrypt(keys.iter().map(|key| key as &dyn age::Identity)))
        .map_err(|error| Failure::failed(format!("cannot decrypt {shown}")).cause(error.to_string()))?;
    first_entry(decrypted).map_err(unreadable)
}

/// A pipe is not examined, because that would consume its first bytes.
pub fn is_encrypted(path: &Path) -> bool {
    let mut start = [0; AGE_MAGIC.len()];
    path.is_file()
        && File::open(path).and_then(|mut file| file.read_exact(&mut start)).is_ok()
        && start == AGE_MAGIC
}

fn first_entry(compressed: impl Read + Send + 'static) -> io::Result<Box<dyn Read + Send>> {
    let mut archive = zstd::Decoder::new(compressed)?;
    let mut block = [0; TAR_BLOCK_BYTES];
    archive.read_exact(&mut block)?;
    let size = tar::Header::from_byte_slice(&block).entry_size()?;
    Ok(Box::new(archive.take(size)))
}
