//! Tests that nodes with a new IP address rejoin with their identity and data.

use std::time::{Duration, Instant};

use swarm_test_support::Deadline;
use swarm_tests::e2e::{Arguments, Cluster, Laptop, Options, ensure, eventually, try_get};

use crate::operators::manager_addresses;

/// The documented limit is 30 s. Twice that tolerates a loaded machine.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(60);
const NODES: u16 = 3;

/// Starts a cluster that runs `web` on every node, with a published port, an unencrypted and an encrypted network.
fn start(managers: u16) -> Cluster {
    let cluster = Cluster::with_managers(NODES, managers).with_demo();
    cluster.ctl_ok("network create open");
    cluster.ctl_ok("network create --opt encrypted bank");
    cluster.ctl_ok("service create --name web --mode global -p 8080:80 --network open --network bank demo:1");
    cluster
}

fn try_ctl(cluster: &Cluster, number: u16, arguments: impl Arguments) -> Result<String, String> {
    let output = cluster.ctl_at(number, arguments);
    if output.code == 0 {
        Ok(output.stdout)
    } else {
        Err(format!("node {number}: {arguments:?}: {output:?}"))
    }
}

/// Runs `change`, then waits until the same nodes are ready at their current addresses and all traffic flows.
fn assert_recovers(cluster: &mut Cluster, voters: u16, change: impl FnOnce(&mut Cluster)) {
    let ids = cluster.ctl_ok("node ls -q");
    change(cluster);
    let (changed, deadline) = (Instant::now(), Deadline::after(REJOIN_TIMEOUT));
    eventually("the nodes are back", || {
        let members = check_members(cluster, voters);
        deadline.check(&format!("the nodes to be back: {members:?}"));
        members
    });
    println!("back after {:?}", changed.elapsed());
    eventually("traffic flows", || check_traffic(cluster));
    println!("traffic after {:?}", changed.elapsed());
    assert_eq!(cluster.ctl_ok("node ls -q"), ids);
}

fn check_members(cluster: &Cluster, voters: u16) -> Result<(), String> {
    for manager in 1..=voters {
        let nodes = try_ctl(
            cluster,
            manager,
            "node ls --format '{{.Hostname}} {{.Address}} {{.Status}} {{.ManagerStatus}}'",
        )?;
        let is_back = |number| nodes.contains(&format!("node-{number} {} Ready", cluster.address(number)));
        ensure((1..=NODES).all(is_back) && !nodes.contains("Unreachable"), &nodes)?;
    }
    let join = try_ctl(cluster, 1, "cluster join-token worker")?;
    ensure((1..=voters).all(|number| join.contains(&cluster.endpoint(number, 2378).to_string())), &join)?;
    let backup = cluster.directory().join(swarm_tests::e2e::unique_name()).display().to_string();
    try_ctl(cluster, 1, &["cluster", "backup", &backup])?;
    let stored = try_ctl(cluster, 1, &["cluster", "backup", "--verify", &backup])?;
    ensure((1..=voters).all(|number| stored.contains(&cluster.endpoint(number, 2378).to_string())), &stored)?;
    for number in 1..=NODES {
        let info = try_ctl(cluster, number, "cluster info --format {{.Managers}}")?;
        ensure((1..=voters).all(|it| info.contains(&cluster.endpoint(it, 2378).to_string())), &info)?;
    }
    Ok(())
}

