//! The cluster's privilege profile, and the isolation of tasks that have Docker's default privileges.

use std::fs::{self, File};
use std::net::{Ipv4Addr, SocketAddrV4, UdpSocket};
use std::os::fd::AsRawFd;
use std::time::Duration;

use nix::sched::{CloneFlags, setns};
use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, SockaddrIn, sendto, socket,
};
use swarm_tests::e2e::{Cluster, Laptop, append, busybox_image};

/// The capability bounding sets of the two profiles, as `/proc/PID/status` shows them.
const DOCKER_CAPABILITIES: &str = "00000000a80425fb";
const STRICT_CAPABILITIES: &str = "00000000800405fb";

/// Starts one node with an image that has a setuid copy of busybox, whose `su` stays root for every user.
fn cluster() -> Cluster {
    let cluster = Cluster::start(1);
    let mut image = busybox_image("busybox:1");
    let mut layer = tar::Builder::new(Vec::new());
    append(&mut layer, "suid/su", &fs::read("/bin/busybox").expect("busybox is installed"), 0o4755);
    append(&mut layer, "etc/passwd", b"root::0:0::/:/bin/sh\nweb::1000:1000::/:/bin/sh\n", 0o644);
    image.layers.push(layer.into_inner().expect("the layer is built"));
    cluster.load(&image);
    cluster
}

fn create(cluster: &Cluster, name: &str, options: &str) {
    let line =
        format!("service create --name {name} --stop-signal KILL --update-monitor 100ms {options} busybox:1");
    cluster.ctl_ok(&line);
}

/// Checks the privileges of PID 1 and of an `exec` command, and the output of `service inspect`.
#[track_caller]
fn check(cluster: &Cluster, service: &str, capabilities: &str, no_new_privileges: bool) {
    for process in ["1", "self"] {
        let status = cluster.ctl_ok(&["exec", service, "cat", &format!("/proc/{process}/status")]);
        let flag = format!("NoNewPrivs:\t{}", u8::from(no_new_privileges));
        for line in [&format!("CapBnd:\t{capabilities}"), &flag, "Seccomp:\t2"] {
            assert!(status.contains(line), "{service} lacks {line}: {status}");
        }
    }
    let shown = cluster.ctl_ok(&["service", "inspect", service]);
    assert!(shown.contains(&format!("\"NoNewPrivileges\": {no_new_privileges}")), "{shown}");
    let su = cluster.ctl(&format!("exec --user web {service} /suid/su root -c '/bin/id -u'"));
    assert_eq!(su.stdout == "0\n", !no_new_privileges, "{su:?}");
}

