//! The address of an SSH login.

use std::fmt;
use std::net::Ipv6Addr;
use std::num::NonZeroU16;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

const MAX_NAME_BYTES: usize = 253;

/// `[ssh://][USER@]HOST[:PORT]`. No part can be mistaken for an option or for shell syntax.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Destination {
    user: Option<String>,
    host: String,
    port: Option<NonZeroU16>,
}

impl Destination {
    pub(super) fn arguments(&self) -> Vec<String> {
        let user = self.user.as_ref().map(|user| format!("{user}@")).unwrap_or_default();
        self.port.map(|port| format!("-p{port}")).into_iter().chain([user + &self.host]).collect()
    }

    pub(super) fn user(&self) -> Option<&str> {
        self.user.as_deref()
    }

    /// Returns `None` if the user name is invalid.
    pub(super) fn with_user(&self, user: &str) -> Option<Self> {
        is_valid_name(user).then(|| Self { user: Some(user.to_owned()), ..self.clone() })
    }

    fn parse(text: &str) -> Option<Self> {
        let text = text.strip_prefix("ssh://").unwrap_or(text);
        let (user, address) = text.rsplit_once('@').map_or((None, text), |(user, rest)| (Some(user), rest));
        let is_ipv6 = |host: &str| host.parse::<Ipv6Addr>().is_ok();
        let (host, port) = match address.rsplit_once(':') {
            Some((host, port)) if !is_ipv6(address) && !address.ends_with(']') => {
                (host, Some(port.parse().ok()?))
            }
            _ => (address, None),
        };
        let host = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
        let is_valid = (is_valid_name(host) || is_ipv6(host)) && user.is_none_or(is_valid_name);
        is_valid.then(|| Self { user: user.map(str::to_owned), host: host.to_owned(), port })
    }
}

fn is_valid_name(text: &str) -> bool {
    (1..=MAX_NAME_BYTES).contains(&text.len())
        && !text.starts_with('-')
        && text.chars().all(|c| c.is_ascii_alphanumeric() || "-_.@".contains(c))
}

impl FromStr for Destination {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        Self::parse(text)
            .ok_or_else(|| format!("invalid SSH destination {text:?}: expected [USER@]HOST[:PORT]"))
    }
}

impl TryFrom<String> for Destination {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<Destination> for String {
    fn from(destination: Destination) -> Self {
        destination.to_string()
    }
}

impl fmt::Display for Destination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(user) = &self.user {
            write!(f, "{user}@")?;
        }
        match self.port {
            Some(port) if self.host.contains(':') => write!(f, "[{}]:{port}", self.host),
            Some(port) => write!(f, "{}:{port}", self.host),
            None => f.write_str(&self.host),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn destinations_become_ssh_arguments_and_survive_storage() {
        for (text, expected) in [
            ("web_1", "web_1"),
            ("ssh://root@a.example:2222", "-p2222 root@a.example"),
            ("ops@example.org@192.0.2.1", "ops@example.org@192.0.2.1"),
            ("root@2001:db8::1", "root@2001:db8::1"),
            ("[2001:db8::1]", "2001:db8::1"),
            ("[2001:db8::1]:22", "-p22 2001:db8::1"),
        ] {
            let destination: Destination = text.parse().unwrap();
            assert_eq!(destination.arguments().join(" "), expected);
            assert_eq!(destination.to_string().parse(), Ok(destination));
        }
    }

    #[test]
    fn options_and_shell_syntax_are_rejected() {
        for text in
            ["", "@a", "a@", "-v", "-l@a", "a@-v", "a b", "a;b", "$(a)", "a:0", "a:x", "u:secret@a", "a/b"]
        {
            assert!(text.parse::<Destination>().is_err(), "{text}");
        }
    }
}
