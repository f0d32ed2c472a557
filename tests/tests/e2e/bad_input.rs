//! Tests that bad input gives an error that names the object, the right exit code, and no partial changes.

use swarm_test_support::BoundedChild;
use swarm_tests::e2e::{Cluster, Options};

#[test]
#[ignore = "long; run tools/test --all long"]
fn invalid_services_are_rejected_with_the_invalid_value() {
    let cluster = Cluster::start(1).with_busybox();
    let create = |rest: &str| format!("service create --name x {rest}");

    cluster.ctl_fails(&create("busybox:9"), 1, "busybox:9");
    cluster.ctl_fails(&create("UPPER/case"), 1, "UPPER/case");
    cluster.ctl_fails(&create("localhost:1/none:1"), 1, "localhost:1");
    cluster.ctl_fails(&create("--constraint node.rol==manager busybox:1"), 1, "node.rol");
    cluster.ctl_fails(&create("--constraint node.role busybox:1"), 1, "no operator");
    cluster.ctl_fails(&create("-p 80:99999 busybox:1"), 64, "80:99999");
    cluster.ctl_fails(&create("-p 2378:80 busybox:1"), 1, "2378/tcp");
    cluster.ctl_fails(&create("--limit-memory 1k busybox:1"), 1, "limit-memory");
    cluster.ctl_fails(&create("--replicas many busybox:1"), 64, "many");
    cluster.ctl_fails("service create --name=-bad- busybox:1", 1, "-bad-");
    cluster.ctl_fails("service create --name 'no good' busybox:1", 1, "no good");
    assert_eq!(cluster.ctl_ok("service ls -q"), "", "a refused request leaves nothing");

    cluster.ctl_ok("service create --name one -p 8080:80 busybox:1");
    cluster.ctl_fails("service create --name two -p 8080:81 busybox:1", 1, "8080");
    cluster.ctl_fails("service create --name one busybox:1", 1, "one");
    cluster.ctl_fails("service rm oen", 1, "oen");
    cluster.ctl_fails("service scale one=x", 64, "x");
    cluster.ctl_fails("node inspect nowhere", 1, "nowhere");
    cluster.ctl_fails("image rm busybox:1", 1, "one");

    // If no node fits, the service still exists and reports the reason.
    cluster.ctl_fails(
        "service create --name wish --constraint node.labels.gpu==yes busybox:1",
        1,
        "node.labels.gpu==yes",
    );

    // A closed stdout, as after `| head`, must not cause a panic.
    let (reader, writer) = std::io::pipe().expect("a pipe");
    drop(reader);
    let unread = cluster
        .ctl_command(1, "node ls -q")
        .stdout(writer)
        .stderr(std::process::Stdio::piped())
        .spawn()
        .and_then(|child| child.output_bounded())
        .expect("swarmctl runs");
    assert_eq!((unread.status.code(), unread.stderr), (Some(141), Vec::new()));
    cluster.finish();
}

#[test]
fn an_oversized_spec_is_refused() {
    let cluster = Cluster::start(1).with_busybox();
    let file = cluster.directory().join("env");
    let lines: String = (0..5_000).map(|number| format!("VARIABLE_{number}=value\n")).collect();
    std::fs::write(&file, lines).expect("written");
    let command = format!("service create --name big --env-file '{}' busybox:1", file.display());
    cluster.ctl_fails(&command, 1, "env");
    assert_eq!(cluster.ctl_ok("service ls -q"), "");
    cluster.finish();
}

#[test]
fn joining_with_a_wrong_token_fails() {
    let cluster = Cluster::with(Options { nodes: 3, unformed: true, ..Options::default() });
    let address = |number| cluster.address(number).to_string();
    cluster.ctl_ok(&["cluster", "init", "--advertise-addr", &address(1)]);
    // Node 3 forms a separate cluster, whose token pins a different root CA.
    cluster.ctl_at(3, &["cluster", "init", "--advertise-addr", &address(3)]).assert_code(0);
    let foreign = cluster.ctl_at(3, "cluster join-token -q worker").stdout;
    let valid = cluster.ctl_ok("cluster join-token -q worker");
    let join = |token: &str| {
        cluster
            .ctl_at(2, &["cluster", "join", "--token", token, "--advertise-addr", &address(2), &address(1)])
    };

    let (head, _) = valid.trim().rsplit_once('-').expect("a token");
    join(&format!("{head}-{}", "0".repeat(25))).assert_code(5);
    join(foreign.trim()).assert_exit(5, "root");
    assert_ne!(join("nonsense").code, 0);

    // After a rotation, the old token is rejected and the new token works.
    cluster.ctl_ok("cluster join-token --rotate -q worker");
    assert_eq!(join(valid.trim()).code, 5);
    let fresh = cluster.ctl_ok("cluster join-token -q worker");
    assert_eq!(join(fresh.trim()).code, 0);
    join(fresh.trim()).assert_exit(1, "already");
}
