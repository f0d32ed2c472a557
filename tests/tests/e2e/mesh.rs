//! Tests the routing mesh: backend selection, the health port for external load balancers, and `network doctor`.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{SocketAddr, SocketAddrV4, TcpStream};
use std::time::Duration;

use swarm_tests::e2e::{Cluster, busybox_image, eventually, get, status, try_get};

#[test]
fn a_local_port_uses_its_nodes_tasks_and_the_health_port_reports_them() {
    let cluster = Cluster::start(2).with_demo();
    cluster.ctl_ok("cluster update --health-port 8099");
    cluster.ctl_fails("service create --name x -p 8099:80 demo:1", 1, "load balancers");
    let port = |traffic: &str| format!("published=8080,target=80,traffic={traffic}");
    let create = ["service", "create", "--name", "web", "--constraint", "node.hostname==node-2", "-p"];
    cluster.ctl_ok(&[&create[..], &[&port("local-only"), "demo:1"]].concat());
    let wait_for_status = |node: u16, wanted: u16| {
        eventually(&format!("node {node} says {wanted}"), || {
            let code = status(cluster.endpoint(node, 8099), "/8080")?;
            if code == wanted { Ok(()) } else { Err(code.to_string()) }
        });
    };
    wait_for_status(2, 200);
    wait_for_status(1, 503);
    assert!(get(cluster.endpoint(2, 8080)).contains("version=1"));
    assert!(try_get(cluster.endpoint(1, 8080)).is_err(), "it has no task");

    let update =
        ["service", "update", "--session-affinity", "client-ip", "--publish-add", &port("prefer-local")];
    cluster.ctl_ok(&[&update[..], &["web"]].concat());
    wait_for_status(1, 200);
    assert!(get(cluster.endpoint(1, 8080)).contains("version=1"), "by way of node 2");
    cluster.ctl_ok("service scale web=4");
    let seen: BTreeSet<String> = (0..10).map(|_| get(cluster.endpoint(1, 8080))).collect();
    assert_eq!(seen.len(), 1, "one client, one task: {seen:?}");

    let counted =
        ["stats", "--connections", "--format", "{{.Service}} {{.At}} {{.Tasks}} {{.Connections}}", "web"];
    let counted = cluster.ctl_ok(&counted);
    let count = counted.trim().strip_prefix("web 8080/tcp 4 ").and_then(|count| count.parse::<u32>().ok());
    assert!(count.is_some_and(|count| count >= 12), "{counted}");
    cluster.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn network_doctor_reports_unreachable_nodes_and_kernel_errors() {
    let cluster = Cluster::start(2).with_demo();
    cluster.ctl_ok("network create app");
    cluster.ctl_ok("network create taken");
    cluster.ctl_ok("service create --name web --network app --replicas 2 --replicas-max-per-node 1 demo:1");
    let report = cluster.ctl_ok("network doctor app");
    assert!(report.contains("2 nodes: tasks can reach each other and DNS names resolve"), "{report}");

    let finds = |network: &str, expect: &str| {
        cluster.wait_output(1, &["network", "doctor", network], |report| {
            report.code == 1 && report.stdout.contains(expect)
        });
    };
    cluster.run_on(
        2,
        "nft 'add table ip cut; add chain ip cut in { type filter hook prerouting priority -400; }; \
         add rule ip cut in udp dport 14789 drop'",
    );
    finds("app", "node-1: tunnel traffic does not reach node-2");
    cluster.run_on(2, "nft delete table ip cut");

    // Other software already uses the network's VXLAN ID.
    cluster.run_on(2, "ip link add theirs type vxlan id 4098 dstport 14789");
    let late =
        ["service", "create", "--name", "late", "--network", "taken", "--restart-delay", "100ms", "-d"];
    cluster.ctl_ok(&[&late[..], &["--constraint", "node.hostname==node-2", "demo:1"]].concat());
    finds("taken", "node-2: cannot configure the network in the kernel");
    cluster.run_on(2, "ip link del theirs");
    cluster.wait_running("late", 1);
    cluster.wait_output(1, "cluster doctor", |report| report.code == 0 && report.stdout.contains("networks"));
    cluster.finish();
}

/// Connects to an echo server and sends `sent`. Returns the connection and the first `count` echoed bytes.
fn first_bytes(to: SocketAddrV4, sent: &[u8], count: usize) -> Result<(TcpStream, Vec<u8>), String> {
    let exchange = || {
        let mut stream = TcpStream::connect_timeout(&to.into(), Duration::from_secs(60))?;
        stream.set_read_timeout(Some(Duration::from_secs(60)))?;
        stream.write_all(sent)?;
        let mut bytes = vec![0; count];
        stream.read_exact(&mut bytes).map(|()| (stream, bytes))
    };
    exchange().map_err(|error| error.to_string())
}

#[test]
fn the_proxy_protocol_names_the_client_and_needs_no_daemon() {
    let mut cluster = Cluster::start(2);
    cluster.load(&busybox_image("box:1"));
    let create = ["service", "create", "--name", "echo", "--constraint", "node.hostname==node-2", "-p"];
    let udp = "published=53,target=53,protocol=udp,proxy-protocol=v2";
    cluster.ctl_fails(&[&create[..], &[udp, "box:1"]].concat(), 1, "requires TCP");
    let port = "published=8080,target=4321,proxy-protocol=v2";
    let echo =
        ["--stop-signal", "KILL", "box:1", "busybox", "nc", "-ll", "-p", "4321", "-e", "busybox", "cat"];
    cluster.ctl_ok(&[&create[..], &[port, "-p", "8081:4321"], &echo].concat());
    let named = |to: SocketAddrV4| {
        let (stream, bytes) = eventually("a header comes", || first_bytes(to, b"hi", 30));
        let SocketAddr::V4(client) = stream.local_addr().expect("an address") else { panic!("IPv4") };
        assert_eq!(bytes[..16], *b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c");
        assert_eq!(bytes[16..20], client.ip().octets());
        assert_eq!(bytes[24..], [client.port().to_be_bytes(), 4321u16.to_be_bytes(), *b"hi"].concat());
        stream
    };
    let mut open = named(cluster.endpoint(1, 8080));
    let echoed = first_bytes(cluster.endpoint(1, 8081), b"hi", 2).expect("an echo").1;
    assert_eq!(echoed, b"hi", "that port is as ever");

    let task = cluster.tasks("echo").remove(0).id;
    cluster.restart_daemon(2);
    let mut answer = [0; 5];
    open.write_all(b"still").and_then(|()| open.read_exact(&mut answer)).expect("it goes on");
    assert_eq!(&answer, b"still");

    let host = "published=8082,target=4321,mode=host,proxy-protocol=v2";
    cluster.wait_running("echo", 1);
    cluster.ctl_ok("service update --publish-add published=8081,target=4321,proxy-protocol=v2 echo");
    eventually("the other port has it, too", || {
        first_bytes(cluster.endpoint(2, 8081), b"hi", 2)
            .and_then(|(_, it)| if it == b"hi" { Err("none".into()) } else { Ok(()) })
    });
    assert_eq!(cluster.tasks("echo").remove(0).id, task);
    cluster.ctl_ok(&format!("service update --publish-add {host} echo"));
    named(cluster.endpoint(2, 8082));
    cluster.finish();
}
