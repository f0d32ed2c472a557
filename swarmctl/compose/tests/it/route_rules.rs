//! Tests the rules of routes: both forms of every option, and the lines of errors.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use swarm_compose::cluster::{LocalPathKind, Stack};
use swarm_compose::{Error, Project, open, route_syntax};
use swarm_model::route_options::{OPTIONS, OptionKind};
use swarm_model::{Route, RouteRules};

use crate::cases::{MemoryFiles, request};

pub fn load(text: &str) -> Result<Project, Error> {
    open(&request(), &MemoryFiles([("/app/compose.yaml".to_owned(), text.to_owned())].into()))
}

pub fn translate(project: &Project) -> Result<Stack, Error> {
    Stack::new(project, &|_: &str, _: bool| LocalPathKind::Missing)
}

/// Translates one route whose `key` is at line 9.
fn with_key(keys: &str) -> Result<Stack, Error> {
    let start = "services:\n  web:\n    image: web\n    expose: [80]\n    x-swarm:\n      routes:\n";
    translate(&load(&format!("{start}        - other.test\n        - host: a.test\n          {keys}\n"))?)
}

/// Valid values that are hard to format, besides the examples in the table.
fn more_values(name: &str) -> &'static [&'static str] {
    match name {
        "protocol" => &["https", "h2"],
        "timeout" => &["1.000001s", "1.5ms", "24h"],
        "allow" => &["192.0.2.7", "2001:db8::/32", "::1", "10.1.2.3/8"],
        "forward-auth" => &["http://other_auth", "http://a.b?rd=x,y"],
        "rate-limit" => &["1/s", "5/10s", "7/h", "3/1500ms", "9/1ms", "2/90m"],
        "request-header" | "response-header" => {
            &["A:", "B: x, y", r#"C: "x""#, r#"D: "x","y""#, "E: a=b: $c #d", "F: grüß", "G: true", "H: 007"]
        }
        "hsts" => &["true", "0", "61", "2d"],
        "cors" => &["HTTPS://*.B.test:443/", "http://[::1]:3000", "capacitor://localhost"],
        "cors-max-age" => &["0", "86400"],
        "redirect" => &["https://b.test:8443/x?a=1,2#c", "http://b.test/"],
        "redirect-path" => &["/old/=b.test", "/old/a:b=https://b.test/?a=b,c"],
        "sticky" => &["true", "cookie"],
        _ => &[],
    }
}

/// Returns a random route, which may be invalid, and its mapping.
fn generate(seed: u64) -> (Route, Value) {
    let mut state = seed.wrapping_mul(0x9E37_79B9_7F4A_7C15);
    let mut below = |limit: usize| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (state >> 33) as usize % limit
    };
    let mut route = Route::new(["a.test", "*.a.test"][below(2)], ["/", "/old", "/v1:2"][below(3)], 80);
    let mut mapping = json!({ "host": route.host, "path": route.path });
    let keys: BTreeSet<_> = OPTIONS.iter().map(|it| it.route_key()).filter(|_| below(6) == 0).collect();
    for option in OPTIONS.iter().filter(|it| keys.contains(it.route_key())) {
        let values = [&[option.example], more_values(option.name)].concat();
        let first = below(values.len());
        let chosen = &values[first..=first + below(values.len() - first)];
        let (count, value) = match option.kind {
            _ if below(4) == 0 || option.route_key() == "tls" && mapping.get("tls").is_some() => continue,
            OptionKind::Switch | OptionKind::Single => (1, json!(chosen[0])),
            OptionKind::List => (chosen.len(), json!(chosen)),
            OptionKind::Map(separator) => {
                (chosen.len(), chosen.iter().map(|pair| pair.split_once(separator).unwrap()).collect())
            }
        };
        chosen[..count].iter().for_each(|value| (option.set)(&mut route, value).unwrap());
        *option.key.split('.').fold(&mut mapping, |parent, key| &mut parent[key]) = value;
    }
    match route.rules.redirect {
        Some(_) => route.port = 0,
        None => mapping["port"] = json!(80),
    }
    (route, mapping)
}

