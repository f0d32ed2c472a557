//! Tests the DNS server over loopback sockets.

#![allow(clippy::unwrap_used, reason = "a test stops at its first surprise")]

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::{Name, RecordType};
use swarm_dns::{DnsServeGuard, DnsServer, SearchDomains, TaskDnsConfig, Upstream};
use swarm_model::{Endpoint, NetworkId, NetworkTable, ServiceId};
use swarm_network::DnsSockets;
use tokio::task::spawn_blocking;
use tokio::time::advance;

const TEST_TIMEOUT: Duration = Duration::from_secs(60);
/// Slightly more than the delay after which the next upstream server is queried.
const FALLBACK_STEP: Duration = Duration::from_millis(1_100);

/// Returns a network with tasks of these names, which get consecutive addresses.
fn network(tasks: &[&str]) -> BTreeMap<NetworkId, Arc<NetworkTable>> {
    let service = ServiceId::from_u128(1);
    let endpoint = |(last, name): (u32, &&str)| {
        let address = Ipv4Addr::from_bits(Ipv4Addr::new(10, 128, 0, 1).to_bits() + last);
        (
            address,
            Endpoint {
                node: 1,
                service,
                name: (*name).to_owned(),
                hostname: String::new(),
                outdated_nodes: [].into(),
            },
        )
    };
    let table = NetworkTable {
        name: "app".to_owned(),
        number: 1,
        subnet: "10.128.0.0/16".parse().unwrap(),
        ipv6_subnet: None,
        gateway: Ipv4Addr::new(10, 128, 0, 1),
        mtu: None,
        internal: false,
        encrypted: false,
        endpoints: (1..).zip(tasks).map(endpoint).collect(),
        services: BTreeMap::new(),
    };
    BTreeMap::from([(NetworkId::from_u128(1), Arc::new(table))])
}

struct TestServer {
    dns: Arc<DnsServer>,
    sockets: DnsSockets,
    address: SocketAddr,
}

impl TestServer {
    fn new(tasks: &[&str]) -> Self {
        let dns = Arc::new(DnsServer::default());
        dns.set_networks(&network(tasks));
        let tcp = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = tcp.local_addr().unwrap();
        let udp = UdpSocket::bind(address).unwrap();
        Self { dns, sockets: DnsSockets { udp, tcp }, address }
    }

    fn response_code(&self, name: &str) -> ResponseCode {
        resolve(self.address, name).metadata.response_code
    }

    fn serve(&self, upstream: Upstream) -> DnsServeGuard {
        self.serve_with_search(upstream, "")
    }

    fn serve_with_search(&self, upstream: Upstream, resolv_conf: &str) -> DnsServeGuard {
        let sockets = DnsSockets {
            udp: self.sockets.udp.try_clone().unwrap(),
            tcp: self.sockets.tcp.try_clone().unwrap(),
        };
        let networks = vec![NetworkId::from_u128(1)];
        let search_domains = SearchDomains::from_resolv_conf(resolv_conf);
        let asker = TaskDnsConfig {
            networks,
            addresses: Vec::new(),
            stack: None,
            upstream,
            links: [].into(),
            forwards_short_names: !resolv_conf.is_empty(),
            search_domains,
        };
        self.dns.serve_task(sockets, asker).unwrap()
    }
}

fn dns_request(name: &str) -> Message {
    let mut question = Message::query();
    question.add_query(Query::query(Name::from_ascii(name).unwrap(), RecordType::A));
    question
}

fn send_request(to: SocketAddr, name: &str) -> UdpSocket {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.connect(to).unwrap();
    socket.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
    socket.send(&dns_request(name).to_vec().unwrap()).unwrap();
    socket
}

fn receive_response(socket: &UdpSocket) -> Message {
    let mut buffer = [0; 4096];
    let length = socket.recv(&mut buffer).unwrap();
    Message::from_vec(&buffer[..length]).unwrap()
}

fn resolve(to: SocketAddr, name: &str) -> Message {
    receive_response(&send_request(to, name))
}

fn record_text(response: &Message) -> String {
    response.answers.iter().map(|record| record.data.to_string()).collect()
}

