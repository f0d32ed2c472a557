//! Tests of the rules for headers, CORS, redirects, compression, sticky sessions and TLS to backends.

use std::collections::BTreeSet;
use std::io::Read;
use std::sync::Arc;

use http::Request;
use serde_json::json;
use swarm_model::ProxyOptions;
use swarm_proxy::protocol::{Route, Table};
use tokio::io::AsyncWriteExt;

use crate::support::*;

#[tokio::test]
async fn headers_are_set_and_removed() {
    let rules = json!({
        "request_headers": {"X-Key": "$1 {host} ü", "X-Gone": "", "Host": "inner", "X-Forwarded-Proto": "https"},
        "response_headers": {"X-Frame-Options": "DENY", "Revision": ""},
        "hsts": {"max_age": {"secs": 60, "nanos": 0}, "include_subdomains": true, "preload": false},
        "add_prefix": "/v2",
    });
    let api = Route { strip_path: true, ..route_with("a", "/api", &[echo_backend(1).await], rules) };
    let options =
        ProxyOptions { trusted_proxies: vec!["127.0.0.1/32".parse().unwrap()], ..ProxyOptions::default() };
    let mut proxy = TestProxy::start(TEST_LIMITS, vec![]).await;
    proxy.apply(Table { routes: vec![api], options, ..Table::default() }).await;
    let response = proxy.get("a", "/api/x?y", "x-key: bad\r\nx_key: bad\r\nx-gone: bad\r\n").await;
    assert!(body(&response).starts_with("GET /v2/x?y ") && !response.contains("bad"), "{response}");
    for (name, value) in [
        ("x-key", "$1 {host} ü"),
        ("host", "inner"),
        ("x-forwarded-host", "a"),
        ("x-forwarded-proto", "https"),
    ] {
        assert_eq!(header(body(&response), name), [value]);
    }
    assert_eq!(header(&response, "x-frame-options"), ["DENY"]);
    assert!(
        header(&response, "revision").is_empty() && header(&response, "strict-transport-security").is_empty()
    );
    let secure = proxy.get("a", "/api", "x-forwarded-proto: https\r\n").await;
    assert_eq!(header(&secure, "strict-transport-security"), ["max-age=60; includeSubDomains"]);
    assert_eq!(status(&proxy.get("a", "/api/../api/x", "").await), 400);
}

#[tokio::test]
async fn cors_admits_only_the_listed_origins_and_answers_preflights_before_authentication() {
    let cors = json!({
        "origins": ["https://a.test", "https://*.b.test"], "methods": [], "headers": [], "expose_headers": ["X-Id"],
        "credentials": true, "max_age": null,
    });
    let routes = vec![route_with("a", "/", &[], json!({"cors": cors, "basic_auth": "missing"}))];
    let proxy = TestProxy::start(TEST_LIMITS, routes).await;
    for (origin, is_allowed) in [
        ("https://a.test", true),
        ("https://x.b.test", true),
        ("http://a.test", false),
        ("https://a.test:8443", false),
        ("https://a.test.evil.test", false),
        ("https://b.test", false),
        ("https://xb.test", false),
        ("https://x.y.b.test", false),
        ("https://evil.test/.b.test", false),
        ("null", false),
    ] {
        let headers = format!(
            "origin: {origin}\r\naccess-control-request-method: PUT\r\naccess-control-request-headers: x-a\r\n"
        );
        let preflight = proxy.request("OPTIONS", "a", "/", &headers).await;
        assert_eq!(status(&preflight), 204);
        assert_eq!(header(&preflight, "access-control-allow-methods"), ["PUT"]);
        assert_eq!(header(&preflight, "access-control-allow-headers"), ["x-a"]);
        let actual = proxy.request("PUT", "a", "/", &headers).await;
        assert_eq!(status(&actual), 503);
        for response in [preflight, actual] {
            assert_eq!(
                header(&response, "access-control-allow-origin"),
                Vec::from_iter(is_allowed.then_some(origin))
            );
            assert_eq!(header(&response, "access-control-allow-credentials") == ["true"], is_allowed);
            assert!(header(&response, "vary").contains(&"Origin"), "{response}");
        }
    }
}

