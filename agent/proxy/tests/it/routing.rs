//! Tests of request routing in the proxy.

use std::io::Write;
use std::sync::Arc;

use rustls::{ClientConfig, RootCertStore};
use swarm_proxy::protocol::{Certificate, Route, Table};
use tokio::net::TcpStream;

use crate::support::*;

#[tokio::test]
async fn exact_hosts_win_then_the_longest_prefix_of_whole_segments() {
    let routes = vec![
        route("a.test", "/", &[echo_backend(1).await]),
        route("a.test", "/api", &[echo_backend(2).await]),
        route("*.test", "/", &[echo_backend(3).await]),
    ];
    let proxy = TestProxy::start(TEST_LIMITS, routes).await;
    for (host, path, expected) in [
        ("a.test", "/apis", "revision: 1"),
        ("A.test.:80", "/api", "revision: 2"),
        ("a.test", "/api/a%2Fb?q=%20+/../", "GET /api/a%2Fb?q=%20+/../ HTTP"),
        ("b.test", "/api", "revision: 3"),
        ("c.b.test", "/", " 404 "),
        ("a.test", "/x/../api", " 400 "),
        ("a.test", "/api/%2e%2e/x", " 400 "),
        ("a.test", "/api/..;/x", " 400 "),
        ("a.test", "//api", " 400 "),
        ("a.test", "/%61pi%2Fx", " 400 "),
    ] {
        assert_contains(&proxy.get(host, path, "").await, expected);
    }
}

