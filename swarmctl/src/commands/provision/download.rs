//! Downloads the files of a release. The caller verifies them against the release's checksum file.

use std::io::Write;
use std::time::Duration;

use reqwest::redirect::{Attempt, Policy};
use reqwest::{Client, Url};
use swarm_errors::chain;
use tempfile::{NamedTempFile, TempPath};

use crate::connection::oidc::is_loopback;
use crate::failure::{Failure, Result};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_REDIRECTS: usize = 10;

/// A directory on a web server.
pub struct Release {
    directory: Url,
    client: Client,
}

impl Release {
    /// Returns the release, and the file name if `is_file_name` accepts the last part of the URL.
    pub fn new(text: &str, is_file_name: impl Fn(&str) -> bool) -> Result<(Self, Option<String>)> {
        // The URL is not repeated, because it may contain a password.
        let invalid = |reason: &str| Failure::usage(format!("invalid URL in --package: {reason}"));
        let mut directory = Url::parse(text).map_err(|error| invalid(&error.to_string()))?;
        if !is_allowed(&directory, &directory) {
            return Err(invalid("must start with https://, or with http:// for a loopback address"));
        }
        if !directory.username().is_empty() || directory.password().is_some() || directory.query().is_some() {
            return Err(invalid("credentials and queries are not supported")
                .hint("download the packages and SHA256SUMS, and pass their directory"));
        }
        let path = directory.path().trim_end_matches('/').to_owned();
        let file = path.rsplit_once('/').filter(|(_, name)| is_file_name(name));
        directory.set_path(&download_path(file.map_or(&path, |(parent, _)| parent)));
        directory.set_fragment(None);
        let client = build_client(&directory)?;
        Ok((Self { directory, client }, file.map(|(_, name)| name.to_owned())))
    }

    pub fn url(&self) -> &str {
        self.directory.as_str()
    }

    /// Downloads a file. The temporary file is returned only if the response was complete.
    pub async fn download(&self, name: &str, max_bytes: u64) -> Result<TempPath> {
        let url = format!("{}{name}", self.directory);
        let failed = |cause: String| Failure::failed(format!("cannot download {url}")).cause(cause);
        // The target of a redirect is omitted, because it may contain a token.
        let request_failed = |error: reqwest::Error| failed(chain(&error.without_url()));
        let mut response = self.client.get(&url).send().await.map_err(request_failed)?;
        if response.status() != reqwest::StatusCode::OK {
            return Err(failed(format!("the server returned HTTP {}", response.status())).hint(
                "pass the URL of a published release, or download its files and pass their directory",
            ));
        }
        let (mut file, mut bytes) = (NamedTempFile::new().map_err(|error| failed(error.to_string()))?, 0);
        while let Some(chunk) = response.chunk().await.map_err(request_failed)? {
            bytes += chunk.len() as u64;
            if bytes > max_bytes {
                return Err(failed(format!("the file exceeds the limit of {max_bytes} bytes")));
            }
            file.write_all(&chunk).map_err(|error| failed(error.to_string()))?;
        }
        Ok(file.into_temp_path())
    }
}

/// Converts the path of a release's web page, as GitHub and Gitea name it, to the directory of its files.
fn download_path(path: &str) -> String {
    match path.rsplit_once("/releases/") {
        Some((project, "latest")) => format!("{project}/releases/latest/download/"),
        _ => format!("{}/", path.replace("/releases/tag/", "/releases/download/")),
    }
}

/// Whether `url` may be requested for a download that began at `first`.
fn is_allowed(first: &Url, url: &Url) -> bool {
    url.scheme() == "https" || url.scheme() == "http" && is_loopback(first) && is_loopback(url)
}

fn build_client(directory: &Url) -> Result<Client> {
    swarm_tls::install_provider();
    let builder = || {
        let first = directory.clone();
        let follow = move |attempt: Attempt<'_>| match attempt.previous().len() {
            count if count > MAX_REDIRECTS => attempt.error("too many redirects"),
            _ if is_allowed(&first, attempt.url()) => attempt.follow(),
            _ => attempt.error("the server redirected to a URL without https"),
        };
        let builder = Client::builder()
            .user_agent(concat!("swarmctl/", env!("CARGO_PKG_VERSION")))
            .redirect(Policy::custom(follow))
            .connect_timeout(CONNECT_TIMEOUT)
            .read_timeout(IDLE_TIMEOUT);
        if is_loopback(directory) { builder.no_proxy() } else { builder }
    };
    // The default client fails to build on a machine without CA certificates, which plain HTTP does not need.
    let client = builder().build().or_else(|error| match directory.scheme() {
        "http" => builder().tls_certs_only([]).build(),
        _ => Err(error),
    });
    client.map_err(|error| {
        Failure::failed("cannot create an HTTPS client").cause(chain(&error)).hint("install ca-certificates")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_names_a_release_page_a_directory_or_a_file() {
        for (path, directory, file) in [
            ("", "/", None),
            ("/v1/", "/v1/", None),
            ("/v1/a.deb#x", "/v1/", Some("a.deb")),
            ("/o/r/releases/download/v1", "/o/r/releases/download/v1/", None),
            ("/o/r/releases/tag/v1", "/o/r/releases/download/v1/", None),
            ("/o/r/releases/latest", "/o/r/releases/latest/download/", None),
        ] {
            let (release, name) =
                Release::new(&format!("http://[::1]{path}"), |name| name == "a.deb").unwrap();
            assert_eq!((release.directory.path(), name.as_deref()), (directory, file));
        }
    }

    #[test]
    fn plain_http_stays_on_loopback() {
        let (local, remote) = ("http://127.0.0.1/", "https://example.org/");
        for (first, url, expected) in [
            (local, "http://localhost:8080/", true),
            (local, remote, true),
            (remote, "https://cdn.example.org/", true),
            (local, "http://localhost.example.org/", false),
            (local, "http://192.0.2.1/", false),
            (local, "ftp://127.0.0.1/", false),
            (remote, local, false),
            (remote, "http://example.org/", false),
        ] {
            assert_eq!(is_allowed(&first.parse().unwrap(), &url.parse().unwrap()), expected, "{first} {url}");
        }
    }
}
