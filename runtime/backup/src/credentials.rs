//! Parses the S3 credentials that a user saved as a secret. Errors never contain text from the file.

use std::fmt;

use serde::{Deserialize, Serialize};

const ACCESS_KEY_SETTING: &str = "aws_access_key_id";
const SECRET_KEY_SETTING: &str = "aws_secret_access_key";
const SESSION_TOKEN_SETTING: &str = "aws_session_token";

#[derive(Clone, Serialize, Deserialize)]
pub struct Credentials {
    pub(crate) key: String,
    pub(crate) secret: String,
    pub(crate) token: Option<String>,
}

impl Credentials {
    /// Parses `~/.aws/credentials` or an environment file. Only the first profile with a key and a secret is used.
    pub fn parse(file: &[u8]) -> Result<Self, String> {
        Self::parse_profile(file, None)
    }

    /// Like [`Self::parse`], but reads only the profile with this name, if one is given.
    pub fn parse_profile(file: &[u8], name: Option<&str>) -> Result<Self, String> {
        let (text, _, has_invalid_bytes) = encoding_rs::UTF_8.decode(file);
        let complete = parse_profiles(&text)
            .into_iter()
            .filter(|it| name.is_none_or(|name| name == it.name))
            .find_map(|profile| {
                Some(Self {
                    key: profile.value(ACCESS_KEY_SETTING)?,
                    secret: profile.value(SECRET_KEY_SETTING)?,
                    token: profile.value(SESSION_TOKEN_SETTING),
                })
            });
        let found = complete.ok_or_else(|| {
            format!("expected the lines {ACCESS_KEY_SETTING} = … and {SECRET_KEY_SETTING} = … in one profile")
        })?;
        if has_invalid_bytes && found.to_file().contains(char::REPLACEMENT_CHARACTER) {
            return Err("a key contains bytes that are not valid UTF-8; save the file as UTF-8".to_owned());
        }
        Ok(found)
    }

    /// Returns a file that [`Self::parse`] accepts.
    pub fn to_file(&self) -> String {
        let settings = [
            (ACCESS_KEY_SETTING, Some(&self.key)),
            (SECRET_KEY_SETTING, Some(&self.secret)),
            (SESSION_TOKEN_SETTING, self.token.as_ref()),
        ];
        let line = |(name, value): (&str, Option<&String>)| {
            let quote = if value?.contains('"') { '\'' } else { '"' };
            Some(format!("{name}={quote}{}{quote}\n", value?))
        };
        settings.into_iter().filter_map(line).collect()
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials").field("key", &self.key).finish_non_exhaustive()
    }
}

struct Profile<'a> {
    name: &'a str,
    settings: Vec<(&'a str, &'a str)>,
}

impl Profile<'_> {
    fn value(&self, wanted: &str) -> Option<String> {
        let &(_, value) = self.settings.iter().find(|(name, _)| name.eq_ignore_ascii_case(wanted))?;
        (!value.is_empty()).then(|| value.to_owned())
    }
}

/// Splits the file into profiles. Lines before the first header also form a profile.
fn parse_profiles(text: &str) -> Vec<Profile<'_>> {
    let mut profiles = vec![Profile { name: "", settings: Vec::new() }];
    let lines = text.split(['\r', '\n']).map(|line| line.trim_start_matches('\u{feff}').trim());
    for line in lines.filter(|line| !line.starts_with(['#', ';'])) {
        if let Some(header) = line.strip_prefix('[') {
            let name = without_keyword(header.split(']').next().unwrap_or_default(), "profile");
            profiles.push(Profile { name, settings: Vec::new() });
        } else if let (Some((name, value)), Some(profile)) = (line.split_once('='), profiles.last_mut()) {
            profile.settings.push((without_keyword(name, "export"), unquote_value(value)));
        }
    }
    profiles
}

fn without_keyword<'a>(text: &'a str, keyword: &str) -> &'a str {
    match text.trim().split_once(char::is_whitespace) {
        Some((first, rest)) if first == keyword => rest.trim(),
        _ => text.trim(),
    }
}

