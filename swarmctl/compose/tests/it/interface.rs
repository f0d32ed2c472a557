//! Compares the keys of `x-swarm` with the snapshot in `tests/interface`, whose services must all still translate.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use swarm_compose::cluster::{LocalPathKind, Stack};
use swarm_compose::{Error, open};
use swarm_model::DockerApiAccess;

use crate::cases::{MemoryFiles, request};

/// Services that together use every key, enumerated value and short form of `x-swarm`.
fn examples() -> Vec<Value> {
    let plain = |key: &str, value: Value| json!({ "x-swarm": { key: value } });
    let job = |it: Value| json!({ "deploy": { "mode": "replicated-job" }, "x-swarm": { "schedule": it } });
    let port = |it: Value| json!({ "ports": ["8080:80"], "x-swarm": { "ports": { "80/tcp": it } } });
    let route = |it: Value| json!({ "expose": ["80"], "x-swarm": { "routes": [it] } });
    let routed = |key: &str, value: Value| json!({ "deploy": { "replicas": 2 }, "x-swarm": { "routes": ["a.test:80"], key: value } });
    let mut examples = vec![
        job(json!("0 3 * * *")),
        job(json!({ "cron": "0 3 * * *", "time_zone": "UTC" })),
        route(json!("a.test")),
        route(json!("a.test/api:81,tls=off,strip-path,protocol=h2c,timeout=30s,max-body=10M")),
        route(json!("a.test:81,tls-secret=certificate")),
        route(json!({ "host": "a.test", "path": "/api", "port": 81, "strip_path": true })),
        route(json!({ "host": "a.test", "timeout": "30s", "max_body": "10M" })),
        routed("autoscale", json!({ "min": 2, "max": 10, "cpu": 0.5 })),
        routed("autoscale", json!({ "max": 10, "concurrency": 50, "scale_down_after": "5m" })),
        routed("readiness", json!({ "timeout": "1m", "ports": false })),
        routed("canary", json!({ "steps": [5, 25], "interval": "1m" })),
        routed("readiness", json!({ "requests": false })),
        routed("replace_outliers", json!("3m")),
        routed("replace_outliers", json!(true)),
        route(json!({ "host": "a.test", "retry": true })),
        routed("sleep", json!("15m")),
        routed("sleep", json!({ "after": "15m", "whole_stack": true })),
    ];
    let rules = [
        json!({ "allow": ["10.0.0.0/8"], "basic_auth": "certificate", "forward_auth": "http://auth", "hsts": true }),
        json!({ "allow": "::1", "basic_auth": { "secret": "certificate" }, "rate_limit": "1/s", "cors": "*" }),
        json!({ "forward_auth": { "url": "http://auth:81/a", "copy_headers": ["A"] }, "cors": ["http://b.test"] }),
        json!({ "rate_limit": { "rate": "5/10s", "burst": 2 }, "compress": true, "share_with": ["blog"] }),
        json!({ "request_headers": { "A": "b" }, "response_headers": { "A": "" }, "add_prefix": "/a" }),
        json!({ "hsts": { "max_age": 0, "include_subdomains": true, "preload": true }, "trailing_slash": true }),
        json!({ "cors": {
            "origins": ["http://b.test"], "methods": ["PUT"], "headers": ["A"], "expose_headers": ["B"],
            "credentials": true, "max_age": "1h",
        } }),
        json!({ "redirect": "b.test", "redirect_paths": { "/a": "https://c.test/b" }, "redirect_status": 301 }),
        json!({ "sticky": true }),
        json!({ "sticky": "cookie" }),
        json!({ "sticky": "ip" }),
    ];
    examples.extend(rules.map(|mut it| {
        it["host"] = json!("a.test");
        route(it)
    }));
    let tls = [json!("auto"), json!("off"), json!(true), json!(false), json!({ "secret": "certificate" })];
    examples.extend(tls.map(|it| route(json!({ "host": "a.test", "tls": it }))));
    examples
        .extend(["http", "h2c", "https", "h2"].map(|it| route(json!({ "host": "a.test", "protocol": it }))));
    examples.extend(["skip", "queue"].map(|it| job(json!({ "cron": "0 3 * * *", "overlap": it }))));
    examples.extend(["cluster", "prefer-local", "local-only"].map(|it| port(json!({ "traffic": it }))));
    examples.extend(["v2", "none"].map(|it| port(json!({ "proxy_protocol": it }))));
    examples.extend(["auto", "manual"].map(|it| routed("canary", json!({ "promote": it }))));
    examples.extend(["none", "client-ip"].map(|it| plain("session_affinity", json!(it))));
    examples.extend(["replace", "wait", "fence", "warm"].map(|it| plain("on_node_loss", json!(it))));
    examples.extend(DockerApiAccess::ALL.map(|it| plain("docker_api", json!(it.name()))));
    examples.extend(["cluster", "node"].map(|it| plain("docker_api_scope", json!(it))));
    for key in ["keep_unhealthy", "restart_in_place"] {
        examples.extend([true, false].map(|it| plain(key, json!(it))));
    }
    examples
}

