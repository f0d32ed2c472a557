//! Tests route certificates: from an ACME server (Pebble), from the local CA and from a secret.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use serde_json::json;
use swarm_test_support::{require_program, run_bounded};
use swarm_tests::e2e::{Cluster, KillOnDrop, Options, busybox_image, eventually};

const SERVER: &str = "mkdir -p /www; echo hello > /www/index.html; exec busybox httpd -f -p 8000 -h /www";
/// This host never joins the cluster. It runs the CA and the DNS server, so their ports can be fixed.
const CA_NODE: u16 = 4;
const LOG_ORDERED: &str = "Added order";
const LOG_VALIDATING: &str = "Attempting to validate w/ HTTP";
const LOG_ISSUED: &str = "Issued certificate serial";

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_leader_killed_during_an_order_causes_no_second_certificate() {
    let Some((mut cluster, pebble)) = cluster_with_pebble() else { return };
    let leader = cluster.leader(1).unwrap();
    let survivor = leader % 3 + 1;
    pebble.set_address("shop.test", cluster.address(survivor));

    // The validation cannot finish until the leader is dead.
    filter_port_80(&cluster, "drop");
    create_service(&cluster, "shop.test:8000");
    eventually("the CA validates", || {
        if pebble.count_in_log(LOG_VALIDATING) > 0 { Ok(()) } else { Err(cluster.logs()) }
    });
    cluster.kill(leader);
    filter_port_80(&cluster, "accept");
    let first = wait_for_serial(&cluster, survivor, &pebble.root, |_| true);
    cluster.restart(leader);
    cluster.wait_voting(3);
    wait_for_route(&cluster, &format!("{}:14000 valid", pebble.address));
    for node in 1..=3 {
        wait_for_serial(&cluster, node, &pebble.root, |serial| serial == first);
    }
    assert_eq!((pebble.count_in_log(LOG_ORDERED), pebble.count_in_log(LOG_ISSUED)), (1, 1));

    cluster.ctl_ok("route renew shop.test");
    let second = wait_for_serial(&cluster, 1, &pebble.root, |serial| serial != first);

    cluster.ctl_ok("service rm shop");
    wait_for_route(&cluster, "");
    create_service(&cluster, "shop.test:8000");
    cluster.wait_running("shop", 1);
    for node in 1..=3 {
        wait_for_serial(&cluster, node, &pebble.root, |serial| serial == second);
    }
    assert_eq!((pebble.count_in_log(LOG_ORDERED), pebble.count_in_log(LOG_ISSUED)), (2, 2));
}

#[test]
fn status_explains_failed_validations_and_a_redirect_to_https_succeeds() {
    let Some((cluster, pebble)) = cluster_with_pebble() else { return };
    cluster.ctl_fails("cluster update --acme-email nobody", 1, "invalid ACME email address");
    create_service(&cluster, "shop.test:8000");
    wait_for_status(&cluster, "shop.test does not resolve");
    wait_for_route(&cluster, &format!("{}:14000 failed", pebble.address));

    pebble.set_address("shop.test", pebble.address);
    cluster.ctl_ok("route renew shop.test");
    wait_for_status(&cluster, &format!("shop.test resolves to {}, but the nodes have", pebble.address));

    pebble.set_address("shop.test", cluster.address(2));
    filter_port_80(&cluster, "reject with tcp reset");
    cluster.ctl_ok("route renew shop.test");
    wait_for_status(&cluster, "the CA cannot connect to port 80");

    filter_port_80(&cluster, "accept");
    pebble.set_address("shop.test", pebble.address);
    start_cdn(&cluster, &["526 Invalid SSL Certificate", "301 Moved Permanently"]);
    cluster.ctl_ok("route renew shop.test");
    wait_for_status(&cluster, "Full (strict)");
    cluster.ctl_ok("route renew shop.test");
    wait_for_serial(&cluster, 1, &pebble.root, |_| true);
    assert_eq!((pebble.count_in_log(LOG_ORDERED), pebble.count_in_log(LOG_ISSUED)), (5, 1));
}