fn check_traffic(cluster: &Cluster) -> Result<(), String> {
    let tasks = cluster.running("web");
    ensure(tasks.len() == usize::from(NODES), format!("{tasks:?}"))?;
    for (task, network) in tasks.iter().flat_map(|task| [(task, "open"), (task, "bank")]) {
        let target = format!("web.{network}:80");
        let load = try_ctl(cluster, 1, &format!("exec {} /swarm-demo load {target} 1 1", task.id))?;
        ensure(load.matches("version=1").count() == tasks.len() && load.contains("failed=0"), &load)?;
    }
    (1..=NODES)
        .try_for_each(|number| (0..20).try_for_each(|_| try_get(cluster.endpoint(number, 8080)).map(drop)))
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn workers_keep_their_containers_and_volumes_at_new_addresses() {
    let mut cluster = start(1);
    cluster.ctl_ok(
        "service create --name db --network open --mount type=volume,source=data,target=/data \
         --constraint node.hostname==node-3 demo:1",
    );
    std::fs::write(cluster.data(3).join("volumes/data/file"), "kept").unwrap();
    let pid = cluster.pid("db.1");
    assert_recovers(&mut cluster, 1, |cluster| {
        // The node must not adopt a floating address, although that one is listed first.
        cluster.run_on(3, "ip address add 192.0.2.9/32 dev eth0 label floating");
        cluster.change_address(3, 103);
    });
    assert_eq!(cluster.pid("db.1"), pid);
    eventually("the adopted container reaches all nodes", || {
        let load = try_ctl(&cluster, 1, "exec db.1 /swarm-demo load web:80 1 1")?;
        ensure(load.matches("version=1").count() == 3 && load.contains("failed=0"), &load)
    });

    // Two workers swap addresses, one of them while its daemon is stopped.
    cluster.ctl_ok("cluster update --encrypt-networks=true");
    assert_recovers(&mut cluster, 1, |cluster| {
        cluster.terminate(2);
        cluster.change_address(2, 103);
        cluster.change_address(3, 2);
        cluster.restart(2);
    });
    // A worker takes over the address of a dead worker, which later returns with another address.
    assert_recovers(&mut cluster, 1, |cluster| {
        cluster.crash_host(3);
        cluster.change_address(2, 2);
        eventually("the dead node is down although its address responds", || {
            let nodes = try_ctl(cluster, 1, "node ls --format '{{.Hostname}} {{.Address}} {{.Status}}'")?;
            let has = |name, state| nodes.contains(&format!("{name} {} {state}", cluster.address(2)));
            ensure(has("node-2", "Ready") && has("node-3", "Down"), &nodes)
        });
        cluster.change_address(3, 3);
        cluster.restart(3);
    });
    cluster.ctl_ok("service rm db");
    cluster.ctl_ok("volume move data node-2");
    assert_eq!(std::fs::read_to_string(cluster.data(2).join("volumes/data/file")).unwrap(), "kept");
}

#[test]
fn a_clone_of_a_running_node_is_reported_and_can_join_as_a_new_node() {
    let mut cluster = Cluster::with(Options { nodes: NODES, unformed: true, ..Options::default() });
    cluster.ctl_ok("cluster init");
    cluster.join(2, &cluster.join_token("worker"));
    cluster.wait_node(2, "Ready");
    let original = cluster.address(2).to_string();
    for source in [2, 1] {
        cluster.terminate(3);
        for file in ["node.json", "node.pem"] {
            std::fs::copy(cluster.data(source).join(file), cluster.data(3).join(file)).unwrap();
        }
        if source == 1 {
            std::fs::create_dir(cluster.data(3).join("manager")).unwrap();
            std::fs::copy(cluster.data(1).join("manager/data.key"), cluster.data(3).join("manager/data.key"))
                .unwrap();
        }
        cluster.restart(3);
        let named = format!("machine at {} has the same identity as node-{source}", cluster.address(3));
        eventually("status names the copy", || {
            let status = cluster.ctl("status").unwrapped();
            ensure(status.contains(&named), &status)
        });
        assert!(cluster.ctl_ok("node ls --format {{.Address}}").contains(&original));
        eventually("the copy knows that it is one", || {
            let error = cluster.ctl_at(3, "status").stderr;
            ensure(error.contains("a disk was cloned"), &error)
        });
        try_ctl(&cluster, 3, "cluster leave --force").unwrap();
    }
    cluster.join(3, &cluster.join_token("worker"));
    (1..=NODES).for_each(|number| cluster.wait_node(number, "Ready"));
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_single_manager_notifies_its_workers_of_its_new_address() {
    let mut cluster = start(1);
    let laptop = Laptop::connect(&cluster, "admin", "admin");
    assert_recovers(&mut cluster, 1, |cluster| cluster.change_address(1, 101));
    laptop.fails("context update prod --manager host:port", 64, "invalid --manager");
    laptop.ok(&["context", "update", "prod", "--manager", &manager_addresses(&cluster, 1..=1)]);
    laptop.ok("node ls");

    // The manager reboots with another address while a worker is off.
    assert_recovers(&mut cluster, 1, |cluster| {
        cluster.crash_host(3);
        cluster.crash_host(1);
        cluster.change_address(1, 111);
        cluster.restart(1);
        cluster.restart_daemon(1);
        cluster.restart(3);
    });
    // The worker has released the manager port.
    cluster.ctl_ok("node promote node-3");
    cluster.wait_voting(2);
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn managers_follow_each_other_to_new_addresses() {
    let mut cluster = start(3);
    let laptop = Laptop::connect(&cluster, "admin", "admin");
    let follower = cluster.leader(1).expect("a leader") % NODES + 1;
    assert_recovers(&mut cluster, 3, |cluster| cluster.change_address(follower, 101));
    let first = cluster.leader(1).expect("a leader");
    assert_recovers(&mut cluster, 3, |cluster| cluster.change_address(first, 102));
    eventually("the context learns the new addresses", || {
        laptop.ok("node ls");
        let context = laptop.ok("context ls");
        ensure((1..=NODES).all(|it| context.contains(&cluster.endpoint(it, 2378).to_string())), &context)
    });

    // All managers change their address at once. One command on one manager is enough to reconnect them, even if
    // two of them elect a leader before the third has started.
    assert_recovers(&mut cluster, 3, |cluster| {
        (1..=NODES).for_each(|number| cluster.terminate(number));
        [(1, 201), (2, 202), (3, 203)]
            .into_iter()
            .for_each(|(number, host)| cluster.change_address(number, host));
        (1..NODES).for_each(|number| cluster.restart(number));
        cluster.ctl_ok(&format!("cluster reconnect {} {}", cluster.address(2), cluster.address(3)));
        cluster.restart(3);
    });

    cluster.ctl_fails("cluster reconnect --advertise-addr 192.0.2.1", 1, "does not have the address");
    cluster.ctl_fails("cluster reconnect host:port", 1, "HOST[:PORT]");
}

#[test]
fn an_explicit_address_is_kept_until_the_host_loses_it() {
    let mut cluster = Cluster::with(Options { nodes: 1, unformed: true, ..Options::default() });
    let old = cluster.endpoint(1, 2378);
    cluster.terminate(1);
    cluster.add_daemon_flag(format!("--listen={old}"));
    cluster.restart(1);
    cluster.ctl_ok(&["cluster", "init", "--advertise-addr", &old.to_string()]);
    cluster.ctl_fails("cluster reconnect --advertise-addr lo", 1, "listen only on");
    let advertises = |cluster: &Cluster, address: String| {
        eventually("the join command has the address", || {
            let join = try_ctl(cluster, 1, "cluster join-token worker")?;
            ensure(join.contains(&address), &join)
        });
    };
    cluster.change_address(1, 101);
    advertises(&cluster, cluster.endpoint(1, 2378).to_string());
    cluster.restart_daemon(1);
    std::net::TcpStream::connect(cluster.endpoint(1, 2378)).unwrap();
    assert!(std::fs::read_to_string(cluster.log(1)).unwrap().contains("update `listen`"));

    // The operator moves the node to a second address of the host.
    let second = format!("{}.77", old.ip().to_string().rsplit_once('.').unwrap().0);
    let inside = cluster.network().netns_name(1);
    let add = ["-n", &inside, "address", "add", &format!("{second}/24"), "dev", "eth0"];
    assert!(std::process::Command::new("ip").args(add).status().unwrap().success());
    cluster.ctl_ok(&["cluster", "reconnect", "--advertise-addr", &second]);
    cluster.restart_daemon(1);
    advertises(&cluster, format!("{second}:2378"));
}
