//! Tests of routes whose services can sleep, or are failing over.

use std::time::Duration;

use bytes::Bytes;
use http::Request;
use serde_json::json;
use swarm_proxy::Limits;
use swarm_proxy::protocol::{Backend, Route, Table};
use tokio::net::TcpSocket;

use crate::support::*;

const GET: &str = "GET / HTTP/1.1\r\nhost: a\r\n\r\n";
const POST: &str = "POST / HTTP/1.1\r\nhost: a\r\nconnection: close\r\ncontent-length: 2\r\n\r\nhi";
const UPGRADE: &str = "GET / HTTP/1.1\r\nhost: a\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n";
const SWITCHING: &str =
    "HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n";
/// Limits under which an ordinary hold fails, and an ejection never ends.
const WAKE_LIMITS: Limits = Limits {
    waiting_per_route: 0,
    skip_time: LONG_TIMEOUT,
    slow_response_after: Duration::from_millis(1),
    ..TEST_LIMITS
};

fn can_sleep(route: Route) -> Route {
    Route { can_sleep: true, ..route }
}

fn web(backends: &[Backend]) -> Vec<Route> {
    vec![can_sleep(route("a", "/", backends))]
}

/// Returns a backend that does not listen yet, and its socket.
fn bound_backend() -> (TcpSocket, Backend) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let address = socket.local_addr().unwrap().to_string().parse().unwrap();
    (socket, Backend { address, revision: 1 })
}

#[tokio::test]
async fn a_request_is_reported_without_a_tick_and_again_to_a_new_agent() {
    let mut proxy = TestProxy::start(Limits { tick_interval: LONG_TIMEOUT, ..WAKE_LIMITS }, web(&[])).await;
    let mut client = proxy.open(GET).await;
    proxy.wait_for_demand(&["web"]).await;
    proxy.reconnect().await;
    proxy.wait_for_demand(&["web"]).await;
    proxy.set_routes(web(&[echo_backend(1).await])).await;
    assert_eq!(status(&read_head(&mut client).await), 200);
}

#[tokio::test]
async fn uploads_websockets_and_http2_are_held_and_are_no_errors() {
    let (listener, backend) = listen(1).await;
    let mut proxy = TestProxy::start(WAKE_LIMITS, web(&[])).await;
    let expecting = "PUT / HTTP/1.1\r\nhost: a\r\nexpect: 100-continue\r\ncontent-length: 2\r\n\r\n";
    let (mut post, mut put) = (proxy.open(POST).await, proxy.open(expecting).await);
    let (mut socket, leaving) = (proxy.open(UPGRADE).await, proxy.open(GET).await);
    let request = Request::patch("http://a/").header("content-length", "2").body(()).unwrap();
    let mut sender = proxy.open_http2().await;
    let (patch, mut upload) = sender.send_request(request, false).unwrap();
    upload.send_data(Bytes::from_static(b"hi"), true).unwrap();
    proxy.wait_for_traffic(|it| it.concurrency_millis == 5_000).await;
    drop(leaving);
    proxy.wait_for_counts(0, [0, 0, 0, 1, 0]).await;
    assert_eq!((proxy.held, proxy.proxy_errors), (0, 0));

    proxy.set_routes(web(&[backend])).await;
    for _ in 0..4 {
        let (mut server, head) = accept(&listener).await;
        if head.starts_with("GET") {
            send(&mut server, SWITCHING).await;
            continue;
        }
        if head.starts_with("PUT") {
            send(&mut server, "HTTP/1.1 100 Continue\r\n\r\n").await;
            assert_eq!(status(&read_head(&mut put).await), 100);
            send(&mut put, "hi").await;
        }
        read_until(&mut server, "hi").await;
        send(&mut server, "HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 0\r\n\r\n").await;
    }
    for (client, expected) in [(&mut post, 200), (&mut put, 200), (&mut socket, 101)] {
        assert_eq!(status(&read_head(client).await), expected);
    }
    assert_eq!(with_timeout(patch).await.unwrap().status(), 200);
}

#[tokio::test]
async fn a_burst_is_served_by_a_backend_that_listens_late_with_a_short_backlog() {
    const REQUESTS: u64 = 100;
    let (socket, backend) = bound_backend();
    let mut proxy = TestProxy::start(WAKE_LIMITS, web(&[])).await;
    let mut clients = Vec::new();
    for _ in 0..REQUESTS {
        clients.push(proxy.open(POST).await);
    }
    proxy.wait_for_traffic(|it| it.concurrency_millis > REQUESTS * 1_000 - 100).await;
    proxy.set_routes(web(&[backend])).await;
    proxy.wait_for_traffic(|it| it.held > 0).await;
    let listener = socket.listen(5).unwrap();
    tokio::spawn(async move {
        loop {
            // The proxy closes a connection that it has not opened in time, which leaves no request to read.
            let mut server = listener.accept().await.unwrap().0;
            if server.peek(&mut [0]).await.is_ok_and(|length| length > 0) {
                read_until(&mut server, "\r\n\r\nhi").await;
                send(&mut server, "HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 0\r\n\r\n").await;
            }
        }
    });
    for client in &mut clients {
        assert_eq!(status(&read_head(client).await), 200);
    }
}

