//! The addresses of a Compose service: `eth0`, its own names, the host gateway and fixed addresses.

use std::fs;
use std::io::{Read, Write};
use std::net::{Ipv6Addr, TcpListener};
use std::process::Command;

use swarm_test_support::{require_program, run_bounded};
use swarm_tests::e2e::{Cluster, eventually, get, get_from};

/// Deploys the stack `app`. Services run busybox unless they name an image.
fn up(cluster: &Cluster, services: &[(&str, &str)], networks: &str) {
    let line = |(name, keys): &(&str, &str)| {
        let image = if keys.contains("image:") { "" } else { "image: 'busybox:1', " };
        format!("  {name}: {{init: true, {image}{keys}}}\n")
    };
    let services: String = services.iter().map(line).collect();
    let path =
        cluster.write("compose.yaml", format!("name: app\nservices:\n{services}networks: {{{networks}}}\n"));
    cluster.ctl_ok(&["up", "-f", &path]);
}

/// The Compose keys of a web server that listens only on `address`.
fn server(address: &str) -> String {
    format!(
        "command: [sh, -c, 'mkdir -p /site; echo ok > /site/index.html; exec httpd -f -h /site -p {address}']"
    )
}

fn on_node(number: u16) -> String {
    format!("deploy: {{placement: {{constraints: [node.hostname==node-{number}]}}}}")
}

fn shell(cluster: &Cluster, service: &str, script: &str) -> String {
    cluster.ctl_ok(&["exec", service, "sh", "-c", script]).trim().to_owned()
}

fn fetch(cluster: &Cluster, service: &str, address: &str) -> Result<String, String> {
    let url = format!("http://{address}/");
    let output = cluster.ctl(&format!("exec {service} busybox timeout 5 wget -qO- {url}"));
    if output.code == 0 { Ok(output.stdout.trim().to_owned()) } else { Err(format!("{output:?}")) }
}

fn wait_for_page(cluster: &Cluster, service: &str, address: &str) -> String {
    eventually(&format!("{service} reaches {address}"), || fetch(cluster, service, address))
}

/// Responds to up to 100 requests with `host`. Returns the port.
fn serve(listener: TcpListener) -> u16 {
    let port = listener.local_addr().expect("the listener is bound").port();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().take(100).flatten() {
            let _ = stream.read(&mut [0; 1024]);
            let _ = stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nhost\n");
        }
    });
    port
}

