//! Tests that nodes restart containers and drop dead backends while the managers have no quorum.

use std::collections::BTreeSet;
use std::process::Command;

use swarm_test_support::run_bounded;
use swarm_tests::e2e::{Cluster, RouteClient, TaskRow, eventually, kill, try_get};

const SAVED_ROUTES: &str = "agent/state/routes.pb";
const REQUESTS: usize = 100;

/// The service `web`, with one task on each node, a published port and a network.
struct WebService {
    cluster: Cluster,
    /// The task and container PID of each node, starting with node 1.
    tasks: Vec<(TaskRow, i32)>,
}

impl WebService {
    fn start(nodes: u16, managers: u16, flags: &str) -> Self {
        let cluster = Cluster::with_managers(nodes, managers).with_demo();
        cluster.ctl_ok("network create app");
        let common = "--name web --mode global --update-monitor 300ms -p 8080:80 --network app";
        cluster.ctl_ok(&format!("service create {common} {flags} demo:1"));
        assert_eq!(cluster.ctl_ok("service ls --format {{.Mode}}"), "global\n");
        let mut tasks = cluster.wait_running("web", nodes.into());
        tasks.sort_by(|a, b| a.node.cmp(&b.node));
        let tasks = tasks.into_iter().map(|task| (task.clone(), cluster.pid(&task.id))).collect();
        let web = Self { cluster, tasks };
        for node in 1..=nodes {
            web.wait_for_port(node, nodes.into());
        }
        web
    }

    fn task(&self, node: u16) -> &(TaskRow, i32) {
        &self.tasks[usize::from(node) - 1]
    }

    fn crash_container(&self, node: u16) {
        let pid = self.task(node).1;
        kill(pid);
        eventually("the container has exited", || match std::fs::exists(format!("/proc/{pid}")) {
            Ok(false) => Ok(()),
            other => Err(format!("{other:?}")),
        });
    }

    /// The containers that respond to requests at the node's published port, or the first failure.
    fn port_backends(&self, node: u16) -> Result<BTreeSet<String>, String> {
        (0..REQUESTS).map(|_| try_get(self.cluster.endpoint(node, 8080))).collect()
    }

    fn wait_for_port(&self, node: u16, backends: usize) {
        eventually(&format!("the port of node {node} has {backends} backends"), || {
            let found = self.port_backends(node)?;
            if found.len() == backends { Ok(()) } else { Err(format!("{found:?}")) }
        });
    }

    /// Waits until no request from the node's container to the virtual IP fails.
    fn wait_for_vip(&self, node: u16, backends: usize) {
        eventually(&format!("the virtual IP on node {node} has {backends} backends"), || {
            // Use `nsenter`, because `swarmctl exec` needs a manager.
            let mut load = Command::new("nsenter");
            load.args(["-t", &self.task(node).1.to_string(), "-m", "-n"]);
            load.args(["/swarm-demo", "load", "web:80", "1", "32"]);
            let output = run_bounded(&mut load).expect("nsenter runs");
            let text = String::from_utf8_lossy(&output.stdout);
            let is_served = text.matches("version=1").count() == backends && text.contains("failed=0");
            if is_served { Ok(()) } else { Err(format!("{output:?}")) }
        });
    }

    /// Waits for the node's balancers, then checks that no further request fails.
    fn expect_backends(&self, node: u16, backends: usize) {
        self.wait_for_port(node, backends);
        self.wait_for_vip(node, backends);
        let results = (0..REQUESTS).map(|_| try_get(self.cluster.endpoint(node, 8080)));
        let failures: Vec<_> = results.filter_map(Result::err).collect();
        assert!(failures.is_empty(), "{} of {REQUESTS} requests failed: {failures:?}", failures.len());
    }

