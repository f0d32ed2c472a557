//! `ADD` with a URL. The download runs in a build network namespace, so it can reach only what a `RUN` command can.
//!
//! Host names are resolved in the node's network namespace, because its resolver may listen only on loopback.

use std::fs::{File, Permissions};
use std::io::{self, Write};
use std::net::{SocketAddr, ToSocketAddrs};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::{Duration, SystemTime};

use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use reqwest::header::LAST_MODIFIED;
use reqwest::{Client, Response, Url};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use swarm_errors::chain;
use swarm_image::Hasher;
use tokio::runtime::Handle;

use super::step_cache::ScratchDir;
use super::{Build, StepError};

/// The maximum size of one downloaded file.
const MAX_DOWNLOAD_BYTES: u64 = 8 << 30;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest wait between two chunks of a download.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

impl Build {
    /// Downloads each URL into its own directory in `scratch`, `urls-0` and so on. Existing directories are reused.
    pub(super) fn download_urls(
        &self,
        urls: &[String],
        checksum: Option<&str>,
        scratch: &ScratchDir,
    ) -> Result<(), StepError> {
        for (number, url) in urls.iter().enumerate() {
            let directory = scratch.path_of(&format!("urls-{number}"));
            if directory.exists() {
                continue;
            }
            std::fs::create_dir(&directory)?;
            let (_running, netns) = self.create_netns()?;
            let node_runtime = Handle::current();
            let fetch = || {
                move_into_link_name_space(netns.as_fd(), Some(LinkNameSpaceType::Network))?;
                let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
                runtime.block_on(async {
                    tokio::select! {
                        fetched = self.download(url, checksum, &directory, node_runtime) => fetched,
                        () = self.wait_for_cancel() => self.check_cancelled(),
                    }
                })
            };
            let fetched = std::thread::scope(|scope| scope.spawn(fetch).join());
            let fetched = fetched.unwrap_or_else(|_| Err(io::Error::other("the download was interrupted")));
            fetched.map_err(|error| format!("{url}: {error}"))?;
        }
        Ok(())
    }

    async fn download(
        &self,
        url: &str,
        checksum: Option<&str>,
        directory: &Path,
        node_runtime: Handle,
    ) -> io::Result<()> {
        swarm_tls::install_provider();
        let url: Url = url.parse().map_err(io::Error::other)?;
        let name = url.path_segments().and_then(|mut parts| parts.next_back()).unwrap_or_default();
        let name = percent_encoding::percent_decode_str(name).decode_utf8_lossy();
        let is_invalid = matches!(&*name, "" | "." | "..") || name.contains(['/', '\0']);
        let name = if is_invalid { "download" } else { &name };
        let builder = || {
            Client::builder()
                .user_agent(concat!("swarm/", env!("CARGO_PKG_VERSION")))
                .dns_resolver(std::sync::Arc::new(NodeResolver(node_runtime.clone())))
                .connect_timeout(CONNECT_TIMEOUT)
                .read_timeout(IDLE_TIMEOUT)
        };
        // The default client fails to build on a host without CA certificates, which plain HTTP does not need.
        let client = builder().build().or_else(|error| match url.scheme() {
            "http" => builder().tls_certs_only([]).build(),
            _ => Err(error),
        });
        let failed = |error: reqwest::Error| io::Error::other(chain(&error.without_url()));
        let sent = client.map_err(failed)?.get(url.clone()).send().await;
        let response = sent.and_then(Response::error_for_status).map_err(failed)?;
        let changed = response.headers().get(LAST_MODIFIED).and_then(|at| parse_http_date(at.to_str().ok()?));
        let mut file = File::create(directory.join(name))?;
        self.save_response(response, checksum, &mut file).await?;
        file.set_permissions(Permissions::from_mode(0o600))?;
        changed.map_or(Ok(()), |at| file.set_modified(at))
    }

    async fn save_response(
        &self,
        mut reply: Response,
        checksum: Option<&str>,
        file: &mut File,
    ) -> io::Result<()> {
        let (mut hasher, mut bytes) = (Hasher::default(), 0);
        let failed = |error: reqwest::Error| io::Error::other(chain(&error.without_url()));
        while let Some(chunk) = reply.chunk().await.map_err(failed)? {
            bytes += chunk.len() as u64;
            if bytes > MAX_DOWNLOAD_BYTES {
                return Err(io::Error::other(format!(
                    "the download exceeds the limit of {MAX_DOWNLOAD_BYTES} bytes"
                )));
            }
            self.store.ensure_free_space()?;
            hasher.update(&chunk);
            file.write_all(&chunk)?;
        }
        let actual = hasher.finish().to_string();
        match checksum {
            Some(expected) if expected != actual => Err(io::Error::other(format!(
                "digest mismatch: the download has {actual}, but ADD --checksum expects {expected}"
            ))),
            _ => Ok(()),
        }
    }

    /// Creates a network namespace with outbound access. Dropping the returned guard removes it.
    fn create_netns(&self) -> Result<(super::run::ContainerGuard<'_>, OwnedFd), StepError> {
        let running = self.new_container_guard();
        let netns = self.network.attach_outbound(&running.id).map_err(|error| chain(&error))?;
        Ok((running, netns))
    }
}

fn parse_http_date(text: &str) -> Option<SystemTime> {
    let at = jiff::fmt::rfc2822::DateTimeParser::new().parse_timestamp(text).ok()?;
    at.try_into().ok()
}

/// Resolves host names in the node's network namespace.
struct NodeResolver(Handle);

impl Resolve for NodeResolver {
    fn resolve(&self, name: Name) -> Resolving {
        let look_up = move || -> io::Result<Vec<SocketAddr>> {
            let found = (name.as_str(), 0).to_socket_addrs()?;
            // Build networks have only IPv4 addresses.
            Ok(found.filter(SocketAddr::is_ipv4).collect())
        };
        let found = self.0.spawn_blocking(look_up);
        Box::pin(async move { Ok(Box::new(found.await??.into_iter()) as Addrs) })
    }
}
