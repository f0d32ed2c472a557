//! HTTP routes through real proxies on several nodes. The proxy's own behaviour is tested in `agent/proxy`.

use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use swarm_tests::e2e::{Cluster, RouteClient, RouteLoad, binary, eventually, kill, proxy_pids};

fn https(cluster: &Cluster, node: u16) -> RouteClient {
    let mut client = RouteClient::https(cluster, node, "shop.test");
    client.wait("/");
    client
}

#[test]
fn a_route_is_served_by_every_node_until_it_is_removed() {
    let cluster = Cluster::start(2).with_demo();
    assert!(proxy_pids(&cluster, 1).is_empty());
    cluster
        .ctl_ok("service create --name web --route shop.test:80 --constraint node.hostname==node-1 demo:1");
    cluster.ctl_ok("service create --name api -e VERSION=api --route shop.test/api:80,tls=off demo:1");
    for node in [1, 2] {
        let mut client = https(&cluster, node);
        assert!(client.wait("/apiary").contains("version=1"));
        eventually("the second route works", || {
            client.wait("/api/x").contains("version=api").then_some(()).ok_or(String::new())
        });
        let redirect = RouteClient::http(cluster.address(node), "shop.test").get("/a?b").unwrap();
        assert!(
            redirect.status == 308 && redirect.head.contains("location: https://shop.test/a?b"),
            "{redirect:?}"
        );
        assert_eq!(RouteClient::http(cluster.address(node), "other.test").get("/").unwrap().status, 404);
    }
    assert_eq!(cluster.ctl_ok("route ls --format {{.URL}}"), "https://shop.test\nhttp://shop.test/api\n");

    let status = std::fs::read_to_string(format!("/proc/{}/status", proxy_pids(&cluster, 2)[0])).unwrap();
    for expected in ["Uid:\t65534\t65534\t65534", "CapEff:\t0000000000000000", "Seccomp:\t2"] {
        assert!(status.contains(expected), "{status}");
    }
    eventually("the access log has the request and its client", || {
        let log = std::fs::read_to_string(cluster.data(2).join("agent/proxy/access.log")).unwrap_or_default();
        let [a, b, c, _] = cluster.address(2).octets();
        let is_logged = |line: &str| line.contains("/apiary") && line.contains(&format!("{a}.{b}.{c}."));
        log.lines().any(is_logged).then_some(()).ok_or(log)
    });
    cluster.wait_stdout("logs --grep /apiary web", |logs| logs.contains("web.access@node-2"));

    cluster
        .ctl("service create --name x --route shop.test:80 demo:1")
        .assert_error("route shop.test is already in use by service \"web\"");
    cluster
        .ctl("service create --name x -p 443:80 demo:1")
        .assert_error("port 443/tcp is already in use by the HTTP proxy");
    cluster
        .ctl("service create --name x -l com.docker.stack.namespace=b --route shop.test/b:80 demo:1")
        .assert_error("does not share the host with stack b");

    cluster.ctl_ok("service update -d --route-add closed.test:81,tls=off api");
    eventually("status reports the closed port", || {
        let output = cluster.ctl("status");
        (output.code == 1 && output.stdout.contains("port 81")).then_some(()).ok_or(output.stdout)
    });

    cluster.ctl_ok("service rm web api");
    eventually("the proxies stop", || {
        [1, 2].iter().all(|it| proxy_pids(&cluster, *it).is_empty()).then_some(()).ok_or(String::new())
    });
    cluster.ctl_ok("service create --name plain -p 80:80 demo:1");
    swarm_tests::e2e::get(cluster.endpoint(2, 80));
    cluster.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn no_request_fails_during_updates_a_renewal_and_an_upgrade() {
    let mut cluster = Cluster::start(2).with_demo();
    // SIGKILL aborts requests in flight, so only the proxy's draining can protect them.
    cluster.ctl_ok("service create --name web --replicas 2 --stop-signal KILL --route shop.test:80 demo:1");
    let load = RouteLoad::start([1, 2, 1, 2].map(|node| https(&cluster, node)), "/sleep/20");
    let slow = RouteLoad::start([1, 2].map(|node| https(&cluster, node)), "/sleep/3000");
    cluster.ctl_ok("service update --env-add VERSION=2 web");
    cluster.ctl_ok("service update --args 'serve 81' --route-add shop.test:81 web");
    cluster.ctl_ok("route renew shop.test");
    cluster.ctl_ok("service update --replicas 1 --update-order stop-first web");
    cluster.ctl_ok("service update --env-add VERSION=3 web");

    let old = proxy_pids(&cluster, 2);
    cluster.kill(2);
    assert!(https(&cluster, 2).wait("/").contains("version=3"));
    cluster.restart(2);
    cluster.wait_node(2, "Ready");
    assert_eq!(proxy_pids(&cluster, 2), old, "the same version keeps its proxy");
    cluster.install(2, &binary("swarmd"));
    cluster.restart_daemon(2);
    eventually("the new proxy has replaced the old one", || match proxy_pids(&cluster, 2) {
        new if new.len() == 1 && new != old => Ok(()),
        both => Err(format!("{both:?}")),
    });
    cluster.ctl_ok("service update --env-add VERSION=4 web");
    for load in [load, slow] {
        let (requests, failures) = load.stop();
        assert!(requests > 2 && failures.is_empty(), "of {requests}: {failures:?}{}", cluster.logs());
    }

    cluster.kill(2);
    kill(proxy_pids(&cluster, 2)[0]);
    assert!(https(&cluster, 2).wait("/").contains("version=4"), "a crashed proxy returns without a daemon");
    cluster.restart(2);
    cluster.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_new_leader_lets_requests_finish() {
    let mut cluster = Cluster::with_managers(3, 3).with_demo();
    cluster.ctl_ok(
        "service create --name web --stop-signal KILL --constraint node.hostname==node-2 \
         --route shop.test:80 demo:1",
    );
    let (mut slow, mut probe) = (https(&cluster, 3), https(&cluster, 3));
    let request = std::thread::spawn(move || slow.get("/sleep/15000"));
    std::thread::sleep(Duration::from_millis(500));
    cluster.ctl_ok("service update -d --env-add VERSION=2 web");
    eventually("the old task is removed from the route", || {
        let old = cluster.tasks("web").into_iter().any(|task| task.desired == "Shutdown");
        (old && probe.wait("/").contains("version=2")).then_some(()).ok_or(String::new())
    });
    cluster.kill(1);
    let response = request.join().unwrap().unwrap();
    assert!(response.status == 200 && response.body.contains("version=1"), "{response:?}");
    cluster.restart(1);
    cluster.wait_voting(3);
    cluster.finish();
}

#[test]
fn the_routes_that_up_prints_for_traefik_labels_serve_the_site() {
    let guide = include_str!("../../../docs/start/from-traefik.md");
    let before = guide.split("```yaml\n").nth(1).unwrap().split("```").next().unwrap();
    let before = before.replace("shop/web", "demo:1\n    stop_signal: KILL").replace("example.com", "test");
    let user = "ann:{SHA}W6ph5Mm5Pz8GgiULbPgzG37mj9g=";
    let cluster = Cluster::start(1).with_demo();
    let file = cluster.write("compose.yaml", before.replace("${STAFF_USERS}", user));
    let first = cluster.ctl(&format!("up -f '{file}'"));
    assert!(first.code == 0 && !first.stderr.contains(user), "{}", first.stderr);

    let printed = first.stderr.split("\n\n").find(|text| text.starts_with("services:")).expect(&first.stderr);
    assert_eq!(cluster.ctl_ok(&format!("route from-traefik -f '{file}'")).trim_end(), printed);
    cluster.write("staff-users.htpasswd", user);
    let second = cluster.ctl(&format!("up -f '{file}' -f '{}'", cluster.write("routes.yaml", printed)));
    assert!(second.code == 0 && !second.stderr.contains("Traefik"), "{}", second.stderr);
    let mut client = https(&cluster, 1);
    assert!(client.wait("/").contains("version=1"));
    assert_eq!(client.get("/admin/").unwrap().status, 401);
    cluster.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_hung_proxy_is_replaced() {
    let cluster = Cluster::start(1).with_demo();
    cluster.ctl_ok("service create --name web --stop-signal KILL --route shop.test:80 demo:1");
    cluster.ctl_ok("cluster update --health-port 8099");
    let health_is = |expected: u16| {
        for path in ["/80", "/443"] {
            eventually(&format!("the health port answers {path} with {expected}"), || {
                let status = swarm_tests::e2e::status(cluster.endpoint(1, 8099), path)?;
                if status == expected { Ok(()) } else { Err(status.to_string()) }
            });
        }
    };
    https(&cluster, 1);
    health_is(200);
    let hung = proxy_pids(&cluster, 1);
    kill_process(Pid::from_raw(hung[0]).unwrap(), Signal::STOP).unwrap();
    health_is(503);
    eventually("another proxy runs", || match proxy_pids(&cluster, 1) {
        new if new.len() == 1 && new != hung => Ok(()),
        other => Err(format!("{other:?}{}", cluster.logs())),
    });
    assert!(https(&cluster, 1).wait("/").contains("version=1"));
    health_is(200);
    cluster.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_hung_proxy_is_replaced_while_no_daemon_runs() {
    let mut cluster = Cluster::start(1).with_demo();
    cluster.ctl_ok("service create --name web --stop-signal KILL --route shop.test:80 demo:1");
    let mut client = https(&cluster, 1);
    client.wait("/");
    let hung = proxy_pids(&cluster, 1);
    cluster.kill(1);
    kill_process(Pid::from_raw(hung[0]).unwrap(), Signal::STOP).unwrap();
    eventually("another proxy runs", || match proxy_pids(&cluster, 1) {
        new if new.len() == 1 && new != hung => Ok(()),
        other => Err(format!("{other:?}")),
    });
    assert!(client.wait("/").contains("version=1"));
}
