//! Gets the ID token of the CI job in which `swarmctl` runs. No message contains a token.

use std::net::IpAddr;
use std::time::Duration;

use reqwest::redirect::Policy;
use reqwest::{Client, Url};
use serde::Deserialize;
use swarm_compose::key_text;
use swarm_errors::chain;
use swarm_pki::RootDigest;
use swarm_proto::v1;

use crate::failure::{Failure, FailureCode, Result};

/// Selects an OIDC rule as `RULE:ROOT_DIGEST`. The value is public, and is also the default audience.
pub const OIDC_ENV_VAR: &str = "SWARMCTL_OIDC";
pub const AUDIENCE_ENV_VAR: &str = "SWARMCTL_OIDC_AUDIENCE";
/// Holds an ID token that the job already has, e.g. from GitLab's `id_tokens`.
pub const ID_TOKEN_ENV_VAR: &str = "SWARMCTL_ID_TOKEN";
const GITHUB_URL_ENV_VAR: &str = "ACTIONS_ID_TOKEN_REQUEST_URL";
pub const GITHUB_TOKEN_ENV_VAR: &str = "ACTIONS_ID_TOKEN_REQUEST_TOKEN";

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_RESPONSE_BYTES: usize = 64 << 10;

#[derive(Clone)]
pub struct OidcLogin {
    rule: String,
    pub root: RootDigest,
    source: IdTokenSource,
}

#[derive(Clone)]
enum IdTokenSource {
    Given(String),
    GitHub { url: Url, bearer: String },
}

/// Omits the tokens.
impl std::fmt::Debug for OidcLogin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("OidcLogin").field("rule", &self.rule).finish_non_exhaustive()
    }
}

impl OidcLogin {
    /// Returns `None` if [`OIDC_ENV_VAR`] is unset. An empty value is an error, so that a job whose CI variable is
    /// missing does not use the runner's context instead.
    pub fn from_env() -> Result<Option<Self>> {
        Self::from_variables(|name| std::env::var(name).ok())
    }

    fn from_variables(read: impl Fn(&str) -> Option<String>) -> Result<Option<Self>> {
        let read = |name: &str| read(name).map(|value| key_text::trim(&value).to_owned());
        let Some(login) = read(OIDC_ENV_VAR) else { return Ok(None) };
        let read = |name: &str| read(name).filter(|value| !value.is_empty());
        let parts =
            login.split_once(':').and_then(|(rule, root)| Some((rule.to_owned(), root.parse().ok()?)));
        let (rule, root) = parts.ok_or_else(|| {
            Failure::usage(format!("invalid {OIDC_ENV_VAR}: must be RULE:ROOT_DIGEST"))
                .hint("use the value that was printed when the rule was created")
        })?;
        let source = match (read(ID_TOKEN_ENV_VAR), read(GITHUB_URL_ENV_VAR), read(GITHUB_TOKEN_ENV_VAR)) {
            (Some(token), ..) => IdTokenSource::Given(token),
            (None, Some(url), Some(bearer)) => {
                let audience = read(AUDIENCE_ENV_VAR).unwrap_or(login);
                IdTokenSource::GitHub { url: github_url(&url, &audience)?, bearer }
            }
            (None, ..) => {
                let message = format!("{OIDC_ENV_VAR} is set, but this job has no ID token");
                return Err(Failure::new(FailureCode::NotAllowed, message).hint(format!(
                    "on GitHub, add the permission `id-token: write`, which pull requests from forks do not get; \
                     on GitLab, add {ID_TOKEN_ENV_VAR} under `id_tokens`"
                )));
            }
        };
        Ok(Some(Self { rule, root, source }))
    }

    /// On GitHub, each call requests a new ID token, because a token expires after a few minutes.
    pub async fn proof(&self) -> Result<v1::OidcProof> {
        let id_token = match &self.source {
            IdTokenSource::Given(token) => token.clone(),
            IdTokenSource::GitHub { url, bearer } => request_token(url, bearer).await.map_err(|cause| {
                Failure::failed("cannot get an ID token from GitHub Actions").cause(cause)
            })?,
        };
        Ok(v1::OidcProof { rule: self.rule.clone(), id_token })
    }
}

