//! Tests that services on a shared network reach each other by name from any host, even while their tasks change.

use std::net::Ipv6Addr;

use serde_json::json;
use swarm_tests::e2e::{Cluster, DemoLoad, Output, demo_image, eventually, get_from};

/// Sends requests to `service` by name, from the task of `client` in `slot`.
fn request_from_client(cluster: &Cluster, slot: u32, service: &str) -> Output {
    let (task, address) = (format!("client.{slot}"), format!("{service}:80"));
    // Use enough connections to reach all three tasks.
    cluster.ctl(&format!("exec {task} /swarm-demo load {address} 1 8"))
}

#[test]
fn services_find_each_other_by_name_and_an_update_loses_no_request() {
    let cluster = Cluster::start(3).with_demo();
    // Without a health check, a route or a published port, a task gets requests even before its program listens.
    let mut checked = demo_image("checked:1", "1");
    checked.healthcheck = json!({ "Test": ["CMD", "/swarm-demo", "check", "127.0.0.1:80"] });
    cluster.load(&checked);
    cluster.ctl_ok("network create -d overlay app");
    cluster.ctl_ok("network create --subnet 10.9.0.0/24 other");
    let spread = ["--replicas", "3", "--replicas-max-per-node", "2", "--update-monitor", "300ms"];
    let create = |name: &str, network: &str, image: &str| {
        let own = ["service", "create", "--name", name, "--network", network];
        cluster.ctl_ok(&[&own[..], &spread, &[image]].concat());
    };
    create("web", "name=app,alias=shop", "checked:1");
    create("client", "app", "demo:1");

    for slot in 1..=3 {
        eventually(&format!("client.{slot} finds all of web"), || {
            let web = request_from_client(&cluster, slot, if slot == 1 { "shop" } else { "web" });
            // Each output line is one responding task, with its number of responses.
            let responders = web.stdout.lines().filter(|line| line.contains("version=1")).count();
            let found = responders == 3 && web.stdout.contains("failed=0");
            if found { Ok(()) } else { Err(format!("{web:?}")) }
        });
    }
    let stranger = cluster.ctl("run --network other demo:1 load web:80 1");
    assert!(
        stranger.stderr.contains("must be a resolvable HOST:PORT"),
        "another network has no such name: {stranger:?}"
    );

    let load = DemoLoad::start_in(&cluster, "client.1", "web:80", 8);
    cluster.ctl_ok("service update --env-add VERSION=2 web");
    let answers = load.finish();
    assert!(answers.contains("version=1") && answers.contains("version=2"), "{answers}");

    let inspected = cluster.ctl_ok("network inspect app");
    assert!(inspected.contains("\"VIP\": \"10.128.4.2\""), "{inspected}");
    cluster.ctl_fails("network rm app", 1, "is used by");
    cluster.ctl_ok("service rm web client");
    cluster.ctl_ok("network rm app");
    cluster.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn services_and_published_ports_respond_over_ipv6() {
    let cluster = Cluster::start(2).with_demo();
    cluster.ctl_ok("network create --ipv6 --subnet fd00:9::/64 app");
    cluster.ctl_ok(
        "service create --name web --replicas 2 --network app -p 8080:80 --update-monitor 300ms demo:1",
    );
    let inspected = cluster.ctl_ok("network inspect app");
    assert!(inspected.contains("\"VIPv6\": \"fd00:9::a80:402\""), "{inspected}");
    cluster.wait_output(1, "exec web.1 /swarm-demo load [fd00:9::a80:402]:80 1 8", |web| {
        let responders = web.stdout.lines().filter(|line| line.contains("version=1")).count();
        responders == 2 && web.stdout.contains("failed=0")
    });
    for node in 1..=2 {
        let loopback = (Ipv6Addr::LOCALHOST, 8080);
        eventually("a node's own loopback", || get_from(&cluster, node, loopback));
    }
    cluster.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_task_can_have_a_fixed_address_or_no_network() {
    let cluster = Cluster::start(2).with_busybox();
    cluster.ctl_ok("network create --ipv6 --subnet 10.9.0.0/24 --subnet fd00:9::/64 app");
    let create = |name: &str, network: &str| {
        cluster.ctl(&format!("service create --name {name} --network {network} busybox:1"))
    };
    create("db", "name=app,ip=10.9.0.50,ip6=fd00:9::a09:32").assert_code(0);
    let has_it = |what: &str| {
        let shown = cluster.ctl_ok("exec db.1 ip address");
        assert!(shown.contains("10.9.0.50/24") && shown.contains("fd00:9::a09:32/"), "{what}: {shown}");
    };
    has_it("from the beginning");
    cluster.ctl_ok("service update --env-add A=1 --update-monitor 300ms db");
    has_it("after an update");
    cluster.ctl_fails("service scale db=2", 1, "ip=10.9.0.50 requires a single task");
    let wrong = create("x", "name=app,ip=10.9.0.51,ip6=fd00:9::51");
    wrong.assert_stderr("for 10.9.0.51 it must be fd00:9::a09:33");

    let alone = cluster.ctl_ok("run --network none busybox:1 ip -o link");
    assert!(alone.lines().count() == 1 && alone.contains("lo:") && alone.contains(",UP"), "{alone}");
    let command = "service create --network none -p 80 busybox:1";
    cluster.ctl_fails(command, 1, "ports cannot be published with --network");
    cluster.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_running_service_changes_its_networks_and_the_unused_one_is_pruned() {
    let cluster = Cluster::start(1).with_busybox();
    cluster.ctl_ok("network create --subnet 10.8.0.0/24 old");
    cluster.ctl_ok("network create --subnet 10.9.0.0/24 --opt com.docker.network.driver.mtu=1300 new");
    let quick = "--stop-signal KILL --update-monitor 300ms";
    for (name, network) in [("web", "old"), ("db", "new")] {
        cluster.ctl_ok(&format!("service create --name {name} --network {network} {quick} busybox:1"));
    }
    let reaches_db = || cluster.ctl("exec web.1 busybox nslookup -type=a db").stdout.contains("10.9.0.");
    assert!(!reaches_db());
    cluster.ctl_ok("service update --network-add new --network-rm old web");
    assert!(reaches_db());
    assert_eq!(cluster.ctl_ok("exec web.1 cat /sys/class/net/eth0/mtu"), "1300\n");
    cluster.ctl_ok("service update --network-add name=new,alias=pg,ip=10.9.0.50 db");
    cluster.ctl_ok("service update --network-add new db");
    assert!(
        cluster.ctl_ok("exec web.1 busybox nslookup -type=a tasks.pg").contains("10.9.0.50"),
        "alias and address stay"
    );
    cluster.ctl_ok("service scale db=0");
    cluster.ctl_ok("network create --subnet 10.7.0.0/29 small");
    cluster.ctl_ok(
        "service create -d --name waits --replicas 2 --constraint node.labels.no==where --network small busybox:1",
    );
    cluster.ctl_fails("service create --replicas 2 --network small busybox:1", 1, "has 2 free addresses");
    cluster.ctl_ok("network prune --force");
    let names = cluster.ctl_ok("network ls --format {{.Name}}");
    assert_eq!(names.lines().filter(|it| ["old", "new"].contains(it)).collect::<Vec<_>>(), ["new"]);
    cluster.finish();
}
