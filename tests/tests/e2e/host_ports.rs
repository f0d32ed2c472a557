//! Ports at host addresses, port ranges and `port-forward`.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::process::{Command, Stdio};
use std::time::Duration;

use swarm_test_support::BoundedReader;
use swarm_tests::e2e::{
    Cluster, KillOnDrop, Laptop, Options, demo_image, eventually, get, get_from, try_get,
};

use crate::docker_commands::Project;

const LOOPBACK: Ipv4Addr = Ipv4Addr::LOCALHOST;
const READ_TIMEOUT: Duration = Duration::from_secs(60);

/// A busybox command that prints the input of [`udp_received`].
pub const UDP_RECEIVED: [&str; 4] = ["busybox", "grep", "^Udp: [0-9]", "/proc/net/snmp"];

/// Succeeds if the `InDatagrams` or `NoPorts` counter is positive.
pub fn udp_received(counters: &str) -> Result<(), String> {
    let has_received = counters.split_whitespace().skip(1).take(2).any(|count| count != "0");
    if has_received { Ok(()) } else { Err(counters.to_owned()) }
}

fn wait_closed(address: impl Into<SocketAddr> + Copy) {
    eventually("the port is closed", || try_get(address).map_or(Ok(()), Err));
}

#[test]
fn a_loopback_port_is_reachable_only_on_each_node_itself() {
    let mut cluster = Cluster::start(2).with_demo();
    cluster.ctl_ok(
        "service create --name web --constraint node.hostname==node-2 -p 127.0.0.1:8080:80 -p [::1]:8080:80 \
         -p published=8081,target=80,mode=host,host_ip=127.0.0.1 demo:1",
    );
    let check = |cluster: &Cluster| {
        for node in 1..=2 {
            eventually("IPv4 loopback answers", || get_from(cluster, node, (LOOPBACK, 8080)));
            eventually("IPv6 loopback answers", || get_from(cluster, node, (Ipv6Addr::LOCALHOST, 8080)));
            assert!(get_from(cluster, node, (Ipv4Addr::new(127, 0, 0, 2), 8080)).is_err());
        }
        eventually("the host-mode port answers", || get_from(cluster, 2, (LOOPBACK, 8081)));
        for address in [(1, 8080), (2, 8080), (2, 8081)].map(|(node, port)| cluster.endpoint(node, port)) {
            assert!(try_get(address).is_err(), "{address}");
            assert!((1..=2).all(|node| get_from(cluster, node, address).is_err()), "{address}");
        }
    };
    check(&cluster);
    assert_eq!(
        cluster.ctl_ok("service ls --format {{.Ports}}"),
        "127.0.0.1:8080->80/tcp, [::1]:8080->80/tcp, 127.0.0.1:8081->80/tcp\n"
    );
    assert_eq!(cluster.ctl_ok("service ps --format {{.Ports}} web"), "127.0.0.1:8081->80/tcp\n");

    // Without a manager, the restarted daemon has only the kernel's tables.
    cluster.pause(1);
    cluster.restart_daemon(2);
    check(&cluster);
    cluster.resume(1);
    cluster.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn up_warns_of_a_loopback_port_that_a_host_program_holds() {
    let web = "{image: 'busybox:1', init: true, command: sleep 1d, ports: ['127.0.0.1:8081:80']}";
    let shop = Project::start(&format!("name: shop\nservices: {{web: {web}}}"));
    let _program = shop.0.network().run_in_node(1, || TcpListener::bind((LOOPBACK, 8081))).unwrap().unwrap();
    shop.run("up --monitor").assert_exit(0, "warning: published port 8081/tcp");
    shop.0.finish();
}

#[test]
fn a_neighbour_cannot_route_to_a_loopback_port() {
    let cluster = Cluster::with(Options { nodes: 2, spares: 1, ..Options::default() }).with_demo();
    cluster.ctl_ok("service create --name web -p 127.0.0.9:8080:80 demo:1");
    let address = (Ipv4Addr::new(127, 0, 0, 9), 8080);
    eventually("loopback answers", || get_from(&cluster, 1, address));
    let script = format!(
        "echo 1 > /proc/sys/net/ipv4/conf/all/route_localnet; ip route add 127.0.0.9 via {} src {} table local",
        cluster.address(1),
        cluster.address(2)
    );
    cluster.run_on(2, &script);
    let error = get_from(&cluster, 2, address).unwrap_err();
    assert!(error.contains("timed out"), "{error}");
    cluster.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn updates_move_a_port_between_host_addresses() {
    let cluster = Cluster::start(2).with_demo();
    let [first, second] = [1, 2].map(|node| cluster.endpoint(node, 8080));
    // A host program at another address keeps the same port number.
    let program = cluster.network().run_in_node(1, || TcpListener::bind((LOOPBACK, 8080))).unwrap().unwrap();
    cluster.ctl_ok(&format!("service create --name web -p {first}:80 demo:1"));
    get(first);
    assert!(try_get(second).is_err());
    let client = cluster.network().run_in_node(1, || TcpStream::connect((LOOPBACK, 8080))).unwrap().unwrap();
    program.set_nonblocking(true).unwrap();
    let (_, peer) =
        eventually("the program is reached", || program.accept().map_err(|error| error.to_string()));
    assert_eq!(peer, client.local_addr().unwrap());
    let other = ["service", "create", "-p", &format!("{second}:80"), "demo:1"];
    cluster.ctl_fails(&other, 1, "even at different host addresses");

    cluster.ctl_ok(&format!("service update --publish-add {second}:80 --publish-rm {first}:80 web"));
    get(second);
    wait_closed(first);
    cluster.ctl_ok("service update --publish-add 8080:80 web");
    get(first);
    cluster.ctl_ok("service update --publish-add 127.0.0.1:8080:80 web");
    wait_closed(first);
    wait_closed(second);
    eventually("loopback answers", || get_from(&cluster, 2, (LOOPBACK, 8080)));
    cluster.finish();
}

const RANGES: &str = "
name: shop
services:
  rtp: {image: 'busybox:1', init: true, ports: ['20000-30000:20000-30000/udp']}
  a: {image: 'demo:1', ports: ['8000-8001:80']}
  b: {image: 'demo:1', ports: ['127.0.0.1:8000-8001:80']}
";

#[test]
#[ignore = "long; run tools/test --all long"]
fn port_ranges_are_published_and_shown_compactly() {
    let shop = Project::start(RANGES);
    shop.0.load(&demo_image("demo:1", "1"));
    let range = "20000-30000";
    let plan = shop.run("stack plan").stdout;
    assert!(plan.len() < 4_000, "{plan}");
    let up = shop.ok("up");
    assert!(up.contains(&format!(":{range} ")) && up.contains("http://127.0.0.1:8001"), "{up}");
    let listed = || {
        let ports =
            |name| shop.ok(&format!("service ls --filter name=shop_{name} --format '{{{{.Ports}}}}'"));
        ["a", "b", "rtp"].map(ports).concat()
    };
    let ports = format!("*:8000->80/tcp\n127.0.0.1:8001->80/tcp\n*:{range}->{range}/udp\n");
    assert_eq!(listed(), ports);
    assert!(shop.ok("service inspect --pretty shop_rtp").contains(&format!(" *:{range}->{range}/udp\n")));
    get(shop.0.endpoint(1, 8000));
    eventually("loopback answers", || get_from(&shop.0, 1, (LOOPBACK, 8001)));
    let sender = UdpSocket::bind((shop.0.network().host_address(), 0)).unwrap();
    eventually("a datagram arrives at the last port", || {
        sender.send_to(b"x", shop.0.endpoint(1, 30_000)).unwrap();
        udp_received(&shop.0.ctl_ok(&[&["exec", "shop_rtp"][..], &UDP_RECEIVED].concat()))
    });
    shop.0.ctl_fails("service create -p 8000-8001:80 demo:1", 1, "from 8000 to 8001 are in use");

    assert_eq!(shop.run("stack plan").code, 0);
    shop.ok("service update -d --force shop_b");
    shop.ok("service update -d --publish-rm 20002-30000/udp shop_rtp");
    assert_eq!(listed(), ports.replace("30000", "20001"));
    shop.0.finish();
}

struct PortForward {
    _child: KillOnDrop,
    addresses: Vec<SocketAddr>,
}

impl PortForward {
    fn start(mut swarmctl: Command, task: &str, ports: &[&str]) -> Self {
        swarmctl.args(["port-forward", task]).args(ports).stdout(Stdio::piped());
        let mut child = swarmctl.spawn().expect("swarmctl starts");
        let stdout = BufReader::new(BoundedReader::new(child.stdout.take().expect("stdout is piped")));
        let mut forward = Self { _child: KillOnDrop(child), addresses: Vec::new() };
        for line in stdout.lines().take(ports.len()) {
            let address = line.expect("a line").split(' ').nth(2).and_then(|word| word.parse().ok());
            forward.addresses.push(address.expect("the line has an address"));
        }
        assert_eq!(forward.addresses.len(), ports.len());
        forward
    }
}

/// Sends `data`, closes the sending direction and returns the whole response.
fn exchange(address: SocketAddr, data: &[u8]) -> std::io::Result<Vec<u8>> {
    let socket = TcpStream::connect(address)?;
    socket.set_read_timeout(Some(READ_TIMEOUT))?;
    socket.set_write_timeout(Some(READ_TIMEOUT))?;
    std::thread::scope(|scope| {
        scope.spawn(|| (&socket).write_all(data).and_then(|()| socket.shutdown(Shutdown::Write)));
        let mut response = Vec::new();
        (&socket).read_to_end(&mut response).map(|_| response)
    })
}

const UNPUBLISHED: &str = "
name: shop
services:
  web: {image: 'demo:1', deploy: {replicas: 2, update_config: {monitor: 100ms, parallelism: 2}}}
  echo:
    image: busybox:1
    init: true
    command: [sh, -c, 'nc -ll -p 7 -e cat & busybox httpd -f -p 127.0.0.2:81 -h /etc']
";

#[test]
fn port_forward_relays_connections_to_unpublished_ports() {
    let shop = Project::start(UNPUBLISHED);
    shop.0.load(&demo_image("demo:1", "1"));
    shop.ok("up");
    let in_project = || {
        let mut swarmctl = shop.0.ctl_command(1, "");
        swarmctl.current_dir(shop.0.directory().join("shop"));
        swarmctl
    };
    let echo = PortForward::start(in_project(), "echo", &[":7", ":81", ":9"]);
    let [cat, httpd, closed] = echo.addresses[..] else { panic!("three addresses") };
    assert_eq!(cat.ip(), LOOPBACK);
    let reset = exchange(closed, b"").unwrap_err();
    assert_eq!(reset.kind(), std::io::ErrorKind::ConnectionReset);
    let page = eventually("httpd answers", || {
        exchange(httpd, b"GET /passwd HTTP/1.0\r\n\r\n").map_err(|error| error.to_string())
    });
    assert!(String::from_utf8_lossy(&page).contains("root:x:0:0"));
    // The data is several times the size of the flow control window, and flows in both directions at once.
    let data: Vec<u8> = (0..1_000_000_u32).flat_map(u32::to_be_bytes).collect();
    let echoed = eventually("nc answers", || exchange(cat, &data).map_err(|error| error.to_string()));
    assert!(echoed == data, "{} bytes came back", echoed.len());

    let web = PortForward::start(in_project(), "web", &[":80"]);
    let before = eventually("web answers", || try_get(web.addresses[0]));
    // The test opens more connections than the stream limit allows at once, so each stream must be released.
    for _ in 0..140 {
        try_get(web.addresses[0]).unwrap();
    }
    shop.ok("service update --env-add VERSION=2 shop_web");
    eventually("a new task answers", || {
        try_get(web.addresses[0]).and_then(|page| if page.contains("version=2") { Ok(()) } else { Err(page) })
    });
    assert!(before.contains("version=1"), "{before}");
    assert!(shop.ok("events --type task --filter verb=port-forward").contains("shop_web."));
    shop.0.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn port_forward_fails_at_once_without_a_task_a_free_port_or_the_role() {
    let cluster = Cluster::start(2).with_demo();
    cluster.ctl_ok("service create --name web --constraint node.hostname==node-2 demo:1");
    cluster.ctl_ok("service create -d --name none --replicas 0 demo:1");
    cluster.ctl_ok("service create --name host --network host demo:1");
    cluster.ctl_fails("port-forward missing :80", 1, "missing");
    cluster.ctl_fails("port-forward none :80", 1, "none");
    let taken = TcpListener::bind((LOOPBACK, 0)).unwrap();
    let port = format!("{}:80", taken.local_addr().unwrap().port());
    cluster.ctl_fails(&["port-forward", "web", &port], 1, "cannot listen on 127.0.0.1:");

    let [reader, deployer] = ["read-only", "deployer"].map(|role| Laptop::connect(&cluster, role, role));
    reader.fails("port-forward web :80", 5, "deployer");
    deployer.fails("port-forward host :80", 5, "admin");
    let forward = PortForward::start(deployer.command(""), "web", &[":80"]);
    eventually("the task on the worker answers", || try_get(forward.addresses[0]));
    cluster.finish();
}