fn github_url(text: &str, audience: &str) -> Result<Url> {
    let is_allowed = |url: &Url| url.scheme() == "https" || url.scheme() == "http" && is_loopback(url);
    let mut url = Url::parse(text).ok().filter(is_allowed).ok_or_else(|| {
        Failure::usage(format!(
            "invalid {GITHUB_URL_ENV_VAR}: must be https://, or http:// for a loopback address"
        ))
    })?;
    url.query_pairs_mut().append_pair("audience", audience);
    Ok(url)
}

pub fn is_loopback(url: &Url) -> bool {
    let host = url.host_str().unwrap_or_default();
    host == "localhost" || host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

async fn request_token(url: &Url, bearer: &str) -> std::result::Result<String, String> {
    #[derive(Deserialize)]
    struct TokenResponse {
        value: String,
    }
    swarm_tls::install_provider();
    let failed = |error: reqwest::Error| chain(&error.without_url());
    let mut builder = Client::builder().user_agent(concat!("swarmctl/", env!("CARGO_PKG_VERSION")));
    if url.scheme() == "http" {
        builder = builder.no_proxy().tls_certs_only([]);
    }
    let client = builder.redirect(Policy::none()).timeout(REQUEST_TIMEOUT).build().map_err(failed)?;
    let mut response = client.get(url.clone()).bearer_auth(bearer).send().await.map_err(failed)?;
    if !response.status().is_success() {
        return Err(format!("the server returned HTTP {}", response.status()));
    }
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await.map_err(failed)? {
        if body.len() + chunk.len() > MAX_RESPONSE_BYTES {
            return Err(format!("the response exceeds the limit of {} KiB", MAX_RESPONSE_BYTES >> 10));
        }
        body.extend_from_slice(&chunk);
    }
    let response = serde_json::from_slice::<TokenResponse>(&body);
    response.map(|it| it.value).map_err(|_| "the response contains no token".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_variables_select_the_source_of_the_id_token() {
        let login = format!("deploy:{}", "0".repeat(50));
        let selected = (OIDC_ENV_VAR, login.as_str());
        let (url, bearer) = ((GITHUB_URL_ENV_VAR, "https://github.test/t?v=2"), (GITHUB_TOKEN_ENV_VAR, "b"));
        let cases: [(&[(&str, &str)], &str); 8] = [
            (&[url, bearer], "not selected"),
            (&[(OIDC_ENV_VAR, ""), url, bearer], "must be RULE:ROOT_DIGEST"),
            (&[selected, url, bearer], "https://github.test/t?v=2&audience=deploy%3A000"),
            (&[selected, url, bearer, (AUDIENCE_ENV_VAR, "a&b")], "?v=2&audience=a%26b"),
            (&[selected, url, bearer, (ID_TOKEN_ENV_VAR, "a.b.c\n")], "given a.b.c."),
            (&[selected, url], "id-token: write"),
            (&[selected, (GITHUB_URL_ENV_VAR, "http://github.test"), bearer], "must be https://"),
            (&[(OIDC_ENV_VAR, "deploy"), url, bearer], "must be RULE:ROOT_DIGEST"),
        ];
        for (variables, expected) in cases {
            let read = |name: &str| variables.iter().find(|it| it.0 == name).map(|it| it.1.to_owned());
            let found = match OidcLogin::from_variables(read).map(|login| login.map(|it| it.source)) {
                Ok(None) => "not selected".to_owned(),
                Ok(Some(IdTokenSource::Given(token))) => format!("given {token}."),
                Ok(Some(IdTokenSource::GitHub { url, .. })) => url.to_string(),
                Err(failure) => failure.to_string(),
            };
            assert!(found.contains(expected), "{variables:?}: {found}");
        }
    }
}
