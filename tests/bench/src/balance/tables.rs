//! Tracks the serving tasks according to the leader, and according to each kernel and DNS server, with the time of each
//! change. The kernel's tables are read with Debian's `nft`, independently of the code that writes them.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader};
use std::net::{Ipv4Addr, UdpSocket};
use std::os::fd::OwnedFd;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use hickory_proto::op::{Message, Query};
use hickory_proto::rr::{Name, RData, RecordType};
use parking_lot::Mutex;
use swarm_proto::v1;
use swarm_proto::v1::watch_client::WatchClient;
use swarm_proto::v1::watch_event::Event;
use swarm_tests::e2e::{Cluster, in_netns};

use crate::operator::Operator;

const TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(2);
const DNS_QUERY_INTERVAL: Duration = Duration::from_millis(5);
/// The time that `nft monitor` gets to start listening.
const MONITOR_START_DELAY: Duration = Duration::from_millis(300);

/// A set of addresses, and the time at which each address was last added or removed.
#[derive(Debug, Default)]
struct AddressHistory {
    current: BTreeSet<Ipv4Addr>,
    changed_at: BTreeMap<Ipv4Addr, Instant>,
}

impl AddressHistory {
    fn set(&mut self, current: BTreeSet<Ipv4Addr>) {
        let now = Instant::now();
        self.changed_at.extend(self.current.symmetric_difference(&current).map(|address| (*address, now)));
        self.current = current;
    }
}

/// The leader's view of a service's tasks, kept current by a watch stream.
pub struct LeaderView(Arc<Mutex<LeaderState>>);

#[derive(Default)]
struct LeaderState {
    serving: BTreeMap<String, v1::Task>,
    gateway_addresses: AddressHistory,
    network_addresses: AddressHistory,
    /// The time since which each ready node has been ready, by host name.
    ready_since: BTreeMap<String, Instant>,
}

impl LeaderView {
    /// Watches `service` in a background thread until the cluster stops.
    pub fn watch(cluster: &Cluster, service: &'static str) -> Self {
        let (state, socket) = (Arc::new(Mutex::new(LeaderState::default())), cluster.socket(1));
        let shared = Arc::clone(&state);
        let watch = async move {
            let mut client = WatchClient::new(Operator::connect(&socket).await?.channel());
            let request = v1::WatchRequest { tasks: true, nodes: true, ..v1::WatchRequest::default() };
            let mut events = client.watch(request).await?.into_inner();
            while let Some(event) = events.message().await?.and_then(|message| message.event) {
                shared.lock().apply_event(event, service);
            }
            anyhow::Ok(())
        };
        thread::spawn(|| tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(watch));
        Self(state)
    }

    pub fn serving(&self) -> Vec<v1::Task> {
        self.0.lock().serving.values().cloned().collect()
    }
}

impl LeaderState {
    fn apply_event(&mut self, event: Event, service: &str) {
        let serves = |task: &v1::Task| {
            let runs = task.status.as_ref().is_some_and(|status| status.state() == v1::TaskState::Running);
            runs && task.desired() == v1::DesiredState::Running && task.service_name == service
        };
        match event {
            Event::Task(task) if serves(&task) => drop(self.serving.insert(task.id.clone(), task)),
            Event::Task(v1::Task { id, .. }) | Event::RemovedTaskId(id) => drop(self.serving.remove(&id)),
            Event::Node(node) => {
                let name = node.engine.as_ref().map(|engine| engine.hostname.clone()).unwrap_or_default();
                if node.state() == v1::NodeState::Ready {
                    self.ready_since.entry(name).or_insert_with(Instant::now);
                } else {
                    self.ready_since.remove(&name);
                }
            }
            _ => {}
        }
        let tasks = || self.serving.values();
        self.gateway_addresses.set(tasks().filter_map(|task| leading_address(&task.address)).collect());
        self.network_addresses.set(
            tasks().flat_map(|task| &task.networks).filter_map(|it| leading_address(&it.address)).collect(),
        );
    }
}

/// The observed backend addresses of one load balancer or DNS server.
pub struct BackendTable {
    pub node: u16,
    label: &'static str,
    /// Selects the task addresses that this table must contain.
    expected: fn(&LeaderState) -> &AddressHistory,
    actual: Arc<Mutex<AddressHistory>>,
    /// The time up to which the leader's decisions have been measured.
    measured_until: Instant,
    monitor: Option<Child>,
}

impl BackendTable {
    pub fn routing_mesh(node: u16, host: &OwnedFd) -> anyhow::Result<Self> {
        Self::new(node, "published port", |state| &state.gateway_addresses).monitor(host)
    }

    pub fn task_balancer(node: u16, task: &OwnedFd) -> anyhow::Result<Self> {
        Self::new(node, "service address", |state| &state.network_addresses).monitor(task)
    }

