//! Reads the text files that users write: Compose files, environment files, Dockerfiles and others.
//!
//! The result has LF line endings and no byte order mark (BOM). A file is never truncated, and its encoding is never
//! guessed: it is UTF-8 unless a BOM declares UTF-16. Errors do not name the file, so the caller must.

use std::io::{self, Read};

use encoding_rs::UTF_8;

/// The character that replaces each invalid UTF-8 sequence. Such a sequence is allowed only in a comment, which only
/// the format's parser can recognize, so each parser must reject this character elsewhere. It is a Unicode
/// noncharacter, because U+FFFD is valid in a value.
pub const INVALID_UTF8_MARKER: char = '\u{fdd0}';

/// The cause and the fix for [`INVALID_UTF8_MARKER`] outside a comment.
pub(crate) const INVALID_UTF8_CAUSE: &str = "contains bytes that are not valid UTF-8";
pub(crate) const ENCODING_ADVICE: &str = "save the file as UTF-8";

const BOM: char = '\u{feff}';

/// Reads all of `source` without decoding it. Fails if `source` has more than `max_bytes`.
pub fn read_bytes(source: impl Read, max_bytes: usize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    source.take(max_bytes as u64 + 1).read_to_end(&mut bytes)?;
    if bytes.len() > max_bytes {
        let limit = match max_bytes >> 10 {
            kib if kib % 1024 == 0 => format!("{} MiB", kib >> 10),
            kib => format!("{kib} KiB"),
        };
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, format!("the file is larger than {limit}")));
    }
    Ok(bytes)
}

/// Reads a file in a format that has comments. The result may contain [`INVALID_UTF8_MARKER`]. Fails if [`read_bytes`]
/// fails, or the file contains NUL or invalid UTF-16.
pub fn read(source: impl Read, max_bytes: usize) -> io::Result<String> {
    let text = normalize(&decode(&read_bytes(source, max_bytes)?)?);
    match text.find('\0') {
        Some(offset) => Err(error_after_text(
            &text[..offset],
            "contains a NUL byte, so the file is binary, UTF-32, or UTF-16 without a byte order mark",
        )),
        None => Ok(text),
    }
}

/// Reads a file in a format that has no comments. Fails if [`read`] fails, or the file contains invalid UTF-8.
pub fn read_strict(source: impl Read, max_bytes: usize) -> io::Result<String> {
    let text = read(source, max_bytes)?;
    check_lines(&text, |_| false)?;
    Ok(text)
}

/// Checks the result of [`read`] for a format whose comments are whole lines. `is_comment` sees every line in order.
/// Fails if a line that is not a comment contains [`INVALID_UTF8_MARKER`].
pub fn check_lines(text: &str, mut is_comment: impl FnMut(&str) -> bool) -> io::Result<()> {
    match text.lines().position(|line| !is_comment(line) && line.contains(INVALID_UTF8_MARKER)) {
        Some(index) => Err(invalid_utf8(index + 1)),
        None => Ok(()),
    }
}

/// The error for [`INVALID_UTF8_MARKER`] outside a comment. Lines count from 1.
pub fn invalid_utf8(line: usize) -> io::Error {
    error_at(line, INVALID_UTF8_CAUSE)
}

fn decode(bytes: &[u8]) -> io::Result<String> {
    match UTF_8.decode(bytes) {
        (text, encoding, false) if encoding == UTF_8 || !ends_with_ascii_line(bytes) => Ok(text.into_owned()),
        (text, encoding, true) if encoding == UTF_8 => {
            Ok(text.replace(char::REPLACEMENT_CHARACTER, &INVALID_UTF8_MARKER.to_string()))
        }
        (text, ..) => Err(error_after_text(
            text.split(char::REPLACEMENT_CHARACTER).next().unwrap_or_default(),
            "is not valid UTF-16, although the file starts with a UTF-16 byte order mark",
        )),
    }
}

/// Whether an ASCII line was appended to a UTF-16 file (`echo A=1 >> FILE`). It would decode as other characters, and be lost.
fn ends_with_ascii_line(bytes: &[u8]) -> bool {
    let tail = bytes.rsplit(|byte| *byte == 0).next().unwrap_or_default();
    tail.len() > 2 && tail.ends_with(b"\n") && tail.is_ascii()
}

/// Converts line endings to LF, and removes the BOM from every line because concatenated files have several.
fn normalize(text: &str) -> String {
    // A lone CR is data, e.g. in `sed 's/<CR>//'`, unless the file has no other line separator.
    let uses_cr = !text.trim_end().contains('\n');
    let text = text.replace("\r\n", "\n");
    let text = if uses_cr { text.replace('\r', "\n") } else { text };
    text.split_inclusive('\n').map(|line| line.trim_start_matches(BOM)).collect()
}

fn error_after_text(before: &str, cause: &str) -> io::Error {
    error_at(before.matches('\n').count() + 1, cause)
}

fn error_at(line: usize, cause: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("line {line} {cause}; {ENCODING_ADVICE}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(bytes: &[u8], expected: &str) {
        assert_eq!(read_strict(bytes, 1024).unwrap(), expected);
    }

    fn check_error(bytes: &[u8], expected: &str) {
        let error = read_strict(bytes, 1024).unwrap_err().to_string();
        assert!(error.starts_with(expected), "{error}");
    }

    #[test]
    fn line_endings_become_lf() {
        check(b"a\r\nb\nc\r\n", "a\nb\nc\n");
        check(b"a\rb\r", "a\nb\n");
        check(b"a\rb\nc\n", "a\rb\nc\n");
    }

    #[test]
    fn byte_order_marks_are_removed() {
        check("\u{feff}a\n\u{feff}b\n".as_bytes(), "a\nb\n");
        check(b"\xff\xfe", "");
        check(b"", "");
    }

    #[test]
    fn undecodable_input_is_reported_with_its_line() {
        check_error(b"a\ncaf\xe9\n", "line 2 contains bytes that are not valid UTF-8");
        check_error(b"a\nb\0\n\0", "line 2 contains a NUL byte");
        check_error(b"\xff\xfea\0\n\0b", "line 2 is not valid UTF-16");
        check_error(b"\xff\xfea\0\n\0\x00\xd8a\0", "line 2 is not valid UTF-16");
        for line in ["A=1\n", "AB=12\n", "AB=1\r\n", ".env\n", "*.key\n", "DEBUG=false\n"] {
            check_error(&[b"\xff\xfea\0\n\0", line.as_bytes()].concat(), "line 2 is not valid UTF-16");
        }
        for utf32 in [b"\xff\xfe\0\0a\0\0\0", b"\0\0\xfe\xff\0\0\0a"] {
            check_error(utf32, "line 1 contains a NUL byte, so the file is binary, UTF-32, or");
        }
    }

    #[test]
    fn the_size_limit_is_inclusive_and_ends_endless_input() {
        assert_eq!(read_bytes(&[0xff; 1024][..], 1024).unwrap(), [0xff; 1024]);
        check_error(&[b'a'; 1025], "the file is larger than 1 KiB");
        let error = read_bytes(io::repeat(0), 1 << 20).unwrap_err();
        assert_eq!(error.to_string(), "the file is larger than 1 MiB");
    }

    #[test]
    fn a_replacement_character_in_a_valid_file_is_data() {
        check("A=\u{fffd}\n".as_bytes(), "A=\u{fffd}\n");
        check(b"\xff\xfe\xfd\xff", "\u{fffd}");
    }
}
