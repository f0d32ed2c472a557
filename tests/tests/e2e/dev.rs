//! Tests `swarmd dev`: a temporary cluster that leaks nothing, however it exits.

use std::io::{BufRead, BufReader};
use std::net::{Ipv4Addr, SocketAddrV4, TcpListener, UdpSocket};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use rustix::process::Signal;
use swarm_network::DevNetwork;
use swarm_test_support::{BoundedChild, BoundedReader, run_bounded};
use swarm_tests::e2e::{
    Arguments, binary, busybox_image, cgroups_named, demo_image, eventually, get, require_root, signal,
    try_get, unique_name,
};
use tempfile::TempDir;

use crate::host_ports::{UDP_RECEIVED, udp_received};

struct DevCluster {
    name: String,
    home: TempDir,
    child: Child,
}

impl DevCluster {
    fn start(name: String, home: TempDir) -> Self {
        require_root();
        let mut child = Command::new(binary("swarmd"))
            .args(["dev", "--nodes", "2", "--name", &name])
            .env("XDG_CONFIG_HOME", home.path())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .expect("swarmd starts");
        let mut line = String::new();
        let output = child.stdout.take().expect("it is piped");
        BufReader::new(BoundedReader::new(output)).read_line(&mut line).expect("a line");
        assert!(line.contains("ready") && line.contains(&name), "{line:?}");
        Self { name, home, child }
    }