    /// Waits until the managers list the node's first task as running after one restart.
    fn wait_for_restart_report(&self, node: u16) {
        let id = &self.task(node).0.id;
        self.cluster
            .wait_output(1, &["task", "inspect", id], |shown| shown.stdout.contains("\"RestartCount\": 1"));
        let running = self.cluster.wait_running("web", self.tasks.len());
        assert!(running.iter().any(|task| task.id == *id), "{:?}", self.cluster.tasks("web"));
    }
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn no_request_fails_once_balancers_have_dropped_a_crashed_container_and_an_unreachable_host() {
    let mut web = WebService::start(4, 3, "--restart-condition none");
    // The containers of these nodes keep running and must stay backends.
    web.cluster.kill(1);
    web.cluster.kill(2);
    web.crash_container(3);
    web.wait_for_port(3, 3);
    web.expect_backends(4, 3);

    web.cluster.cut_off(2);
    web.wait_for_port(3, 2);
    web.expect_backends(4, 2);

    web.cluster.reconnect(2);
    web.expect_backends(4, 3);
    web.cluster.start_daemon(1);
    web.cluster.start_daemon(2);
    web.cluster.wait_voting(3);
    web.cluster.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_crashed_container_restarts_without_a_manager_and_is_kept_afterwards() {
    let mut web = WebService::start(3, 1, "--restart-condition on-failure --restart-delay 100ms");
    // The session is still open when the container exits.
    web.cluster.pause(1);
    web.crash_container(2);
    web.wait_for_port(2, 3);
    web.expect_backends(3, 3);
    web.cluster.resume(1);
    web.wait_for_restart_report(2);

    // With a manager, the next crash replaces the task.
    let id = web.task(2).0.id.clone();
    web.tasks[1].1 = web.cluster.pid(&id);
    web.crash_container(2);
    eventually("a replacement runs", || {
        let now = web.cluster.running("web");
        if now.len() == 3 && now.iter().all(|task| task.id != id) { Ok(()) } else { Err(format!("{now:?}")) }
    });
    let dead = web.cluster.tasks("web").into_iter().find(|task| task.id == id).expect("the history shows it");
    assert_eq!((dead.state.as_str(), dead.desired.as_str()), ("Failed", "Shutdown"), "{dead:?}");
    assert!(dead.error.contains("137"), "{dead:?}");
    web.cluster.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn an_agent_that_starts_without_a_manager_restarts_an_exited_container() {
    let mut web = WebService::start(3, 1, "");
    web.cluster.kill(1);
    web.cluster.kill(2);
    web.crash_container(2);
    web.cluster.start_daemon(2);
    web.wait_for_port(2, 3);
    web.expect_backends(3, 3);
    web.cluster.start_daemon(1);
    web.wait_for_restart_report(2);
    web.cluster.finish();
}

#[test]
fn a_rebooted_worker_serves_its_routes_and_stores_keys_only_on_request() {
    let mut cluster = Cluster::start(3).with_demo();
    let config = cluster.write("swarmd.toml", "store-route-keys = true");
    cluster.add_daemon_flag(format!("--config={config}"));
    cluster.restart_daemon(3);
    cluster.ctl_ok("cluster update --health-port 7100");
    let hash = format!("$2y$05${}", "e".repeat(53));
    cluster.ctl_ok(&["secret", "create", "users", &cluster.write("users", format!("ada:{hash}\n"))]);
    cluster.ctl_ok(
        "service create --name web --constraint node.role==manager --route open.test:80,tls=off \
 --route closed.test:80,tls=off,basic-auth=users --route tls.test:80 demo:1",
    );
    let mut https = [2, 3].map(|node| RouteClient::https(&cluster, node, "tls.test"));
    for (node, expected) in [(3, [true; 3]), (2, [true, false, false])] {
        eventually("the routes are saved", || {
            let saved =
                std::fs::read(cluster.data(node).join(SAVED_ROUTES)).map_err(|error| error.to_string())?;
            let found =
                ["open.test", &hash, "PRIVATE KEY"].map(|it| String::from_utf8_lossy(&saved).contains(it));
            swarm_tests::e2e::ensure(found == expected, found)
        });
    }
    // The table with the running task is saved a second after it arrives.
    std::thread::sleep(std::time::Duration::from_secs(4));
    cluster.kill(1);
    for node in [2, 3] {
        cluster.crash_host(node);
        // The hosts share one kernel, so the test changes the boot ID at the start of the file.
        let path = cluster.data(node).join(SAVED_ROUTES);
        let mut saved = std::fs::read(&path).unwrap();
        saved[2] = b'x';
        std::fs::write(path, saved).unwrap();
        cluster.restart(node);
    }
    for (node, status) in [(2, 503), (3, 401)] {
        RouteClient::http(cluster.address(node), "open.test").wait("/");
        assert_eq!(RouteClient::http(cluster.address(node), "closed.test").get("/").unwrap().status, status);
    }
    // The kernel forwards a port a moment before the daemon records that.
    eventually("the node with the keys reports that it serves", || {
        let status = swarm_tests::e2e::status(cluster.endpoint(3, 7100), "/80");
        swarm_tests::e2e::ensure(status == Ok(200), status)
    });
    assert_eq!(
        [2, 3].map(|node| swarm_tests::e2e::status(cluster.endpoint(node, 7100), "/80")),
        [Ok(503), Ok(200)]
    );
    https[1].wait("/");
    assert!(https[0].get("/").is_err());
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_hung_proxy_is_replaced_by_a_daemon_that_started_without_a_manager() {
    let mut cluster = Cluster::start(2).with_demo();
    cluster.ctl_ok(
        "service create --name web --constraint node.role==worker --route open.test:80,tls=off --route tls.test:80 demo:1",
    );
    let (saved, mut https) =
        (cluster.data(2).join(SAVED_ROUTES), RouteClient::https(&cluster, 2, "tls.test"));
    https.wait("/");
    RouteClient::http(cluster.address(2), "open.test").wait("/");
    // The file has the task once it has a later route.
    cluster.ctl_ok("service create --name later --replicas 0 --route later.test:80,tls=off demo:1");
    swarm_tests::e2e::poll_until(
        "the routes are saved",
        || std::fs::read(&saved).unwrap_or_default(),
        |it| String::from_utf8_lossy(it).contains("later.test"),
    );
    cluster.kill(1);
    cluster.kill_and_restart(2);
    let freeze = |others: &[i32]| {
        let hung = swarm_tests::e2e::proxy_pids(&cluster, 2);
        others.iter().chain(&hung).for_each(|pid| cluster.run_on(2, &format!("kill -STOP {pid}")));
        swarm_tests::e2e::poll_until(
            "another proxy runs",
            || swarm_tests::e2e::proxy_pids(&cluster, 2),
            |it| it.iter().any(|pid| !hung.contains(pid)),
        );
    };
    // The supervisor has the keys, which are not saved.
    freeze(&[]);
    https.wait("/");
    freeze(&cluster.helpers(2, "supervises the HTTP proxy"));
    RouteClient::http(cluster.address(2), "open.test").wait("/");
}