#[test]
fn a_server_that_binds_its_host_name_gets_published_traffic_also_after_a_daemon_restart() {
    let mut cluster = Cluster::start(2).with_busybox().with_demo();
    let ports = "ports: ['8080:80', {target: 80, published: 8081, mode: host}]";
    let web = format!("{}, {ports}, {}", server("$$(hostname -i):80"), on_node(2));
    let demo = format!("image: 'demo:1', ports: ['8082:80'], {}", on_node(2));
    let sidecar = "network_mode: 'service:web'";
    up(&cluster, &[("web", &web), ("demo", &demo), ("sidecar", sidecar), ("client", &on_node(1))], "");
    let outside = cluster.network().host_address();
    let port = serve(TcpListener::bind((outside, 0)).expect("a free port"));
    let address = shell(&cluster, "app_web", "hostname -i");
    let check = |cluster: &Cluster| {
        let route = shell(cluster, "app_web", "ip route get 192.0.2.1");
        assert!(route.contains("dev eth0") && route.contains(&format!("src {address}")), "{route}");
        let global = shell(cluster, "app_web", "ip -4 -o address show scope global");
        assert!(global.lines().count() == 1 && global.contains(&format!(" {address}/")), "{global}");
        assert_eq!(wait_for_page(cluster, "app_client", &address), "ok");
        for (node, port) in [(1, 8080), (2, 8080), (2, 8081)] {
            assert_eq!(get(cluster.endpoint(node, port)), "ok");
        }
        for node in 1..=2 {
            let answer = get(cluster.endpoint(node, 8082));
            assert!(answer.contains(&format!("client={outside}")), "{answer}");
            eventually("IPv6 reaches the port", || get_from(cluster, node, (Ipv6Addr::LOCALHOST, 8082)));
        }
        for service in ["app_web", "app_sidecar"] {
            assert_eq!(wait_for_page(cluster, service, &format!("{outside}:{port}")), "host");
            assert_eq!(wait_for_page(cluster, service, &cluster.endpoint(2, 8080).to_string()), "ok");
            assert_eq!(wait_for_page(cluster, service, "web"), "ok");
            assert_eq!(shell(cluster, service, "hostname -i"), address);
        }
    };
    check(&cluster);
    let task = cluster.running("app_web").remove(0).id;
    cluster.restart_daemon(2);
    eventually("the node answers again", || fetch(&cluster, "app_web", "web"));
    check(&cluster);
    assert_eq!(cluster.running("app_web").remove(0).id, task);
    cluster.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_server_binds_its_service_name_and_the_doctor_accepts_that() {
    let cluster = Cluster::start(2).with_busybox().with_demo();
    // httpd accepts only numeric addresses.
    let address =
        r#"$$(busybox nslookup -type=a web. | busybox sed -n "/^Name/,/^Address/s/^Address. //p"):80"#;
    let web = format!("{}, ports: ['8080:80'], {}", server(address), on_node(1));
    up(&cluster, &[("web", &web), ("worker", &on_node(2))], "");
    assert_eq!(wait_for_page(&cluster, "app_worker", "web"), "ok");
    assert_eq!(get(cluster.endpoint(2, 8080)), "ok");
    assert_eq!(cluster.tasks("app_web").len(), 1);
    cluster.ctl_ok("network doctor app_default");
    cluster.finish();
}

#[test]
fn the_primary_network_is_eth0_and_internal_networks_stay_isolated() {
    let cluster = Cluster::start(1).with_busybox().with_demo();
    let networks = "a: {internal: true, ipam: {config: [{subnet: 10.1.0.0/24}]}}, \
                    b: {ipam: {config: [{subnet: 10.2.0.0/24}]}}, c: {ipam: {config: [{subnet: 10.3.0.0/24}]}}";
    let internal = format!("networks: [a], ports: ['8080:80'], {}", server("$$(hostname -i):80"));
    let services = [
        ("named", "networks: [c, b, a]"),
        ("ranked", "networks: {a: {}, b: {}, c: {gw_priority: 1}}"),
        ("internal", &internal),
        ("other", "networks: [b]"),
    ];
    up(&cluster, &services, networks);
    for (service, subnets) in [("app_named", [2, 1, 3]), ("app_ranked", [3, 1, 2])] {
        let shown = shell(&cluster, service, "ip -4 -o address show scope global");
        assert_eq!(shown.lines().count(), 3, "{shown}");
        for (index, (line, subnet)) in shown.lines().zip(subnets).enumerate() {
            assert!(
                line.contains(&format!("eth{index}")) && line.contains(&format!(" 10.{subnet}.0.")),
                "{shown}"
            );
        }
        assert!(shell(&cluster, service, "hostname -i").starts_with(&format!("10.{}.0.", subnets[0])));
    }
    assert_eq!(get(cluster.endpoint(1, 8080)), "ok");
    assert_eq!(wait_for_page(&cluster, "app_named", "internal"), "ok");
    let outside = cluster.network().host_address();
    let outside = format!("{outside}:{}", serve(TcpListener::bind((outside, 0)).expect("a free port")));
    assert_eq!(wait_for_page(&cluster, "app_other", &outside), "host");
    assert_eq!(wait_for_page(&cluster, "app_other", "10.2.0.1:8080"), "ok", "the gateway is the node");
    fetch(&cluster, "app_internal", &outside).unwrap_err();
    cluster.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn ipv6_uses_the_primary_network() {
    let cluster = Cluster::start(2).with_busybox().with_demo();
    let fixed = "networks: {default: {ipv4_address: 10.9.0.50}}";
    let web = format!("{}, ports: ['8080:80'], {fixed}", server("[fd00:9::a09:32]:80"));
    let networks =
        "default: {enable_ipv6: true, ipam: {config: [{subnet: 10.9.0.0/24}, {subnet: 'fd00:9::/64'}]}}";
    up(&cluster, &[("web", &web)], networks);
    let route = shell(&cluster, "app_web", "ip -6 route get 2001:db8::1");
    assert!(route.contains("dev eth0") && route.contains("src fd00:9::a09:32"), "{route}");
    for node in 1..=2 {
        let page =
            eventually("IPv6 reaches the port", || get_from(&cluster, node, (Ipv6Addr::LOCALHOST, 8080)));
        assert_eq!(page, "ok");
    }
    cluster.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn health_probes_reach_a_server_that_binds_its_host_name_and_removed_rules_are_restored() {
    let cluster = Cluster::start(1).with_busybox().with_demo();
    cluster.ctl_ok("network create app");
    let create = "service create --name web --network app --primary-network app -p 8080:80 --stop-signal KILL \
                  --health-http 80/ --health-interval 200ms busybox:1 sh -c";
    let script = "mkdir /site; echo ok > /site/index.html; exec httpd -f -h /site -p $(hostname -i):80";
    cluster.ctl_ok(&format!("{create} '{script}'"));
    assert_eq!(get(cluster.endpoint(1, 8080)), "ok");
    if !require_program("nft") {
        return;
    }
    cluster.ctl_ok("service update --no-healthcheck web");
    let pid = cluster.pid(&cluster.wait_running("web", 1).remove(0).id).to_string();
    let mut flush = Command::new("nsenter");
    flush.args(["--target", &pid, "--net", "nft", "flush", "ruleset"]);
    assert!(run_bounded(&mut flush).unwrap().status.success());
    assert_eq!(get(cluster.endpoint(1, 8080)), "ok");
    cluster.finish();
}

#[test]
fn only_services_with_host_gateway_reach_programs_on_their_node() {
    let mut cluster = Cluster::start(1).with_busybox().with_demo();
    let address = cluster.endpoint(1, 0);
    let port = serve(cluster.network().run_in_node(1, || TcpListener::bind(address)).unwrap().unwrap());
    let web =
        format!("{}, ports: ['8080:80'], extra_hosts: ['host.docker.internal:host-gateway']", server("80"));
    up(&cluster, &[("web", &web), ("other", "command: sleep 1d")], "");
    for is_restarted in [false, true] {
        if is_restarted {
            cluster.restart_daemon(1);
        }
        assert_eq!(wait_for_page(&cluster, "app_web", "host.docker.internal:8080"), "ok");
        assert_eq!(wait_for_page(&cluster, "app_web", &format!("host.docker.internal:{port}")), "host");
        let error = fetch(&cluster, "app_other", &cluster.endpoint(1, port).to_string()).unwrap_err();
        assert!(error.contains("Connection refused"), "{error}");
    }
    let url = format!("http://node:{port}/");
    let page = cluster.ctl_ok(&format!("run --add-host node:host-gateway busybox:1 busybox wget -qO- {url}"));
    assert_eq!(page, "host\n");
    cluster.finish();
}

#[test]
fn build_steps_have_eth0() {
    let cluster = Cluster::start(1).with_busybox().with_demo();
    let outside = cluster.network().host_address();
    let port = serve(TcpListener::bind((outside, 0)).expect("a free port"));
    let source = cluster.directory().join("source");
    fs::create_dir(&source).unwrap();
    let step =
        format!("ip route | busybox grep 'default.*eth0' && busybox wget -O /page http://{outside}:{port}/");
    fs::write(source.join("Dockerfile"), format!("FROM busybox:1\nRUN {step}\n")).unwrap();
    cluster.ctl_ok(&format!("image build -t built:1 '{}'", source.display()));
    assert_eq!(cluster.ctl_ok("run built:1 cat /page"), "host\n");
    cluster.finish();
}