#[tokio::test]
async fn forwarding_headers_are_replaced_and_requests_are_logged() {
    let api = Route { strip_path: true, ..route("a.test", "/api", &[echo_backend(1).await]) };
    let proxy = TestProxy::start(TEST_LIMITS, vec![api]).await;
    let forged =
        "x-forwarded-for: bad\r\nx_real_ip: bad\r\nforwarded: bad\r\nconnection: hop\r\nhop: bad\r\n";
    let response = proxy.get("a.test", "/api?secret", forged).await;
    assert!(!response.contains("bad"), "{response}");
    for part in [
        "GET /?secret ",
        "-for: 127.0.0.1",
        "-Proto: http\r",
        "-Host: a.test",
        "-Port: 80\r",
        "-Prefix: /api",
    ] {
        assert_contains(&response, part);
    }
    let log = proxy.into_access_log().await;
    assert_contains(&log, r#""host":"a.test","path":"/api","protocol":"HTTP/1.1","status":200"#);
}

#[tokio::test]
async fn https_routes_redirect_except_known_acme_tokens() {
    let mut proxy = TestProxy::start(TEST_LIMITS, vec![]).await;
    let routes = vec![Route { https: true, ..route("a.test", "/", &[]) }];
    proxy
        .apply(Table { routes, challenges: [("t".into(), "t.key".into())].into(), ..Table::default() })
        .await;
    assert_contains(&proxy.get("a.test:80", "/x?y", "").await, "Location: https://a.test/x?y\r");
    assert_contains(&proxy.get("a.test", "/.well-known/acme-challenge/u", "").await, " 308 ");
    for host in ["a.test", "other"] {
        assert_contains(&proxy.get(host, "/.well-known/acme-challenge/t", "").await, "t.key");
    }
}

#[tokio::test]
async fn certificates_are_selected_by_sni_and_an_invalid_one_does_not_affect_others() {
    let mut table =
        Table { routes: vec![route("*.test", "/", &[echo_backend(1).await])], ..Table::default() };
    let mut trusted = Vec::new();
    for (host, name) in [("a.test", "a.test"), ("*.test", "b.test")] {
        let issued = rcgen::generate_simple_self_signed([name.to_owned()]).unwrap();
        let certificate = Certificate { chain: issued.cert.pem(), key: issued.signing_key.serialize_pem() };
        table.certificates.insert(host.into(), certificate);
        trusted.push((name, issued.cert.der().clone()));
    }
    table.certificates.insert("0.test".into(), Certificate { chain: "x".into(), key: "y".into() });
    let mut proxy = TestProxy::start(TEST_LIMITS, vec![]).await;
    proxy.apply(table).await;
    for (name, root) in trusted {
        let mut roots = RootCertStore::empty();
        roots.add(root).unwrap();
        let mut config = ClientConfig::builder_with_provider(swarm_tls::provider())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();
        config.alpn_protocols = vec![b"h2".into()];
        let stream = TcpStream::connect(proxy.https).await.unwrap();
        let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
        let stream = connector.connect(name.try_into().unwrap(), stream).await.unwrap();
        let request =
            http::Request::get(format!("https://{name}/")).header("cookie", "a=1").header("cookie", "b=2");
        let body = crate::streams::http2_request(stream, request, "").await.to_bytes();
        assert_contains(str::from_utf8(&body).unwrap(), "Cookie: a=1; b=2\r");
        assert_contains(str::from_utf8(&body).unwrap(), "X-Forwarded-Proto: https");
    }
}

#[tokio::test]
async fn a_handshake_uses_the_first_group_of_the_client_in_one_round_trip() {
    let issued = rcgen::generate_simple_self_signed(["a.test".to_owned()]).unwrap();
    let certificate = Certificate { chain: issued.cert.pem(), key: issued.signing_key.serialize_pem() };
    let mut proxy = TestProxy::start(TEST_LIMITS, vec![]).await;
    proxy.apply(Table { certificates: [("a.test".into(), certificate)].into(), ..Table::default() }).await;
    let mut roots = RootCertStore::empty();
    roots.add(issued.cert.der().clone()).unwrap();
    let mut groups = swarm_tls::KEY_EXCHANGE_GROUPS;
    for version in rustls::ALL_VERSIONS {
        for _ in 0..groups.len() {
            groups.rotate_left(1);
            let config = ClientConfig::builder_with_provider(swarm_tls::provider_with_groups(&groups))
                .with_protocol_versions(&[version])
                .unwrap()
                .with_root_certificates(roots.clone())
                .with_no_client_auth();
            let stream = TcpStream::connect(proxy.https).await.unwrap();
            let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
            let (_, connection) =
                connector.connect("a.test".try_into().unwrap(), stream).await.unwrap().into_inner();
            assert_eq!(connection.handshake_kind(), Some(rustls::HandshakeKind::Full));
            assert_eq!(connection.negotiated_key_exchange_group().unwrap().name(), groups[0].name());
        }
    }
}

#[tokio::test]
async fn the_last_table_is_restored_and_a_torn_one_is_ignored() {
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(b"{\"id\":").unwrap();
    let mut first = TestProxy::restore(TEST_LIMITS, file.try_clone().unwrap()).await;
    assert_contains(&first.get("a", "/", "").await, " 404 ");
    first.set_routes(vec![route("a", "/", &[echo_backend(1).await])]).await;
    assert_contains(&TestProxy::restore(TEST_LIMITS, file).await.get("a", "/", "").await, " 200 ");
}

#[tokio::test]
async fn a_host_without_a_certificate_completes_handshakes_only_during_its_challenge() {
    let mut proxy = TestProxy::start(TEST_LIMITS, vec![]).await;
    for is_challenged in [false, true, false] {
        let challenged_hosts = is_challenged.then(|| "a.test".to_owned()).into_iter().collect();
        proxy.apply(Table { challenged_hosts, ..Table::default() }).await;
        let config = ClientConfig::builder_with_provider(swarm_tls::provider())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(RootCertStore::empty())
            .with_no_client_auth();
        let stream = TcpStream::connect(proxy.https).await.unwrap();
        let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
        let error = connector.connect("a.test".try_into().unwrap(), stream).await.unwrap_err();
        let error = error.get_ref().unwrap().downcast_ref::<rustls::Error>().unwrap();
        assert_eq!(matches!(error, rustls::Error::InvalidCertificate(_)), is_challenged, "{error}");
    }
}