/// Acts as a CDN at the CA's address. Port 443 leads to node 2. Port 80 responds to each challenge with the next of
/// `statuses`, and with the challenge's HTTPS URL as the location.
fn start_cdn(cluster: &Cluster, statuses: &'static [&'static str]) {
    let address = cluster.address(CA_NODE);
    let rules = format!(
        "add table ip test_cdn; \
         add chain ip test_cdn output {{ type nat hook output priority -110; }}; \
         add rule ip test_cdn output ip daddr {address} tcp dport 443 dnat to {}",
        cluster.address(2)
    );
    cluster.nft(CA_NODE, &rules);
    let listener = cluster.network().run_in_node(CA_NODE, || TcpListener::bind((address, 80)));
    let listener = listener.expect("the node's namespace").expect("a free port");
    std::thread::spawn(move || {
        // Pebble requests each challenge several times.
        let mut paths = Vec::new();
        for mut stream in listener.incoming().flatten() {
            let _ = stream.set_read_timeout(Some(Duration::from_secs(10)));
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
            let Some(path) = head.first().and_then(|line| line.split(' ').nth(1)) else { continue };
            let index = paths.iter().position(|it| it == path).unwrap_or_else(|| {
                paths.push(path.to_owned());
                paths.len() - 1
            });
            let status = statuses[index.min(statuses.len() - 1)];
            let headers =
                format!("Location: https://shop.test{path}\r\nContent-Length: 0\r\nConnection: close");
            let _ = write!(stream, "HTTP/1.1 {status}\r\n{headers}\r\n\r\n");
        }
    });
}

#[test]
fn the_local_ca_and_a_secret_supply_certificates() {
    if !["curl", "openssl"].into_iter().all(require_program) {
        return;
    }
    let cluster = Cluster::start(1).with_busybox();
    create_service(&cluster, "shop.test:8000");
    wait_for_route(&cluster, "local CA valid");
    let local_ca = write(&cluster, "local-ca.pem", &cluster.ctl_ok("route ca"));
    let first = wait_for_serial(&cluster, 1, &local_ca, |_| true);
    cluster.ctl_ok("route renew shop.test");
    wait_for_serial(&cluster, 1, &local_ca, |serial| serial != first);
    cluster.ctl_ok("service rm shop");

    let put_secret = |verb: &str, content: String| {
        let file = write(&cluster, "secret.pem", &content);
        cluster.ctl_ok(&format!("secret {verb} tls '{}'", file.display()));
    };
    let (pkcs1_key, rsa) = self_signed(&cluster, "genrsa -traditional 2048", "shop.test");
    put_secret("create", format!("\u{feff}{pkcs1_key}{rsa}").replace('\n', "\r\n"));
    create_service(&cluster, "shop.test:8000,tls-secret=tls");
    wait_for_serial(&cluster, 1, &write(&cluster, "rsa.pem", &rsa), |_| true);
    wait_for_route(&cluster, "secret tls valid");

    let (sec1_key, ecdsa) = self_signed(&cluster, "ecparam -genkey -name prime256v1", "shop.test");
    put_secret("update", format!("{ecdsa}{sec1_key}"));
    let trusted = write(&cluster, "ecdsa.pem", &ecdsa);
    let rotated = wait_for_serial(&cluster, 1, &trusted, |_| true);

    put_secret("update", format!("{rsa}{sec1_key}"));
    wait_for_status(&cluster, "the private key does not match");
    let (other_key, other) = self_signed(&cluster, "ecparam -genkey -name prime256v1", "other.test");
    put_secret("update", format!("{other}{other_key}"));
    wait_for_status(&cluster, "(other.test) do not cover shop.test");
    assert_eq!(served_serial(&cluster, 1, &trusted), Ok(rotated));
}

/// Pebble and its DNS server, in the network namespace of [`CA_NODE`].
struct Pebble {
    address: Ipv4Addr,
    /// The root of the certificates that Pebble issues.
    root: PathBuf,
    log: PathBuf,
    _children: [KillOnDrop; 2],
}

