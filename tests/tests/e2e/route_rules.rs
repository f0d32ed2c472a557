//! Route rules from a Compose file to the proxies of several nodes. The rules themselves are tested in `agent/proxy`.

use swarm_tests::e2e::{Cluster, RouteClient, RouteLoad, eventually};

/// Both users have the password "password". The first hash is bcrypt, which must work inside the proxy's sandbox.
const ANN: &str = "ann:$2y$04$abcdefghijklmnopqrstuughE8Ev8uGFaUgY2cNEySvxngrb/Jzdm";
const BOB: &str = "bob:{SHA}W6ph5Mm5Pz8GgiULbPgzG37mj9g=";
const AS_ANN: &str = "Authorization: Basic YW5uOnBhc3N3b3Jk";
const AS_BOB: &str = "Authorization: Basic Ym9iOnBhc3N3b3Jk";

fn compose_file(office: &str, auth_environment: &str) -> String {
    format!(
        "services:
  web:
    image: demo:1
    deploy: {{placement: {{constraints: [node.hostname==node-1]}}}}
    x-swarm:
      routes:
        - {{host: staff.test, port: 80, tls: off, basic_auth: users, response_headers: {{X-Site: staff}}}}
        - {{host: office.test, port: 80, tls: off, allow: {office}}}
        - {{host: sso.test, port: 80, tls: off, forward_auth: 'http://auth:81/verify'}}
        - {{host: www.sso.test, tls: off, redirect: sso.test}}
  auth:
    image: demo:1
    command: [serve, '81']
    stop_signal: KILL
    environment: [{auth_environment}]
    deploy: {{replicas: 2}}
secrets:
  users: {{file: users}}
"
    )
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn rules_apply_on_every_node_and_change_without_replacing_tasks() {
    let cluster = Cluster::start(2).with_demo();
    let deploy = |users: &str, office: &str, auth_environment: &str| {
        cluster.write("users", users);
        let file = cluster.write("compose.yaml", compose_file(office, auth_environment));
        cluster.ctl_ok(&["stack", "deploy", "-c", &file, "app"]);
    };
    let client = |node, host: &str| RouteClient::http(cluster.address(node), host);
    let expect = |cases: &[(&str, &str, u16)]| {
        for (node, (host, header, status)) in cases.iter().flat_map(|case| [(1, case), (2, case)]) {
            eventually("the rule applies", || {
                let response = client(node, host).with_header(header).get("/")?;
                (response.status == *status)
                    .then_some(())
                    .ok_or(format!("{host} on node {node}: {response:?}"))
            });
        }
    };
    let forwarded = "X-Forwarded-For: 192.0.2.1";

    deploy(ANN, "192.0.2.0/24", "VERSION=1");
    let task = cluster.wait_running("app_web", 1).remove(0).id;
    expect(&[
        ("staff.test", AS_ANN, 200),
        ("staff.test", AS_BOB, 401),
        ("office.test", forwarded, 403),
        ("sso.test", forwarded, 200),
        ("www.sso.test", forwarded, 308),
    ]);
    assert!(client(2, "staff.test").get("/").unwrap().head.contains("x-site: staff"));

    let load = RouteLoad::start([1, 2].map(|node| client(node, "sso.test")), "/");
    deploy(BOB, "192.0.2.1", "VERSION=2");
    let (requests, failures) = load.stop();
    assert!(requests > 0 && failures.is_empty(), "{failures:?}");
    let [a, b, c, _] = cluster.address(1).octets();
    cluster.ctl_ok(&format!("cluster update --trusted-proxies {a}.{b}.{c}.0/24"));
    expect(&[
        ("staff.test", AS_ANN, 401),
        ("staff.test", AS_BOB, 200),
        ("office.test", forwarded, 200),
        ("office.test", "X-Forwarded-For: 192.0.2.1, 192.0.2.2", 403),
    ]);

    deploy(BOB, "192.0.2.1", "FAIL_PERCENT=100");
    expect(&[("sso.test", forwarded, 500)]);
    assert_eq!(cluster.wait_running("app_web", 1).remove(0).id, task);
    cluster.finish();
}