#[tokio::test]
async fn slow_responses_do_not_block_the_held_requests() {
    let (listener, backend) = listen(1).await;
    let mut proxy = TestProxy::start(WAKE_LIMITS, web(&[])).await;
    let mut connections = Vec::new();
    for _ in 0..20 {
        connections.push(proxy.open(GET).await);
    }
    proxy.wait_for_demand(&["web"]).await;
    proxy.set_routes(web(&[backend])).await;
    for _ in 0..20 {
        let (server, head) = accept(&listener).await;
        assert!(head.starts_with("GET / "), "{head}");
        connections.push(server);
    }
}

#[tokio::test]
async fn a_hold_ends_with_a_clear_error() {
    let mut proxy = TestProxy::start(Limits { wake_timeout: SHORT_TIMEOUT, ..WAKE_LIMITS }, web(&[])).await;
    let response = proxy.get("a", "/", "").await;
    assert_eq!((status(&response), header(&response, "retry-after")), (503, vec!["5"]));
    assert_contains(&response, "timed out waiting for it to start");
    proxy.wait_for_counts(0, [0, 0, 0, 0, 1]).await;
    assert_eq!(proxy.proxy_errors, 1);

    let mut proxy = TestProxy::start(WAKE_LIMITS, web(&[])).await;
    let mut client = proxy.open(POST).await;
    proxy.wait_for_demand(&["web"]).await;
    proxy.drain.cancel();
    assert_contains(&read_rest(&mut client).await, "the proxy is restarting");
}

#[tokio::test]
async fn requests_that_race_with_going_to_sleep_are_served() {
    let (listener, backend) = listen(1).await;
    let mut proxy =
        TestProxy::start(Limits { tick_interval: LONG_TIMEOUT, ..WAKE_LIMITS }, web(&[backend])).await;
    let mut early = proxy.open(GET).await;
    let mut old_task = accept(&listener).await.0;
    assert_eq!(proxy.set_routes(web(&[])).await, [*backend.address.ip()]);
    assert!(proxy.demanded.contains("web"), "demand is reported before the table is acknowledged");
    let mut late = proxy.open(POST).await;
    send(&mut old_task, OK_RESPONSE).await;
    assert_eq!(status(&read_head(&mut early).await), 200);
    assert_eq!(read_rest(&mut old_task).await, "", "the connection is not reused");

    proxy.set_routes(web(&[backend])).await;
    let mut new_task = accept(&listener).await.0;
    read_until(&mut new_task, "hi").await;
    send(&mut new_task, OK_RESPONSE).await;
    assert_eq!(status(&read_head(&mut late).await), 200);
}

#[tokio::test]
async fn a_request_for_a_backend_that_has_stopped_waits_for_the_next_one() {
    let (_socket, stopped) = bound_backend();
    let mut proxy = TestProxy::start(Limits { waiting_per_route: 1, ..WAKE_LIMITS }, web(&[stopped])).await;
    let mut client = proxy.open(GET).await;
    proxy.wait_for_traffic(|it| it.held > 0).await;
    proxy.set_routes(web(&[])).await;
    proxy.wait_for_demand(&["web"]).await;
    proxy.set_routes(web(&[echo_backend(2).await])).await;
    assert_eq!(status(&read_head(&mut client).await), 200);
}

#[tokio::test]
async fn a_stream_keeps_its_service_awake_until_it_ends() {
    let streamed = "HTTP/1.1 200 OK\r\n\r\n";
    for (request, response, could_sleep) in
        [(UPGRADE, SWITCHING, true), (GET, streamed, true), (UPGRADE, SWITCHING, false)]
    {
        let (listener, backend) = listen(1).await;
        let first = Route { can_sleep: could_sleep, ..route("a", "/", &[backend]) };
        let mut proxy = TestProxy::start(WAKE_LIMITS, vec![first]).await;
        let mut client = proxy.open(request).await;
        let mut server = accept(&listener).await.0;
        send(&mut server, response).await;
        read_head(&mut client).await;
        proxy.set_routes(web(&[backend])).await;
        for _ in 0..5 {
            proxy.wait_for_demand(&["web"]).await;
        }
        drop((client, server));
        proxy.wait_for_demand(&[]).await;
    }
}