impl Pebble {
    /// Starts Pebble, and configures it as the cluster's ACME CA.
    fn start(cluster: &Cluster) -> Self {
        let address = cluster.address(CA_NODE);
        let key = rcgen::KeyPair::generate().expect("a key");
        let names = rcgen::CertificateParams::new([address.to_string()]).expect("an address");
        let api_ca = write(cluster, "pebble.pem", &names.self_signed(&key).expect("a certificate").pem());
        let config = json!({ "pebble": {
            "listenAddress": format!("{address}:14000"),
            "managementListenAddress": format!("{address}:15000"),
            "certificate": api_ca,
            "privateKey": write(cluster, "pebble.key", &key.serialize_pem()),
            "httpPort": 80,
        }});
        write(cluster, "pebble.json", &config.to_string());
        let listeners =
            format!("-dns01={address}:8053 -management={address}:8055 -http01= -https01= -tlsalpn01=");
        let children = [
            spawn(cluster, "pebble-challtestsrv", &format!("{listeners} -defaultIPv4= -defaultIPv6=")),
            spawn(cluster, "pebble", &format!("-config=pebble.json -dnsserver={address}:8053")),
        ];
        let directory = cluster.directory();
        let (root, log) = (directory.join("root.pem"), directory.join("pebble.log"));
        let pebble = Self { address, root, log, _children: children };

        let api_ca = api_ca.display().to_string();
        let root_url = format!("https://{address}:15000/roots/0");
        write(cluster, "root.pem", &eventually("Pebble listens", || curl(&["--cacert", &api_ca, &root_url])));
        let url = format!("https://{address}:14000/dir");
        eventually("Pebble serves its directory", || curl(&["--cacert", &api_ca, &url]));
        let flags = ["--acme-directory", &url, "--acme-ca", &api_ca, "--acme-email", "admin@shop.test"];
        cluster.ctl_ok(&["cluster", "update"].into_iter().chain(flags).collect::<Vec<_>>());
        pebble
    }

    fn set_address(&self, host: &str, address: Ipv4Addr) {
        let record = json!({ "host": host, "addresses": [address.to_string()] }).to_string();
        for action in ["clear-a", "add-a"] {
            let url = format!("http://{}:8055/{action}", self.address);
            eventually("the DNS server takes a record", || curl(&["--data", &record, &url]));
        }
    }

    fn count_in_log(&self, message: &str) -> usize {
        fs::read_to_string(&self.log).expect("Pebble's log").matches(message).count()
    }
}

impl Drop for Pebble {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", fs::read_to_string(&self.log).unwrap_or_default());
        }
    }
}

fn spawn(cluster: &Cluster, program: &str, arguments: &str) -> KillOnDrop {
    let log = File::create(cluster.directory().join(format!("{program}.log"))).expect("a log file");
    let mut command = Command::new(program);
    command
        .args(arguments.split(' '))
        .envs([("PEBBLE_VA_NOSLEEP", "1"), ("PEBBLE_WFE_NONCEREJECT", "0"), ("PEBBLE_AUTHZREUSE", "100")])
        .current_dir(cluster.directory())
        .stdout(log.try_clone().expect("a log file"))
        .stderr(log);
    KillOnDrop(cluster.network().spawn(CA_NODE, &mut command).expect("the program starts"))
}

