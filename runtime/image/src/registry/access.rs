//! How one registry is reached, as operators say it.

use std::fmt;

use base64::Engine;
use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD};
use serde::{Deserialize, Serialize};

use crate::{Reference, ReferenceError};

/// How one registry is reached.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Access {
    /// Who pulls from it; `None`: anybody may.
    pub credentials: Option<Credentials>,
    /// The Docker credential helper that renews `credentials`, e.g. `ecr-login`. This crate never runs it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub credential_helper: Option<String>,
    /// It is spoken to without encryption.
    pub plain_http: bool,
    /// PEM, believed beside the system's; empty: none.
    pub certificates: String,
    /// Places that are asked first, in order: a domain, and with a path where the mirror keeps several registries.
    pub mirrors: Vec<String>,
}

impl Access {
    pub(super) fn mirror_domains(&self) -> impl Iterator<Item = &str> {
        self.mirrors.iter().map(|mirror| split(mirror).0)
    }

    /// Where an image is asked for before the registry itself: domain and repository.
    pub(super) fn mirrors_of<'a>(&'a self, repository: &'a str) -> impl Iterator<Item = (String, String)> {
        self.mirrors.iter().map(move |mirror| match split(mirror) {
            (domain, "") => (domain.to_owned(), repository.to_owned()),
            (domain, path) => (domain.to_owned(), format!("{path}/{repository}")),
        })
    }
}

fn split(mirror: &str) -> (&str, &str) {
    mirror.split_once('/').unwrap_or((mirror, ""))
}

/// A user of a registry.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Credentials {
    /// The name.
    pub username: String,
    /// The password or access token.
    pub password: String,
}

impl Credentials {
    /// When the password ends, in seconds since 1970, if it is a token that says so: a JSON web token, or one of Amazon's
    /// registries.
    pub fn expires_at(&self) -> Option<u64> {
        let document = match self.password.split('.').collect::<Vec<_>>().as_slice() {
            [_, claims, _] => BASE64_URL_SAFE_NO_PAD.decode(claims).ok()?,
            _ => BASE64_STANDARD.decode(&self.password).ok()?,
        };
        let document: serde_json::Value = serde_json::from_slice(&document).ok()?;
        ["exp", "expiration"].iter().find_map(|key| document.get(key)?.as_u64())
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials").field("username", &self.username).finish_non_exhaustive()
    }
}

/// A registry's domain as references have it, from what people write for it: `ghcr.io`, `https://index.docker.io/v1/`.
///
/// # Errors
/// No reference can name it.
pub fn registry_domain(text: &str) -> Result<String, ReferenceError> {
    let host = ["https://", "http://"].iter().find_map(|scheme| text.strip_prefix(scheme)).unwrap_or(text);
    let host = host.split('/').next().unwrap_or_default();
    if host == "registry-1.docker.io" {
        return Ok("docker.io".to_owned());
    }
    let reference: Reference = format!("{host}/a/b").parse()?;
    if reference.repository() == "a/b" {
        return Ok(reference.domain().to_owned());
    }
    Err(ReferenceError::Domain { reference: text.chars().take(255).collect(), domain: host.to_owned() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn registries_are_named_as_people_do() {
        for (given, domain) in [
            ("ghcr.io", "ghcr.io"),
            ("https://ghcr.io/", "ghcr.io"),
            ("https://index.docker.io/v1/", "docker.io"),
            ("registry-1.docker.io", "docker.io"),
            ("docker.io", "docker.io"),
            ("localhost:5000", "localhost:5000"),
            ("10.0.0.1:5000/v2/", "10.0.0.1:5000"),
        ] {
            assert_eq!(registry_domain(given).unwrap(), domain, "{given}");
        }
        for bad in ["", "shop", "a b.c", "host:port"] {
            assert!(registry_domain(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn tokens_say_when_they_end() {
        let ends =
            |password: &str| Credentials { username: "AWS".into(), password: password.into() }.expires_at();
        let amazon = BASE64_STANDARD.encode(r#"{"payload":"x","type":"DATA_KEY","expiration":1700000000}"#);
        assert_eq!(ends(&amazon), Some(1_700_000_000));
        let claims = BASE64_URL_SAFE_NO_PAD.encode(r#"{"exp":1700000001,"sub":"x"}"#);
        assert_eq!(ends(&format!("header.{claims}.signature")), Some(1_700_000_001));
        for lasting in ["secret", "a.b.c", "dckr_pat_abc", ""] {
            assert_eq!(ends(lasting), None);
        }
    }

    #[test]
    fn a_mirror_may_keep_several_registries() {
        let mirrors = vec!["mirror:5000".to_owned(), "harbor.lan/hub".to_owned()];
        let access = Access { mirrors, ..Access::default() };
        let places: Vec<_> = access.mirrors_of("library/nginx").collect();
        let expected = [("mirror:5000", "library/nginx"), ("harbor.lan", "hub/library/nginx")];
        assert_eq!(places, expected.map(|(domain, repository)| (domain.to_owned(), repository.to_owned())));
    }
}
