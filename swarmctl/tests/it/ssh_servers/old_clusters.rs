//! Runs `cluster upgrade` and `cluster create` over SSH against a mock manager that reports the state format of an earlier release.

use std::convert::Infallible;
use std::future::ready;

use swarm_model::{PREVIOUS_FORMAT, PREVIOUS_RELEASE};
use swarm_proto::v1;
use tokio::net::UnixListener;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::body::Body;
use tonic::codegen::http;
use tonic::server::Grpc;
use tonic::transport::Server;
use tonic_prost::ProstCodec;

use super::check;

const THIS_RELEASE: &str = env!("CARGO_PKG_VERSION");
const REFUSED: &str = "error: cannot upgrade this cluster node by node\n";
/// The mock lists no nodes, so an upgrade that reaches this check stops there.
const CHECKED: &str = "root@a: checking the node's health\n";

async fn respond(
    request: http::Request<Body>,
    cluster_format: Option<u32>,
    daemon_format: u32,
) -> Result<http::Response<Body>, Infallible> {
    // The protobuf trait that bounds a response is not a dependency of this crate, so this cannot be a function.
    macro_rules! reply {
        ($message:expr) => {{
            let handler =
                tower::service_fn(move |_: tonic::Request<()>| ready(Ok(tonic::Response::new($message))));
            Grpc::new(ProstCodec::default()).unary(handler, request).await
        }};
    }
    Ok(match request.uri().path() {
        "/swarm.v1.Local/Status" => reply!(v1::LocalStatus {
            role: v1::NodeRole::Manager.into(),
            state_format: daemon_format,
            ..Default::default()
        }),
        "/swarm.v1.Clusters/Get" => {
            reply!(v1::Cluster { state_format: cluster_format, ..Default::default() })
        }
        _ => reply!(()),
    })
}

fn upgrade(cluster_format: Option<u32>, daemon_format: u32, version: &str, expected: &str) -> String {
    run("upgrade", cluster_format, daemon_format, version, expected)
}

/// Runs `cluster VERB` on a server whose daemon is the mock. Also prints the changes to /usr/local and the daemon's PID.
fn run(verb: &str, cluster_format: Option<u32>, daemon_format: u32, version: &str, expected: &str) -> String {
    // The server has its own /tmp.
    let directory = tempfile::tempdir_in("/var/tmp").unwrap();
    let (socket, runtime) = (directory.path().join("socket"), tokio::runtime::Runtime::new().unwrap());
    let listener = UnixListenerStream::new(runtime.block_on(async { UnixListener::bind(&socket) }).unwrap());
    let mock = tower::service_fn(move |request| respond(request, cluster_format, daemon_format));
    runtime.spawn(Server::builder().serve_with_incoming(mock, listener));
    let setup = format!(
        r#"mkdir /run/swarm /usr/local/lib; ln -s '{}' /run/swarm/swarmd.sock
        printf '#!/bin/sh\n[ $1 != --version ] || exec echo swarmctl {version}\nexec /proc/1/fd/3 "$@"' >swarm/bin/swarmctl
        cp -r swarm/bin /usr/local; systemctl restart swarmd
        echo new >>swarm/bin/swarmd; tar -czf swarmd.tar.gz swarm
        state() {{ cat /run/pid; find /usr/local -type f -exec cksum {{}} +; }}; state >before
        swarmctl() {{ /proc/1/fd/3 "$@" || echo "exit code $?"; state | diff before - && echo unchanged; }}"#,
        socket.display()
    );
    check(
        &setup,
        &format!("cluster {verb} --accept-new-host-keys --timeout 1s --package swarmd.tar.gz root@a"),
        expected,
        1,
    )
}

#[test]
fn an_upgrade_that_skips_a_release_changes_nothing_and_explains_both_ways() {
    // The daemon that supports the previous format is held back by an older worker.
    for (cluster, daemon) in [(None, 0), (Some(14), 0), (Some(15), 15), (Some(15), PREVIOUS_FORMAT)] {
        let output = upgrade(cluster, daemon, THIS_RELEASE, REFUSED);
        let first_way = format!("--package of release {PREVIOUS_RELEASE} first");
        for text in
            [&first_way, "all nodes are upgraded", "stop swarmd on all managers", "exit code 1\nunchanged\n"]
        {
            assert!(output.contains(text), "{text}:\n{output}");
        }
    }
}

#[test]
fn an_upgrade_continues_to_the_previous_release_and_from_it() {
    upgrade(None, 0, PREVIOUS_RELEASE, CHECKED);
    upgrade(Some(14), 0, PREVIOUS_RELEASE, CHECKED);
    upgrade(Some(PREVIOUS_FORMAT), PREVIOUS_FORMAT, THIS_RELEASE, CHECKED);
}

#[test]
fn a_cluster_is_not_created_on_an_old_daemon() {
    let output = run("create", None, 15, THIS_RELEASE, "is too old\n  next: stop swarmd on that host");
    assert!(output.contains("exit code 1\nunchanged\n"), "{output}");
}

#[test]
fn a_node_that_missed_an_upgrade_need_not_be_ready() {
    let output = upgrade(Some(PREVIOUS_FORMAT), 15, THIS_RELEASE, "root@a: installing\n");
    assert!(!output.contains(CHECKED), "{output}");
}