#[test]
fn every_valid_route_has_an_equal_string_and_mapping() {
    let (mut options, mut fields) = (BTreeSet::new(), BTreeSet::new());
    let defaults = serde_json::to_value(RouteRules::default()).unwrap();
    for (route, mapping) in (0..2_000).map(generate).filter(|(route, _)| route.validate().is_ok()) {
        let text = route.to_string();
        assert_eq!(route_syntax::parse(&text, None).as_ref(), Ok(&route), "{text}");
        let service = |entry: Value| json!({ "image": "web", "x-swarm": { "routes": [entry] } });
        let file = json!({
            "services": { "mapping": service(mapping), "string": service(json!(text)) },
            "secrets": { "certificate": { "external": true }, "users": { "external": true } },
        });
        let stack = translate(&load(&file.to_string().replace('$', "$$")).unwrap()).expect(&text);
        stack
            .services
            .values()
            .for_each(|it| assert_eq!(it.spec.routes, std::slice::from_ref(&route), "{file}"));
        options.extend(route.options().map(|(option, _)| option.name));
        let rules = serde_json::to_value(&route.rules).unwrap();
        let changed = rules.as_object().unwrap().iter().filter(|(field, value)| defaults[*field] != **value);
        fields.extend(changed.map(|(field, _)| field.clone()));
    }
    assert_eq!(options, OPTIONS.iter().map(|option| option.name).collect());
    // Rules from format 15 on are not serialized at their default.
    assert_eq!(
        fields,
        defaults.as_object().unwrap().keys().cloned().chain(["retry".to_owned()]).collect(),
        "a rule has no option"
    );
}

#[test]
fn an_empty_value_never_removes_a_rule() {
    let keys = OPTIONS.iter().filter(|it| !matches!(it.kind, OptionKind::Map(_)));
    for key in keys.flat_map(|option| [option.route_key(), option.key]) {
        for empty in ["", "''", "[]", "{}", "['']", "[null]", "'${UNSET}'"] {
            let keys = match key.split_once('.') {
                Some((key, nested)) => format!("{key}: {{{nested}: {empty} }}"),
                None => format!("{key}: {empty}"),
            };
            let error = with_key(&keys).expect_err(&keys);
            assert_eq!(error.position.unwrap().line, 9, "{keys}");
        }
    }
}

