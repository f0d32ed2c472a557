//! Tests of backend selection and failures in the proxy.

use std::time::Duration;

use swarm_proxy::Limits;
use swarm_proxy::protocol::{Backend, Canary, Route};
use tokio::net::TcpSocket;

use crate::support::*;

const GET: &str = "GET / HTTP/1.1\r\nhost: a\r\n\r\n";
const POST: &str = "POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 2\r\n\r\nhi";

/// Returns a backend whose port is bound but not listening, and the socket that reserves the port.
fn refusing_backend(revision: u64) -> (TcpSocket, Backend) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let address = socket.local_addr().unwrap().to_string().parse().unwrap();
    (socket, Backend { address, revision })
}

#[tokio::test]
async fn a_request_is_held_until_a_table_adds_a_backend() {
    let mut proxy =
        TestProxy::start(Limits { waiting_per_route: 1, ..TEST_LIMITS }, vec![route("a", "/", &[])]).await;
    let mut client = proxy.open(POST).await;
    proxy.wait_for_held_request().await;
    assert_contains(&proxy.get("a", "/", "").await, " 503 ");
    let (listener, backend) = listen(1).await;
    proxy.set_routes(vec![route("a", "/", &[backend])]).await;
    let mut server = accept(&listener).await.0;
    read_until(&mut server, "hi").await;
    send(&mut server, OK_RESPONSE).await;
    assert_contains(&read_head(&mut client).await, " 200 ");
}

#[tokio::test]
async fn a_refusing_backend_is_skipped_and_holding_is_bounded() {
    let (_socket, refusing) = refusing_backend(7);
    let routes = vec![
        route("a", "/", &[refusing, echo_backend(1).await]),
        route("b", "/", &[refusing]),
        route("c", "/", &[]),
    ];
    let mut proxy = TestProxy::start(
        Limits { backend_wait_timeout: SHORT_TIMEOUT, skip_time: SHORT_TIMEOUT / 4, ..TEST_LIMITS },
        routes,
    )
    .await;
    assert_contains(&proxy.get("b", "/", "").await, " 502 ");
    assert_contains(&proxy.get("c", "/", "").await, " 503 ");
    for _ in 0..20 {
        assert_contains(&proxy.get("a", "/", "").await, " 200 ");
    }
    proxy.wait_for_counts(1, [0, 20, 0, 0, 0]).await;
    proxy.wait_for_counts(7, [0, 0, 0, 0, 1]).await;
    proxy.wait_for_counts(0, [0, 0, 0, 0, 1]).await;
}

#[tokio::test]
async fn only_the_proxys_own_server_errors_count_as_proxy_errors() {
    let (listener, backend) = listen(1).await;
    let (_socket, refusing) = refusing_backend(1);
    let routes = vec![
        route("a", "/", &[backend]),
        route("refusing", "/", &[refusing]),
        route("missing", "/", &[]),
        Route { timeout_ms: 50, ..route("hanging", "/", &[backend]) },
        Route { https: true, ..route("redirect", "/", &[]) },
        Route { max_body_bytes: Some(1), ..route("small", "/", &[]) },
    ];
    let mut proxy =
        TestProxy::start(Limits { backend_wait_timeout: SHORT_TIMEOUT, ..TEST_LIMITS }, routes).await;

    assert_contains(&proxy.get("redirect", "/", "").await, " 308 ");
    assert_contains(&proxy.get("small", "/", "content-length: 2\r\n").await, " 413 ");
    proxy.wait_for_counts(0, [0, 0, 1, 1, 0]).await;
    let client = proxy.open(GET).await;
    let mut server = accept(&listener).await.0;
    drop(client);
    read_rest(&mut server).await;
    let mut client = proxy.open(GET).await;
    let mut server = accept(&listener).await.0;
    send(&mut server, "HTTP/1.1 502 Bad Gateway\r\nconnection: close\r\ncontent-length: 0\r\n\r\n").await;
    assert_contains(&read_head(&mut client).await, " 502 ");
    proxy.wait_for_counts(1, [0, 0, 0, 1, 1]).await;
    assert_eq!(proxy.proxy_errors, 0);

    let mut client = proxy.open(POST).await;
    drop(accept(&listener).await);
    assert_contains(&read_head(&mut client).await, " 502 ");
    assert_contains(&proxy.get("refusing", "/", "").await, " 502 ");
    assert_contains(&proxy.get("hanging", "/", "").await, " 504 ");
    proxy.wait_for_counts(1, [0, 0, 0, 1, 4]).await;
    assert_contains(&proxy.get("missing", "/", "").await, " 503 ");
    proxy.wait_for_counts(0, [0, 0, 1, 1, 1]).await;
    assert_eq!(proxy.proxy_errors, 4);
}

