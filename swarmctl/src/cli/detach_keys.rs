//! The key sequence that detaches from a container without stopping it, in Docker's syntax: `ctrl-p,ctrl-q`.

use std::str::FromStr;

/// A detach sequence, and the number of its keys that have been matched so far.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DetachKeys {
    keys: Vec<u8>,
    matched_len: usize,
}

impl FromStr for DetachKeys {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let keys = text.split(',').map(parse_key).collect::<Option<Vec<u8>>>();
        let keys = keys.ok_or_else(|| {
            format!(
                "invalid detach keys {text:?}: must be a comma-separated list of single letters or \
                 ctrl-KEY, where KEY is one of a-z @ [ \\ ] ^ _, e.g. ctrl-p,ctrl-q"
            )
        })?;
        Ok(Self { keys, matched_len: 0 })
    }
}

fn parse_key(text: &str) -> Option<u8> {
    let single = |text: &str| (text.len() == 1).then_some(*text.as_bytes().first()?);
    match text.strip_prefix("ctrl-") {
        Some(letter) => match single(letter)? {
            letter @ (b'a'..=b'z' | b'@' | b'['..=b'_') => Some(letter & 0x1f),
            _ => None,
        },
        None => single(text),
    }
}

impl DetachKeys {
    /// Returns the bytes to forward, and whether the sequence is complete. A partial match is held back until it fails.
    pub fn scan_input(&mut self, input: &[u8]) -> (Vec<u8>, bool) {
        let mut forwarded = Vec::with_capacity(input.len() + self.matched_len);
        for byte in input {
            if *byte != self.keys[self.matched_len] {
                forwarded.extend_from_slice(&self.keys[..self.matched_len]);
                self.matched_len = 0;
            }
            if *byte == self.keys[self.matched_len] {
                self.matched_len += 1;
                if self.matched_len == self.keys.len() {
                    return (forwarded, true);
                }
            } else {
                forwarded.push(*byte);
            }
        }
        (forwarded, false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(keys: &str, input: &[&[u8]], forwarded: &[u8], detached: bool) {
        let mut keys: DetachKeys = keys.parse().unwrap();
        let mut all = Vec::new();
        for (index, chunk) in input.iter().enumerate() {
            let (forwarded, detaches) = keys.scan_input(chunk);
            all.extend(forwarded);
            assert_eq!(detaches, detached && index + 1 == input.len(), "{chunk:?}");
        }
        assert_eq!(all, forwarded);
    }

    #[test]
    fn only_the_whole_sequence_detaches() {
        check("ctrl-p,ctrl-q", &[b"ls\r", b"\x10", b"\x11"], b"ls\r", true);
        check("ctrl-p,ctrl-q", &[b"a\x10b\x10\x10\x11c"], b"a\x10b\x10", true);
        check("ctrl-p,ctrl-q", &[b"\x10", b"x\x11"], b"\x10x\x11", false);
        check("~,.", &[b"ls ~/.ssh"], b"ls ~/.ssh", false);
        check("ctrl-\\", &[b"a\x1cb"], b"a", true);
    }

    #[test]
    fn invalid_keys_are_rejected() {
        for text in ["", "ctrl-", "ctrl-1", "ctrl-P", "ab", "a,,b", "ctrl-p,", "é"] {
            assert!(text.parse::<DetachKeys>().is_err(), "{text}");
        }
    }
}
