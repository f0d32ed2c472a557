//! Opens a cluster backup: a plain backup file, or the encrypted archive that the leader stores. An archive is unpacked
//! as a stream, so that its secrets never reach the disk.

use std::fs::File;
use std::io::{self, BufReader, Read};
use std::path::Path;

use serde::de::DeserializeOwned;

use crate::failure::{Failure, Result};

const AGE_MAGIC: &[u8] = b"age-encryption.org/";
const TAR_BLOCK_BYTES: usize = 512;

const MAX_ATTACHMENT_BYTES: u64 = 32 << 20;

/// Returns the bytes of the plain backup file. `keys` is the content of an age identity file.
pub fn open(path: &Path, keys: &str) -> Result<Box<dyn Read + Send>> {
    let unreadable = |error: io::Error| Failure::unreadable(path.display(), error);
    match is_encrypted(path) {
        true => first_entry(decrypt(path, keys)?).map_err(unreadable),
        false => Ok(Box::new(BufReader::new(File::open(path).map_err(unreadable)?))),
    }
}

/// Returns a JSON file that the leader has stored beside the state, or `None` if the backup has no such file.
pub fn attachment<T: DeserializeOwned>(path: &Path, keys: &str, name: &str) -> Result<Option<T>> {
    if !is_encrypted(path) {
        return Ok(None);
    }
    for entry in tar::Archive::new(zstd::Decoder::new(decrypt(path, keys)?)?).entries()? {
        let entry = entry?;
        if *entry.path_bytes() == *name.as_bytes() {
            return Ok(serde_json::from_reader(BufReader::new(entry.take(MAX_ATTACHMENT_BYTES)))
                .map_err(io::Error::from)?);
        }
    }
    Ok(None)
}

fn decrypt(path: &Path, keys: &str) -> Result<impl Read + Send + use<>> {
    let shown = path.display();
    let unreadable = |error: io::Error| Failure::unreadable(&shown, error);
    let file = BufReader::new(File::open(path).map_err(unreadable)?);
    if keys.is_empty() {
        return Err(Failure::usage(format!("{shown} is encrypted with age"))
            .hint("add --identity FILE, with the key from age-keygen"));
    }

    let keys: Vec<age::x25519::Identity> =
        keys.lines().filter_map(|line| line.trim().to_ascii_uppercase().parse().ok()).collect();
    age::Decryptor::new_buffered(file)
        .and_then(|it| it.decrypt(keys.iter().map(|key| key as &dyn age::Identity)))
        .map_err(|error| Failure::failed(format!("cannot decrypt {shown}")).cause(error.to_string()))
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

#[cfg(test)]
mod tests {
    use age::secrecy::ExposeSecret;

    use super::*;

    #[test]
    #[expect(deprecated, reason = "backups use X25519 keys")]
    fn an_encrypted_backup_opens_with_its_key_in_either_case_and_with_no_other_key() {
        let key = age::x25519::Identity::generate();
        let mut archive = tar::Builder::new(Vec::new());
        let mut header = tar::Header::new_gnu();
        header.set_size(5);
        archive.append_data(&mut header, "backup", &b"state"[..]).unwrap();
        let compressed = zstd::encode_all(&archive.into_inner().unwrap()[..], 0).unwrap();
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, age::encrypt(&key.to_public(), &compressed).unwrap()).unwrap();

        for change_case in [str::to_uppercase, str::to_lowercase] {
            let keys =
                format!("# created: 2026-12-24\r\n{}\r\n", change_case(key.to_string().expose_secret()));
            assert_eq!(io::read_to_string(open(file.path(), &keys).unwrap()).unwrap(), "state");
        }
        let other = age::x25519::Identity::generate().to_string();
        assert!(open(file.path(), other.expose_secret()).is_err());
    }
}
