//! Reads the credentials that `docker login` stored, from Docker's configuration or its credential helpers.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde::Deserialize;
use swarm_compose::text_file;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

use crate::failure::{Failure, Result};

const MAX_CONFIG_BYTES: usize = 4 << 20;
/// The timeout for a credential helper. It is long, because the helper may prompt for a passphrase.
const HELPER_TIMEOUT: Duration = Duration::from_secs(60);
/// The user name that a helper returns for an identity token, which only Docker can use.
const IDENTITY_TOKEN_USER: &str = "<token>";
/// The key under which Docker stores Docker Hub credentials.
const DOCKER_HUB_KEY: &str = "https://index.docker.io/v1/";

#[derive(Debug)]
pub struct Login {
    pub username: String,
    pub password: String,
    /// The file or helper that supplied the credentials, for display.
    pub source: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct DockerConfig {
    auths: BTreeMap<String, Auth>,
    creds_store: String,
    cred_helpers: BTreeMap<String, String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "lowercase", default)]
struct Auth {
    /// `user:password` in base64.
    auth: String,
    username: String,
    password: String,
    identitytoken: String,
}

/// Returns Docker's credentials for the registry, or `None` if Docker is not logged in to it.
pub async fn find(registry: &str) -> Result<Option<Login>> {
    let Some(path) = config_path() else { return Ok(None) };
    let config = DockerConfig::read(&path)
        .map_err(|error| Failure::unreadable(path.display(), error).hint(LOGIN_HINT))?;
    let source = path.display().to_string();
    if let Some(helper) = config.credential_helper(registry) {
        return query_helper(helper, registry).await;
    }
    match config.auth(registry) {
        Some(auth) if !auth.identitytoken.is_empty() => Err(identity_token_error(registry)),
        Some(auth) => Ok(auth.login(source)),
        None => Ok(None),
    }
}

const LOGIN_HINT: &str = "log in with a user and password: swarmctl registry login --username USER REGISTRY";

fn config_path() -> Option<PathBuf> {
    let directory = std::env::var_os("DOCKER_CONFIG").map(PathBuf::from);
    let directory = directory.or_else(|| Some(PathBuf::from(std::env::var_os("HOME")?).join(".docker")));
    directory.map(|directory| directory.join("config.json"))
}

impl DockerConfig {
    /// Like Docker, this treats a missing or empty file as a configuration without logins.
    fn read(path: &Path) -> std::io::Result<Self> {
        let text = match std::fs::File::open(path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => String::new(),
            file => text_file::read_strict(file?, MAX_CONFIG_BYTES)?,
        };
        if text.trim().is_empty() { Ok(Self::default()) } else { Ok(serde_json::from_str(&text)?) }
    }

    fn credential_helper(&self, registry: &str) -> Option<&str> {
        let specific = self.cred_helpers.iter().find(|(key, _)| matches_registry(key, registry));
        let helper = specific.map_or(self.creds_store.as_str(), |(_, helper)| helper);
        Some(helper).filter(|helper| !helper.is_empty())
    }

    fn auth(&self, registry: &str) -> Option<&Auth> {
        self.auths.iter().find(|(key, _)| matches_registry(key, registry)).map(|(_, auth)| auth)
    }
}

impl Auth {
    fn login(&self, source: String) -> Option<Login> {
        let decoded = BASE64_STANDARD.decode(&self.auth).ok().and_then(|pair| String::from_utf8(pair).ok());
        let (username, password) = match decoded.as_deref().and_then(|pair| pair.split_once(':')) {
            Some((username, password)) => (username, password.trim_end_matches('\0')),
            None => (self.username.as_str(), self.password.as_str()),
        };
        let is_complete = !username.is_empty() && !password.is_empty();
        is_complete.then(|| Login { username: username.to_owned(), password: password.to_owned(), source })
    }
}

