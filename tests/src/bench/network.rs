//! Requests between two tasks of a network on two hosts (network namespaces), through the service's address and past it; through a
//! published port and through HAProxy; and how long a node takes to learn of changes.

mod boot;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4, TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use nix::sched::{CloneFlags, unshare};
use swarm_model::in_ipv6;
use swarm_network::{
    DevNetwork, FirewallSocket, Mesh, NodeNetwork, NodeNetworkConfig, Overlay, Protocol, Target,
};

use super::Report;
use super::figures::{Times, milliseconds, rounded};
use super::process::{load_average, within};
use crate::e2e::eventually;

const NUMBER: u16 = 1;
const CLIENT: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 10);
const SERVER: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 11);
const SERVICE: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 2);
/// Where they have IPv6 addresses besides.
const IPV6: &str = "fd00:9::/64";
const PORT: u16 = 80;
/// A small request, and its answer.
const MESSAGE: [u8; 64] = [b'x'; 64];
const CONNECT_LIMIT: Duration = Duration::from_secs(10);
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

/// # Errors
/// The hosts cannot be made (it takes root), or a request fails.
pub fn run(options: &Options) -> anyhow::Result<Report> {
    // In a namespace of its own, with which everything goes.
    thread::scope(|scope| {
        let bench = scope.spawn(|| {
            unshare(CloneFlags::CLONE_NEWNET).context("run this as root")?;
            let hosts = DevNetwork::create("bench", 3)?;
            let report = measure(&hosts, options);
            hosts.destroy()?;
            report
        });
        bench.join().map_err(|_| anyhow::anyhow!("the benchmark panicked"))?
    })
}

fn measure(hosts: &DevNetwork, options: &Options) -> anyhow::Result<Report> {
    let (one, two) = (open(hosts, 1)?, open(hosts, 2)?);
    let mut overlay = Overlay {
        subnet: "10.0.0.0/10".parse()?,
        ipv6_subnet: Some(IPV6.parse()?),
        encrypted: false,
        mtu: None,
        endpoints: BTreeMap::from([(CLIENT, 1), (SERVER, 2)]),
        services: BTreeMap::from([(SERVICE, [SERVER].into())]),
        by_client: [].into(),
    };
    let mut report = Report::new(&["NETWORK", "FIGURE", "OF"]);
    let client = join(&one, &overlay, 1, CLIENT)?;
    let server = join(&two, &overlay, 2, SERVER)?;
    two.set_targets("task", &[Target { protocol: Protocol::Tcp, target_port: PORT }])?;
    let listener = within(&server, || TcpListener::bind((Ipv6Addr::UNSPECIFIED, PORT)))??;
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| serve(&listener, &stop));
        let mut requests = || {
            let [direct, balanced] = [SERVER, SERVICE].map(|address| SocketAddr::from((address, PORT)));
            let ipv6 = (in_ipv6(IPV6.parse()?, SERVICE), PORT).into();
            let mut ways = Ways { client: &client, options, report: &mut report };
            ways.compare("service address to direct", "vip_{}_ratio", [direct, balanced])?;
            ways.compare("service address in IPv6 to IPv4", "ipv6_{}_ratio", [balanced, ipv6])?;
            changes(&one, &mut overlay, options, ways.report)?;
            ways.compare("the first beside all those services", "crowded_vip_{}_ratio", [direct, balanced])?;
            mesh_to_haproxy(hosts, [&one, &two], options, &mut report)
        };
        let requests = requests();
        stop.store(true, Ordering::Relaxed);
        // It wakes the listener up.
        let _ = within(&client, || TcpStream::connect((SERVER, PORT)));
        requests
    })?;
    boot::measure(hosts, options, &mut report)?;
    Ok(report)
}

/// From outside through the first node to the task on the second one. HAProxy goes to the second one's port, and needs no tunnel.
fn mesh_to_haproxy(
    hosts: &DevNetwork,
    nodes: [&NodeNetwork; 2],
    options: &Options,
    report: &mut Report,
) -> anyhow::Result<()> {
    let [proxied, published] = [8081, 8080].map(|port| SocketAddr::from((hosts.address(1), port)));
    let backend = SocketAddrV4::new(gateway_address(2, 0), PORT);
    let ports = [((Protocol::Tcp, published.port()), vec![backend])].into();
    let mesh = Mesh { ports, ..mesh(hosts) };
    for node in nodes {
        node.apply_mesh(&mesh)?;
    }
    let second = SocketAddr::from((hosts.address(2), published.port()));
    let mut config = tempfile::NamedTempFile::new()?;
    let timeouts = "timeout connect 3s\ntimeout client 1m\ntimeout server 1m";
    writeln!(
        config,
        "global\nmaxconn 4096\nlisten all\nmode tcp\n{timeouts}\nbind {proxied}\nserver task {second}"
    )?;
    let mut haproxy = Command::new("haproxy");
    let Ok(mut haproxy) = hosts.spawn(1, haproxy.arg("-f").arg(config.path())) else {
        report.row("published port to HAProxy", "left out".to_owned(), "apt-get install haproxy".to_owned());
        return Ok(());
    };
    eventually("HAProxy listens", || TcpStream::connect(proxied).map_err(|error| error.to_string()));
    let outside = File::open("/proc/thread-self/ns/net")?.into();
    let mut ways = Ways { client: &outside, options, report };
    let compared = ways.compare("published port to HAProxy", "mesh_vs_haproxy_{}", [proxied, published]);
    haproxy.kill()?;
    haproxy.wait()?;
    compared
}

