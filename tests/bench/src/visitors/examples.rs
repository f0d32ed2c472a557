//! Runs the Patroni example behind the floating address of the keepalived example, through faults and maintenance.

use std::net::Ipv4Addr;

use serde_json::json;
use swarm_tests::e2e::Cluster;

use super::client::Site;
use super::files::{PROGRAM_MOUNT, Release, add_route, image_name, pooled_application};
use super::losses::{Losses, SERVERS, inject};
use super::outage::{VISITOR_TIMEOUT, measure};
use super::{Event, hosts};

const PATRONI: &str = include_str!("../../../../deploy/examples/patroni/compose.yaml");
const KEEPALIVED: &str = include_str!("../../../../deploy/examples/keepalived/compose.yaml");
const CONFIGS: [(&str, &str); 2] = [
    ("patroni.yaml", include_str!("../../../../deploy/examples/patroni/patroni.yaml")),
    ("haproxy.cfg", include_str!("../../../../deploy/examples/patroni/haproxy.cfg")),
];
const STACK: &str = "pg";
const SQL: &str = "exec pg_app psql -h db -U postgres -Atc";

pub fn run(losses: &mut Losses<'_>) {
    let [a, b, c, _] = losses.cluster.address(1).octets();
    let (cluster, address) = (&losses.cluster, Ipv4Addr::new(a, b, c, 200));
    CONFIGS.iter().for_each(|(name, content)| drop(cluster.write(name, content)));
    cluster.write(".env", format!("ADDRESS={address}\nPOSTGRES_PASSWORD=secret\n"));
    cluster.ctl_ok("cluster update --health-port 8099");
    deploy(cluster, "address", Release::First);
    deploy(cluster, STACK, Release::First);
    cluster
        .wait_output(1, &format!("{SQL} 'create table if not exists orders (item text)'"), |it| it.code == 0);
    let site = Site { stack: STACK.to_owned(), address: (address, 80).into(), timeout: VISITOR_TIMEOUT };
    for node in 1..=SERVERS {
        let cut = |cluster: &mut Cluster| inject(cluster, Event::PowerCut, node, node);
        round(losses, &site, &format!("power-cut node-{node}"), cut, |losses| {
            // A real power cut also clears the addresses.
            losses.cluster.run_on(node, &format!("ip address flush to {address}"));
            losses.repair(Event::PowerCut, node);
        });
    }
    round(losses, &site, "image", |it| deploy(it, STACK, Release::Second), |_| {});
    for node in (1..=SERVERS).map(|it| format!("node-{it}")) {
        let activate = |it: &mut Losses<'_>| {
            drop(it.cluster.ctl_ok(&format!("node update --availability active {node}")))
        };
        round(
            losses,
            &site,
            &format!("drain {node}"),
            |it| hosts::drain(it, &node, "").assert_code(0),
            activate,
        );
    }
}

fn round(
    losses: &mut Losses<'_>,
    site: &Site,
    name: &str,
    fault: impl FnOnce(&mut Cluster),
    repair: impl FnOnce(&mut Losses<'_>),
) {
    let replicas = format!("{SQL} 'select state from pg_stat_replication'");
    losses.cluster.wait_output(1, &replicas, |it| it.stdout == "streaming\nstreaming\n");
    site.wait_serving(Release::First);
    let outage = measure(std::slice::from_ref(site), losses.rate, || fault(&mut losses.cluster)).remove(0);
    repair(losses);
    losses.await_health();
    let lost = outage.lost_writes(&losses.cluster.ctl_ok(&format!("{SQL} 'table orders'"))).len();
    losses.record("patroni_outage_s", outage.seconds().unwrap_or(f64::INFINITY));
    losses.record("patroni_lost_writes", lost as f64);
    outage.add_row(
        losses.report,
        [name, "patroni"],
        lost,
        Vec::from_iter((lost > 0).then(|| format!("{lost} commits are lost"))),
    );
}

/// Deploys an example with this machine's programs instead of its Dockerfile, which installs the same packages.
fn deploy(cluster: &Cluster, stack: &str, release: Release) {
    let (mounts, mut app) = (json!({ "volumes": [PROGRAM_MOUNT] }), pooled_application(&["db"]));
    app["environment"]["PGPASSWORD"] = json!("secret");
    add_route(&mut app, STACK);
    let (file, services) = match stack {
        STACK => (PATRONI, json!({ "etcd": mounts, "patroni": mounts, "db": mounts, "app": app })),
        _ => (KEEPALIVED, json!({ "keepalived": mounts })),
    };
    let extra = cluster.write("extra.yaml", json!({ "services": services }).to_string());
    let file = file.replace("build: .", &format!("image: {}", image_name("pool", release)));
    hosts::up(cluster, stack, &file, &format!("-f '{extra}' --monitor")).assert_code(0);
}