    fn ctl(&self, arguments: impl Arguments) -> String {
        let mut command = Command::new(binary("swarmctl"));
        command
            .args(["--context", &self.name])
            .args(arguments.words())
            .env("XDG_CONFIG_HOME", self.home.path());
        let output = run_bounded(&mut command).expect("swarmctl starts");
        assert!(output.status.success(), "{arguments:?}: {output:?}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// Runs two replicas behind a port on this machine's loopback address.
    fn deploy_demo(&self) {
        assert_eq!(self.ctl("node ls -q").lines().count(), 2);
        let image = demo_image("demo:1", "1").write(self.home.path());
        self.ctl(&format!("image load -i '{}'", image.display()));
        let port = free_port();
        let publish = format!("{port}:80");
        self.ctl(&format!("service create --name web --replicas 2 -p {publish} demo:1"));
        assert!(get(SocketAddrV4::new(Ipv4Addr::LOCALHOST, port)).contains("version=1"));
    }

    fn leaks(&self) -> Vec<String> {
        let mut leaked: Vec<String> = Vec::new();
        let processes = DevNetwork::list_processes(&self.name).expect("processes can be listed");
        leaked.extend(processes.iter().map(|process| format!("process {process:?}")));
        for node in 1..=2 {
            let parent = format!("swarm-dev-{}-{node}", self.name);
            leaked.extend(cgroups_named(&parent).iter().map(|path| path.display().to_string()));
        }
        let mounts = std::fs::read_to_string("/proc/self/mountinfo").expect("the mounts");
        let directory = format!("swarm-dev/{}", self.name);
        leaked.extend(mounts.lines().filter(|line| line.contains(&directory)).map(str::to_owned));
        let context = self.home.path().join(format!("swarmctl/contexts/{}.json", self.name));
        let directories =
            ["/var/lib/swarm-dev", "/run/swarm-dev"].map(|root| Path::new(root).join(&self.name));
        let paths = directories.into_iter().chain([context]);
        leaked.extend(paths.filter(|path| path.exists()).map(|path| path.display().to_string()));
        let links = std::fs::read_dir("/sys/class/net").expect("the devices").flatten();
        let links = links.map(|link| link.file_name().to_string_lossy().into_owned());
        leaked.extend(links.filter(|link| link.contains(&self.name)));
        leaked
    }

    fn assert_no_leaks(&self) {
        eventually("nothing is left", || {
            let leaked = self.leaks();
            if leaked.is_empty() { Ok(()) } else { Err(format!("{leaked:#?}")) }
        });
    }
}

impl Drop for DevCluster {
    fn drop(&mut self) {
        signal(&self.child, Signal::TERM);
        let _ = self.child.wait_bounded();
    }
}

fn free_port() -> u16 {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a port");
    listener.local_addr().expect("its address").port()
}

fn home() -> TempDir {
    tempfile::tempdir().expect("a directory")
}

#[test]
fn a_dev_cluster_leaves_nothing_on_any_signal() {
    for kind in [Signal::TERM, Signal::INT, Signal::HUP] {
        let mut dev = DevCluster::start(unique_name(), home());
        dev.deploy_demo();
        signal(&dev.child, kind);
        let status = dev.child.wait_bounded().expect("it ends");
        assert!(status.success(), "{kind:?}: {status:?}");
        dev.assert_no_leaks();
    }
}

#[test]
fn the_next_dev_cluster_cleans_up_after_one_that_was_killed() {
    let mut killed = DevCluster::start(unique_name(), home());
    killed.deploy_demo();
    let (name, daemon) = (killed.name.clone(), killed.child.id());
    killed.child.kill().expect("killed");
    killed.child.wait().expect("waited for");
    assert!(!killed.leaks().is_empty(), "its containers go on: {daemon}");
    let next = DevCluster::start(name, home());
    assert_eq!(next.ctl("service ls -q"), "", "it is a new cluster");
    next.deploy_demo();
    signal(&next.child, Signal::TERM);
    next.assert_no_leaks();
}

#[test]
fn ports_with_host_addresses_are_proxied_only_at_those_addresses() {
    let dev = DevCluster::start(unique_name(), home());
    let image = demo_image("demo:1", "1").write(dev.home.path());
    dev.ctl(&format!("image load -i '{}'", image.display()));
    // The address that the machine uses to reach a node is its own address on the cluster's bridge.
    let nodes: serde_json::Value = serde_json::from_str(&dev.ctl("node inspect node-1")).unwrap();
    let node: Ipv4Addr = nodes[0]["Status"]["Addr"].as_str().unwrap().parse().unwrap();
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).unwrap();
    socket.connect((node, 9)).unwrap();
    let (machine, loopback) = (socket.local_addr().unwrap().ip(), Ipv4Addr::LOCALHOST.into());

    let port = free_port();
    let publish = format!("published={port},target=80,host_ip={loopback},mode=host");
    dev.ctl(&format!("service create --name web --update-monitor 1s -p {publish} demo:1"));
    let check = |open, closed| {
        eventually("the port answers", || try_get((open, port)));
        assert!(try_get((closed, port)).is_err() && try_get((node, port)).is_err());
    };
    check(loopback, machine);
    for (open, closed) in [(machine, loopback), (loopback, machine)] {
        let publish = format!("{open}:{port}:80");
        dev.ctl(&format!("service update --publish-rm 80 --publish-add {publish} web"));
        check(open, closed);
    }
    dev.ctl("service rm web");
    eventually("the port is released", || {
        TcpListener::bind((loopback, port)).map_err(|error| error.to_string())
    });
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_udp_sender_with_a_fixed_source_port_follows_the_service() {
    let dev = DevCluster::start(unique_name(), home());
    let image = busybox_image("busybox:1").write(dev.home.path());
    dev.ctl(&format!("image load -i '{}'", image.display()));
    let (sender, port) = (UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap(), free_port());
    let send = || sender.send_to(b"x", (Ipv4Addr::LOCALHOST, port)).unwrap();
    let check = |when: &str| {
        eventually(&format!("a datagram arrives {when}"), || {
            send();
            udp_received(&dev.ctl(&[&["exec", "sink"][..], &UDP_RECEIVED].concat()))
        });
    };
    for address in ["", "127.0.0.1:", ""] {
        send();
        let publish = format!("{address}{port}:514/udp");
        dev.ctl(&format!("service create --name=sink --init --update-monitor=100ms -p {publish} busybox:1"));
        check(&format!("after {publish} was published"));
        dev.ctl("service update --force sink");
        check("after an update");
        dev.ctl("service rm sink");
    }
}
