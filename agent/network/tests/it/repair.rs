//! Tests that a node repairs its network after other software on the host changes it.

use swarm_network::Protocol;
use swarm_test_support::{require_program, wait_until};

use crate::world::{TestCluster, host_port, tcp_request, with_configured_nodes, with_nodes};

const PORT: u16 = 8080;

fn run_script(world: &TestCluster, node: u16, script: &str) {
    assert_eq!(world.shell(node, script), Some(0), "{script}");
}

/// Runs each damaging script on both nodes, waits for their repairs, and checks that the task on node 2 is reachable.
fn assert_repaired(world: &TestCluster, damages: &[&str]) {
    let task = world.start_task(2, 0, "web.1");
    world.node(2).set_host_ports("web.1", &[host_port(Protocol::Tcp, 9000)]).unwrap();
    world.publish(PORT, &[&task]);
    for damage in damages {
        let before = [1, 2].map(|node| world.node(node).repair_count());
        for node in 1..=2 {
            run_script(world, node, damage);
        }
        for (node, before) in [1, 2].into_iter().zip(before) {
            let is_intact = || world.node(node).describe_drift().is_ok_and(|drift| drift.is_empty());
            wait_until(damage, || world.node(node).repair_count() > before && is_intact());
        }
        for endpoint in [world.endpoint(1, PORT), world.endpoint(2, PORT), world.endpoint(2, 9000)] {
            let answer = world.at_client(|| tcp_request(endpoint));
            assert_eq!(
                answer.unwrap_or_else(|error| panic!("{endpoint} after {damage}: {error}")).name,
                "web.1"
            );
        }
    }
}

/// A restart of systemd-networkd deletes routes and rules that it did not create.
#[test]
fn published_ports_survive_a_restart_of_networkd() {
    let damages = [
        "ip rule del pref 1000",
        "ip route flush table 21335",
        "ip route flush table all proto 83",
        "ip rule del pref 1000; ip route flush table all proto 83; ip addr flush dev sw-mesh",
    ];
    with_nodes(2, |world| assert_repaired(world, &damages));
}

#[test]
fn the_tunnel_and_task_veth_pairs_are_repaired() {
    let damages = [
        "ip link set sw-mesh down",
        "ip link set sw-mesh address 02:00:00:00:00:01",
        "ip link del sw-mesh",
        "echo 0 > /proc/sys/net/ipv4/ip_forward",
        // These changes trigger no repair by themselves. Deleting the rule triggers the full check that finds them.
        "ip neigh flush dev sw-mesh nud permanent; ip rule del pref 1000",
        "ip link set group 77 down; ip rule del pref 1000",
        "ip link del $(ip -o link show group 77 | grep -o swt[0-9]*) 2>/dev/null || true; ip rule del pref 1000",
    ];
    with_nodes(2, |world| assert_repaired(world, &damages));
}

/// Tables are unowned before Linux 6.9 if no other process holds the firewall socket.
#[test]
fn unowned_tables_are_restored_after_changes() {
    if !require_program("nft") {
        return;
    }
    let damages = [
        "nft flush ruleset",
        "nft delete table inet swarm",
        "nft flush chain inet swarm nat_prerouting",
        "nft insert rule inet swarm forward drop",
        "nft add element inet swarm unserved '{ tcp . 5000 }'",
        "nft flush set inet swarm nodes",
        "nft add table inet swarm '{ flags dormant; }'",
        "nft delete table netdev swarm",
    ];
    with_configured_nodes(
        2,
        |config| config.persistent_tables = false,
        |world| {
            (1..=2).for_each(|node| world.reopen_unheld(node));
            assert_repaired(world, &damages);
        },
    );
}

#[test]
fn a_nodes_own_changes_do_not_count_as_repairs() {
    with_nodes(2, |world| {
        for round in 0..20 {
            let task = world.start_task(1, round, "web.1");
            world.publish(PORT, &[&task]);
            world.publish(PORT, &[]);
            drop(task);
            world.node(1).detach("web.1").unwrap();
        }
        run_script(world, 1, "ip rule add pref 5000 lookup main; ip rule del pref 5000");
        run_script(world, 1, "ip rule del pref 1000");
        wait_until("the rule is back", || world.node(1).repair_count() > 0);
        assert_eq!(world.node(1).repair_count(), 1);
    });
}

/// On Debian 13, udev sets `rp_filter` to 2 on each new interface.
#[test]
fn a_loosened_path_filter_is_restored_but_not_reported_as_drift() {
    with_nodes(1, |world| {
        let _task = world.start_task(1, 0, "web.1");
        let filter = "/proc/sys/net/ipv4/conf/$(ip -o link show group 77 | grep -o 'swt[0-9]*')/rp_filter";
        run_script(world, 1, &format!("grep -qx 1 {filter} && echo 2 > {filter}"));
        assert_eq!(world.node(1).describe_drift().unwrap(), Vec::<String>::new());

        // Deleting the rule triggers the full check.
        run_script(world, 1, "ip rule del pref 1000");
        wait_until("the filter is strict", || world.shell(1, &format!("grep -qx 1 {filter}")) == Some(0));
    });
}