#[tokio::test]
async fn redirects_keep_the_rest_of_the_path_and_stay_on_their_target() {
    let (backends, mut proxy) = ([echo_backend(1).await], TestProxy::start(TEST_LIMITS, vec![]).await);
    let to = |target: &str| json!({"redirect": target});
    let single =
        || json!({"redirect_paths": {"/": "/admin/", "/old": "https://b/new"}, "redirect_status": 301});
    for (prefix, rules, request, expected) in [
        ("/", to("b"), "/x?y=%0d%0a", "308 http://b:81/x?y=%0d%0a"),
        ("/", to("https://b"), "//evil.test/", "308 https://b//evil.test/"),
        ("/", to("b:82/shop"), "/x", "308 http://b:82/shop/x"),
        ("/", to("https://b/shop"), "/?y", "308 https://b/shop?y"),
        ("/", to("https://b/shop?"), "/x?y", "308 https://b/shop"),
        ("/old", to("b"), "/old/x", "308 http://b:81/old/x"),
        ("/old", to("/new"), "/old?y", "308 http://a:81/new?y"),
        ("/old", to("/new"), "/old/", "308 http://a:81/new/"),
        ("/old", to("/"), "/old//evil.test", "308 http://a:81//evil.test"),
        ("/", single(), "/?y", "301 http://a:81/admin/?y"),
        ("/", single(), "/old", "301 https://b/new"),
        ("/", single(), "/old/x", "200 "),
        ("/app", json!({"trailing_slash": true}), "/app?y", "302 http://a:81/app/?y"),
        ("/app", json!({"trailing_slash": true}), "/app/", "200 "),
        ("/app", json!({}), "/app", "200 "),
    ] {
        proxy.set_routes(vec![route_with("a", prefix, &backends, rules)]).await;
        let response = proxy.get("a:81", request, "x-forwarded-host: evil.test\r\n").await;
        assert_eq!(format!("{} {}", status(&response), header(&response, "location").concat()), expected);
    }
    let routes = vec![Route { https: true, ..route("a", "/", &[]) }];
    let options = ProxyOptions { http_port: 8080, https_port: 8443, ..ProxyOptions::default() };
    proxy.apply(Table { routes, options, ..Table::default() }).await;
    for (host, expected) in [("a:8080", "https://a:8443/"), ("a", "https://a/")] {
        assert_eq!(header(&proxy.get(host, "/", "").await, "location"), [expected]);
    }
}

#[tokio::test]
async fn only_whole_unencoded_text_is_compressed() {
    let (listener, backend) = listen(1).await;
    let proxy =
        TestProxy::start(TEST_LIMITS, vec![route_with("a", "/", &[backend], json!({"compress": true}))])
            .await;
    let (mut client, text) = (proxy.open_http2().await, "some text ".repeat(500));
    for (accepted, head, expected) in [
        ("gzip, br", "200 OK\r\ncontent-type: text/html; charset=utf-8", Some("gzip")),
        ("gzip, zstd", "404 No\r\ncontent-type: application/problem+json", Some("zstd")),
        ("zstd;q=0.5, GZIP", "200 OK\r\ncontent-type: image/svg+xml", Some("gzip")),
        ("gzip;q=0, *", "200 OK\r\ncontent-type: text/html", None),
        ("identity", "200 OK\r\ncontent-type: text/html", None),
        ("gzip", "200 OK\r\ncontent-type: image/png", None),
        ("gzip", "200 OK\r\ncontent-type: text/event-stream", None),
        ("gzip", "200 OK\r\ncontent-type: application/grpc+json", None),
        ("gzip", "200 OK\r\ncontent-type: text/html\r\ncache-control: no-transform", None),
        ("gzip", "206 Part\r\ncontent-type: text/html\r\ncontent-range: bytes 0-4999/9000", None),
        ("gzip", "200 OK\r\ncontent-type: text/html\r\ncontent-encoding: br", Some("br")),
    ] {
        let request = Request::get("http://a/").header("accept-encoding", accepted).body(()).unwrap();
        let response = client.send_request(request, true).unwrap().0;
        let answer = format!(
            "HTTP/1.1 {head}\r\netag: \"1\"\r\nconnection: close\r\ncontent-length: 5000\r\n\r\n{text}"
        );
        send(&mut accept(&listener).await.0, &answer).await;
        let (response, mut stream) = with_timeout(response).await.unwrap().into_parts();
        let mut bytes = Vec::new();
        while let Some(data) = with_timeout(stream.data()).await {
            bytes.extend(data.unwrap());
        }
        assert_eq!(
            response.headers.get("content-encoding").map(|it| it.to_str().unwrap()),
            expected,
            "{head}"
        );
        let decoded = match expected {
            Some("gzip") => std::io::read_to_string(flate2::read::GzDecoder::new(&bytes[..])),
            Some("zstd") => std::io::read_to_string(zstd::Decoder::new(&bytes[..]).unwrap()),
            _ => std::io::read_to_string(&bytes[..]),
        };
        assert_eq!(decoded.unwrap(), text);
        if bytes.len() < text.len() {
            assert_eq!(
                [&response.headers["etag"], &response.headers["vary"]],
                ["W/\"1\"", "Accept-Encoding"]
            );
        }
    }
}

