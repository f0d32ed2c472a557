//! Parses the password files of basic authentication. The content is untrusted, and errors never quote it.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

/// The size limit of a password file, about 900 users. Every node's proxy holds a copy.
pub const MAX_HTPASSWD_BYTES: usize = 64 << 10;
/// Each step doubles the time of a login. Cost 14 takes about one second.
const BCRYPT_COSTS: RangeInclusive<u8> = 4..=14;

/// A hash in one of the formats that `htpasswd` writes.
#[derive(Clone, PartialEq, Eq)]
pub enum PasswordHash {
    /// The whole hash, e.g. `$2y$05$…`.
    Bcrypt(String),
    /// `magic` is `$apr1$` or `$1$`.
    Md5Crypt { magic: &'static str, salt: String, digest: String },
    /// The SHA-1 digest in Base64.
    Sha1(String),
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HtpasswdError {
    #[error("it is larger than {} KiB", MAX_HTPASSWD_BYTES >> 10)]
    TooLarge,
    #[error("it has no users")]
    Empty,
    #[error("line {0} is not USER:HASH in UTF-8")]
    InvalidLine(usize),
    #[error("line {0} has no bcrypt hash with a cost of 4 to 14, and no MD5 or SHA-1 hash")]
    UnsupportedHash(usize),
}

/// Returns the hashes by user name. As in Apache, the first line of a user counts, and a third field is a comment.
pub fn parse_htpasswd(content: &[u8]) -> Result<BTreeMap<String, PasswordHash>, HtpasswdError> {
    if content.len() > MAX_HTPASSWD_BYTES {
        return Err(HtpasswdError::TooLarge);
    }
    let (text, _, has_invalid_bytes) = encoding_rs::UTF_8.decode(content);
    let mut users = BTreeMap::new();
    for (number, line) in (1..).zip(text.lines().map(str::trim_ascii)) {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let is_text = !(has_invalid_bytes && line.contains(char::REPLACEMENT_CHARACTER));
        let (user, rest) = line
            .split_once(':')
            .filter(|(user, _)| is_text && !user.is_empty() && !user.contains(char::is_control))
            .ok_or(HtpasswdError::InvalidLine(number))?;
        let hash = parse_hash(rest.split(':').next().unwrap_or(rest));
        users.entry(user.to_owned()).or_insert(hash.ok_or(HtpasswdError::UnsupportedHash(number))?);
    }
    if users.is_empty() { Err(HtpasswdError::Empty) } else { Ok(users) }
}

fn parse_hash(text: &str) -> Option<PasswordHash> {
    let is_encoded = |part: &str, length: usize, symbols: &[u8]| {
        part.len() == length && part.bytes().all(|it| it.is_ascii_alphanumeric() || symbols.contains(&it))
    };
    if let Some(digest) = text.strip_prefix("{SHA}") {
        return is_encoded(digest, 28, b"+/=").then(|| PasswordHash::Sha1(digest.to_owned()));
    }
    let ["", method, parameter, digest] = text.split('$').collect::<Vec<_>>()[..] else { return None };
    match method {
        "2a" | "2b" | "2y" => {
            let has_cost = parameter.len() == 2 && BCRYPT_COSTS.contains(&parameter.parse().ok()?);
            (has_cost && is_encoded(digest, 53, b"./")).then(|| PasswordHash::Bcrypt(text.to_owned()))
        }
        "apr1" | "1" if parameter.len() <= 8 && is_encoded(digest, 22, b"./") => {
            let magic = if method == "1" { "$1$" } else { "$apr1$" };
            Some(PasswordHash::Md5Crypt { magic, salt: parameter.to_owned(), digest: digest.to_owned() })
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MD5: &str = "$apr1$salt$VEpBc9VHGUKwI9.yg13Iu0";

    #[test]
    fn files_as_editors_save_them_have_the_same_users() {
        for text in [
            format!("a:{MD5}\nb:{MD5}"),
            format!("\u{feff}a:{MD5}\r\n\r\nb:{MD5}\r\n"),
            format!("# staff\n a:{MD5} \nb:{MD5}:a comment\na:{MD5}\n"),
        ] {
            let users = parse_htpasswd(text.as_bytes()).unwrap();
            assert_eq!(users.keys().collect::<Vec<_>>(), ["a", "b"], "{text:?}");
        }
    }

    #[test]
    fn one_unusable_line_rejects_the_file() {
        let bcrypt = |cost: &str| format!("b:$2y${cost}${}", "a".repeat(53));
        for (line, expected) in [
            ("password".to_owned(), HtpasswdError::InvalidLine(2)),
            (format!(":{MD5}"), HtpasswdError::InvalidLine(2)),
            ("b:password".to_owned(), HtpasswdError::UnsupportedHash(2)),
            ("b:".to_owned(), HtpasswdError::UnsupportedHash(2)),
            (format!("b:{}", MD5.replace('$', "$$")), HtpasswdError::UnsupportedHash(2)),
            (bcrypt("15"), HtpasswdError::UnsupportedHash(2)),
            (bcrypt("5"), HtpasswdError::UnsupportedHash(2)),
            ("#".repeat(MAX_HTPASSWD_BYTES), HtpasswdError::TooLarge),
        ] {
            assert_eq!(parse_htpasswd(format!("a:{MD5}\n{line}").as_bytes()).err(), Some(expected));
        }
        assert!(parse_htpasswd(bcrypt("14").as_bytes()).is_ok());
        assert_eq!(parse_htpasswd(b"# nobody\n").err(), Some(HtpasswdError::Empty));
    }

    #[test]
    fn utf16_is_decoded_and_invalid_bytes_never_become_a_name() {
        let text = format!("\u{feff}ä:{MD5}\r\n");
        let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(parse_htpasswd(&utf16).unwrap().into_keys().collect::<Vec<_>>(), ["ä"]);
        let latin1 = [b"# \xe4\n\xe4:", MD5.as_bytes()].concat();
        assert!(matches!(parse_htpasswd(&latin1), Err(HtpasswdError::InvalidLine(2))));
    }
}
