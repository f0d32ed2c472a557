//! Joins a worker through each shape of network. Every kind of traffic works, or the join names the cause and its fix.

use swarm_tests::e2e::{Cluster, Options, RouteClient, eventually, try_get};

/// Node 2 runs no daemon. It is the router of the shapes that need one.
const ROUTER: u16 = 2;

struct Shape {
    name: &'static str,
    /// Runs on the worker. `$N` is its number, and `$LAN` its address in the managers' network.
    script: &'static str,
    /// A part of the join's warning, or `None` if there must be no warning.
    warning: Option<&'static str>,
}

const NAT: Shape = Shape {
    name: "nat",
    script: "ip addr flush dev eth0; ip link set eth0 down
        ip link add home up type veth peer name home$N netns $ROUTER; ip addr add 198.18.$N.2/24 dev home
        ip -n $ROUTER addr add 198.18.$N.1/24 dev home$N; ip -n $ROUTER link set home$N up
        ip route add default via 198.18.$N.1",
    warning: Some("--encrypt-networks=true"),
};

const DIRECT_SHAPES: [Shape; 4] = [
    Shape {
        name: "vpn",
        script: "ip link add public up type veth peer name isp$N netns $ROUTER; ip -n $ROUTER link set isp$N up
            ip addr add 198.18.$N.2/24 dev public; ip route replace default via 198.18.$N.1",
        warning: Some("so it advertises"),
    },
    Shape { name: "mtu", script: "ip link set eth0 mtu 1280", warning: None },
    Shape { name: "filter", script: "echo 1 >/proc/sys/net/ipv4/conf/all/rp_filter", warning: None },
    Shape {
        name: "slow",
        script: "ip addr flush dev eth0; ip link set eth0 down
            ip link add dsl up type veth peer name dsl netns $ROUTER; ip addr add $LAN/24 dev dsl; ip route add default dev dsl
            ip -n $ROUTER link set dsl up; ip -n $ROUTER route add $LAN dev dsl
            ip netns exec $ROUTER sh -c 'for link in dsl eth0; do echo 1 >/proc/sys/net/ipv4/conf/$link/proxy_arp; done'
            for side in '' \"-n $ROUTER\"; do tc $side qdisc add dev dsl root tbf rate 512kbit burst 8k latency 2s; done",
        warning: None,
    },
];

/// Joins one worker per shape, and creates its service. The worker has to download the image.
fn start(shapes: &[Shape]) -> Cluster {
    let nodes = ROUTER + u16::try_from(shapes.len()).unwrap();
    let mut cluster =
        Cluster::with(Options { nodes, spares: nodes - 1, ..Options::default() }).with_busybox();
    cluster.terminate(ROUTER);
    cluster.run_on(ROUTER, "echo 1 >/proc/sys/net/ipv4/ip_forward");
    cluster.nft(
        ROUTER,
        r#"add table ip router
        add chain ip router out { type nat hook postrouting priority 100; }
        add rule ip router out iifname "home*" masquerade random
        add chain ip router through { type filter hook forward priority 0; }
        add rule ip router through oifname "home*" ct state new drop"#,
    );
    let (router, token) = (cluster.network().netns_name(ROUTER), cluster.join_token("worker"));
    for (Shape { name, script, warning }, node) in shapes.iter().zip(ROUTER + 1..) {
        cluster.run_on(node, &format!("N={node} LAN={} ROUTER={router}\n{script}", cluster.address(node)));
        let joined = cluster.ctl_at(node, &format!("cluster join --token {token} {}", cluster.address(1)));
        joined.assert_exit(0, warning.unwrap_or_default());
        assert_eq!(joined.stderr.contains("warning"), warning.is_some(), "{name}: {joined:?}");
    }
    for (Shape { name, .. }, node) in shapes.iter().zip(ROUTER + 1..) {
        cluster.ctl_ok(&format!(
            "service create -d --name {name} --constraint node.hostname==node-{node} -p {}:80 --route {name}.test:80,tls=off \
             --stop-signal KILL --mount source={name},target=/web busybox:1 \
             sh -c 'seq 3000 >/web/index.html; echo started; exec httpd -f -h /web'",
            8000 + node
        ));
    }
    cluster
}

fn check_traffic(cluster: &Cluster, shapes: &[Shape]) {
    for (Shape { name, .. }, node) in shapes.iter().zip(ROUTER + 1..) {
        cluster.wait_running(name, 1);
        let pages = [
            eventually(&format!("{name}: the published port responds"), || {
                try_get(cluster.endpoint(1, 8000 + node))
            }),
            RouteClient::http(cluster.address(1), &format!("{name}.test")).wait("/"),
            cluster.ctl_ok(&format!("exec {name} cat /web/index.html")),
        ];
        assert_eq!(pages.map(|page| page.trim_end().ends_with("\n3000")), [true; 3], "{name}");
        assert!(cluster.ctl_ok(&format!("service logs {name}")).contains("started"), "{name}");
        assert_eq!(cluster.tasks(name).len(), 1, "{name}: a task was replaced");
    }
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn workers_serve_through_a_vpn_a_small_mtu_a_path_filter_and_a_slow_link() {
    check_traffic(&start(&DIRECT_SHAPES), &DIRECT_SHAPES);
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn workers_behind_nat_serve_and_reach_each_other_over_wireguard() {
    let shapes = [NAT, Shape { name: "other", ..NAT }];
    let cluster = start(&shapes);
    cluster.ctl_ok("cluster update --encrypt-networks=true");
    check_traffic(&cluster, &shapes);
    eventually("a manager relays", || swarm_tests::e2e::get_from(&cluster, 3, ([198, 18, 3, 2], 8004)));
    cluster.ctl_ok("exec nat touch /web/moved");
    cluster.ctl_ok("service update --constraint-rm node.hostname==node-3 nat");
    cluster.ctl_ok("volume move nat node-4");
    cluster.wait_text(1, "exec nat ls /web", 0, "moved");
    cluster.wait_text(1, "status", 0, "");
}
