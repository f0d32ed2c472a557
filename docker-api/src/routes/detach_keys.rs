//! The key sequence with which a client detaches from a terminal and leaves its process running.

use crate::error::{Error, Result};

const DEFAULT_KEYS: &str = "ctrl-p,ctrl-q";
const MAX_KEYS: usize = 64;

#[derive(Clone)]
pub struct DetachKeys {
    keys: Vec<u8>,
    /// The last input bytes, which are withheld because they are the start of the sequence.
    pending: Vec<u8>,
}

impl DetachKeys {
    /// Parses Docker's format, e.g. `ctrl-a,x`. An empty text means the default.
    pub fn parse(text: &str) -> Result<Self> {
        let key = |name: &str| match name.as_bytes() {
            [key] => Some(*key),
            b"DEL" => Some(0x7f),
            [b'c', b't', b'r', b'l', b'-', key @ (b'a'..=b'z' | b'@' | b'['..=b'_')] => Some(key & 0x1f),
            _ => None,
        };
        let keys: Option<Vec<u8>> =
            if text.is_empty() { DEFAULT_KEYS } else { text }.split(',').map(key).collect();
        let keys = keys.filter(|keys| keys.len() <= MAX_KEYS);
        let keys = keys.ok_or_else(|| Error::invalid(format!("Invalid detach keys ({text}) provided")))?;
        Ok(Self { keys, pending: Vec::new() })
    }

    /// Returns the input for the process, and whether the sequence is complete.
    pub fn filter(&mut self, input: &[u8]) -> (Vec<u8>, bool) {
        let mut passed = Vec::with_capacity(input.len());
        for byte in input {
            self.pending.push(*byte);
            while !self.keys.starts_with(&self.pending) {
                passed.push(self.pending.remove(0));
            }
            if self.pending == self.keys {
                return (passed, true);
            }
        }
        (passed, false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_whole_sequence_detaches_wherever_the_input_is_split() {
        for (keys, input, passed, detaches) in [
            ("", "ab\x10\x11c", "ab", true),
            ("", "\x10a\x11", "\x10a\x11", false),
            ("", "\x10\x10\x11", "\x10", true),
            ("ctrl-x", "\x10\x11\x18", "\x10\x11", true),
            ("a,a,ctrl-[", "aaa\x1b", "a", true),
        ] {
            for split in 0..input.len() {
                let (mut filter, (start, rest)) =
                    (DetachKeys::parse(keys).ok().unwrap(), input.as_bytes().split_at(split));
                let mut result = filter.filter(start);
                if !result.1 {
                    let (more, is_complete) = filter.filter(rest);
                    result = ([result.0, more].concat(), is_complete);
                }
                assert_eq!(result, (passed.as_bytes().to_vec(), detaches), "{keys} {input:?} {split}");
            }
        }
        for invalid in ["ctrl-", "ctrl-1", "ab", "a,", "é"] {
            assert!(DetachKeys::parse(invalid).is_err(), "{invalid}");
        }
    }
}
