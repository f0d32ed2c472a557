//! Collects the metrics and the service discovery responses of the leader.

use swarm_interface::{Facts, json, metrics};
use swarm_tests::e2e::{Cluster, RouteClient, demo_image, eventually, get_path};

pub const PORT: u16 = 9323;

const DISCOVERY_PATHS: &[&str] = &[
    "/discovery/managers",
    "/discovery/managers?port=1",
    "/discovery/nodes",
    "/discovery/nodes?port=1",
    "/discovery/tasks?network=front",
];

pub fn collect_facts(cluster: &Cluster) -> Facts {
    let get = |path| get_path(cluster.endpoint(1, PORT), path);
    // A route has series only after its first request, whatever the status of the response.
    let mut client = RouteClient::https(cluster, 1, "web.localhost");
    eventually("the proxy responds", || client.get("/etc/passwd"));
    cluster.load(&demo_image("demo:1", "1"));
    cluster.ctl_ok("service create -d --name uneven --replicas 2 --constraint node.hostname==node-1 --route uneven.test:80,tls=off \
         -e SLOT={{.Task.Slot}} -e BAD_SLOTS=1 -e FAIL_PERCENT=100 demo:1");
    let mut visitor = RouteClient::http(cluster.address(1), "uneven.test");
    let mut facts = eventually("every metric has a series", || {
        // These requests get one of the two replicas ejected.
        (0..20).try_for_each(|_| visitor.get("/").map(drop))?;

        let scrape = get("/metrics")?;
        // Without a response from the core, the leader reports only its Raft state.
        if scrape.contains("swarm_problems") { metrics::facts(&scrape) } else { Err(scrape) }
    });
    cluster.ctl_ok("service rm uneven");
    for path in DISCOVERY_PATHS {
        let targets = eventually(&format!("{path} lists a target"), || {
            get(path).and_then(|body| if body == "[]" { Err(body) } else { Ok(body) })
        });
        facts.extend(json::facts(&format!("GET {path}"), &targets, &[]));
    }
    facts
}
