//! Connects with the reusable token in `SWARMCTL_TOKEN`, or with a CI job's ID token. The token is exchanged for a
//! short-lived certificate, which stays in memory. No file is read or written.

use std::sync::{Arc, Once};
use std::time::Duration;

use backon::{ConstantBuilder, Retryable};
use swarm_compose::key_text;
use swarm_model::MANAGER_PORT;
use swarm_pki::{
    AccessToken, JoinError, OperatorDialler, ParseAccessTokenError, RegisterError, Registration, RootDigest,
    exchange_token, manager_addresses, port_of, with_port,
};
use swarm_proto::v1::exchange_token_request::Proof;

use crate::connection::oidc::{GITHUB_TOKEN_ENV_VAR, ID_TOKEN_ENV_VAR, OIDC_ENV_VAR, OidcLogin};
use crate::connection::selection_variables::{CONTEXT_ENV_VAR, HOST_ENV_VAR};
use crate::failure::{Failure, FailureCode, Result};

pub const TOKEN_ENV_VAR: &str = "SWARMCTL_TOKEN";
/// The variables that are hidden from Compose files and from the programs that read them.
pub const SECRET_ENV_VARS: &[&str] = &[TOKEN_ENV_VAR, ID_TOKEN_ENV_VAR, GITHUB_TOKEN_ENV_VAR];
const NEW_TOKEN_HINT: &str = "an admin can create a reusable token: swarmctl token create NAME";
/// The wait before an OIDC login is repeated. By then, the leader may fetch the issuer's keys again.
const OIDC_RETRY_DELAY: Duration = Duration::from_secs(10);

/// The source of the proof that a manager exchanges for a certificate.
#[derive(Debug, Clone)]
pub enum TokenSource {
    Secret(AccessToken),
    Oidc(OidcLogin),
}

/// A token, and the addresses of its cluster's managers as `HOST[:PORT]`.
#[derive(Debug, Clone)]
pub struct TokenLogin {
    source: TokenSource,
    managers: Vec<String>,
}

impl TokenSource {
    /// Returns `None` if the environment has no token. `has_context` is whether a context or node is selected.
    pub fn from_env(has_context: impl FnOnce() -> bool) -> Result<Option<Self>> {
        let is_given = |name| std::env::var_os(name).is_some_and(|text| !text.is_empty());
        if is_given(TOKEN_ENV_VAR) && is_given(OIDC_ENV_VAR) {
            return Err(Failure::usage(format!("cannot use {TOKEN_ENV_VAR} together with {OIDC_ENV_VAR}"))
                .cause("each has its own identity")
                .hint("unset one of the variables"));
        }
        if !is_given(TOKEN_ENV_VAR)
            && let Some(login) = OidcLogin::from_env()?
        {
            return Ok(Some(Self::Oidc(login)));
        }
        let Some(text) = std::env::var_os(TOKEN_ENV_VAR) else { return Ok(None) };
        let invalid = |cause: String| {
            Failure::usage(format!("invalid {TOKEN_ENV_VAR}")).cause(cause).hint(NEW_TOKEN_HINT)
        };
        let text = key_text::clean(&text.to_string_lossy());
        if text.is_empty() {
            return Ok(None);
        }
        match text.parse() {
            Ok(token) => Ok(Some(Self::Secret(token))),
            // `context create` reads the same variable, and scripts leave it set for the commands that follow.
            Err(ParseAccessTokenError::SingleUse) if has_context() => {
                eprintln!(
                    "warning: ignoring {TOKEN_ENV_VAR}: it is a single-use token for `swarmctl context create`"
                );
                Ok(None)
            }
            Err(error) => Err(invalid(error.to_string())),
        }
    }

    /// The name of the environment variable that selected this source.
    fn variable(&self) -> &'static str {
        match self {
            Self::Secret(_) => TOKEN_ENV_VAR,
            Self::Oidc(_) => OIDC_ENV_VAR,
        }
    }

    fn root(&self) -> RootDigest {
        match self {
            Self::Secret(token) => token.root,
            Self::Oidc(login) => login.root,
        }
    }

    async fn proof(&self) -> Result<Proof> {
        match self {
            Self::Secret(token) => Ok(Proof::Token(token.reveal())),
            Self::Oidc(login) => Ok(Proof::Oidc(login.proof().await?)),
        }
    }

    async fn exchange(&self, managers: &[String]) -> Result<(Registration, String)> {
        let exchanged = exchange_token(self.root(), self.proof().await?, managers).await;
        exchanged.map_err(|error| match &error {
            RegisterError::WrongRoot { address } => {
                let message = format!("{} belongs to another cluster than {address}", self.variable());
                Failure::new(FailureCode::NotAllowed, message)
                    .cause("the manager's root CA is not the pinned root or a successor of it; no credentials were sent")
                    .hint(format!("check {HOST_ENV_VAR}; {NEW_TOKEN_HINT}"))
            }
            RegisterError::Manager(JoinError::Unreachable(_)) => Failure::from(&error)
                .hint(format!("check {HOST_ENV_VAR}, and that the managers' port is reachable from here")),
            _ => Failure::from(&error),
        })
    }
}