fn translate(mut service: Value) -> Result<(), Error> {
    service["image"] = json!("web");
    let secrets = json!({ "certificate": { "external": true } });
    let text = json!({ "services": { "web": service }, "secrets": secrets }).to_string();
    let project = open(&request(), &MemoryFiles([("/app/compose.yaml".to_owned(), text)].into()))?;
    Stack::new(&project, &|_: &str, _: bool| LocalPathKind::Missing).map(drop)
}

/// Returns the JSON pointers of `pointer` and of all values below it.
fn pointers(service: &Value, pointer: String) -> Vec<String> {
    let names: Vec<String> = match service.pointer(&pointer).unwrap() {
        Value::Object(keys) => keys.keys().map(|key| key.replace('/', "~1")).collect(),
        Value::Array(items) => (0..items.len()).map(|index| index.to_string()).collect(),
        _ => Vec::new(),
    };
    let mut all: Vec<_> =
        names.iter().flat_map(|name| pointers(service, format!("{pointer}/{name}"))).collect();
    all.push(pointer);
    all
}

#[test]
fn x_swarm_is_compatible_with_releases() -> Result<(), swarm_interface::Error> {
    let verify = |fact: &str| translate(serde_json::from_str(fact).unwrap()).map_err(|it| it.to_string());
    let facts = || examples().iter().map(Value::to_string).collect();
    swarm_interface::check_with("compose-x-swarm", facts, verify)
}

/// Every mapping must reject an unknown key. Otherwise an example would still translate after its key was removed.
#[test]
fn every_x_swarm_key_has_an_example() {
    let (mut used, mut valid) = (BTreeSet::new(), BTreeSet::new());
    for example in examples() {
        translate(example.clone()).unwrap_or_else(|error| panic!("{example}: {error}"));
        for pointer in pointers(&example, "/x-swarm".to_owned()) {
            let mut changed = example.clone();
            // The keys of these mappings are the names of headers.
            let has_fixed_keys = !pointer.ends_with("_headers");
            if let Some(Value::Object(keys)) = changed.pointer_mut(&pointer).filter(|_| has_fixed_keys) {
                keys.insert("unknown".to_owned(), json!(1));
                let advice = translate(changed).expect_err(&pointer).advice.unwrap_or_default();
                let keys = advice.strip_prefix("valid keys: ").into_iter().flat_map(|keys| keys.split(", "));
                valid.extend(keys.map(|key| format!("{pointer}/{key}")));
            }
            used.insert(pointer);
        }
    }
    assert!(valid.contains("/x-swarm/routes/0/host"), "the errors no longer list the valid keys: {valid:?}");
    let missing: Vec<_> = valid.difference(&used).collect();
    assert!(missing.is_empty(), "add {missing:?} to the examples");
}