#[test]
fn an_invalid_rule_is_reported_at_its_line() {
    let many = format!("share_with: [{}]", (0..101).map(|it| format!("s{it},")).collect::<String>());
    let large = format!("response_headers: {{A: {}}}", "a".repeat(17_000));
    for (keys, line, expected) in [
        ("allow:\n            - ::1\n            - 10.0.0.0/33", 11, r#"invalid allow "10.0.0.0/33""#),
        ("allow: '10.0.0.1,'", 9, "invalid allow"),
        ("basic_auth: users", 9, "not defined under the top-level `secrets`"),
        ("basic_auth: {users: a}", 9, "valid keys: secret"),
        ("forward_auth: https://auth/", 9, "without TLS"),
        ("forward_auth: http://10.0.0.1:80", 9, "IP addresses"),
        ("forward_auth: http://[::1]", 9, "IP addresses"),
        ("forward_auth: http://a:0", 9, "from 1 to 65535"),
        ("forward_auth: http://user@auth", 9, "invalid service name"),
        ("forward_auth: http://auth/a b", 9, "invalid path"),
        ("forward_auth: {copy_headers: A}", 9, "needs a URL"),
        ("forward_auth: {url: 'http://a', copy_headers: host}", 9, "cannot be copied"),
        ("forward_auth: {url: 'http://a', copy_headers: TE}", 9, "cannot be changed"),
        ("rate_limit: 100", 9, "REQUESTS/PERIOD"),
        ("rate_limit: 0/s", 9, "REQUESTS/PERIOD"),
        ("rate_limit: 1/2d", 9, "between 1ms and 24h"),
        ("rate_limit:\n            rate: 1/s\n            burst: 0", 11, "at least 1"),
        ("request_headers: [A]", 9, "must be a mapping"),
        ("request_headers: {'A B': c}", 9, "invalid header name"),
        ("request_headers: {'A:B': c}", 9, "invalid key"),
        ("request_headers: {A: b, a: c}", 9, "listed twice"),
        (r#"request_headers: {A: "b\r\nC: d"}"#, 9, "control character"),
        ("request_headers: {Host: ''}", 9, "HOST[:PORT]"),
        ("request_headers: {Host: a/b}", 9, "HOST[:PORT]"),
        ("response_headers: {content-length: 1}", 9, "cannot be changed"),
        (large.as_str(), 9, "larger than 16 KiB"),
        ("hsts: 1.5s", 9, "whole seconds"),
        ("hsts: -1", 9, "invalid hsts"),
        ("cors: a.test", 9, "invalid origin"),
        ("cors: https://a.test/app", 9, "invalid origin"),
        ("cors: {origins: '*', credentials: true}", 9, "cannot be used with credentials"),
        ("cors: {methods: GET}", 9, "at least one origin"),
        ("redirect: //b.test", 9, "invalid redirect target"),
        ("redirect: javascript://b.test", 9, "invalid redirect target"),
        (r"redirect: /\b.test", 9, "invalid redirect target"),
        ("redirect: b.test\n          port: 80", 10, "cannot have a port"),
        ("redirect: b.test\n          sticky: true", 10, "cannot have sticky"),
        ("redirect: https://A.test:443", 9, "is a loop"),
        ("redirect: /app", 9, "is a loop"),
        ("redirect: /a/b?c\n          path: /a", 9, "is a loop"),
        ("redirect_paths: {/a: /b, /b: '/a?c'}", 9, "is a loop"),
        ("redirect_paths: {/a/: /a}\n          path: /a\n          trailing_slash: true", 9, "is a loop"),
        ("redirect_paths: {/ab: /c}\n          path: /a", 9, "not under the route's path"),
        ("redirect_paths: {/a: }", 9, "invalid redirect target"),
        ("redirect_status: 200", 9, "use 301"),
        ("redirect_status: 301", 9, "needs a redirect"),
        ("add_prefix: admin", 9, "invalid prefix"),
        ("sticky: yes", 9, "invalid sticky"),
        ("share_with: a/b", 9, "invalid stack name"),
        (many.as_str(), 9, "the limit is 100"),
        ("path: /a*", 9, "invalid path"),
    ] {
        let error = with_key(keys).expect_err(keys);
        let text = format!("{error}: {}", error.advice.as_deref().unwrap());
        assert!(
            text.starts_with(&format!("compose.yaml:{line}:")) && text.contains(expected),
            "{keys}: {text}"
        );
    }
}

#[test]
fn redirects_that_reach_a_page_are_valid() {
    for keys in [
        "redirect: other.test",
        "redirect: a.test:8443",
        "redirect: /new\n          path: /old",
        "redirect: /app/\n        - a.test/app",
        "redirect_paths: {/: /admin/, /a: /b, /b: /c}",
    ] {
        with_key(keys).expect(keys);
    }
}

#[test]
fn a_selected_service_brings_its_auth_service_and_its_passwords() {
    let mut project = load(
        "
services:
  web:
    image: web
    x-swarm:
      routes:
        - {host: a.test, port: 80, basic_auth: users, forward_auth: 'http://sso:9091/verify'}
        - b.test:80,forward-auth=http://other_auth
  auth: {image: auth, container_name: sso}
  unrelated: {image: web}
secrets:
  users: {file: users.txt}
",
    )
    .unwrap();
    project.select(&["web".to_owned()]).unwrap();
    let expected = [
        "a.test:80,basic-auth=app_users,forward-auth=http://app_auth:9091/verify",
        "b.test:80,forward-auth=http://other_auth:80/",
    ];
    for services in [&["auth", "web"][..], &["web"]] {
        let stack = translate(&project).unwrap();
        assert_eq!(Vec::from_iter(stack.services.keys()), services);
        assert_eq!(Vec::from_iter(stack.services["web"].spec.routes.iter().map(Route::to_string)), expected);
        assert_eq!(Vec::from_iter(stack.files.keys().map(|(_, name)| name)), ["app_users"]);
        project.skip_dependencies(&["web".to_owned()]);
    }
}

#[test]
fn a_later_entry_that_opens_a_route_gets_a_note() {
    let notes = |later: &str| with_key(&format!("allow: ::1\n        - {later}")).unwrap().notes;
    let expected = "a.test is open to all clients, because the entry at compose.yaml:10:11 replaces";
    assert!(notes("a.test:81").iter().any(|note| note.text.starts_with(expected)));
    assert_eq!(notes("a.test:81,allow=::2"), []);
}

#[test]
fn a_rule_outside_a_route_is_reported() {
    let stack = |key: &str| translate(&load(&format!("services:\n  web:\n    image: web\n    {key}"))?);
    let advice = "write `basic_auth` in each entry of x-swarm.routes that it is for";
    for key in ["basic_auth: users", "x-swarm: {basic-auth: users}"] {
        assert_eq!(stack(key).unwrap_err().advice.unwrap(), advice);
    }
    assert!(stack("x-swarm.basic_auth: users").unwrap().notes[0].text.ends_with(advice));
}