/// Repeats an OIDC login once if the issuer failed or has a new key. A rejected ID token is not sent again.
async fn retry_oidc_login<T, F: Future<Output = Result<T>>>(login: impl Fn() -> F) -> Result<T> {
    login
        .retry(ConstantBuilder::new().with_delay(OIDC_RETRY_DELAY).with_max_times(1))
        .sleep(tokio::time::sleep)
        .when(|failure| failure.code == FailureCode::Failed)
        .notify(|failure, delay| {
            eprintln!("warning: repeating the login in {delay:?}: {}", failure.to_one_line())
        })
        .await
}

/// Whether the token's variable is set but has no value, as in a CI job that may not read the secret.
pub fn is_token_empty() -> bool {
    std::env::var(TOKEN_ENV_VAR).is_ok_and(|text| key_text::clean(&text).is_empty())
}

/// Whether a `--host` value lists manager addresses, and not a socket or an SSH host.
pub fn is_address_list(host: &str) -> bool {
    let mut addresses = host.split(',').map(str::trim);
    addresses.all(|it| it.starts_with("tcp://") || !(it.contains("://") || it.starts_with('/')))
}

impl TokenLogin {
    /// Fails unless `host` lists managers and no context is selected, because either would name another identity.
    pub fn new(source: TokenSource, host: Option<&str>, context: Option<&str>) -> Result<Self> {
        let variable = source.variable();
        let conflict = |other: String| {
            Failure::usage(format!("cannot use {variable} together with {other}"))
                .cause("each has its own identity")
                .hint(format!("unset {variable}, or select the cluster only with {HOST_ENV_VAR}=HOST[:PORT]"))
        };
        if context.is_some_and(|name| !name.is_empty()) {
            return Err(conflict(format!("--context or {CONTEXT_ENV_VAR}")));
        }
        let Some(host) = host.map(str::trim).filter(|host| !host.is_empty()) else {
            return Err(Failure::usage(format!("{variable} is set, but no manager address is"))
                .hint(format!("set {HOST_ENV_VAR}=HOST[:PORT], or unset {variable} to use a context")));
        };
        if !is_address_list(host) {
            return Err(conflict(format!("the address {host:?}")));
        }
        let addresses = host.split(',').map(|it| it.trim().trim_start_matches("tcp://").to_owned());
        let managers: Vec<String> = addresses.collect();
        for address in &managers {
            manager_addresses(address).map_err(|error| Failure::usage(error.to_string()))?;
        }
        Ok(Self { source, managers })
    }

    /// Exchanges the token. The dialler repeats the exchange whenever it reconnects.
    pub async fn dialler(&self) -> Result<OperatorDialler> {
        let exchange = || self.source.exchange(&self.managers);
        let (registration, responding) = match self.source {
            TokenSource::Secret(_) => exchange().await?,
            TokenSource::Oidc(_) => retry_oidc_login(exchange).await?,
        };
        if !registration.expiry_warning.is_empty() {
            eprintln!("warning: {}; {NEW_TOKEN_HINT}", registration.expiry_warning);
        }
        let port = port_of(&responding).unwrap_or(MANAGER_PORT);
        let dialler = OperatorDialler::new(&registration.credentials, vec![responding]).map_err(|error| {
            Failure::failed("cannot use the token's certificate").cause(error.to_string())
        })?;
        // Later additions come first, and the given addresses are the ones that are reachable from here.
        dialler.add_addresses(&registration.managers);
        dialler.add_addresses(&Vec::from_iter(self.managers.iter().rev().map(|it| with_port(it, port))));
        let shared = Arc::new((self.source.clone(), Once::new()));
        Ok(dialler.with_refresh(move |managers| {
            let shared = Arc::clone(&shared);
            async move {
                let (source, warning) = &*shared;
                let exchanged = source.exchange(&managers).await;
                if let Err(failure) = &exchanged
                    && failure.code == FailureCode::NotAllowed
                {
                    warning.call_once(|| eprintln!("warning: {}", failure.to_one_line()));
                }
                exchanged.ok().map(|(registration, _)| registration.credentials)
            }
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_oidc_login_is_repeated_once_unless_it_was_rejected() {
        for (code, expected_attempts) in [(FailureCode::Failed, 2), (FailureCode::NotAllowed, 1)] {
            let attempts = std::cell::Cell::new(0);
            let login = || {
                attempts.set(attempts.get() + 1);
                std::future::ready(Err::<(), _>(Failure::new(code, "no certificate")))
            };
            assert_eq!(retry_oidc_login(login).await.unwrap_err().code, code);
            assert_eq!(attempts.get(), expected_attempts);
        }
    }

    #[test]
    fn a_token_needs_manager_addresses_and_no_other_identity() {
        let token = format!("SWMAPI-1-{}-{}", "1".repeat(50), "1".repeat(25));
        let login = |host, context| {
            let login = TokenLogin::new(TokenSource::Secret(token.parse().unwrap()), host, context);
            login.map_or_else(|failure| failure.to_one_line(), |login| login.managers.join(" "))
        };
        assert_eq!(login(Some("a.test, tcp://b.test:9,[fd00::1]"), None), "a.test b.test:9 [fd00::1]");
        for (host, context, error) in [
            (None, None, "no manager address"),
            (Some(""), None, "no manager address"),
            (None, Some("prod"), "together with --context"),
            (Some("a.test"), Some("prod"), "together with --context"),
            (Some("unix:///run/a.sock"), None, "together with the address"),
            (Some("ssh://a.test"), None, "together with the address"),
            (Some("a.test,"), None, "invalid manager address"),
        ] {
            assert!(login(host, context).contains(error), "{host:?} {context:?}");
        }
    }
}
