//! Tests that the cluster's ports do not conflict with a Docker Swarm on the same hosts.

use std::net::Ipv4Addr;
use std::process::Command;

use swarm_model::{FORMER_MANAGER_PORT, MANAGER_PORT};
use swarm_tests::e2e::{Cluster, Options, binary, demo_image, eventually, get, get_from};

const DOCKER_OVERLAY_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 2);

fn form_cluster(cluster: &Cluster, flags: &[&str]) {
    let local = cluster.address(1).to_string();
    cluster.ctl_ok(&[&["cluster", "init", "--advertise-addr", &local][..], flags].concat());
    cluster.join(2, &cluster.join_token("worker"));
    cluster.wait_node(2, "Ready");
    cluster.load(&demo_image("demo:1", "1"));
}

/// Docker Swarm's managers listen on TCP 2377. Its overlay networks use UDP 4789 and VXLAN IDs from 4096.
#[test]
fn docker_swarm_keeps_its_ports_on_the_same_hosts() {
    let cluster = Cluster::with(Options { nodes: 2, unformed: true, ..Options::default() });
    for (number, other) in [(1, 2), (2, 1)] {
        let (local, remote) = (cluster.address(number), cluster.address(other));
        let script = format!(
            "ip link add theirs type vxlan id 4096 dstport 4789 local {local} remote {remote} proxy l2miss l3miss; \
             ip addr add 10.77.0.{number}/24 dev theirs; ip link set theirs address 02:42:0a:4d:00:0{number} up; \
             ip neigh add 10.77.0.{other} lladdr 02:42:0a:4d:00:0{other} dev theirs nud permanent"
        );
        cluster.run_on(number, &script);
    }
    let mut manager = Command::new(binary("swarm-demo"));
    manager.args(["serve", &FORMER_MANAGER_PORT.to_string()]);
    let mut manager = cluster.network().spawn(2, &mut manager).expect("their manager starts");
    let theirs = || get_from(&cluster, 1, (DOCKER_OVERLAY_ADDRESS, FORMER_MANAGER_PORT));
    eventually("theirs works before", theirs);

    form_cluster(&cluster, &[]);
    cluster.ctl_ok("network create app");
    let create = ["service", "create", "--name", "web", "--network", "app", "-p", "8080:80"];
    cluster.ctl_ok(&[&create[..], &["--replicas=2", "--replicas-max-per-node=1", "demo:1"]].concat());
    assert!(get(cluster.endpoint(1, 8080)).contains("version=1"));
    let report = cluster.ctl_ok("cluster doctor");
    assert!(report.contains("all other nodes are reachable") && report.contains("networks"), "{report}");
    eventually("theirs works as before", theirs);
    manager.kill().expect("killed");
    manager.wait().expect("it ends");
    cluster.finish();
}

/// Uses the ports that were the defaults before state format 10.
#[test]
#[ignore = "long; run tools/test --all long"]
fn joining_nodes_adopt_the_ports_of_their_cluster() {
    let options =
        Options { nodes: 2, unformed: true, manager_port: Some(FORMER_MANAGER_PORT), ..Options::default() };
    let cluster = Cluster::with(options);
    cluster.ctl_fails("cluster init --data-path-port 80", 1, "between 1024 and 49151");
    form_cluster(&cluster, &["--data-path-port", "4789"]);
    assert!(cluster.ctl_ok("cluster info").contains("DataPathPort 4789"));
    cluster.ctl_fails("service create -p 4789:80/udp demo:1", 1, "the overlay network tunnels between nodes");
    let create = ["service", "create", "--name", "web", "--constraint", "node.hostname==node-2"];
    cluster.ctl_ok(&[&create[..], &["-p", &format!("{MANAGER_PORT}:80"), "demo:1"]].concat());
    assert!(get(cluster.endpoint(1, MANAGER_PORT)).contains("version=1"), "it is no port of this cluster");
    cluster.ctl_ok("node promote node-2");
    cluster.wait_voting(2);
    let managers = cluster.ctl_ok("cluster info");
    assert!(managers.contains(&cluster.endpoint(2, FORMER_MANAGER_PORT).to_string()), "{managers}");
    cluster.finish();
}
