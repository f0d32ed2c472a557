//! Tests that the proxy reports outcomes to its balancer and repeats only the requests that it may.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use serde_json::json;
use swarm_model::EjectionReason;
use swarm_proxy::Limits;
use swarm_proxy::protocol::Backend;

use crate::support::*;

const ERROR: &str = "HTTP/1.1 500 No\r\nconnection: close\r\ncontent-length: 0\r\n\r\n";

/// Starts a backend that counts its requests and sends `response`. With `None`, it never responds.
async fn bad_backend(response: Option<&'static str>) -> (Backend, Arc<AtomicUsize>) {
    let ((listener, backend), count) = (listen(2).await, Arc::new(AtomicUsize::new(0)));
    let (counter, mut waiting) = (count.clone(), Vec::new());
    tokio::spawn(async move {
        loop {
            let mut stream = accept(&listener).await.0;
            counter.fetch_add(1, SeqCst);
            match response {
                Some(response) => send(&mut stream, response).await,
                None => waiting.push(stream),
            }
        }
    });
    (Backend { revision: 1, ..backend }, count)
}

async fn check_ejection(response: Option<&'static str>, hides_trials: bool) {
    let (bad, count) = bad_backend(response).await;
    let mut routes = vec![route("a", "/", &[bad, echo_backend(1).await])];
    let mut proxy =
        TestProxy::start(Limits { slow_response_after: SHORT_TIMEOUT, ..TEST_LIMITS }, routes.clone()).await;
    let (ejection, mut clients) = (std::cell::Cell::new(None), std::collections::VecDeque::new());
    with_timeout(async {
        while ejection.get().is_none() {
            clients.push_front(proxy.open("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await);
            clients.truncate(200);
            proxy.wait_for_traffic(|it| ejection.replace(it.ejections.first().copied()).is_none()).await;
        }
    })
    .await;
    let ejection = ejection.get().unwrap();
    assert_eq!(
        (ejection.address, ejection.reason == EjectionReason::Errors),
        (bad.address, response.is_some())
    );
    // The requests that still wait for the ejected backend are not reported as load.
    proxy.wait_for_traffic(|it| it.concurrency_millis == 0).await;
    assert!(response.is_some() || proxy.proxy_errors == 0);
    routes.push(route("b", "/", &[]));
    proxy.set_routes(routes).await;
    let before = count.load(SeqCst);
    with_timeout(async {
        while hides_trials && count.load(SeqCst) == before {
            assert_contains(&proxy.get("a", "/", "").await, "revision: 1");
            proxy.wait_for_traffic(|it| !it.ejections.is_empty()).await;
        }
    })
    .await;
}

#[tokio::test]
async fn each_kind_of_bad_response_ejects_a_backend_and_visitors_do_not_see_its_trials() {
    tokio::join!(
        check_ejection(Some(ERROR), true),
        check_ejection(Some("HTTP/1.1 200 OK\r\nconnection: close\r\ngrpc-status: 13\r\n\r\n"), true),
        check_ejection(Some("HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\nbroken"), false),
        check_ejection(Some(""), true),
        check_ejection(None, true),
    );
}

#[tokio::test]
async fn only_the_retry_option_repeats_a_failed_request_and_only_a_get_or_head_without_a_body() {
    let ((first, first_count), (second, second_count)) =
        (bad_backend(Some(ERROR)).await, bad_backend(Some(ERROR)).await);
    let with_retry = |host, backends| route_with(host, "/", backends, json!({"retry": true}));
    let both = [first, second];
    let mut proxy = TestProxy::start(
        TEST_LIMITS,
        vec![route("plain", "/", &both), with_retry("retry", &both), with_retry("alone", &both[..1])],
    )
    .await;
    for (method, host, headers, attempts) in [
        ("GET", "plain", "", 1),
        ("GET", "alone", "", 1),
        ("GET", "retry", "", 2),
        ("HEAD", "retry", "", 2),
        ("GET", "retry", "content-length: 1\r\n", 1),
        ("POST", "retry", "", 1),
        ("PUT", "retry", "", 1),
        ("DELETE", "retry", "", 1),
    ] {
        let mut client = proxy.open(&format!("{method} / HTTP/1.1\r\nhost: {host}\r\n{headers}\r\n")).await;
        assert_eq!(status(&read_head(&mut client).await), 500);
        assert_eq!(
            first_count.swap(0, SeqCst) + second_count.swap(0, SeqCst),
            attempts,
            "{method} {host} {headers}"
        );
    }
    proxy.wait_for_traffic(|it| it.retried > 0).await;
}

#[tokio::test]
async fn a_request_is_unanswered_only_after_its_upload_has_ended() {
    let (_listener, backend) = listen(1).await;
    let routes = ["upload", "get"]
        .map(|host| swarm_proxy::protocol::Route { timeout_ms: 6_000, ..route(host, "/", &[backend]) });
    let mut proxy =
        TestProxy::start(Limits { slow_response_after: SHORT_TIMEOUT, ..TEST_LIMITS }, routes.into()).await;
    let mut upload = proxy.open("POST / HTTP/1.1\r\nhost: upload\r\ncontent-length: 2\r\n\r\na").await;
    proxy.wait_for_traffic(|it| it.concurrency_millis == 1_000).await;
    let _get = proxy.open("GET / HTTP/1.1\r\nhost: get\r\n\r\n").await;
    proxy.wait_for_traffic(|it| it.host == "get" && it.unanswered == 1).await;
    send(&mut upload, "b").await;
    proxy.wait_for_traffic(|it| it.host == "upload" && it.unanswered == 1).await;
}

#[tokio::test]
async fn a_possible_long_poll_is_unanswered_only_when_its_client_leaves() {
    let (_listener, backend) = listen(4).await;
    let routes = ["poll", "page"]
        .map(|host| swarm_proxy::protocol::Route { timeout_ms: 12_000, ..route(host, "/", &[backend]) });
    let mut proxy =
        TestProxy::start(Limits { slow_response_after: SHORT_TIMEOUT, ..TEST_LIMITS }, routes.into()).await;
    let poll = proxy.open("GET /events HTTP/1.1\r\nhost: poll\r\n\r\n").await;
    proxy.wait_for_traffic(|it| it.late == 1).await;
    let _page = proxy.open("GET /events HTTP/1.1\r\nhost: page\r\naccept: text/html\r\n\r\n").await;
    proxy.wait_for_traffic(|it| it.host == "page" && it.unanswered == 1).await;
    drop(poll);
    proxy.wait_for_traffic(|it| it.host == "poll" && it.unanswered == 1).await;
}