fn mesh(hosts: &DevNetwork) -> Mesh {
    Mesh { nodes: (1..=hosts.nodes()).map(|i| (i, hosts.address(i))).collect(), ..Mesh::default() }
}

/// Of a node's task, numbered from 0.
fn gateway_address(node: u32, task: u32) -> Ipv4Addr {
    (NodeNetworkConfig::DEFAULT_POOL.network().to_bits() + node * 1024 + 11 + task).into()
}

fn open(hosts: &DevNetwork, i: u16) -> anyhow::Result<NodeNetwork> {
    let config = NodeNetworkConfig { prepared: 1, ..NodeNetworkConfig::new(i, hosts.address(i)) };
    let node = hosts.within(i, || NodeNetwork::open(config, FirewallSocket::open()?))??;
    node.apply_mesh(&mesh(hosts))?;
    Ok(node)
}

fn join(node: &NodeNetwork, overlay: &Overlay, index: u32, address: Ipv4Addr) -> anyhow::Result<OwnedFd> {
    node.apply_overlay(NUMBER, Some(overlay))?;
    let netns = node.attach("task", gateway_address(index, 0))?;
    node.join("task", NUMBER, address)?;
    Ok(netns)
}

fn serve(listener: &TcpListener, stop: &AtomicBool) {
    thread::scope(|scope| {
        while let Ok((mut stream, _)) = listener.accept() {
            if stop.load(Ordering::Relaxed) {
                return;
            }
            scope.spawn(move || {
                let mut message = MESSAGE;
                let _ = stream.set_nodelay(true);
                while stream.read_exact(&mut message).is_ok() && stream.write_all(&message).is_ok() {}
            });
        }
    });
}

/// Ways from one client to the server.
struct Ways<'a> {
    client: &'a OwnedFd,
    options: &'a Options,
    report: &'a mut Report,
}

impl Ways<'_> {
    /// The second way to the first, the median. In turns, so that each has the same of what else the machine does. `figure` has
    /// a place for the kind of request.
    fn compare(&mut self, what: &str, figure: &str, ways: [SocketAddr; 2]) -> anyhow::Result<()> {
        for (kind, key, keeps) in
            [("keep-alive", "keepalive", true), ("a connection each", "new_connection", false)]
        {
            let (mut ratios, mut best) = (Vec::new(), [0; 2]);
            for _ in 0..self.options.rounds {
                let [one, other] = ways.map(|to| count(self.client, to, keeps, self.options));
                let (one, other) = (one?, other?);
                ratios.push(other as f64 / one as f64);
                best = [best[0].max(one), best[1].max(other)];
            }
            ratios.sort_by(f64::total_cmp);
            let ratio = rounded(ratios[ratios.len() / 2]);
            let [one, other] = best.map(|count| count * 1_000 / self.options.millis);
            let of = format!("{other} to {one} requests/s at best, load average {}", load_average());
            self.report.row(&format!("{what}, {kind}"), ratio.to_string(), of);
            self.report.figure(figure.replace("{}", key), ratio);
        }
        Ok(())
    }
}

/// Requests that are answered in the time. One that fails ends the benchmark.
fn count(client: &OwnedFd, to: SocketAddr, keeps: bool, options: &Options) -> anyhow::Result<u64> {
    let (answered, end) = (AtomicU64::new(0), Instant::now() + Duration::from_millis(options.millis));
    let ask = || -> anyhow::Result<()> {
        let mut open = None;
        while Instant::now() < end {
            let mut stream = match open.take().filter(|_| keeps) {
                Some(stream) => stream,
                None => TcpStream::connect_timeout(&to, CONNECT_LIMIT).context(to)?,
            };
            stream.set_nodelay(true)?;
            let mut answer = [0; MESSAGE.len()];
            stream.write_all(&MESSAGE)?;
            stream.read_exact(&mut answer)?;
            ensure!(answer == MESSAGE, "another answer came");
            answered.fetch_add(1, Ordering::Relaxed);
            open = Some(stream);
        }
        Ok(())
    };
    thread::scope(|scope| {
        let clients: Vec<_> = (0..options.clients).map(|_| scope.spawn(|| within(client, ask)?)).collect();
        let ends =
            clients.into_iter().map(|it| it.join().map_err(|_| anyhow::anyhow!("a client panicked"))?);
        ends.collect::<anyhow::Result<Vec<()>>>()
    })?;
    Ok(answered.into_inner().max(1))
}

fn changes(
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
    let begun = Instant::now();
    node.apply_overlay(NUMBER, Some(overlay))?;
    let took = milliseconds(begun.elapsed());
    let of = format!("{} tasks of {} services", overlay.endpoints.len(), overlay.services.len());
    report.row("from nothing, one task here", format!("{took} ms"), of);
    report.figure("network_from_nothing_ms", took);
    let mut times = Vec::new();
    for change in 0..CHANGES {
        let backends = overlay.services.entry(0x0a20_0000.into()).or_default();
        backends.pop_first();
        backends.insert(Ipv4Addr::new(10, 48, 0, change));
        let begun = Instant::now();
        node.apply_overlay(NUMBER, Some(overlay))?;
        times.push(begun.elapsed());
    }
    let times = Times::of(times).context("no change")?;
    report.row(
        "one task of a service replaced, median",
        format!("{} ms", times.median_ms()),
        format!("{CHANGES}"),
    );
    report.figure("backend_changed_median_ms", times.median_ms());
    Ok(())
}
