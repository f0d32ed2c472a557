//! Decisions that depend on a route's traffic: canary updates and autoscaling.

use swarm_tests::e2e::{Cluster, Options, RouteClient, RouteLoad, demo_image, eventually, get_path};

const METRICS_PORT: u16 = 9323;

#[test]
fn a_failing_canary_is_rolled_back_and_a_good_one_waits_for_promotion() {
    let cluster = start("--replicas 2 --canary steps=25:50,interval=1s,promote=manual");
    let load = RouteLoad::start((0..4).map(|_| client(&cluster)), "/");
    cluster.ctl_ok("service update -d --env-add VERSION=bad --env-add FAIL_PERCENT=20 web");
    wait_for_update(&cluster, "rollback_completed");
    let (_, failures) = load.stop();
    assert!(!failures.is_empty() && failures.iter().all(|it| it.contains("version=bad")), "{failures:?}");
    let events = cluster.ctl_ok("events --format json");
    assert!(events.contains("the canary has more 5xx responses"), "{events}");
    assert_eq!(served_versions(&cluster), ["1"]);

    let load = RouteLoad::start((0..4).map(|_| client(&cluster)), "/");
    cluster.ctl_ok("service update -d --env-add VERSION=2 web");
    wait_for_update(&cluster, "all steps have passed");
    assert_eq!(served_versions(&cluster), ["1", "2"]);
    let revision = cluster.ctl_ok("service inspect --format {{.Revision}} web");
    let revision = format!("revision=\"{}\"", revision.trim());
    let parts =
        ["swarm_route_requests_total{", "service=\"web\"", "shop.test", revision.as_str(), "code=\"2"];
    eventually("/metrics counts the canary's requests", || {
        let metrics = get_path(cluster.endpoint(1, METRICS_PORT), "/metrics")?;
        let is_counted = |line: &str| parts.iter().all(|part| line.contains(*part)) && !line.ends_with(" 0");
        if metrics.lines().any(is_counted) { Ok(()) } else { Err(metrics) }
    });

    cluster.ctl_ok("service promote web");
    wait_for_update(&cluster, "state=completed");
    assert_eq!(served_versions(&cluster), ["2"]);
    let (requests, failures) = load.stop();
    assert!(failures.is_empty(), "of {requests}: {failures:?}");
    cluster.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_canary_that_fails_right_after_a_deployment_returns_to_that_deployment() {
    let cluster = start("--replicas 1");
    let file = cluster.directory().join("compose.yaml");
    let up = |environment: &str| {
        let web = format!(
            "image: 'demo:1', environment: {{{environment}}}, stop_signal: KILL, deploy: {{replicas: 2}}, \
             x-swarm: {{routes: ['app.test:80,tls=off'], canary: {{steps: [50], interval: 1s}}}}"
        );
        std::fs::write(&file, format!("name: app\nservices:\n  web: {{{web}}}\n"))
            .expect("the file is written");
        cluster.ctl(&format!("up -f '{}'", file.display()))
    };
    let app = || RouteClient::http(cluster.address(1), "app.test");
    assert_eq!(up("VERSION: a").code, 0);
    let load = RouteLoad::start((0..4).map(|_| app()), "/");
    assert_eq!(up("VERSION: b").code, 0);
    up("VERSION: c, FAIL_PERCENT: 50").assert_code(4);
    load.stop();
    assert!(app().wait("/").contains("version=b"));
    cluster.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn concurrent_requests_scale_a_service_up_and_down() {
    let cluster = start("--autoscale min=1,max=3,concurrency=2,scale-down-after=2s");
    let scalings = || {
        let events = cluster.ctl_ok("events --format json");
        let has_reason = |line: &&str| {
            line.contains("autoscaled: ") && line.contains("requests in flight with a target of 2 per task")
        };
        events.lines().filter(has_reason).count()
    };
    cluster.wait_running("web", 1);

    let load = RouteLoad::start((0..8).map(|_| client(&cluster)), "/sleep/200");
    cluster.wait_running("web", 3);
    let (requests, failures) = load.stop();
    assert!(failures.is_empty(), "of {requests}: {failures:?}");
    let upward = scalings();
    assert!(upward > 0, "{}", cluster.ctl_ok("events"));

    cluster.wait_running("web", 1);
    assert!(scalings() > upward, "{}", cluster.ctl_ok("events"));
    cluster.finish();
}

/// Starts one node, and creates the service `web` with a route and `flags`.
fn start(flags: &str) -> Cluster {
    let daemon_flags = vec![format!("--metrics-listen=0.0.0.0:{METRICS_PORT}")];
    let cluster = Cluster::with(Options { nodes: 1, daemon_flags, ..Options::default() }).with_demo();
    cluster.ctl_ok(&format!(
        "service create --name web --stop-signal KILL --route shop.test:80,tls=off {flags} demo:1"
    ));
    client(&cluster).wait("/");
    cluster
}

/// Creates a client that sends no cookies, so the proxy chooses a version for each request.
fn client(cluster: &Cluster) -> RouteClient {
    RouteClient::http(cluster.address(1), "shop.test")
}

/// The versions in 100 responses, sorted and without duplicates.
fn served_versions(cluster: &Cluster) -> Vec<String> {
    let mut client = client(cluster);
    let version = |_| {
        let body = client.get("/").expect("a response").body;
        body.split(' ').find_map(|word| word.strip_prefix("version=")).unwrap_or(&body).to_owned()
    };
    let mut versions: Vec<String> = (0..100).map(version).collect();
    versions.sort();
    versions.dedup();
    versions
}

fn wait_for_update(cluster: &Cluster, expected: &str) {
    cluster.wait_stdout(
        "service inspect --format state={{.UpdateStatus.State}}:{{.UpdateStatus.Message}} web",
        |status| status.contains(expected),
    );
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn an_ejected_replica_is_reported_and_gets_no_connections_to_its_published_port_or_virtual_ip() {
    let cluster = Cluster::start(1);
    cluster.load(&demo_image("demo:1", "1"));
    cluster.ctl_ok("network create back");
    cluster.ctl_ok(
        "service create --name web --replicas 3 --network back -p 8080:80 --route web.test:80,tls=off \
         -e SLOT={{.Task.Slot}} -e BAD_SLOTS=1 -e FAIL_PERCENT=100 demo:1",
    );
    let mut client = RouteClient::http(cluster.address(1), "web.test");
    client.wait("/health");
    eventually("status names the replica", || {
        (0..20).try_for_each(|_| client.get("/").map(drop))?;
        let status = cluster.ctl_ok("status");
        if status.contains("web.1 on") { Ok(()) } else { Err(status) }
    });
    for address in ["web:80".to_owned(), cluster.endpoint(1, 8080).to_string()] {
        eventually("no connection reaches the replica", || {
            client.get("/")?;
            let counts = cluster.ctl_ok(&format!("exec web.2 /swarm-demo load {address} 1 1"));
            if counts.contains("failed=0") { Ok(()) } else { Err(counts) }
        });
    }
    cluster.finish();
}
