//! Compares the routes and API versions that the server serves with the snapshot in `tests/interface`.

use std::time::Duration;

use swarm_interface::{Error, Facts};
use swarm_model::OperatorRole;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::call::ApiVersion;
use crate::{Cluster, Server};

const METHODS: [&str; 4] = ["GET", "POST", "PUT", "DELETE"];
/// Docker's API defines `HEAD` only for these paths.
const HEAD_PATHS: [&str; 2] = ["/_ping", "/containers/{id}/archive"];
/// An image name can contain slashes, so the handlers match these suffixes instead of the router.
const IMAGE_SUFFIXES: [&str; 5] = ["/get", "/history", "/json", "/push", "/tag"];
const TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::test]
async fn docker_api_is_compatible_with_releases() -> Result<(), Error> {
    let mut facts = Facts::new();
    for path in router_paths() {
        let head = HEAD_PATHS.contains(&path.as_str()).then_some("HEAD");
        for method in METHODS.into_iter().chain(head) {
            if is_served(method, &path).await {
                facts.insert(format!("{method} {path}"));
            } else if path.ends_with("{name}") {
                for path in IMAGE_SUFFIXES.map(|suffix| format!("{path}{suffix}")) {
                    facts.extend(is_served(method, &path).await.then(|| format!("{method} {path}")));
                }
            }
        }
    }
    for minor in 0..=ApiVersion::CURRENT.1 {
        if respond("GET", &format!("/v1.{minor}/_ping")).await.starts_with("HTTP/1.1 200") {
            facts.insert(format!("API version 1.{minor}"));
        }
    }
    swarm_interface::check("docker-api", &facts)
}

#[tokio::test]
async fn unknown_and_unsupported_routes_do_not_count_as_served() {
    for (method, path) in [
        ("GET", "/missing"),
        ("HEAD", "/missing"),
        ("GET", "/images/{name}/missing"),
        ("PUT", "/version"),
        ("POST", "/session"),
    ] {
        assert!(!is_served(method, path).await, "{method} {path}");
    }
    assert!(is_served("GET", "/exec/{id}/json").await, "a missing object is not a missing route");
}

/// Returns the paths with uniform parameter names. axum lists them only in a router's `Debug` output.
fn router_paths() -> Vec<String> {
    let normalize = |segment| match segment {
        _ if str::starts_with(segment, "{*") => "{name}",
        _ if segment.starts_with('{') => "{id}",
        _ => segment,
    };
    let text = format!("{:?}", super::router());
    let paths = text.split('"').filter(|quoted| quoted.starts_with('/'));
    paths.map(|path| path.split('/').map(normalize).collect::<Vec<_>>().join("/")).collect()
}

/// A route is served if the request reaches a handler that implements it, even if the handler returns an error.
async fn is_served(method: &str, path: &str) -> bool {
    let response = respond(method, &path.replace("{id}", "a").replace("{name}", "a/b")).await;
    let is_rejected = ["HTTP/1.1 405", "HTTP/1.1 501"].iter().any(|status| response.starts_with(status));
    !is_rejected && response != respond(method, "/missing").await
}

/// Returns the response without its `Date` header. Every call to the managers fails.
async fn respond(method: &str, path: &str) -> String {
    let managers = tower::service_fn(async |_| Err(tonic::Status::permission_denied("no managers")));
    let (mut client, server) = tokio::io::duplex(64 << 10);
    Server::default().spawn(server, Cluster::new(managers, OperatorRole::Admin));
    let request = format!("{method} {path} HTTP/1.1\r\nHost: docker\r\nConnection: close\r\n\r\n");
    client.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    let read = tokio::time::timeout(TIMEOUT, client.read_to_string(&mut response)).await;
    read.unwrap_or_else(|_| panic!("{method} {path} timed out")).unwrap();
    assert!(response.starts_with("HTTP/1.1 "), "{method} {path}: {response:?}");
    response.lines().filter(|line| !line.starts_with("Date: ")).collect::<Vec<_>>().join("\n")
}