fn custom_upstream(servers: &[SocketAddr]) -> Upstream {
    let netns = std::fs::File::open("/proc/self/ns/net").unwrap();
    Upstream::Custom { servers: servers.to_vec(), netns: Arc::new(netns.into()) }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_change_takes_effect_immediately() {
    let local = TestServer::new(&["web.1"]);
    let _serving = local.serve(Upstream::Disabled);
    assert_eq!(record_text(&resolve(local.address, "web.1.")), "10.128.0.2");
    assert_eq!(local.response_code("web.2."), ResponseCode::NXDomain);
    local.dns.set_networks(&network(&["db.1", "web.2"]));
    assert_eq!(record_text(&resolve(local.address, "web.2.")), "10.128.0.3");
    assert_eq!(local.response_code("web.1."), ResponseCode::NXDomain);
}

/// The upstream server is a second test server. The address listed before it has no server.
#[tokio::test(flavor = "multi_thread")]
async fn an_unknown_name_is_forwarded_upstream() {
    let (remote, local) = (TestServer::new(&["example.org"]), TestServer::new(&["web.1"]));
    let _other = remote.serve(Upstream::Disabled);
    let _serving = local.serve(custom_upstream(&["127.0.0.1:9".parse().unwrap(), remote.address]));
    let pending = send_request(local.address, "example.org.");
    assert_eq!(record_text(&receive_response(&pending)), "10.128.0.2");
    assert_eq!(local.response_code("nobody.example.org."), ResponseCode::NXDomain);
    // A short name is rejected locally, without an upstream server.
    drop(_other);
    assert_eq!(local.response_code("short."), ResponseCode::NXDomain);
}

#[tokio::test(flavor = "multi_thread")]
async fn servfail_is_returned_if_no_upstream_server_responds() {
    let local = TestServer::new(&[]);
    let _serving = local.serve(custom_upstream(&["127.0.0.1:9".parse().unwrap()]));
    assert_eq!(local.response_code("example.org."), ResponseCode::ServFail);
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_queue_while_no_server_runs() {
    let local = TestServer::new(&["web.1"]);
    drop(local.serve(Upstream::Disabled));
    let waiting = send_request(local.address, "web.1.");
    let mut stream = TcpStream::connect(local.address).unwrap();
    let pending = dns_request("web.1.").to_vec().unwrap();
    stream.write_all(&u16::try_from(pending.len()).unwrap().to_be_bytes()).unwrap();
    stream.write_all(&pending).unwrap();
    let _serving = local.serve(Upstream::Disabled);
    assert_eq!(record_text(&receive_response(&waiting)), "10.128.0.2");
    stream.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
    let mut length = [0; 2];
    stream.read_exact(&mut length).unwrap();
    let mut response = vec![0; usize::from(u16::from_be_bytes(length))];
    stream.read_exact(&mut response).unwrap();
    assert_eq!(record_text(&Message::from_vec(&response).unwrap()), "10.128.0.2");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_short_name_is_forwarded_with_each_search_domain() {
    let (remote, local) =
        (TestServer::new(&["x", "files.corp.test", "web.corp.test"]), TestServer::new(&["web"]));
    let _other = remote.serve(Upstream::Disabled);
    let _serving = local.serve_with_search(custom_upstream(&[remote.address]), "search other.test corp.test");
    let response = resolve(local.address, "files.");
    let records: Vec<_> = response.answers.iter().map(|it| format!("{} {}", it.name, it.data)).collect();
    assert_eq!(records, ["files. files.corp.test.", "files.corp.test. 10.128.0.3"]);
    assert_eq!(record_text(&resolve(local.address, "web.")), "10.128.0.2", "the network's own name wins");
    assert_eq!(record_text(&resolve(local.address, "x.")), "10.128.0.2", "the bare name is tried last");
    assert_eq!(local.response_code("missing."), ResponseCode::NXDomain);
}

/// Keeps tokio's paused clock from advancing by itself, which it does only while no blocking task runs.
fn hold_clock() -> mpsc::Sender<()> {
    let (guard, dropped) = mpsc::channel();
    spawn_blocking(move || dropped.recv());
    guard
}

/// Waits until a datagram has arrived, and leaves it in the socket.
async fn wait_for_datagram(socket: &UdpSocket) {
    let socket = socket.try_clone().unwrap();
    socket.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
    spawn_blocking(move || socket.peek(&mut [0; 512])).await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_name_that_is_forwarded_waits_for_a_slow_first_server() {
    let _clock = hold_clock();
    let (slow, fallback, local) =
        (TestServer::new(&["files.corp.test"]), TestServer::new(&[]), TestServer::new(&[]));
    let _serving = local.serve(custom_upstream(&[slow.address, fallback.address]));
    let pending = send_request(local.address, "files.corp.test.");
    wait_for_datagram(&slow.sockets.udp).await;
    advance(FALLBACK_STEP).await;
    wait_for_datagram(&fallback.sockets.udp).await;
    let _fallback = fallback.serve(Upstream::Disabled);
    // The fallback server responds to the forwarded query before it responds to this later query.
    wait_for_datagram(&send_request(fallback.address, "files.corp.test.")).await;
    advance(FALLBACK_STEP).await;
    let _slow = slow.serve(Upstream::Disabled);
    wait_for_datagram(&pending).await;
    assert_eq!(record_text(&receive_response(&pending)), "10.128.0.2");
}

/// Resolvers wait for 5 s, so the third server must be queried before the first two have timed out.
#[tokio::test(start_paused = true)]
async fn a_name_is_forwarded_to_the_third_server_if_two_are_unresponsive() {
    let _clock = hold_clock();
    let unresponsive = [TestServer::new(&[]), TestServer::new(&[])];
    let (fallback, local) = (TestServer::new(&["example.org"]), TestServer::new(&[]));
    let _fallback = fallback.serve(Upstream::Disabled);
    let _serving =
        local.serve(custom_upstream(&[unresponsive[0].address, unresponsive[1].address, fallback.address]));
    let pending = send_request(local.address, "example.org.");
    for server in &unresponsive {
        wait_for_datagram(&server.sockets.udp).await;
        advance(FALLBACK_STEP).await;
    }
    wait_for_datagram(&pending).await;
    assert_eq!(record_text(&receive_response(&pending)), "10.128.0.2");
}
