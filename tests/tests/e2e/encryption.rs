//! Tests that encrypted traffic between hosts can be neither read nor forged, per network and cluster-wide.

use std::fs::File;
use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4, TcpStream};
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use serde_json::Value;
use swarm_network::udp_socket_within;
use swarm_tests::e2e::frames::{FrameCapture, contains_bytes, forge, is_to_port, tunnel_network};
use swarm_tests::e2e::{Cluster, Options, busybox_image, eventually, get, kill};

/// The VXLAN VNI of the routing mesh. Other networks are numbered upwards from it.
const MESH_VNI: u32 = 4096;
/// The WireGuard UDP ports: for the nodes' first keys, and for the keys after a rotation.
const WIREGUARD_PORTS: [u16; 2] = [14790, 14791];

/// Waits until both tasks of the service respond on `network`, with no failed request.
fn wait_for_both_tasks(cluster: &Cluster, network: &str) {
    cluster.wait_output(1, &format!("exec web.1 /swarm-demo load web.{network}:80 1 8"), |web| {
        let responses = web.stdout.lines().filter(|line| line.contains("version=1")).count();
        responses == 2 && web.stdout.contains("failed=0")
    });
}

/// The addresses of the service's tasks on a network.
fn addresses(cluster: &Cluster, network: &str) -> [Ipv4Addr; 2] {
    let inspected: Value =
        serde_json::from_str(&cluster.ctl_ok(&["network", "inspect", network])).expect("JSON");
    let tasks = inspected[0]["Services"]["web"]["Tasks"].as_array().expect("tasks").iter();
    let address = |slot: u32| {
        let name = format!("web.{slot}");
        let task = tasks.clone().find(|task| task["Name"] == *name).expect("the task");
        task["EndpointIP"].as_str().expect("a text").parse().expect("an address")
    };
    [address(1), address(2)]
}

/// Reads a counter from `/proc/net/snmp` in a task's network namespace.
fn snmp_counter(cluster: &Cluster, task: &str, protocol: &str, counter: &str) -> u64 {
    let path = format!("/proc/{}/net/snmp", cluster.pid(task));
    let text = std::fs::read_to_string(path).expect("the kernel counts");
    let mut lines = text.lines().filter_map(|line| line.strip_prefix(&format!("{protocol}: ")));
    let (names, values) = (lines.next().expect("names"), lines.next().expect("values"));
    let found = names.split(' ').zip(values.split(' ')).find(|(name, _)| *name == counter);
    found.expect("the figure").1.parse().expect("a number")
}

