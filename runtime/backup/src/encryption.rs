//! Encrypts and decrypts backups in the age format, so that `age -d` opens them without a cluster.
#![expect(deprecated, reason = "stored schedules have X25519 keys, and Debian's age opens no other kind")]

use std::io::{self, Read, Write};

use age::{DecryptError, Decryptor, Encryptor, IdentityFile, Recipient, x25519};

pub(crate) fn parse_recipients(recipients: &[String]) -> io::Result<Vec<x25519::Recipient>> {
    // Admission accepts either case, as Bech32 does, but the parser does not.
    let parsed = recipients.iter().map(|text| text.to_ascii_lowercase().parse());
    parsed
        .collect::<Result<_, _>>()
        .map_err(|reason| io::Error::other(format!("invalid age public key: {reason}")))
}

/// Passes `write` a writer that leads to `output`, and that encrypts unless `recipients` is empty.
pub(crate) fn write_encrypted<T>(
    recipients: &[x25519::Recipient],
    output: &mut dyn Write,
    write: impl FnOnce(&mut dyn Write) -> io::Result<T>,
) -> io::Result<T> {
    if recipients.is_empty() {
        return write(output);
    }
    let encryptor = Encryptor::with_recipients(recipients.iter().map(|it| it as &dyn Recipient));
    let mut encrypted = encryptor.map_err(io::Error::other)?.wrap_output(output)?;
    let result = write(&mut encrypted)?;
    encrypted.finish().map(|_| result)
}

/// Decrypts `input` with the keys in `identity`, the content of an age identity file.
pub(crate) fn decrypt<'a>(
    name: &str,
    identity: &str,
    input: impl Read + 'a,
) -> io::Result<Box<dyn Read + 'a>> {
    let failed = |reason: &str| io::Error::other(format!("backup {name} is encrypted, {reason}"));
    if identity.is_empty() {
        return Err(failed("so it needs a private key: add --identity FILE"));
    }
    let identity = identity.to_ascii_uppercase();
    let keys =
        IdentityFile::from_buffer(identity.as_bytes()).ok().and_then(|file| file.into_identities().ok());
    let keys = keys.ok_or_else(|| failed("and --identity is not a key file from age-keygen"))?;
    match Decryptor::new(input).and_then(|it| it.decrypt(keys.iter().map(|key| &**key as &dyn age::Identity)))
    {
        Ok(plain) => Ok(Box::new(plain)),
        Err(DecryptError::NoMatchingKeys) => Err(failed("but not to a key in the --identity file")),
        Err(error) => Err(io::Error::other(format!("backup {name} is corrupt or unreadable: {error}"))),
    }
}

#[cfg(test)]
mod tests {
    use age::secrecy::ExposeSecret;

    use super::*;

    #[test]
    fn keys_work_in_upper_and_lower_case() {
        let key = x25519::Identity::generate();
        for change_case in [str::to_uppercase, str::to_lowercase] {
            let recipients = parse_recipients(&[change_case(&key.to_public().to_string())]).unwrap();
            let mut encrypted = Vec::new();
            write_encrypted(&recipients, &mut encrypted, |output| output.write_all(b"data")).unwrap();
            let plain = decrypt("b", &change_case(key.to_string().expose_secret()), &encrypted[..]).unwrap();
            assert_eq!(io::read_to_string(plain).unwrap(), "data");
        }
    }
}