#[test]
fn a_new_cluster_has_dockers_default_privileges() {
    let cluster = cluster();
    assert!(cluster.ctl_ok("cluster info").contains("Privileges   docker"));
    create(&cluster, "plain", "");
    check(&cluster, "plain", DOCKER_CAPABILITIES, false);
    cluster.ctl_ok("exec plain busybox ping -c1 -W5 127.0.0.1");
    // Major 60 is reserved for local use and has no driver. Without the device cgroup, opening it would fail with ENXIO.
    let device = cluster.ctl("exec plain sh -c 'busybox mknod /dev/own c 60 0; cat /dev/own'");
    device.assert_stderr("Operation not permitted");
    create(&cluster, "mapped", "--userns private");
    check(&cluster, "mapped", DOCKER_CAPABILITIES, false);
    create(&cluster, "less", "--cap-drop NET_RAW --security-opt no-new-privileges");
    check(&cluster, "less", "00000000a80405fb", true);
    let file = cluster.directory().join("compose.yaml");
    let web = "image: 'busybox:1', init: true, security_opt: ['no-new-privileges:true']";
    fs::write(&file, format!("name: app\nservices:\n  web: {{{web}}}\n")).expect("the file is written");
    cluster.ctl_ok(&format!("up -f '{}'", file.display()));
    check(&cluster, "app_web", DOCKER_CAPABILITIES, true);
    cluster.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn only_an_admin_changes_the_profile_and_new_tasks_get_it() {
    let cluster = cluster();
    create(&cluster, "web", "");
    let deployer = Laptop::connect(&cluster, "dora", "deployer");
    let strict = ["cluster", "update", "--privileges", "strict"];
    deployer.fails(&strict, 5, "requires the admin role");
    let before = cluster.running("web");
    cluster.ctl_ok(&strict);
    assert!(cluster.ctl_ok("cluster info").contains("Privileges   strict"));
    assert!(cluster.ctl_ok("events").contains("privilege profile strict"));
    assert_eq!(cluster.running("web"), before);
    cluster.ctl_ok("service update --force web");
    check(&cluster, "web", STRICT_CAPABILITIES, true);
    create(&cluster, "sudo", "--security-opt no-new-privileges=false");
    check(&cluster, "sudo", STRICT_CAPABILITIES, false);
    cluster.ctl_ok("cluster update --privileges docker");
    cluster.ctl_ok("service update --force web");
    check(&cluster, "web", DOCKER_CAPABILITIES, false);
    cluster.finish();
}

fn in_task_netns<T: Send>(cluster: &Cluster, service: &str, act: impl FnOnce() -> T + Send) -> T {
    let pid = cluster.pid(&cluster.running(service)[0].id);
    let namespace = File::open(format!("/proc/{pid}/ns/net")).expect("the task runs");
    let enter = || {
        setns(namespace, CloneFlags::CLONE_NEWNET).expect("the namespace is entered");
        act()
    };
    std::thread::scope(|scope| scope.spawn(enter).join().expect("the thread ends"))
}

/// Sends one UDP datagram with any source address through a raw socket, as `NET_RAW` allows.
fn send_raw(from: Ipv4Addr, to: SocketAddrV4, text: &str) {
    let length = u8::try_from(8 + text.len()).expect("the text is short");
    // The kernel fills in the total length and the checksum.
    let ip = [&[0x45, 0, 0, 0, 0, 0, 0, 0, 64, 17, 0, 0][..], &from.octets(), &to.ip().octets()].concat();
    let udp = [&[0x30, 0x39][..], &to.port().to_be_bytes(), &[0, length, 0, 0], text.as_bytes()].concat();
    let raw = socket(AddressFamily::Inet, SockType::Raw, SockFlag::SOCK_CLOEXEC, SockProtocol::Raw);
    let raw = raw.expect("a raw socket is opened");
    sendto(raw.as_raw_fd(), &[ip, udp].concat(), &SockaddrIn::from(to), MsgFlags::empty())
        .expect("it is sent");
}

#[test]
fn raw_packets_do_not_bypass_network_isolation() {
    let cluster = cluster();
    // Some distributions set this loose mode, which must not weaken the filter on the interfaces of tasks.
    let loosen = || fs::write("/proc/sys/net/ipv4/conf/all/rp_filter", "2");
    cluster.network().run_in_node(1, loosen).expect("the node's namespace").expect("the setting is written");
    cluster.ctl_ok("network create --internal closed");
    create(&cluster, "confined", "--network closed");
    create(&cluster, "free", "");
    create(&cluster, "witness", "--publish 9000:9000/udp");
    let receiver =
        in_task_netns(&cluster, "witness", || UdpSocket::bind("0.0.0.0:9000")).expect("the port is free");
    receiver.set_read_timeout(Some(Duration::from_secs(60))).expect("the timeout is set");
    let address = |service| -> Ipv4Addr { cluster.running(service)[0].address.parse().expect("an address") };
    let (confined, free) = (address("confined"), address("free"));
    let (published, direct) = (cluster.endpoint(1, 9000), SocketAddrV4::new(address("witness"), 9000));
    let mut buffer = [0; 64];
    let mut expect_only_control = || {
        in_task_netns(&cluster, "free", || send_raw(free, published, "control"));
        let length = receiver.recv(&mut buffer).expect("the control datagram arrives");
        assert_eq!(String::from_utf8_lossy(&buffer[..length]), "control");
    };
    for (service, from, to, what) in [
        ("confined", confined, published, "out of an internal network"),
        ("confined", free, published, "out of an internal network, as a neighbour"),
        ("confined", Ipv4Addr::new(192, 0, 2, 7), published, "as a client outside"),
        ("free", free, direct, "to an unpublished address"),
        ("free", Ipv4Addr::new(192, 0, 2, 7), direct, "to an unpublished address, as a client outside"),
    ] {
        in_task_netns(&cluster, service, || send_raw(from, to, what));
        expect_only_control();
    }
    expect_only_control();
    drop(receiver);
    cluster.finish();
}
