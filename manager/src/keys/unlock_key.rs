//! The unlock key, in Docker's format: `SWMKEY-1-<32 random bytes in base64>`. It is never stored in plaintext.

use std::fmt;
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;

use super::aead::{self, Key};

const PREFIX: &str = "SWMKEY-1-";

#[derive(Clone)]
pub struct UnlockKey(Key);

/// The error for an invalid unlock key. The message never contains the input.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ParseUnlockKeyError {
    #[error(
        "invalid unlock key: must start with SWMKEY-1-; run `swarmctl cluster unlock-key` on an \
         unlocked manager to get the key"
    )]
    Prefix,
    #[error("invalid unlock key: expected 43 characters after SWMKEY-1-")]
    Malformed,
}

impl UnlockKey {
    pub fn generate() -> Self {
        Self(Key::generate())
    }

    /// Returns the key in the text form that operators store.
    pub fn reveal(&self) -> String {
        format!("{PREFIX}{}", STANDARD_NO_PAD.encode(self.0.bytes()))
    }

    /// Returns eight hexadecimal digits that identify the key without revealing it.
    pub fn id(&self) -> String {
        let digest = ring::hmac::sign(&self.0.derive("id"), b"");
        hex::encode(&digest.as_ref()[..4])
    }

    pub fn seal(&self, context: &[u8], plain: &[u8]) -> Vec<u8> {
        self.0.seal(context, plain)
    }

    /// Returns `None` if the key or context differs, or the message was modified.
    pub fn open(&self, context: &[u8], sealed: &[u8]) -> Option<Vec<u8>> {
        self.0.open(context, sealed)
    }
}

impl FromStr for UnlockKey {
    type Err = ParseUnlockKeyError;

    fn from_str(text: &str) -> Result<Self, ParseUnlockKeyError> {
        let encoded = text.trim().strip_prefix(PREFIX).ok_or(ParseUnlockKeyError::Prefix)?;
        let bytes = STANDARD_NO_PAD.decode(encoded).map_err(|_| ParseUnlockKeyError::Malformed)?;
        let bytes: [u8; aead::KEY_BYTES] = bytes.try_into().map_err(|_| ParseUnlockKeyError::Malformed)?;
        Ok(Self(Key::new(bytes)))
    }
}

/// Keeps the key out of logs.
impl fmt::Debug for UnlockKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "UnlockKey({})", self.id())
    }
}