    pub fn dns_server(node: u16, task: &OwnedFd) -> anyhow::Result<Self> {
        let table = Self::new(node, "name server", |state| &state.network_addresses);
        let (actual, socket) = (Arc::downgrade(&table.actual), connect_dns(task)?);
        thread::spawn(move || {
            while let Some(actual) = actual.upgrade() {
                if let Ok(addresses) = query_addresses(&socket, "tasks.web") {
                    actual.lock().set(addresses);
                }
                thread::sleep(DNS_QUERY_INTERVAL);
            }
        });
        Ok(table)
    }

    fn new(node: u16, label: &'static str, expected: fn(&LeaderState) -> &AddressHistory) -> Self {
        Self { node, label, expected, actual: Arc::default(), measured_until: Instant::now(), monitor: None }
    }

    fn monitor(mut self, netns: &OwnedFd) -> anyhow::Result<Self> {
        let nft = |line: &str| {
            let spawn = || Command::new("nft").args(line.split(' ')).stdout(Stdio::piped()).spawn();
            in_netns(netns, spawn)?.context("nft, of nftables")
        };
        let lines = self.monitor.insert(nft("monitor")?).stdout.take().context("piped")?;
        thread::sleep(MONITOR_START_DELAY);
        let listed = String::from_utf8(nft("list map inet swarm backends")?.wait_with_output()?.stdout)?;
        let (_, elements) = listed.split_once("elements = ").context("the map is empty")?;
        let mut slots: BTreeMap<String, Ipv4Addr> = parse_elements(elements).collect();
        let actual = Arc::clone(&self.actual);
        actual.lock().set(slots.values().copied().collect());
        thread::spawn(move || {
            for line in BufReader::new(lines).lines().map_while(Result::ok) {
                if let Some(elements) = line.strip_prefix("add element inet swarm backends") {
                    slots.extend(parse_elements(elements));
                } else if let Some(elements) = line.strip_prefix("delete element inet swarm backends") {
                    parse_elements(elements).for_each(|(slot, _)| _ = slots.remove(&slot));
                } else if line.starts_with("# new generation") {
                    actual.lock().set(slots.values().copied().collect());
                }
            }
        });
        Ok(self)
    }

    /// Waits until the table matches the leader's view. Returns the lag for each task that was added or removed since
    /// the last call. For a node that was down, the lag counts from its return.
    pub fn measure_lags(&mut self, LeaderView(state): &LeaderView) -> anyhow::Result<Vec<Duration>> {
        let (deadline, Self { node, label, .. }) = (Instant::now() + TIMEOUT, &*self);
        loop {
            let (state, actual) = (state.lock(), self.actual.lock());
            let expected = (self.expected)(&state);
            if actual.current == expected.current {
                let ready_since =
                    state.ready_since.get(&format!("node-{node}")).copied().unwrap_or(self.measured_until);
                let changes = expected.changed_at.iter().filter(|(_, at)| **at > self.measured_until);
                let lag = |(task, at): (_, &Instant)| {
                    Some(actual.changed_at.get(task)?.saturating_duration_since(ready_since.max(*at)))
                };
                let lags = changes.filter_map(lag).collect();
                self.measured_until = Instant::now();
                return Ok(lags);
            }
            ensure!(
                Instant::now() < deadline,
                "the {label} of node {node} has {:?}, not {:?}",
                actual.current,
                expected.current
            );
            drop((state, actual));
            thread::sleep(POLL_INTERVAL);
        }
    }
}

impl Drop for BackendTable {
    fn drop(&mut self) {
        if let Some(monitor) = &mut self.monitor {
            let _ = monitor.kill();
            let _ = monitor.wait();
        }
    }
}

/// Parses nftables map elements of the form `{ KEY : ADDRESS . PORT, … }` into keys and addresses.
fn parse_elements(elements: &str) -> impl Iterator<Item = (String, Ipv4Addr)> {
    elements.split(['{', ',', '}']).filter_map(|element| {
        let (slot, backend) = element.split_once(" : ")?;
        Some((slot.trim().to_owned(), leading_address(backend)?))
    })
}

fn leading_address(text: &str) -> Option<Ipv4Addr> {
    text.split([' ', '/']).next()?.parse().ok()
}

/// Resolves `name` with the DNS server in a task's network namespace.
pub fn resolve(task: &OwnedFd, name: &str) -> anyhow::Result<BTreeSet<Ipv4Addr>> {
    query_addresses(&connect_dns(task)?, name)
}

fn connect_dns(task: &OwnedFd) -> anyhow::Result<UdpSocket> {
    let socket = in_netns(task, || UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)))??;
    socket.connect((Ipv4Addr::new(127, 0, 0, 11), 53))?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    Ok(socket)
}

fn query_addresses(socket: &UdpSocket, name: &str) -> anyhow::Result<BTreeSet<Ipv4Addr>> {
    let mut query = Message::query();
    query.add_query(Query::query(Name::from_ascii(format!("{name}."))?, RecordType::A));
    socket.send(&query.to_vec()?)?;
    let mut response = [0; 4096];
    let length = socket.recv(&mut response)?;
    let address = |data: &RData| if let RData::A(address) = data { Some(address.0) } else { None };
    Ok(Message::from_vec(&response[..length])?.answers.iter().filter_map(|it| address(&it.data)).collect())
}