/// Removes quotes and a trailing comment. Passwords may contain `#` and `;`, so these start a comment only after
/// whitespace, and at the start of a value only if whitespace follows too.
fn unquote_value(text: &str) -> &str {
    let text = text.trim();
    for quote in ['"', '\''] {
        if let Some((quoted, _)) = text.strip_prefix(quote).and_then(|rest| rest.split_once(quote)) {
            return quoted;
        }
    }
    let comment = text.match_indices(['#', ';']).map(|(at, _)| at).find(|&at| match at {
        0 => text[1..].starts_with(char::is_whitespace),
        _ => text[..at].ends_with(char::is_whitespace),
    });
    text[..comment.unwrap_or(text.len())].trim_end()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(file: impl AsRef<[u8]>, expected: &str) {
        let found = match Credentials::parse(file.as_ref()) {
            Ok(Credentials { key, secret, token }) => format!("{key}|{secret}|{}", token.unwrap_or_default()),
            Err(reason) => reason,
        };
        assert_eq!(found, expected);
    }

    #[test]
    fn a_named_profile_is_never_replaced_by_another() {
        let file = ["default", " backups ", "profile other"]
            .map(|it| format!("[{it}] # keys\r\naws_access_key_id={it}\naws_secret_access_key=s\n"))
            .concat();
        for (name, key) in [("backups", Some("backups")), ("other", Some("profile other")), ("missing", None)]
        {
            assert_eq!(
                Credentials::parse_profile(file.as_bytes(), Some(name)).ok().map(|it| it.key).as_deref(),
                key
            );
        }
    }

    #[test]
    fn profiles_are_never_mixed() {
        let work =
            format!("[work]\n{ACCESS_KEY_SETTING}=W\n{SECRET_KEY_SETTING}=w\n{SESSION_TOKEN_SETTING}=t\n");
        let keys = format!("{ACCESS_KEY_SETTING}=K\n{SECRET_KEY_SETTING}=s\n");
        check(format!("[default]\n{keys}{work}"), "K|s|");
        check(format!("{work}[default]\n{keys}"), "W|w|t");
        check(format!("[old]\n{SESSION_TOKEN_SETTING}=t\n[ profile  default ] # main\n{keys}"), "K|s|");
        check(format!("[home]\n{keys}{work}"), "K|s|");
        check(format!("[default]\nregion=x\n{work}"), "W|w|t");
        check(format!("[default]\n{ACCESS_KEY_SETTING}=K\n{work}"), "W|w|t");
        let incomplete =
            "expected the lines aws_access_key_id = … and aws_secret_access_key = … in one profile";
        check(format!("[a]\n{ACCESS_KEY_SETTING}=K\n[b]\n{SECRET_KEY_SETTING}=s"), incomplete);
        check("K:secret", incomplete);
    }

    #[test]
    fn handwritten_files_are_accepted() {
        let file = format!(
            "\u{feff}{ACCESS_KEY_SETTING}\t=  K # new\r\n\r\n# {SECRET_KEY_SETTING}=old\r\n ;[old]\r\n  {SECRET_KEY_SETTING}=a/b= ; x\r\n"
        );
        check(&file, "K|a/b=|");
        check(file.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>(), "K|a/b=|");
        check(file.encode_utf16().flat_map(u16::to_be_bytes).collect::<Vec<_>>(), "K|a/b=|");
        check(
            format!("{ACCESS_KEY_SETTING}=K\n{SECRET_KEY_SETTING} = #a;b#\n{SESSION_TOKEN_SETTING} = # none"),
            "K|#a;b#|",
        );
        check(
            "export  AWS_ACCESS_KEY_ID=\"K\"\nAWS_SECRET_ACCESS_KEY='a #b' # x\nAWS_SESSION_TOKEN=t",
            "K|a #b|t",
        );
    }

    #[test]
    fn debug_output_hides_the_secret_and_token() {
        let found = Credentials::parse(
            format!("{ACCESS_KEY_SETTING}=K\n{SECRET_KEY_SETTING}=s\n{SESSION_TOKEN_SETTING}=t").as_bytes(),
        )
        .unwrap();
        assert_eq!(format!("{found:?}"), "Credentials { key: \"K\", .. }");
    }

    #[test]
    fn invalid_bytes_are_allowed_only_in_comments() {
        let file = |end: &[u8]| [b"aws_access_key_id=K\naws_secret_access_key=s", end].concat();
        check(file(b" # caf\xe9"), "K|s|");
        check(file(b"\xe9"), "a key contains bytes that are not valid UTF-8; save the file as UTF-8");
    }
}
