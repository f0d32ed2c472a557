//! Tests that `status` reports the faults that node health checks find, and exits with 0 once they are fixed.

use std::process::Command;
use std::time::Duration;

use swarm_test_support::require_program;
use swarm_tests::e2e::{Cluster, FuseServer, Options, SmallDisk, container_directories, eventually};

/// Waits until `command` exits with `code` and prints all `texts`, ignoring line breaks.
fn wait_for(cluster: &Cluster, command: &str, code: i32, texts: &[&str]) -> String {
    eventually(&format!("{command:?} prints {texts:?}"), || {
        let output = cluster.ctl(command);
        let words = output.unwrapped();
        let matches = output.code == code && texts.iter().all(|text| words.contains(text));
        if matches { Ok(words) } else { Err(format!("{output:?}")) }
    })
}

fn wait_until_healthy(cluster: &Cluster) {
    wait_for(cluster, "status", 0, &["All is well"]);
}

fn drop_inbound(cluster: &Cluster, node: u16, packets: &str) {
    let chain = "add table ip cut; add chain ip cut in { type filter hook prerouting priority -400; }";
    cluster.nft(node, &format!("{chain}; add rule ip cut in {packets} drop"));
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_tunnel_that_drops_only_large_or_encrypted_packets_is_reported() {
    if !require_program("nft") {
        return;
    }
    let cluster = Cluster::start(2).with_busybox();
    cluster.ctl_ok("network create --opt encrypted secure");
    cluster.ctl_ok("service create -d --init --name app --mode global --network secure busybox:1 sleep 1000");
    cluster.wait_running("app", 2);
    for (packets, cause) in [
        ("udp dport 14790-14791", "drops encrypted traffic; allow UDP ports 14790 and 14791"),
        ("ip protocol udp ip length > 1400", "drops packets of 1450 bytes; lower the MTU"),
    ] {
        drop_inbound(&cluster, 2, packets);
        wait_for(&cluster, "status", 1, &["tunnel is broken", cause]);
        wait_for(&cluster, "network doctor", 1, &[cause]);
        cluster.nft(2, "delete table ip cut");
        wait_until_healthy(&cluster);
    }
    cluster.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn nodes_with_different_mtus_are_healthy() {
    if !require_program("ip") {
        return;
    }
    let cluster = Cluster::with(Options { nodes: 2, unformed: true, ..Options::default() });
    cluster.run_on(2, "ip link set eth0 mtu 1400");
    cluster.init();
    cluster.join(2, &cluster.join_token("worker"));
    cluster.wait_node(2, "Ready");
    // Wait long enough for three failed probes.
    for _ in 0..20 {
        std::thread::sleep(Duration::from_secs(1));
        let status = cluster.ctl("status");
        assert!(!status.stdout.contains("drops packets"), "{status:?}");
    }
    wait_for(&cluster, "node inspect --pretty node-1", 0, &["tunnel ok"]);
    cluster.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn followers_that_cannot_reach_each_other_are_reported() {
    if !require_program("nft") {
        return;
    }
    let cluster = Cluster::with_managers(3, 3);
    drop_inbound(&cluster, 3, &format!("ip saddr {} tcp dport 2378", cluster.address(2)));
    eventually("status reports the lost redundancy", || {
        let output = cluster.ctl("status --format json");
        // If the load has made node 2 the leader, node 3 is cut off from the leader instead.
        let causes = ["cannot connect to the manager node-3", "is not responding to the leader"];
        let is_reported = output.code == 1 && causes.iter().any(|cause| output.stdout.contains(cause));
        if is_reported { Ok(()) } else { Err(format!("{output:?}")) }
    });
    cluster.nft(3, "delete table ip cut");
    wait_until_healthy(&cluster);
    cluster.finish();
}

#[test]
fn a_blocked_tunnel_is_reported() {
    if !require_program("nft") {
        return;
    }
    let cluster = Cluster::start(3);
    wait_for(&cluster, "node inspect --pretty node-2", 0, &["runtime ok", "tunnel ok"]);
    drop_inbound(&cluster, 3, &format!("ip saddr {} ip protocol udp", cluster.address(2)));
    let status = wait_for(&cluster, "status", 1, &["tunnel is broken", "node-2", "node-3", "allow UDP port"]);
    assert!(!status.contains("node-1"), "{status}");
    wait_for(&cluster, "cluster doctor", 1, &["node-2: no reply from node-3 through the tunnel"]);
    wait_for(&cluster, "node inspect --pretty node-3", 0, &["tunnel failing no reply from node-2"]);
    cluster.nft(3, "delete table ip cut");
    wait_until_healthy(&cluster);
    cluster.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_published_port_without_a_listener_is_reported() {
    let cluster = Cluster::start(1).with_busybox();
    for (name, port, listen) in
        [("right", "8081:80", "80"), ("wrong", "8082:81", "80"), ("local", "8083:80", "127.0.0.1:80")]
    {
        let create = ["service", "create", "-d", "--init", "--name", name, "-p", port, "busybox:1"];
        cluster.ctl_ok(&[&create[..], &["busybox", "httpd", "-f", "-p", listen]].concat());
    }
    let wrong =
        "wrong.1: nothing listens on container port 81 (published as 8082); the container listens on 80";
    let local = "local.1: the application listens on container port 80 (published as 8083) only on localhost";
    wait_for(&cluster, "status", 1, &[wrong, local, "One other service is running normally"]);
    wait_for(&cluster, "network doctor", 1, &[wrong, local]);
    cluster.ctl_ok("service rm local");
    cluster.ctl_ok("service update --publish-rm 8082:81 --publish-add 8082:80 wrong");
    wait_until_healthy(&cluster);
    cluster.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_mount_that_hangs_is_one_problem_for_all_its_services() {
    let cluster = Cluster::start(1).with_busybox();
    let source = cluster.directory().join("files");
    let server = FuseServer::mount(&source).unwrap();
    let mount = format!("type=bind,source={},target=/data", source.display());
    for name in ["reader", "writer"] {
        cluster.ctl_ok(&format!(
            "service create -d --init --name {name} --mount '{mount}' busybox:1 sleep 1000"
        ));
        cluster.wait_running(name, 1);
    }
    wait_until_healthy(&cluster);
    server.set_hanging(true);
    let cause = "the fuse mount files is not responding (2 tasks are affected)";
    wait_for(&cluster, "status", 1, &["mount is broken", "reader", "writer", cause]);
    server.set_hanging(false);
    wait_until_healthy(&cluster);
    cluster.ctl_ok("service rm reader writer");
    drop(server);
    cluster.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_node_that_cannot_start_containers_gets_no_tasks() {
    let cluster = Cluster::start(2).with_busybox();
    // A bad spec does not count against the node.
    cluster.ctl_ok("service create -d --name bad --mode global --sysctl net.core.missing=1 busybox:1");
    wait_for(&cluster, "status", 1, &["net.core.missing"]);
    cluster.ctl_ok("service rm bad");
    wait_until_healthy(&cluster);

    let (containers, moved) = (cluster.data(2).join("agent/containers"), cluster.data(2).join("moved"));
    eventually("node-2 has removed the failed container", || {
        let left = container_directories(&cluster.data(2));
        if left.is_empty() { Ok(()) } else { Err(format!("{left:?}")) }
    });
    std::fs::rename(&containers, &moved).unwrap();
    let sleeper = ["--init", "--replicas", "4", "busybox:1", "sleep", "1000"];
    cluster.ctl_ok(&[&["service", "create", "-d", "--name", "first"][..], &sleeper].concat());
    wait_for(&cluster, "status", 1, &["node-2", "gets no new tasks", "a test container cannot start"]);
    cluster.ctl_ok(&[&["service", "create", "-d", "--name", "second"][..], &sleeper].concat());
    cluster.wait_running("first", 4);
    cluster.wait_running("second", 4);
    let tasks = cluster.tasks("second");
    assert!(tasks.iter().all(|task| task.node == "node-1"), "{tasks:?}");

    std::fs::rename(&moved, &containers).unwrap();
    wait_until_healthy(&cluster);
    let pinned = ["service", "create", "-d", "--name", "third", "--constraint", "node.hostname==node-2"];
    cluster.ctl_ok(&[&pinned[..], &sleeper].concat());
    cluster.wait_running("third", 4);
    cluster.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_full_disk_of_a_manager_is_reported() {
    let mut cluster = Cluster::start(1);
    let (manager, before) = (cluster.data(1).join("manager"), cluster.data(1).join("before"));
    cluster.kill(1);
    std::fs::rename(&manager, &before).unwrap();
    std::fs::create_dir(&manager).unwrap();
    let disk = SmallDisk::mount(&manager).unwrap();
    assert!(Command::new("cp").arg("-aT").arg(&before).arg(&manager).status().unwrap().success());
    cluster.restart(1);
    wait_until_healthy(&cluster);
    disk.fill().unwrap();
    wait_for(&cluster, "status", 1, &["disk is nearly full", "manager is nearly full: 0 MiB"]);
    disk.free().unwrap();
    wait_until_healthy(&cluster);
    cluster.kill(1);
    drop(disk);
}

#[test]
fn firewalls_and_address_conflicts_are_found_before_a_host_becomes_a_node() {
    if !require_program("nft") {
        return;
    }
    let cluster = Cluster::with(Options { nodes: 2, unformed: true, ..Options::default() });
    cluster.nft(1, "table ip host { chain closed { type filter hook forward priority 0; reject; }; }");
    wait_for(&cluster, "cluster doctor", 1, &["nft insert rule ip host closed"]);
    cluster.nft(1, "delete table ip host");

    // The test's own network is inside the second candidate for the gateway pool, 10.64.0.0/10.
    cluster.run_on(1, "ip route add 10.200.0.0/24 dev eth0");
    let manager = cluster.address(1).to_string();
    cluster.ctl_ok(&["cluster", "init", "--advertise-addr", &manager]);
    assert_eq!(cluster.ctl_ok("cluster info --format {{.GatewayPool}}").trim(), "100.64.0.0/10");

    cluster.run_on(2, "ip route add 100.64.4.0/24 dev eth0");
    let token = cluster.ctl_ok("cluster join-token -q worker");
    cluster.ctl_at(2, &["cluster", "join", "--token", token.trim(), &manager]).assert_error("100.64.4.0/24");
    cluster.run_on(2, "ip route del 100.64.4.0/24 dev eth0");
    cluster.join(2, token.trim());
    cluster.wait_node(2, "Ready");
    assert_eq!(cluster.node_states().len(), 2);
    cluster.finish();
}