/// Whether a configuration key refers to `registry`. A key is a host name or a URL.
fn matches_registry(key: &str, registry: &str) -> bool {
    let host = |text: &str| {
        let bare = text.split_once("://").map_or(text, |(_, rest)| rest);
        match bare.split('/').next().unwrap_or_default() {
            "index.docker.io" | "registry-1.docker.io" => "docker.io".to_owned(),
            host => host.to_owned(),
        }
    };
    host(key) == host(registry)
}

/// Runs a Docker credential helper, which reads the registry from stdin and writes JSON to stdout.
async fn query_helper(helper: &str, registry: &str) -> Result<Option<Login>> {
    #[derive(Deserialize)]
    #[serde(rename_all = "PascalCase")]
    struct HelperResponse {
        username: String,
        secret: String,
    }
    let program = format!("docker-credential-{helper}");
    let failed = |reason: String| {
        Failure::failed(format!("credential helper {program} failed")).cause(reason).hint(LOGIN_HINT)
    };
    let server = if matches_registry(DOCKER_HUB_KEY, registry) { DOCKER_HUB_KEY } else { registry };
    let query = async {
        let mut child = Command::new(&program)
            .arg("get")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        if let Some(mut stdin) = child.stdin.take() {
            stdin.write_all(server.as_bytes()).await?;
        }
        child.wait_with_output().await
    };
    let output = tokio::time::timeout(HELPER_TIMEOUT, query).await;
    let output = output.map_err(|_| failed(format!("timed out after {} s", HELPER_TIMEOUT.as_secs())))?;
    let output = output.map_err(|error| failed(error.to_string()))?;
    if !output.status.success() {
        let message = String::from_utf8_lossy(&output.stdout).trim().to_owned();
        return if message.contains("credentials not found") { Ok(None) } else { Err(failed(message)) };
    }
    let response: HelperResponse =
        serde_json::from_slice(&output.stdout).map_err(|error| failed(error.to_string()))?;
    if response.username == IDENTITY_TOKEN_USER {
        return Err(identity_token_error(registry));
    }
    Ok(Some(Login { username: response.username, password: response.secret, source: program }))
}

fn identity_token_error(registry: &str) -> Failure {
    Failure::failed(format!("docker login stored an identity token for {registry} that only Docker can use"))
        .hint(LOGIN_HINT)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_configuration_may_be_missing_empty_or_utf16() {
        let home = tempfile::tempdir().unwrap();
        let path = home.path().join("config.json");
        assert_eq!(DockerConfig::read(&path).unwrap().credential_helper("example.com"), None);
        std::fs::write(&path, "").unwrap();
        assert_eq!(DockerConfig::read(&path).unwrap().credential_helper("example.com"), None);
        let text = "\u{feff}{\"credsStore\": \"pass\"}\r\n";
        std::fs::write(&path, text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>()).unwrap();
        assert_eq!(DockerConfig::read(&path).unwrap().credential_helper("example.com"), Some("pass"));
    }

    #[test]
    fn dockers_configuration_is_parsed() {
        let config: DockerConfig = serde_json::from_str(
            r#"{
                "auths": {
                    "https://index.docker.io/v1/": {"auth": "YW5uOmxldC1tZTppbg=="},
                    "registry.lan:5000": {"username": "bob", "password": "x"},
                    "empty.lan": {}
                },
                "credHelpers": {"1.dkr.ecr.eu-west-1.amazonaws.com": "ecr-login"},
                "HttpHeaders": {}
            }"#,
        )
        .unwrap();
        let login = |registry: &str| {
            let login = config.auth(registry)?.login(String::new())?;
            Some((login.username, login.password))
        };
        assert_eq!(login("docker.io"), Some(("ann".into(), "let-me:in".into())));
        assert_eq!(login("registry.lan:5000"), Some(("bob".into(), "x".into())));
        assert_eq!((login("empty.lan"), login("ghcr.io")), (None, None));
        assert_eq!(config.credential_helper("https://1.dkr.ecr.eu-west-1.amazonaws.com"), Some("ecr-login"));
        assert_eq!(config.credential_helper("ghcr.io"), None);
    }
}
