//! Tests which commands work against a mock manager whose state format is older than that of the previous release.

use std::convert::Infallible;
use std::process::{Command, Stdio};
use std::sync::mpsc;

use swarm_model::PREVIOUS_FORMAT;
use swarm_proto::v1;
use swarm_test_support::run_bounded;
use tokio::net::UnixListener;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::body::Body;
use tonic::codegen::http;
use tonic::server::Grpc;
use tonic::transport::Server;
use tonic_prost::ProstCodec;
use tower::service_fn;

/// Runs `swarmctl` against a manager that sends empty messages. Returns stderr, the exit code and the calls' paths.
fn run(state_format: u32, line: &str) -> (String, Option<i32>, Vec<String>) {
    let (home, (log, calls)) = (tempfile::tempdir().unwrap(), mpsc::channel());
    let manager = service_fn(move |request: http::Request<Body>| {
        let operation = request.uri().path().trim_start_matches("/swarm.v1.").to_owned();
        let state_format = (operation == "Clusters/Get").then_some(state_format);
        log.send(operation).unwrap();
        let reply = service_fn(move |_: tonic::Request<()>| {
            let cluster = v1::Cluster { state_format, ..Default::default() };
            std::future::ready(Ok::<_, tonic::Status>(tonic::Response::new(cluster)))
        });
        async move {
            Ok::<_, Infallible>(
                Grpc::new(ProstCodec::<v1::Cluster, ()>::default()).unary(reply, request).await,
            )
        }
    });
    let (runtime, socket) = (tokio::runtime::Runtime::new().unwrap(), home.path().join("socket"));
    let listener = runtime.block_on(async { UnixListener::bind(&socket) }).unwrap();
    runtime.spawn(Server::builder().serve_with_incoming(manager, UnixListenerStream::new(listener)));
    let mut command = Command::new(env!("CARGO_BIN_EXE_swarmctl"));
    command.arg("-H").arg(format!("unix://{}", socket.display())).args(line.split(' '));
    command.env_clear().env("HOME", home.path()).current_dir(home.path()).stdin(Stdio::null());
    let output = run_bounded(&mut command).unwrap();
    (String::from_utf8(output.stderr).unwrap(), output.status.code(), calls.try_iter().collect())
}

#[test]
fn a_command_changes_nothing_in_an_older_cluster_and_names_the_upgrade() {
    for (line, change) in [
        ("service ls", None),
        ("network create app", Some("Networks/Create")),
        ("cluster update --health-port 8080", Some("Clusters/SetHealthPort")),
    ] {
        let (error, code, calls) = run(PREVIOUS_FORMAT - 1, line);
        assert!(code == Some(1) && error.contains("swarmctl cluster upgrade"), "{line}: {error}");
        assert!(calls.iter().all(|it| it == "Clusters/Get" || it.ends_with("/List")), "{line}: {calls:?}");
        let (error, code, calls) = run(PREVIOUS_FORMAT, line);
        assert_eq!(code, Some(0), "{line}: {error}");
        assert!(change.is_none_or(|change| calls.iter().any(|it| it == change)), "{line}: {calls:?}");
    }
}

#[test]
fn an_older_cluster_can_be_diagnosed() {
    for (line, call) in [
        ("version", "Local/Status"),
        ("node ls", "Nodes/List"),
        ("status", "Overview/Get"),
        ("cluster unlock-key", "Clusters/GetUnlockKey"),
        ("cluster renew", "Local/Renew"),
    ] {
        let (error, _, calls) = run(PREVIOUS_FORMAT - 1, line);
        assert!(calls.iter().any(|it| it == call) && !error.contains("cluster upgrade"), "{line}: {error}");
    }
}
