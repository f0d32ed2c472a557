//! Tests that the cluster converges after any process is killed, with no duplicated or leaked containers.

use std::time::Duration;

use swarm_test_support::{BoundedChild, run_bounded};
use swarm_tests::e2e::{Cluster, TaskRow, ensure, eventually, get, poll_until, try_get};

fn kill(pid: i32) {
    let pid = rustix::process::Pid::from_raw(pid).expect("a process number");
    rustix::process::kill_process(pid, rustix::process::Signal::KILL).expect("killed");
}

fn process_exists(pid: i32) -> bool {
    std::path::Path::new(&format!("/proc/{pid}")).exists()
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_crash_loop_is_reported_with_its_cause() {
    let cluster = Cluster::start(1).with_busybox().with_demo();
    cluster.ctl_ok("service create -d --name loop --restart-delay 10ms busybox:1 sh -c 'exit 42'");
    eventually("its end is listed with the exit code", || {
        let tasks = cluster.tasks("loop");
        let ended = |task: &TaskRow| task.state == "Failed" && task.error.contains("42");
        tasks.iter().any(ended).then_some(()).ok_or_else(|| format!("{tasks:?}"))
    });
    cluster.ctl_ok("service rm loop");
    // Tasks that run only briefly must not count as a successful deployment.
    cluster.ctl_fails("service create --restart-delay 10ms busybox:1 sh -c 'sleep 0.1; exit 42'", 1, "42");
    cluster.finish();
}

#[test]
fn an_agents_crash_leaves_its_containers_running_and_they_are_adopted() {
    let mut cluster = Cluster::start(2).with_busybox().with_demo();
    cluster.ctl_ok("service create --name web -p 8080:80 --constraint node.hostname==node-2 demo:1");
    let task = cluster.running("web").remove(0);
    let pid = cluster.pid(&task.id);
    cluster.kill(2);
    assert!(process_exists(pid), "the container does not need the daemon");
    assert!(get(cluster.endpoint(2, 8080)).contains("version=1"), "it answers while the daemon is away");
    cluster.restart(2);
    cluster.wait_node(2, "Ready");
    let again = cluster.wait_running("web", 1).remove(0);
    let found = (again.id.as_str(), cluster.pid(&again.id));
    assert_eq!(found, (task.id.as_str(), pid), "neither replaced nor restarted");

    // A container that dies while the daemon is down is reported after the daemon restarts.
    cluster.kill(2);
    kill(pid);
    cluster.restart(2);
    eventually("it is replaced", || {
        let now = cluster.running("web");
        let is_replaced = now.len() == 1 && now[0].id != task.id;
        if is_replaced { Ok(()) } else { Err(format!("{:?}", cluster.tasks("web"))) }
    });
    assert!(get(cluster.endpoint(1, 8080)).contains("version=1"));
    cluster.finish();
}

/// A host's firewall can be reloaded at any time, even while `swarmd` is not running.
#[test]
#[ignore = "long; run tools/test --all long"]
fn a_firewall_flush_while_the_daemon_is_down_drops_no_connection() {
    let mut cluster = Cluster::start(2).with_busybox().with_demo();
    cluster.ctl_ok("service create --name web -p 8080:80 --constraint node.hostname==node-2 demo:1");
    let mut clients = [1, 2].map(|node| KeepAliveConnection::open(cluster.endpoint(node, 8080)));
    let mut flush = |cluster: &Cluster, when: &str| {
        for node in 1..=2 {
            cluster.nft(node, "flush ruleset");
            assert!(get(cluster.endpoint(node, 8080)).contains("version=1"), "node {node} {when}");
        }
        clients.iter_mut().for_each(|client| client.request(when));
    };
    flush(&cluster, "while the daemons run");
    for node in 1..=2 {
        cluster.kill(node);
    }
    flush(&cluster, "while the daemons are dead");
    for node in 1..=2 {
        cluster.restart(node);
    }
    flush(&cluster, "while the next daemons run");
    cluster.wait_node(2, "Ready");
    cluster.ctl_ok("service scale web=2");
    flush(&cluster, "after they have changed something");
    cluster.finish();
}

struct KeepAliveConnection(std::io::BufReader<std::net::TcpStream>);

impl KeepAliveConnection {
    fn open(address: std::net::SocketAddrV4) -> Self {
        let stream = std::net::TcpStream::connect(address).expect("a published port");
        stream.set_read_timeout(Some(Duration::from_secs(60))).expect("a limit");
        Self(std::io::BufReader::new(stream))
    }

    fn request(&mut self, when: &str) {
        use std::io::{BufRead, Read, Write};
        let sent = self.0.get_mut().write_all(b"GET /health HTTP/1.1\r\nHost: web\r\n\r\n");
        sent.unwrap_or_else(|error| panic!("an open connection {when}: {error}"));
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            let read = self.0.read_line(&mut head);
            assert!(read.is_ok_and(|length| length > 0), "an open connection ended {when}: {head}");
        }
        let mut body = [0; 3];
        self.0.read_exact(&mut body).expect("an answer");
        assert_eq!(&body, b"ok\n");
    }
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_managers_crash_loses_nothing_and_disturbs_no_container() {
    let mut cluster = Cluster::start(3).with_busybox().with_demo();
    cluster.ctl_ok("service create --name web --replicas 3 -p 8080:80 demo:1");
    let before = cluster.containers("web");
    cluster.kill(1);
    assert!(get(cluster.endpoint(2, 8080)).contains("version=1"), "the data path needs no manager");
    cluster.restart(1);
    cluster.wait_running("web", 3);
    let after = cluster.containers("web");
    assert_eq!(after, before);

    // Kill the manager repeatedly while it processes requests.
    for round in 1..=6 {
        let name = format!("s{round}");
        let mut create =
            cluster.ctl_command(1, &format!("service create -d --name {name} --replicas 2 busybox:1"));
        let created = run_bounded(&mut create).expect("swarmctl runs");
        assert!(created.status.success(), "{created:?}");
        let scale = format!("web={}", 2 + round % 3);
        let mut scaling =
            cluster.ctl_command(1, &["service", "scale", "-d", &scale]).spawn().expect("swarmctl runs");
        cluster.kill(1);
        let _ = scaling.wait_bounded();
        cluster.restart(1);
        let names = cluster.ctl_ok("service ls --format {{.Name}}");
        assert!(names.lines().any(|line| line == name), "the acknowledged service {name} is lost: {names}");
    }
    cluster.ctl_ok("service scale web=3");
    for round in 1..=6 {
        cluster.wait_running(&format!("s{round}"), 2);
    }
    // Exactly the desired containers run on the hosts.
    eventually("no container is duplicated", || {
        let shims: usize = (1..=3).map(|number| cluster.processes(number).len() - 1).sum();
        if shims == 3 + 6 * 2 { Ok(()) } else { Err(format!("{shims} shims")) }
    });
    cluster.finish();
}

/// Regression test: a single manager mistook its own stall for unresponsive nodes, and restarted every container.
#[test]
#[ignore = "long; run tools/test --all long"]
fn pausing_a_daemon_for_five_seconds_replaces_no_container() {
    let mut cluster = Cluster::start(3).with_busybox().with_demo();
    cluster.ctl_ok("service create --name web --replicas 3 -p 8080:80 demo:1");
    let before = cluster.containers("web");
    for (number, replicas) in [(1, 4), (2, 5)] {
        cluster.pause(number);
        std::thread::sleep(Duration::from_secs(5));
        for _ in 0..6 {
            assert!(get(cluster.endpoint(3, 8080)).contains("version=1"), "all containers go on serving");
        }
        cluster.resume(number);
        // All agents have reconnected, and new tasks start.
        cluster.ctl_ok(&format!("service scale web={replicas}"));
        assert!(before.is_subset(&cluster.containers("web")), "{before:?}: {:?}", cluster.tasks("web"));
    }
    cluster.finish();
}

/// Without a leader, the remaining node must detect by itself which backends are reachable.
#[test]
#[ignore = "long; run tools/test --all long"]
fn an_isolated_node_serves_requests_from_its_local_task() {
    let cluster = Cluster::start(3).with_busybox().with_demo();
    cluster.ctl_ok("service create --name web --replicas 3 -p 8080:80 demo:1");
    let before = cluster.running("web");
    cluster.cut_off(2);
    cluster.cut_off(3);
    // With all three backends in its table, the node would serve 20 requests in a row once in three billion times.
    let responses: Vec<String> = eventually("node 1 uses only its own task", || {
        (0..20).map(|_| try_get(cluster.endpoint(1, 8080))).collect()
    });
    assert!(responses.iter().all(|response| response.contains("version=1")), "{responses:?}");
    cluster.reconnect(2);
    cluster.reconnect(3);
    cluster.wait_node(2, "Ready");
    cluster.wait_node(3, "Ready");
    assert_eq!(cluster.running("web"), before);
    cluster.finish();
}

#[test]
fn a_lost_hosts_tasks_run_elsewhere_and_the_host_comes_back_clean() {
    let mut cluster = Cluster::start(3).with_busybox().with_demo();
    cluster.ctl_ok("service create --name web --replicas 3 -p 8080:80 demo:1");
    cluster.crash_host(3);
    cluster.wait_node(3, "Down");
    eventually("three run on the other hosts", || {
        let tasks = cluster.running("web");
        ensure(tasks.len() == 3 && tasks.iter().all(|task| task.node != "node-3"), tasks)
    });
    for _ in 0..10 {
        assert!(get(cluster.endpoint(1, 8080)).contains("version=1"));
    }
    cluster.restart(3);
    cluster.wait_node(3, "Ready");
    poll_until("the host holds nothing of before", || cluster.processes(3).len() - 1, |left| *left == 0);
    assert_eq!(cluster.running("web").len(), 3);

    // A partitioned node's containers keep running until the node reconnects and receives its assignments.
    cluster.cut_off(2);
    cluster.wait_node(2, "Down");
    cluster.wait_running("web", 3);
    cluster.reconnect(2);
    cluster.wait_node(2, "Ready");
    eventually("no slot runs twice", || {
        let shims: usize = (1..=3).map(|number| cluster.processes(number).len() - 1).sum();
        if shims == 3 { Ok(()) } else { Err(format!("{shims} shims")) }
    });
    cluster.finish();
}

/// All test hosts share one file system, which simulates storage mounted from a file server.
#[test]
fn shared_storage_is_written_by_one_task_at_a_time() {
    let cluster = Cluster::start(3).with_busybox().with_demo();
    let shared = cluster.directory().join("shared");
    std::fs::create_dir(&shared).expect("made");
    let mount = format!("type=bind,source={},target=/data", shared.display());
    // The task's node is partitioned below, so it must not be the only manager.
    let flags = format!("--name db --on-node-loss fence --constraint node.role==worker --mount '{mount}'");
    let script = "while :; do echo $HOSTNAME >> /data/log; usleep 20000; done";
    cluster.ctl_ok(&format!("service create {flags} busybox:1 sh -c '{script}'"));
    let first = cluster.running("db").remove(0);
    let node: u16 = first.node.trim_start_matches("node-").parse().expect("a number");
    let writers = || {
        let log = std::fs::read_to_string(shared.join("log")).unwrap_or_default();
        let mut writers: Vec<String> = log.lines().map(str::to_owned).collect();
        writers.dedup();
        writers
    };
    eventually("it writes", || if writers().len() == 1 { Ok(()) } else { Err("nothing".to_owned()) });
    cluster.cut_off(node);
    // The old task's lease must expire first: 15 s, plus a margin for clock drift and writes in flight.
    let second = eventually("another one has taken over", || match cluster.running("db").pop() {
        Some(task) if task.id != first.id => Ok(task),
        other => Err(format!("{other:?}")),
    });
    eventually("the new one writes", || {
        if writers().len() == 2 { Ok(()) } else { Err(format!("{:?}", writers())) }
    });
    eventually("its node says why it stands still", || {
        let log = std::fs::read_to_string(cluster.log(node)).unwrap_or_default();
        ensure(log.contains("cannot renew their write leases without a manager quorum"), log)
    });
    cluster.reconnect(node);
    cluster.wait_node(node, "Ready");
    // The return of the old node must change nothing.
    std::thread::sleep(Duration::from_secs(3));
    assert_eq!(writers().len(), 2, "the old one never wrote again: {:?}", writers());
    assert_eq!(cluster.running("db"), [second]);
    cluster.finish();
}
