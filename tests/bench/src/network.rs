//! Compares request rates between tasks on two hosts (network namespaces): through the virtual IP and directly, and
//! through a published port and HAProxy. Also measures how long a node takes to apply network changes.

mod boot;
mod load;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::Write;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4, TcpStream};
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::process::Command;
use std::thread;
use std::time::Instant;

use anyhow::Context;
use nix::sched::{CloneFlags, unshare};
use swarm_model::embed_in_ipv6;
use swarm_network::{
    DevNetwork, FirewallSocket, Mesh, NodeNetwork, NodeNetworkConfig, Overlay, Protocol, TargetPort,
};
use swarm_tests::e2e::{eventually, in_netns, unique_name};

use super::Report;
use super::process::load_average;
use super::statistics::{Timings, median, milliseconds, rounded};

const NETWORK_NUMBER: u16 = 1;
const CLIENT: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 10);
const SERVER: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 11);
const SERVICE: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 2);
/// The IPv6 subnet of the dual-stack network.
const IPV6_SUBNET: &str = "fd00:9::/64";
/// One server port per measured path. Two paths to the same port would share the client's ephemeral ports, and after
/// about 30,000 connections the kernel has to search for free ports.
const PORTS: Range<u16> = 80..90;
const CHANGES: u8 = 200;

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Measurements of each way, in turns
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    rounds: u32,
    /// Length of one, in milliseconds
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u64).range(10..=600_000))]
    millis: u64,
    /// Clients at the same time
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    clients: u32,
    /// Services on the network, of ten tasks each, when one of them changes
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(1..=6_000))]
    services: u32,
    /// Tasks of a node that has just booted, ten on each network
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(10..=1_000))]
    tasks: u32,
}

/// Requires root to create the hosts. Fails if any request fails.
pub fn run(options: &Options) -> anyhow::Result<Report> {
    // Run in a private network namespace, so that everything is removed with the namespace.
    thread::scope(|scope| {
        let bench = scope.spawn(|| {
            unshare(CloneFlags::CLONE_NEWNET).context("run this as root")?;
            let hosts = DevNetwork::create(&unique_name(), 3)?;
            let report = measure(&hosts, options);
            hosts.destroy()?;
            report
        });
        bench.join().map_err(|_| anyhow::anyhow!("the benchmark panicked"))?
    })
}

fn measure(hosts: &DevNetwork, options: &Options) -> anyhow::Result<Report> {
    let (one, two) = (open_node(hosts, 1)?, open_node(hosts, 2)?);
    let mut overlay = Overlay {
        subnet: "10.0.0.0/10".parse()?,
        ipv6_subnet: Some(IPV6_SUBNET.parse()?),
        encrypted: false,
        mtu: None,
        endpoints: BTreeMap::from([(CLIENT, 1), (SERVER, 2)]),
        services: BTreeMap::from([(SERVICE, [SERVER].into())]),
        avoided_ports: [].into(),
        held_ports: [].into(),
        blocked_clients: [].into(),
        affinity_services: [].into(),
    };
    let mut report = Report::new(&["NETWORK", "FIGURE", "OF"]);
    let client = join(&one, &overlay, 1, CLIENT)?;
    let server = join(&two, &overlay, 2, SERVER)?;
    let targets: Vec<TargetPort> =
        PORTS.map(|target_port| TargetPort { protocol: Protocol::Tcp, target_port }).collect();
    two.set_target_ports("task", &targets)?;
    let _server = in_netns(&server, || load::serve(PORTS))??;
    let ipv6 = embed_in_ipv6(IPV6_SUBNET.parse()?, SERVICE);
    let mut ports = PORTS;
    let mut to = |address: IpAddr| SocketAddr::new(address, ports.next().expect("there is one for each way"));
    let mut paths = PathComparison { client: &client, options, report: &mut report };
    paths.compare("service address to direct", "vip_{}_ratio", [to(SERVER.into()), to(SERVICE.into())])?;
    let addresses = [to(SERVICE.into()), to(ipv6.into())];
    paths.compare("service address in IPv6 to IPv4", "ipv6_{}_ratio", addresses)?;
    measure_changes(&one, &mut overlay, options, paths.report)?;
    let crowded = [to(SERVER.into()), to(SERVICE.into())];
    paths.compare("the first beside all those services", "crowded_vip_{}_ratio", crowded)?;
    compare_mesh_with_haproxy(hosts, [&one, &two], options, &mut report)?;
    boot::measure(hosts, options, &mut report)?;
    Ok(report)
}