#[tokio::test]
async fn a_held_request_is_reported_while_it_waits_and_when_its_client_leaves() {
    let routes = || vec![route("a", "/", &[])];
    let mut proxy =
        TestProxy::start(Limits { slow_response_after: SHORT_TIMEOUT, ..TEST_LIMITS }, routes()).await;
    let _waiting = proxy.open(GET).await;
    for _ in 0..2 {
        proxy.wait_for_traffic(|it| it.held > 0 && it.responses == [0; 5]).await;
    }
    let mut proxy =
        TestProxy::start(Limits { slow_response_after: LONG_TIMEOUT, ..TEST_LIMITS }, routes()).await;
    let client = proxy.open(GET).await;
    proxy.wait_for_held_request().await;
    drop(client);
    proxy.wait_for_traffic(|it| (it.held, it.proxy_errors) == (1, 0)).await;
}

#[tokio::test]
async fn only_idempotent_requests_without_a_body_are_sent_twice() {
    let (listener, proxy) = TestProxy::with_backend(TEST_LIMITS).await;
    let mut client = proxy.open(GET).await;
    drop(accept(&listener).await);
    let mut server = accept(&listener).await.0;
    send(&mut server, OK_RESPONSE).await;
    assert_contains(&read_head(&mut client).await, " 200 ");
    send(&mut client, POST).await;
    // The proxy reuses its connection to the backend.
    read_until(&mut server, "hi").await;
    drop(server);
    assert_contains(&read_head(&mut client).await, " 502 ");
}

#[tokio::test]
async fn a_client_that_hangs_up_is_not_a_server_error_but_a_timeout_is() {
    let (listener, backend) = listen(1).await;
    let routes = vec![route("a", "/", &[backend]), Route { timeout_ms: 50, ..route("b", "/", &[backend]) }];
    let mut proxy = TestProxy::start(TEST_LIMITS, routes).await;
    for request in [GET, POST.trim_end_matches('i')] {
        let client = proxy.open(request).await;
        let mut server = accept(&listener).await.0;
        drop(client);
        read_rest(&mut server).await;
    }
    assert_contains(&proxy.get("b", "/", "").await, " 504 ");
    proxy.wait_for_counts(1, [0, 0, 0, 2, 1]).await;
}

#[tokio::test]
async fn a_canary_gets_its_buckets_and_clients_keep_their_bucket() {
    let backends = [echo_backend(1).await, echo_backend(2).await];
    let canary = |host, percent, backends| Route {
        canary: Some(Canary { revision: 2, percent }),
        ..route(host, "/", backends)
    };
    let routes =
        vec![canary("a", 25, &backends), canary("off", 0, &backends), canary("empty", 100, &backends[..1])];
    let proxy = TestProxy::start(TEST_LIMITS, routes).await;
    for bucket in 0..100 {
        let response = proxy.get("a", "/", &format!("cookie: x=y; swarm_canary={bucket}\r\n")).await;
        assert_contains(&response, if bucket < 25 { "revision: 2" } else { "revision: 1" });
        assert!(header(&response, "set-cookie").is_empty());
    }
    let first = proxy.get("a", "/", "").await;
    assert_contains(&first, "Cache-Control: private");
    let bucket: u8 = first.split_once("swarm_canary=").unwrap().1.split_once(';').unwrap().0.parse().unwrap();
    assert_eq!(first.contains("revision: 2"), bucket < 25);
    let off = proxy.get("off", "/", "").await;
    assert!(off.contains("revision: 1") && header(&off, "set-cookie").is_empty());
    assert_contains(&proxy.get("empty", "/", "").await, "revision: 1");
}

