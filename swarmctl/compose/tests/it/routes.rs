//! Tests `x-swarm.routes`.

use swarm_compose::cluster::{Content, LocalPathKind, Stack};
use swarm_compose::open;
use swarm_model::FileKind;

use crate::cases::{MemoryFiles, request};

const SECRETS: &str = "
secrets:
  cert: {file: cert.pem}
  shared: {external: true, name: wildcard}
  unused: {file: unused.pem}
";

/// Translates a service with `routes`, which starts at line 5, column 15. `keys` is one more line of the service.
fn stack(routes: &str, keys: &str) -> Result<Stack, String> {
    let text = format!(
        "services:\n  web:\n    image: web\n    x-swarm:\n      routes: {routes}\n    {keys}{SECRETS}"
    );
    let files = MemoryFiles([("/app/compose.yaml".to_owned(), text)].into());
    let project = open(&request(), &files).unwrap();
    Stack::new(&project, &|_: &str, _: bool| LocalPathKind::Missing)
        .map_err(|error| format!("{error}: {}", error.advice.as_deref().unwrap_or("-")))
}

#[track_caller]
fn check(routes: &str, keys: &str, expected: &[&str]) {
    let stack = stack(routes, keys).unwrap();
    let found: Vec<String> = stack.services["web"].spec.routes.iter().map(ToString::to_string).collect();
    assert_eq!(found, expected);
}

#[test]
fn mappings_and_strings_become_routes() {
    check(
        "[{host: A.test, path: /api/, port: 80, tls: off, strip_path: true, protocol: h2c, timeout: 30s, max_body: 1k}]",
        "",
        &["a.test/api:80,tls=off,strip-path,protocol=h2c,timeout=30s,max-body=1024"],
    );
    check(
        "[{host: a.test, port: '${PORT:-81}', tls: false}, {host: b.test, port: 82, tls: auto}, 'c.test/x:83,strip-path']",
        "",
        &["a.test:81,tls=off", "b.test:82", "c.test/x:83,strip-path"],
    );
    check("['a.test:80', 'b.test:80', 'a.test/:81']", "", &["a.test:81", "b.test:80"]);
}

#[test]
fn the_only_tcp_port_is_the_default() {
    for keys in ["expose: [8000, 53/udp]", "ports: ['81:8000', '82:8000', '53:53/udp']"] {
        check("[{host: a.test}, b.test]", keys, &["a.test:8000", "b.test:8000"]);
    }
    for keys in ["", "expose: [8000, 8001]", "expose: [8000-8001]", "expose: [8000]\n    ports: [81]"] {
        assert_eq!(
            stack("[{host: a.test}]", keys).unwrap_err(),
            "compose.yaml:5:16: services.web.x-swarm.routes has no container port: add `port`; it is optional only if `expose` and `ports` name exactly one TCP port",
        );
    }
}

#[test]
fn a_certificate_is_uploaded_without_being_mounted() {
    for routes in ["[{host: a.test, port: 80, tls: {secret: cert}}]", "['a.test:80,tls-secret=cert']"] {
        check(routes, "", &["a.test:80,tls-secret=app_cert"]);
        let stack = stack(routes, "").unwrap();
        let files: Vec<_> = stack.files.into_iter().map(|(key, file)| (key, file.content)).collect();
        let expected = ((FileKind::Secret, "app_cert".to_owned()), Content::Path("/app/cert.pem".to_owned()));
        assert_eq!(files, [expected]);
        assert!(stack.services["web"].spec.task.container.files.is_empty());
    }
    let external = "['a.test:80,tls-secret=shared']";
    check(external, "", &["a.test:80,tls-secret=wildcard"]);
    assert!(stack(external, "").unwrap().files.is_empty());
}

#[test]
fn a_pre_start_job_has_no_routes() {
    let stack = stack("['a.test:80']", "pre_start: [{command: [migrate]}]").unwrap();
    assert!(stack.services["web-pre-start-1"].spec.routes.is_empty());
}

#[test]
fn a_single_replica_with_a_route_is_not_stopped_before_its_replacement_starts() {
    let mut stack = stack("['a.test:80']", "").unwrap();
    stack.apply_container_defaults();
    assert_eq!(stack.services["web"].spec.update.order, None);
}

#[test]
fn errors_name_the_line_and_the_key() {
    for (routes, expected) in [
        (
            "a.test",
            "5:7: services.web.x-swarm.routes must be a list: add an entry per route, e.g. - {host: shop.example.com, port: 8080}",
        ),
        (
            "[{port: 80}]",
            "5:16: services.web.x-swarm.routes has no host: set a DNS name, e.g. shop.example.com",
        ),
        (
            "[{prot: 80, host: a.test}]",
            "5:17: services.web.x-swarm.routes.prot is an unknown key: valid keys: host, path, port, tls, strip_path, protocol, timeout, max_body, allow, basic_auth, forward_auth, rate_limit, request_headers, response_headers, hsts, cors, redirect, redirect_paths, redirect_status, trailing_slash, add_prefix, compress, sticky, retry, share_with",
        ),
        (
            "[{tls: cert, host: a.test, port: 80}]",
            "5:17: services.web.x-swarm.routes.tls has the invalid tls \"cert\": use auto or off; for your own certificate, use {secret: NAME} or tls-secret=NAME",
        ),
        (
            "['http://a.test:80']",
            "5:16: services.web.x-swarm.routes starts with the scheme http://: remove the scheme; a route uses HTTPS unless its tls option is off",
        ),
        (
            "['a.test:80,tls-secret=x']",
            "5:16: services.web.x-swarm.routes uses \"x\", which is not defined under the top-level `secrets` key: add `x:` under the top-level `secrets:` key",
        ),
        (
            "['a.test:80,timeout=25h']",
            "5:16: services.web.x-swarm.routes is invalid: the timeout of a.test must be between 1ms and 24h: fix or remove the route",
        ),
    ] {
        assert_eq!(stack(routes, "").unwrap_err(), format!("compose.yaml:{expected}"));
    }
}