#[test]
fn encrypted_network_traffic_cannot_be_read_or_forged_between_hosts() {
    let cluster = Cluster::start(2).with_demo();
    cluster.ctl_ok("network create --opt encrypted bank");
    cluster.ctl_ok("network create open");
    let create = ["service", "create", "--name", "web", "--network", "bank", "--network", "open"];
    let spread = ["--replicas", "2", "--replicas-max-per-node", "1", "--update-monitor", "300ms", "demo:1"];
    cluster.ctl_ok(&[&create[..], &spread].concat());

    for (network, number, is_readable) in [("bank", 1, false), ("open", 2, true)] {
        let frames = FrameCapture::record(&cluster);
        wait_for_both_tasks(&cluster, network);
        let frames = frames.stop();
        assert_eq!(frames.iter().any(|frame| contains_bytes(frame, b"version=1")), is_readable, "{network}");
        let in_tunnel = frames.iter().filter(|frame| tunnel_network(frame) == Some(MESH_VNI + number));
        assert_eq!(in_tunnel.count() > 0, is_readable, "{network}");
        // The nodes' health probes and handshakes are smaller than the HTTP responses.
        let is_payload = |frame: &Vec<u8>| is_to_port(frame, WIREGUARD_PORTS[0]) && frame.len() > 200;
        assert_eq!(frames.iter().any(is_payload), !is_readable, "{network}");

        // On an encrypted network, a forged frame is dropped even if it comes from a node's address.
        let node = |task: &str| {
            let row = cluster.tasks("web").into_iter().find(|row| row.name == task).expect("the task");
            (1..=2).find(|number| row.node.ends_with(&number.to_string())).expect("its node")
        };
        let (own, other) = (node("web.1"), node("web.2"));
        let [task, sender] = addresses(&cluster, network);
        let before = snmp_counter(&cluster, "web.1", "Udp", "NoPorts");
        forge(&cluster, (other, own), MESH_VNI + number, (sender, task));
        wait_for_both_tasks(&cluster, network);
        let after = snmp_counter(&cluster, "web.1", "Udp", "NoPorts");
        assert_eq!(after - before, u64::from(is_readable), "{network}");
    }
    cluster.wait_output(1, "network doctor bank", |doctor| doctor.code == 0);

    // Every node rotates its key while traffic flows.
    let frames = FrameCapture::record(&cluster);
    let [one, other] = addresses(&cluster, "bank");
    let stream = DatagramStream::start((cluster.pid("web.1"), one), (cluster.pid("web.2"), other));
    cluster.ctl_ok("cluster update --renew-network-keys");
    eventually("nodes speak by their new keys", || {
        let routes = [1, 2].map(|node| uses_second_key(&cluster, node));
        if routes == [true; 2] { Ok(()) } else { Err(format!("{routes:?}\n{}", cluster.logs())) }
    });
    let (sent, received) = stream.stop();
    assert_eq!(received, sent, "datagrams were lost\n{}", cluster.logs());
    let moved = frames.stop().iter().filter(|frame| is_to_port(frame, WIREGUARD_PORTS[1])).count();
    assert!(moved > 0, "nothing goes to the new keys");
    cluster.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn cluster_wide_encryption_covers_all_traffic_and_drops_no_connection() {
    let mut cluster = Cluster::start(2).with_demo();
    cluster.ctl_ok("network create --opt encrypted bank");
    let create = ["service", "create", "--name", "web", "--network", "bank", "-p", "8080:80"];
    let spread = ["--replicas", "2", "--replicas-max-per-node", "1", "--update-monitor", "300ms", "demo:1"];
    cluster.ctl_ok(&[&create[..], &spread].concat());
    eventually("it goes in the clear", || match capture_visibility(&cluster) {
        (true, true) => Ok(()),
        other => Err(format!("{other:?}")),
    });

    let clients: Vec<KeepAliveClient> =
        (0..8).map(|_| KeepAliveClient::start(cluster.endpoint(1, 8080))).collect();
    cluster.ctl_ok("cluster update --encrypt-networks=true");
    assert_eq!(capture_visibility(&cluster), (false, false), "{}", cluster.logs());
    // A restarted daemon adopts the tunnels of the previous daemon.
    cluster.kill_and_restart(2);
    assert_eq!(capture_visibility(&cluster), (false, false), "{}", cluster.logs());
    cluster.wait_output(1, "network doctor", |doctor| {
        let is_well = doctor.stdout.contains("all container traffic between nodes is encrypted");
        doctor.code == 0 && is_well
    });
    cluster.ctl_ok("cluster update --encrypt-networks=false");
    eventually("it goes in the clear again", || match capture_visibility(&cluster) {
        (true, true) => Ok(()),
        other => Err(format!("{other:?}")),
    });
    for client in clients {
        let (asked, outcome) = client.stop();
        assert!(outcome.is_ok() && asked > 10, "a connection was lost after {asked} answers: {outcome:?}");
    }

    // The process that holds a node's tunnels dies while the daemon is down and cannot replace it.
    let before = cluster.running("web");
    cluster.kill(2);
    kill(tunnel_holder_pid(&cluster, 2));
    cluster.restart(2);
    wait_for_both_tasks(&cluster, "bank");
    assert_eq!(cluster.running("web"), before);
    cluster.finish();
}

/// Captures the traffic between the hosts during requests to a published port. Returns whether the payload was
/// readable, and whether unencrypted tunnel frames were seen.
fn capture_visibility(cluster: &Cluster) -> (bool, bool) {
    let frames = FrameCapture::record(cluster);
    (0..16).for_each(|_| assert!(get(cluster.endpoint(1, 8080)).contains("version=1")));
    let frames = frames.stop();
    let is_readable = frames.iter().any(|frame| contains_bytes(frame, b"version=1"));
    (is_readable, frames.iter().any(|frame| tunnel_network(frame).is_some()))
}

struct KeepAliveClient {
    stopped: Arc<AtomicBool>,
    thread: JoinHandle<(u32, std::io::Result<()>)>,
}

impl KeepAliveClient {
    const READ_TIMEOUT: Duration = Duration::from_secs(60);
    const SEND_INTERVAL: Duration = Duration::from_millis(10);

    fn start(to: SocketAddrV4) -> Self {
        let mut stream = TcpStream::connect(to).expect("somebody serves the port");
        stream.set_read_timeout(Some(Self::READ_TIMEOUT)).expect("a limit");
        let stopped = Arc::new(AtomicBool::new(false));
        let until = Arc::clone(&stopped);
        let thread = std::thread::spawn(move || {
            let (mut asked, mut answer) = (0, [0; 4096]);
            while !until.load(Ordering::Relaxed) {
                let sent = stream.write_all(b"GET / HTTP/1.1\r\nHost: test\r\n\r\n");
                match sent.and_then(|()| stream.read(&mut answer)) {
                    Ok(0) => return (asked, Err(std::io::ErrorKind::UnexpectedEof.into())),
                    Ok(_) => asked += 1,
                    Err(error) => return (asked, Err(error)),
                }
                std::thread::sleep(Self::SEND_INTERVAL);
            }
            (asked, Ok(()))
        });
        Self { stopped, thread }
    }

    /// Stops the client. Returns the number of responses, and an error if the connection was lost.
    fn stop(self) -> (u32, std::io::Result<()>) {
        self.stopped.store(true, Ordering::Relaxed);
        self.thread.join().expect("the client ends")
    }
}

fn tunnel_holder_pid(cluster: &Cluster, node: u16) -> i32 {
    *cluster.helpers(node, "keeps the encrypted tunnels").first().expect("the tunnels are held")
}

/// Whether a node sends with its second key, according to the routes in its tunnel namespace.
fn uses_second_key(cluster: &Cluster, node: u16) -> bool {
    let netns =
        File::open(format!("/proc/{}/fd/0", tunnel_holder_pid(cluster, node))).expect("the tunnels are held");
    let routes = udp_socket_within(netns.as_fd(), Ipv4Addr::LOCALHOST.into()).and_then(|socket| {
        let other = cluster.network().node_count() + 1 - node;
        // The other node's block in the gateway pool. Nodes are numbered in the order in which they joined.
        socket.connect((Ipv4Addr::new(10, 192, 4 * u8::try_from(other).expect("a small one"), 0), 9))?;
        socket.local_addr()
    });
    matches!(routes.expect("a route").ip(), IpAddr::V4(source) if source.octets()[3] == 2)
}

/// A stream of numbered datagrams from one task to another, for counting losses.
struct DatagramStream {
    stopped: Arc<AtomicBool>,
    sender: JoinHandle<u32>,
    receiver: JoinHandle<u32>,
    /// Sends the final number of datagrams to the receiver.
    total: mpsc::Sender<u32>,
}

impl DatagramStream {
    /// The interval is long enough that no datagrams are lost if the machine stalls for half a second.
    const SEND_INTERVAL: Duration = Duration::from_millis(5);
    const POLL_INTERVAL: Duration = Duration::from_millis(100);

    /// Starts the stream. `from` and `to` are each a task's PID and address.
    fn start(from: (i32, Ipv4Addr), to: (i32, Ipv4Addr)) -> Self {
        let open = |(pid, address): (i32, Ipv4Addr)| {
            let netns = File::open(format!("/proc/{pid}/ns/net")).expect("the task's network");
            let socket = udp_socket_within(netns.as_fd(), address.into()).expect("a socket");
            socket.set_nonblocking(false).expect("it waits");
            socket
        };
        let (sender, receiver) = (open(from), open(to));
        let end = (to.1, receiver.local_addr().expect("a port").port());
        receiver.set_read_timeout(Some(Self::POLL_INTERVAL)).expect("a limit");
        let stopped = Arc::new(AtomicBool::new(false));
        let (until, (total, totals)) = (Arc::clone(&stopped), mpsc::channel());
        let sender = std::thread::spawn(move || {
            let mut sent = 0;
            while !until.load(Ordering::Relaxed) {
                sender.send_to(b"datagram", end).expect("it is sent");
                sent += 1;
                std::thread::sleep(Self::SEND_INTERVAL);
            }
            sent
        });
        let receiver = std::thread::spawn(move || {
            let (mut received, mut end) = (0, None);
            loop {
                end = end.or_else(|| {
                    totals.try_recv().ok().map(|sent| (sent, Instant::now() + KeepAliveClient::READ_TIMEOUT))
                });
                match receiver.recv(&mut [0; 16]) {
                    Ok(_) => received += 1,
                    Err(_) if end.is_some_and(|(sent, limit)| received >= sent || Instant::now() > limit) => {
                        return received;
                    }
                    Err(_) => {}
                }
            }
        });
        Self { stopped, sender, receiver, total }
    }

    /// Stops the stream, and returns the numbers of sent and received datagrams.
    fn stop(self) -> (u32, u32) {
        self.stopped.store(true, Ordering::Relaxed);
        let sent = self.sender.join().expect("the sender ends");
        self.total.send(sent).expect("the receiver runs");
        (sent, self.receiver.join().expect("the receiver ends"))
    }
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn encrypted_traffic_passes_with_jumbo_frames() {
    if !swarm_test_support::require_program("ip") {
        return;
    }
    let cluster = Cluster::with(Options { nodes: 2, unformed: true, ..Default::default() });
    let ip = |node: Option<u16>, arguments: &str| {
        let mut command = std::process::Command::new("ip");
        command.args(arguments.split(' ')).stdout(std::process::Stdio::piped());
        let child = match node {
            Some(node) => cluster.network().spawn(node, &mut command).unwrap(),
            None => command.spawn().unwrap(),
        };
        let output = swarm_test_support::BoundedChild::output_bounded(child).unwrap();
        assert!(output.status.success(), "ip {arguments}");
        serde_json::from_slice::<Value>(&output.stdout).unwrap_or_default()
    };
    for node in [1, 2] {
        let port = ip(Some(node), "-json link show eth0")[0]["link_index"].clone();
        let links = ip(None, "-json link show");
        let port = links.as_array().unwrap().iter().find(|link| link["ifindex"] == port).unwrap();
        ip(None, &format!("link set {} mtu 9000", port["ifname"].as_str().unwrap()));
        ip(Some(node), "link set eth0 mtu 9000");
    }
    cluster.init();
    cluster.join(2, &cluster.join_token("worker"));
    cluster.load(&busybox_image("busybox:1"));
    cluster.ctl_ok("network create --opt encrypted bank");
    for node in [1, 2] {
        let create = format!(
            "service create -d --init --name app{node} --network bank --constraint node.hostname==node-{node} busybox:1 \
             nc -ll -p 80 -e busybox head -c 500000 /dev/zero"
        );
        cluster.ctl_ok(&create);
        cluster.wait_running(&format!("app{node}"), 1);
    }
    eventually("the download is complete", || {
        let script = "busybox timeout 10 nc app2 80 < /dev/null | busybox wc -c";
        let output = cluster.ctl(&["exec", "app1", "sh", "-c", script]);
        if output.stdout.trim() == "500000" { Ok(()) } else { Err(format!("{output:?}")) }
    });
    cluster.finish();
}
