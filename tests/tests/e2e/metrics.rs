//! Metrics and service discovery with a real Prometheus, and the files in `deploy/monitoring`.

use std::fs::File;
use std::process::Command;

use serde_json::Value;
use swarm_proto::v1;
use swarm_test_support::{require_program, run_bounded};
use swarm_tests::e2e::{Cluster, KillOnDrop, Options, ensure, eventually, get_path, kill, status};

const EXAMPLE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/monitoring");
const METRICS_PORT: u16 = 9323;
/// A script that serves one series, and keeps a connection to itself open.
const EXPORTER: &str = "mkdir -p /www; echo 'demo_value 7' > /www/stats.txt; busybox httpd -p 8000 -h /www; \
     while true; do sleep 50 | busybox nc 127.0.0.1 8000; done";

struct Prometheus<'a> {
    cluster: &'a Cluster,
    _child: KillOnDrop,
}

impl<'a> Prometheus<'a> {
    /// Starts Prometheus with the example's configuration, using a follower for discovery.
    fn start(cluster: &'a Cluster) -> Self {
        let config = std::fs::read_to_string(format!("{EXAMPLE}/prometheus.yml"))
            .expect("the example exists")
            .replace("//manager:", &format!("//{}:", cluster.address(2)))
            .replace("?network=monitoring", "")
            .replace("alerts.yml", &format!("{EXAMPLE}/alerts.yml"))
            .replace("15s", "2s");
        std::fs::write(cluster.directory().join("prometheus.yml"), config).expect("a writable directory");
        let mut command = Command::new("prometheus");
        command
            .args(["--config.file=prometheus.yml", "--storage.tsdb.path=tsdb", "--web.listen-address=:9090"])
            .current_dir(cluster.directory())
            .stderr(File::create(cluster.directory().join("prometheus.log")).expect("a log file"));
        let child = cluster.network().spawn(1, &mut command).expect("Prometheus starts");
        Self { cluster, _child: KillOnDrop(child) }
    }

    /// Waits until the PromQL expression has a result.
    fn wait_for(&self, expression: &str) {
        let address = self.cluster.endpoint(1, 9090);
        let query: String =
            format!("count({expression})").bytes().map(|byte| format!("%{byte:02X}")).collect();
        eventually(expression, || {
            let body = get_path(address, &format!("/api/v1/query?query={query}"))?;
            let response: Value = serde_json::from_str(&body).map_err(|error| format!("{error}: {body}"))?;
            let has_result = response["data"]["result"][0].is_object();
            if has_result { Ok(()) } else { Err(get_path(address, "/api/v1/targets")?) }
        });
    }
}