/// Starts three managers that use only Pebble's DNS server. Returns `None` if a required program is missing.
fn cluster_with_pebble() -> Option<(Cluster, Pebble)> {
    if !["curl", "nft", "pebble", "pebble-challtestsrv"].into_iter().all(require_program) {
        return None;
    }
    let cluster = Cluster::with(Options { nodes: CA_NODE, managers: 3, spares: 1, ..Options::default() });
    let pebble = Pebble::start(&cluster);
    let rules = format!(
        "add table ip test_dns; \
         add chain ip test_dns output {{ type nat hook output priority -110; }}; \
         add rule ip test_dns output udp dport 53 dnat to {}:8053; \
         add chain ip test_dns postrouting {{ type nat hook postrouting priority 90; }}; \
         add rule ip test_dns postrouting udp dport 8053 masquerade",
        pebble.address
    );
    for node in 1..=3 {
        cluster.nft(node, &rules);
        // This setting and the masquerading are for a machine whose resolver has a loopback address.
        let allow = || fs::write("/proc/sys/net/ipv4/conf/eth0/route_localnet", "1");
        cluster.network().run_in_node(node, allow).expect("the node's namespace").expect("a sysctl");
    }
    cluster.load(&busybox_image("busybox:1"));
    Some((cluster, pebble))
}

/// Acts as a firewall between the CA and port 80 of the nodes.
fn filter_port_80(cluster: &Cluster, verdict: &str) {
    let rules = format!(
        "add table ip test_firewall; \
         add chain ip test_firewall output {{ type filter hook output priority 0; }}; \
         flush chain ip test_firewall output; \
         add rule ip test_firewall output tcp dport 80 {verdict}"
    );
    cluster.nft(CA_NODE, &rules);
}

fn create_service(cluster: &Cluster, route: &str) {
    let flags = format!("-d --name shop --stop-grace-period 1s --route {route}");
    cluster.ctl_ok(&format!("service create {flags} busybox:1 sh -c '{SERVER}'"));
}

/// Generates a key with the `openssl` arguments `generate`, and a self-signed certificate for `host`.
fn self_signed(cluster: &Cluster, generate: &str, host: &str) -> (String, String) {
    let openssl = |arguments: &str| {
        run(Command::new("openssl").args(arguments.split(' ')).current_dir(cluster.directory()))
            .expect("openssl")
    };
    let key = openssl(generate);
    write(cluster, "key.pem", &key);
    let names = format!("-subj /CN={host} -addext subjectAltName=DNS:{host}");
    (key, openssl(&format!("req -x509 -key key.pem -days 90 {names}")))
}

/// Requests a page from a node while trusting only `root`. Returns the serial number of the node's certificate.
fn served_serial(cluster: &Cluster, node: u16, root: &Path) -> Result<String, String> {
    let (resolve, root) = (format!("shop.test:443:{}", cluster.address(node)), root.display().to_string());
    let output =
        curl(&["--resolve", &resolve, "--cacert", &root, "--write-out", "%{certs}", "https://shop.test/"])?;
    let serial = output.lines().find_map(|line| line.strip_prefix("Serial Number:")).map(str::to_owned);
    serial.filter(|_| output.starts_with("hello")).ok_or(output)
}

fn wait_for_serial(cluster: &Cluster, node: u16, root: &Path, is_expected: impl Fn(&str) -> bool) -> String {
    eventually(&format!("node {node} serves the expected certificate"), || {
        let serial = served_serial(cluster, node, root)?;
        if is_expected(&serial) { Ok(serial) } else { Err(serial) }
    })
}

fn wait_for_route(cluster: &Cluster, expected: &str) {
    cluster.wait_output(1, "route ls --format '{{.Issuer}} {{.Certificate}}'", |output| {
        output.code == 0 && output.stdout.trim() == expected
    });
}

fn wait_for_status(cluster: &Cluster, expected: &str) {
    cluster.wait_output(1, "status --format json", |status| status.stdout.contains(expected));
}

fn write(cluster: &Cluster, name: &str, content: &str) -> PathBuf {
    let path = cluster.directory().join(name);
    fs::write(&path, content).expect("a writable directory");
    path
}

fn curl(arguments: &[&str]) -> Result<String, String> {
    let options = ["--silent", "--show-error", "--fail", "--max-time", "5", "--noproxy", "*"];
    run(Command::new("curl").args(options).args(arguments))
}

fn run(command: &mut Command) -> Result<String, String> {
    let output = run_bounded(command).map_err(|error| error.to_string())?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
}