#[tokio::test]
async fn a_compressed_stream_is_flushed_at_each_pause_and_is_not_finished_after_an_error() {
    let (listener, backend) = listen(1).await;
    let proxy =
        TestProxy::start(TEST_LIMITS, vec![route_with("a", "/", &[backend], json!({"compress": true}))])
            .await;
    let request = Request::get("http://a/").header("accept-encoding", "gzip").body(()).unwrap();
    let response = proxy.open_http2().await.send_request(request, true).unwrap().0;
    let mut server = accept(&listener).await.0;
    send(
        &mut server,
        "HTTP/1.1 200 OK\r\ncontent-type: text/plain\r\ntransfer-encoding: chunked\r\n\r\n5\r\nfirst\r\n",
    )
    .await;
    let mut stream = with_timeout(response).await.unwrap().into_body();
    let (mut bytes, mut text) = (Vec::new(), [0; 5]);
    while flate2::read::GzDecoder::new(&bytes[..]).read_exact(&mut text).is_err() {
        bytes.extend(with_timeout(stream.data()).await.unwrap().unwrap());
    }
    assert_eq!(&text, b"first");
    drop(server);
    assert!(with_timeout(stream.data()).await.unwrap().is_err());
}

#[tokio::test]
async fn a_sticky_client_keeps_its_task_on_every_node_until_the_task_is_gone() {
    let backends = [echo_backend(1).await, echo_backend(2).await, echo_backend(3).await];
    for mode in ["Cookie", "ClientIp"] {
        let sticky = |backends: &[_]| vec![route_with("a", "/", backends, json!({"sticky": mode}))];
        let reversed: Vec<_> = backends.into_iter().rev().collect();
        let mut nodes = [
            TestProxy::start(TEST_LIMITS, sticky(&backends)).await,
            TestProxy::start(TEST_LIMITS, sticky(&reversed)).await,
        ];
        let first = nodes[0].get("a", "/", "").await;
        let task = header(&first, "revision")[0];
        let cookie =
            format!("cookie: x=1; {}\r\n", header(&first, "set-cookie").concat().split(';').next().unwrap());
        for node in nodes.iter().cycle().take(30) {
            let response = node.get("a", "/other", &cookie).await;
            assert_eq!(
                (header(&response, "revision"), header(&response, "set-cookie")),
                (vec![task], vec![])
            );
        }
        let rest: Vec<_> = backends.into_iter().filter(|it| it.revision.to_string() != task).collect();
        nodes[0].set_routes(sticky(&rest)).await;
        let moved = nodes[0].get("a", "/", &cookie).await;
        assert_eq!(
            (status(&moved), header(&moved, "set-cookie").len()),
            (200, usize::from(mode == "Cookie"))
        );
        let mut tasks = BTreeSet::new();
        for _ in 0..60 {
            tasks.insert(header(&nodes[1].get("a", "/", "").await, "revision").concat());
        }
        assert_eq!(tasks.len(), if mode == "Cookie" { 3 } else { 1 });
    }
}

#[tokio::test]
async fn a_closed_connection_does_not_move_a_sticky_client() {
    let ((listener, own), other) = (listen(1).await, echo_backend(2).await);
    let sticky = |backends: &[_]| vec![route_with("a", "/", backends, json!({"sticky": "Cookie"}))];
    let mut proxy = TestProxy::start(TEST_LIMITS, sticky(&[own])).await;
    let respond =
        async || send(&mut accept(&listener).await.0, "HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n").await;
    let (first, ()) = tokio::join!(proxy.get("a", "/", ""), respond());
    let cookie = format!("cookie: {}\r\n", header(&first, "set-cookie")[0].split(';').next().unwrap());
    proxy.set_routes(sticky(&[own, other])).await;
    let close_then_respond = async {
        drop(accept(&listener).await);
        respond().await;
    };
    let (second, ()) = tokio::join!(proxy.get("a", "/", &cookie), close_then_respond);
    assert_eq!((status(&second), header(&second, "set-cookie")), (200, vec![]));
}

#[tokio::test]
async fn a_backend_with_a_self_signed_certificate_gets_its_route_host_as_sni() {
    let issued = rcgen::generate_simple_self_signed(["other".to_owned()]).unwrap();
    let key = issued.signing_key.serialize_der().try_into().unwrap();
    let config = rustls::ServerConfig::builder_with_provider(swarm_tls::provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![issued.cert.der().clone()], key);
    let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config.unwrap()));
    let (listener, backend) = listen(1).await;
    let routes =
        ["a.test", "b.test"].map(|host| route_with(host, "/", &[backend], json!({"backend_tls": true})));
    let proxy = TestProxy::start(TEST_LIMITS, routes.into()).await;
    let mut open = Vec::new();
    for (host, answer) in [("a.test", "content-length: 2\r\n\r\nok"), ("b.test", "\r\nok")] {
        let server = async {
            let mut stream = acceptor.accept(listener.accept().await.unwrap().0).await.unwrap();
            assert_eq!(stream.get_ref().1.server_name(), Some(host));
            read_head(&mut stream).await;
            stream.write_all(format!("HTTP/1.1 200 OK\r\n{answer}").as_bytes()).await.unwrap();
            // The second server ends its body by closing, without a TLS alert.
            open.extend((host == "a.test").then_some(stream));
        };
        let ((), response) = with_timeout(async { tokio::join!(server, proxy.get(host, "/", "")) }).await;
        assert!(["ok", "2\r\nok\r\n0\r\n\r\n"].contains(&body(&response)), "{response}");
    }
}