#[test]
fn the_example_configuration_and_alert_rules_pass_promtool() {
    if !require_program("promtool") {
        return;
    }
    for arguments in [["check", "config", "prometheus.yml"], ["test", "rules", "alerts.test.yml"]] {
        let output = run_bounded(Command::new("promtool").args(arguments).current_dir(EXAMPLE)).unwrap();
        assert!(output.status.success(), "{output:?}");
    }
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn prometheus_discovers_and_scrapes_managers_and_tasks() {
    if !require_program("prometheus") {
        return;
    }
    let daemon_flags = vec![format!("--metrics-listen=0.0.0.0:{METRICS_PORT}")];
    let mut cluster =
        Cluster::with(Options { nodes: 3, managers: 2, daemon_flags, ..Options::default() }).with_busybox();
    cluster.ctl_ok("network create --subnet 10.77.0.0/24 monitoring");
    let create = "service create --name web --replicas 2 --network monitoring --restart-delay 100ms \
         --publish published=8001,target=8000,mode=host --stop-grace-period 1s \
         --label swarm.metrics.port=8000 --label swarm.metrics.path=/stats.txt busybox:1 sh -c";
    cluster.ctl_ok(&create.split(' ').chain([EXPORTER]).collect::<Vec<_>>());
    kill(cluster.pid(&cluster.wait_running("web", 2)[0].id));

    let prometheus = Prometheus::start(&cluster);
    for expression in [
        "sum(swarm_raft_has_leader) == 2",
        "sum(swarm_raft_is_leader) == 1",
        "sum(swarm_node_ready) == 3",
        "count(swarm_node_check_failing{check='runtime'} == 0) == 3",
        // The warning about having two managers.
        "swarm_problems{severity='warning'} >= 1",
        "swarm_service_restarts_total{service='web'} == 1",
        "swarm_service_running_replicas == 2 and swarm_service_desired_replicas == 2",
        "sum(demo_value{service='web'}) == 14",
        "swarm_service_measured_tasks == 2 and swarm_service_cpu_usage_cores > 0",
        "sum(swarm_service_memory_usage_bytes > 0) == sum(swarm_node_memory_usage_bytes)",
        "swarm_service_tcp_connections >= 2",
    ] {
        prometheus.wait_for(expression);
    }
    drop(prometheus);
    check_rules_use_served_metrics(&cluster);
    check_discovery(&cluster);
    wait_for_history(&cluster);

    cluster.kill(2);
    eventually("a manager without a quorum reports only its Raft state", || {
        let body = get_path(cluster.endpoint(1, METRICS_PORT), "/metrics")?;
        ensure(body.contains("\nswarm_raft_has_leader 0") && !body.contains("swarm_service"), body)
    });
    assert_eq!(status(cluster.endpoint(1, METRICS_PORT), "/discovery/managers"), Ok(200));
}

fn check_rules_use_served_metrics(cluster: &Cluster) {
    let rules = std::fs::read_to_string(format!("{EXAMPLE}/alerts.yml")).expect("the example exists");
    eventually("the managers serve every metric in the alert rules", || {
        let scrape = |node| get_path(cluster.endpoint(node, METRICS_PORT), "/metrics");
        let served = [scrape(1)?, scrape(2)?].concat();
        let mut words = rules.split(|c: char| !c.is_ascii_lowercase() && c != '_');
        let missing = words.find(|word| word.starts_with("swarm_") && !served.contains(word));
        missing.map_or(Ok(()), |name| Err(format!("{name} is missing")))
    });
}

fn check_discovery(cluster: &Cluster) {
    let manager = cluster.endpoint(1, METRICS_PORT);
    let get = |path| eventually(path, || get_path(manager, path));
    assert_eq!(get("/discovery/nodes?port=9200").matches(":9200").count(), 3);
    assert_eq!(get("/discovery/tasks?network=monitoring").matches("\"10.77.0.").count(), 2);
    for (path, code) in [
        ("/", 404),
        ("/discovery/nodes?port=70000", 400),
        ("/discovery/tasks?port=1", 400),
        ("/discovery/tasks?network=missing", 404),
    ] {
        assert_eq!(status(manager, path), Ok(code), "{path}");
    }
    assert_eq!(status(cluster.endpoint(3, METRICS_PORT), "/metrics"), Ok(503), "a worker");

    cluster.ctl_ok("service update -d --label-add swarm.metrics.port=http web");
    assert_eq!(get("/discovery/tasks"), "[]");
    let problems = cluster.ctl("status --format json").stdout;
    assert!(problems.contains("label swarm.metrics.port must be a port"), "{problems}");
}

fn wait_for_history(cluster: &Cluster) {
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let mut client = v1::overview_client::OverviewClient::new(runtime.block_on(cluster.channel(2)));
    eventually("the service has a usage history", || {
        let request = v1::ExplainRequest { object: "web".to_owned(), kind: v1::ObjectKind::Service as i32 };
        let response = runtime.block_on(client.explain(request)).map_err(|error| error.to_string())?;
        let points = response.into_inner().usage.unwrap_or_default().points;
        if points.iter().any(|point| point.memory_bytes > 0.0) { Ok(()) } else { Err(format!("{points:?}")) }
    });
}