#[tokio::test]
async fn a_canary_that_refuses_connections_is_counted_as_failing() {
    let (_socket, refusing) = refusing_backend(2);
    let route = Route {
        canary: Some(Canary { revision: 2, percent: 100 }),
        ..route("a", "/", &[refusing, echo_backend(1).await])
    };
    let mut proxy = TestProxy::start(TEST_LIMITS, vec![route]).await;
    assert_contains(&proxy.get("a", "/", "").await, "revision: 1");
    proxy.wait_for_traffic(|it| (it.revision, it.refused, it.responses) == (2, 1, [0; 5])).await;
}

#[tokio::test]
async fn a_connection_that_is_retried_on_another_revision_counts_against_its_own() {
    let (_socket, refusing) = refusing_backend(2);
    let mut proxy =
        TestProxy::start(TEST_LIMITS, vec![route("a", "/", &[refusing, echo_backend(1).await])]).await;
    for _ in 0..40 {
        assert_contains(&proxy.get("a", "/", "").await, "revision: 1");
    }
    proxy.wait_for_traffic(|it| (it.revision, it.retried) == (2, 1)).await;
}

#[tokio::test]
async fn a_canary_that_hangs_is_counted_before_the_request_ends() {
    let (listener, backend) = listen(2).await;
    let route = Route { canary: Some(Canary { revision: 2, percent: 100 }), ..route("a", "/", &[backend]) };
    let mut proxy =
        TestProxy::start(Limits { slow_response_after: SHORT_TIMEOUT, ..TEST_LIMITS }, vec![route]).await;
    let mut client = proxy.open(GET).await;
    let mut server = accept(&listener).await.0;
    proxy.wait_for_traffic(|it| (it.revision, it.stalled) == (2, 1)).await;
    send(&mut server, OK_RESPONSE).await;
    assert_contains(&read_head(&mut client).await, " 200 ");
}

#[tokio::test]
async fn a_stream_that_ends_with_its_stopped_task_is_not_a_server_error() {
    let (listener, mut proxy) = TestProxy::with_backend(TEST_LIMITS).await;
    for (is_removed, counts) in [(false, [0, 0, 0, 0, 1]), (true, [0, 1, 0, 0, 1])] {
        let mut client = proxy.open(GET).await;
        let mut server = accept(&listener).await.0;
        send(&mut server, "HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\nx").await;
        read_head(&mut client).await;
        if is_removed {
            proxy.set_routes(vec![route("a", "/", &[])]).await;
        }
        drop(server);
        proxy.wait_for_counts(1, counts).await;
    }
}

#[tokio::test]
async fn a_connection_is_not_reused_when_its_backend_may_be_closing_it() {
    let (listener, backend) = listen(1).await;
    let no_sweep = Limits { tick_interval: Duration::from_secs(60), ..TEST_LIMITS };
    let proxy = TestProxy::start(no_sweep, vec![route("a", "/", &[backend])]).await;
    let mut client = proxy.open(GET).await;
    let mut first = accept(&listener).await.0;
    send(&mut first, OK_RESPONSE).await;
    read_head(&mut client).await;
    tokio::time::sleep(Duration::from_millis(1_600)).await;
    send(&mut client, POST).await;
    assert_contains(&accept(&listener).await.1, "POST /");
}