#[tokio::test]
async fn requests_that_the_proxy_answers_are_no_demand() {
    let with = |host, rules| can_sleep(route_with(host, "/", &[], rules));
    let limited = json!({"rate_limit": {"requests": 1, "period": {"secs": 3_600, "nanos": 0}}});
    let routes = vec![
        can_sleep(Route { https: true, ..route("secure", "/", &[]) }),
        can_sleep(Route { max_body_bytes: Some(1), ..route("small", "/", &[]) }),
        with("office", json!({"allow": ["10.0.0.0/8"]})),
        with("staff", json!({"basic_auth": "users"})),
        Route { max_body_bytes: Some(1), ..with("limited", limited) },
    ];
    let mut proxy = TestProxy::start(WAKE_LIMITS, vec![]).await;
    let challenges = [("token".into(), "token.key".into())].into();
    let password_files = [("users".into(), "bob:{SHA}W6ph5Mm5Pz8GgiULbPgzG37mj9g=".into())].into();
    proxy.apply(Table { routes, challenges, password_files, ..Table::default() }).await;
    for (host, path, headers, expected) in [
        ("secure", "/", "", 308),
        ("small", "/", "content-length: 2\r\n", 413),
        ("small", "/.well-known/acme-challenge/token", "", 200),
        ("office", "/", "", 403),
        ("staff", "/", "", 401),
        ("limited", "/", "content-length: 2\r\n", 413),
        ("limited", "/", "", 429),
    ] {
        assert_eq!(status(&proxy.get(host, path, headers).await), expected, "{host}{path}");
    }
    proxy.wait_for_counts(0, [0, 0, 1, 5, 0]).await;
    assert!(proxy.demanded.is_empty(), "{:?}", proxy.demanded);
}

#[tokio::test]
async fn an_authentication_service_wakes_first_and_decides_whether_the_application_wakes() {
    let (listener, auth) = listen(2).await;
    let rules = json!({"forward_auth": {"service": "auth", "port": 80, "path": "/", "copy_headers": []}});
    let table = |auth: &[Backend], web: &[Backend]| Table {
        routes: vec![can_sleep(route_with("a", "/", web, rules.clone()))],
        auth_backends: [("auth:80".into(), auth.into())].into(),
        auth_services_that_sleep: [("auth:80".into(), "auth".into())].into(),
        ..Table::default()
    };
    let mut proxy = TestProxy::start(WAKE_LIMITS, vec![]).await;
    proxy.apply(table(&[], &[])).await;
    let mut client = proxy.open(GET).await;
    proxy.wait_for_demand(&["auth"]).await;
    proxy.apply(table(&[auth], &[])).await;
    let rejection = "HTTP/1.1 401 Unauthorized\r\nconnection: close\r\ncontent-length: 0\r\n\r\n";
    send(&mut accept(&listener).await.0, rejection).await;
    assert_eq!(status(&read_head(&mut client).await), 401);
    proxy.wait_for_demand(&[]).await;
    assert!(!proxy.demanded.contains("web"));

    let mut client = proxy.open(GET).await;
    send(&mut accept(&listener).await.0, OK_RESPONSE).await;
    proxy.wait_for_demand(&["web"]).await;
    proxy.apply(table(&[auth], &[echo_backend(1).await])).await;
    assert_eq!(status(&read_head(&mut client).await), 200);
}

#[tokio::test]
async fn requests_wait_for_a_failover_until_it_ends_or_is_overdue() {
    let held = |until, backend| vec![Route { held_until_micros: until, ..route("a", "/", &[backend]) }];
    let (_unanswered, old) = listen(1).await;
    let mut proxy = TestProxy::start(TEST_LIMITS, Vec::new()).await;
    for end in [None, Some(1)] {
        proxy.set_routes(held(Some(u64::MAX), old)).await;
        let mut client = proxy.open(POST).await;
        proxy.wait_for_traffic(|it| it.concurrency_millis == 1_000).await;
        proxy.set_routes(held(end, echo_backend(1).await)).await;
        assert_eq!(status(&read_head(&mut client).await), 200);
    }
}

#[tokio::test]
async fn after_a_failover_reads_are_retried_and_writes_wait_for_them() {
    let (listener, backend) = listen(1).await;
    let held = |until| vec![Route { held_until_micros: until, ..route("a", "/", &[backend]) }];
    let mut proxy = TestProxy::start(TEST_LIMITS, held(Some(u64::MAX))).await;
    let clients = [proxy.open(POST).await, proxy.open(GET).await];
    proxy.wait_for_traffic(|it| it.concurrency_millis == 2_000).await;
    proxy.set_routes(held(None)).await;
    let mut open = Vec::new();
    for (method, code) in [("GET", 500), ("GET", 200), ("POST", 200)] {
        let (mut stream, head) = accept(&listener).await;
        assert_contains(&head, method);
        send(&mut stream, &format!("HTTP/1.1 {code} X\r\nconnection: close\r\ncontent-length: 0\r\n\r\n"))
            .await;
        open.push(stream);
    }
    for mut client in clients {
        assert_eq!(status(&read_head(&mut client).await), 200);
    }
}