/// Compares the routing mesh with HAProxy, for external requests through node 1 to a task on node 2. HAProxy first
/// forwards to node 2's published port, without the tunnel, and then to the task, through the mesh's tunnel.
fn compare_mesh_with_haproxy(
    hosts: &DevNetwork,
    nodes: [&NodeNetwork; 2],
    options: &Options,
    report: &mut Report,
) -> anyhow::Result<()> {
    let [published, proxied, published_too, tunnelled] =
        [8080, 8081, 8083, 8084].map(|port| SocketAddr::from((hosts.node_address(1), port)));
    let second = SocketAddr::from((hosts.node_address(2), 8082));
    let task = |from_last| SocketAddrV4::new(gateway_address(2, 0), PORTS.end - from_last);
    let forward = |from: SocketAddr, to| ((Protocol::Tcp, from.port()), vec![task(to)]);
    let ports = [forward(published, 1), forward(second, 2), forward(published_too, 3)].into();
    let mesh = Mesh { ports, ..mesh(hosts) };
    for node in nodes {
        node.apply_mesh(&mesh)?;
    }
    let mut config = tempfile::NamedTempFile::new()?;
    writeln!(config, "global\nmaxconn 4096\ndefaults\nmode tcp")?;
    writeln!(config, "timeout connect 3s\ntimeout client 1m\ntimeout server 1m")?;
    writeln!(config, "listen beside\nbind {proxied}\nserver task {second}")?;
    writeln!(config, "listen through\nbind {tunnelled}\nserver task {}", task(4))?;
    let mut haproxy = Command::new("haproxy");
    let Ok(mut haproxy) = hosts.spawn(1, haproxy.arg("-f").arg(config.path())) else {
        report.row("published port to HAProxy", "left out".to_owned(), "apt-get install haproxy".to_owned());
        return Ok(());
    };
    eventually("HAProxy listens", || TcpStream::connect(proxied).map_err(|error| error.to_string()));
    let outside = File::open("/proc/thread-self/ns/net")?.into();
    let mut paths = PathComparison { client: &outside, options, report };
    let compared = paths
        .compare("published port to HAProxy", "mesh_vs_haproxy_{}", [proxied, published])
        .and_then(|()| {
            paths.compare(
                "to HAProxy through the tunnel",
                "mesh_vs_tunnelled_haproxy_{}",
                [tunnelled, published_too],
            )
        });
    haproxy.kill()?;
    haproxy.wait()?;
    compared
}

fn mesh(hosts: &DevNetwork) -> Mesh {
    Mesh { nodes: (1..=hosts.node_count()).map(|i| (i, hosts.node_address(i))).collect(), ..Mesh::default() }
}

/// The gateway network address of a node's task. Tasks are numbered from 0.
fn gateway_address(node: u32, task: u32) -> Ipv4Addr {
    (NodeNetworkConfig::DEFAULT_POOL.network().to_bits() + node * 1024 + 11 + task).into()
}

fn open_node(hosts: &DevNetwork, i: u16) -> anyhow::Result<NodeNetwork> {
    let config =
        NodeNetworkConfig { spare_namespaces: 1, ..NodeNetworkConfig::new(i, hosts.node_address(i)) };
    let node = hosts.run_in_node(i, || NodeNetwork::open(config, FirewallSocket::open()?))??;
    node.apply_mesh(&mesh(hosts))?;
    Ok(node)
}

fn join(node: &NodeNetwork, overlay: &Overlay, index: u32, address: Ipv4Addr) -> anyhow::Result<OwnedFd> {
    node.apply_overlay(NETWORK_NUMBER, Some(overlay))?;
    let netns = node.attach("task", gateway_address(index, 0))?;
    node.join_overlay("task", NETWORK_NUMBER, address)?;
    Ok(netns)
}

/// Compares network paths from one client to the server.
struct PathComparison<'a> {
    client: &'a OwnedFd,
    options: &'a Options,
    report: &'a mut Report,
}

impl PathComparison<'_> {
    /// Reports the median ratio of the second path's request rate to the first path's. The paths alternate, so that
    /// other load on the machine affects both equally. `{}` in `metric` is replaced with the kind of request.
    fn compare(&mut self, label: &str, metric: &str, paths: [SocketAddr; 2]) -> anyhow::Result<()> {
        for (kind, key, keep_alive) in
            [("keep-alive", "keepalive", true), ("a connection each", "new_connection", false)]
        {
            let (mut ratios, mut best) = (Vec::new(), [0; 2]);
            for round in 0..self.options.rounds as usize {
                let mut counts = [0; 2];
                // The paths take turns to go first, because the second finds the first's conntrack entries.
                for index in [round % 2, 1 - round % 2] {
                    let count = || load::count_requests(paths[index], keep_alive, self.options);
                    counts[index] = in_netns(self.client, count)??;
                }
                let [one, other] = counts;
                ratios.push(other as f64 / one as f64);
                best = [best[0].max(one), best[1].max(other)];
            }
            let ratio = rounded(median(ratios));
            let [one, other] = best.map(|count| count * 1_000 / self.options.millis);
            let details = format!("{other} to {one} requests/s at best, load average {}", load_average());
            self.report.row(&format!("{label}, {kind}"), ratio.to_string(), details);
            self.report.metric(metric.replace("{}", key), ratio);
        }
        Ok(())
    }
}

fn measure_changes(
    node: &NodeNetwork,
    overlay: &mut Overlay,
    options: &Options,
    report: &mut Report,
) -> anyhow::Result<()> {
    for service in 0..options.services {
        let tasks: BTreeSet<Ipv4Addr> =
            (0..10).map(|task| (0x0a01_0000 + service * 10 + task).into()).collect();
        overlay.endpoints.extend(tasks.iter().map(|&task| (task, 2)));
        overlay.services.insert((0x0a20_0000 + service).into(), tasks);
    }
    let started = Instant::now();
    node.apply_overlay(NETWORK_NUMBER, Some(overlay))?;
    let took = milliseconds(started.elapsed());
    let details = format!("{} tasks of {} services", overlay.endpoints.len(), overlay.services.len());
    report.row("from nothing, one task here", format!("{took} ms"), details);
    report.metric("network_from_nothing_ms", took);
    let mut times = Vec::new();
    for change in 0..CHANGES {
        let backends = overlay.services.entry(0x0a20_0000.into()).or_default();
        backends.pop_first();
        backends.insert(Ipv4Addr::new(10, 48, 0, change));
        let started = Instant::now();
        node.apply_overlay(NETWORK_NUMBER, Some(overlay))?;
        times.push(started.elapsed());
    }
    let times = Timings::new(times).context("no change")?;
    let median = format!("{} ms", times.median_ms());
    report.row("one task of a service replaced, median", median, format!("{CHANGES}"));
    report.metric("backend_changed_median_ms", times.median_ms());
    Ok(())
}
