//! Tests the life cycle of a service on three hosts, from creation to removal.

use std::collections::BTreeSet;

use swarm_tests::e2e::{Cluster, DemoLoad, demo_image, eventually, get, get_from};

fn cluster() -> Cluster {
    let cluster = Cluster::start(3);
    for version in ["1", "2"] {
        cluster.load(&demo_image(&format!("demo:{version}"), version));
    }
    cluster
}

fn response_field<'a>(response: &'a str, key: &str) -> &'a str {
    response.split(' ').find_map(|word| word.strip_prefix(key)).unwrap_or_default()
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_service_is_created_scaled_updated_and_removed() {
    let cluster = cluster();
    cluster.ctl_ok("service create --name web --replicas 3 -p 8080:80 --update-monitor 500ms -e NODE={{.Node.Hostname}} demo:1");

    // `create` returns once all tasks run, so no wait is needed.
    let tasks = cluster.running("web");
    let nodes: BTreeSet<&str> = tasks.iter().map(|task| task.node.as_str()).collect();
    assert_eq!(nodes, ["node-1", "node-2", "node-3"].into(), "{tasks:?}");

    // Every node forwards requests to every task, and the tasks see the client's real address.
    let client = cluster.network().host_address().to_string();
    for number in 1..=3 {
        let mut seen = BTreeSet::new();
        eventually("requests to one node reach all tasks", || {
            let response = get(cluster.endpoint(number, 8080));
            assert_eq!(response_field(&response, "client="), client, "{response}");
            seen.insert(response_field(&response, "node=").to_owned());
            if seen.len() == 3 { Ok(()) } else { Err(format!("{seen:?}")) }
        });
    }
    let own =
        get_from(&cluster, 2, cluster.endpoint(2, 8080)).expect("a node reaches its own published port");
    assert!(own.contains("version=1"), "{own}");

    cluster.ctl_ok("service scale web=6");
    assert_eq!(cluster.running("web").len(), 6);
    cluster.ctl_ok("service scale web=2");
    assert_eq!(cluster.running("web").len(), 2);

    update_under_load(&cluster);

    cluster.ctl_ok("service rm web");
    assert_eq!(cluster.ctl_ok("service ls -q"), "");
    cluster.finish();
}

/// Checks that a rolling update and a rollback cause no failed request.
fn update_under_load(cluster: &Cluster) {
    let load = DemoLoad::start(cluster.endpoint(3, 8080), 4);
    cluster.ctl_ok("service update --image demo:2 web");
    assert!(get(cluster.endpoint(1, 8080)).contains("version=2"));
    let nodes: BTreeSet<String> = cluster.running("web").into_iter().map(|task| task.node).collect();
    assert_eq!(nodes.len(), 2, "an update leaves the tasks spread: {nodes:?}");
    cluster.ctl_ok("service rollback web");
    assert!(get(cluster.endpoint(1, 8080)).contains("version=1"));
    let text = load.finish();
    assert!(text.contains("version=1") && text.contains("version=2"), "{text}");
}
