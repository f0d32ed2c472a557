//! Tests bad releases on real containers, with a sample of the cases from the simulator's `tests/sim/src/releases.rs`.

use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use swarm_model::NetworkService;
use swarm_tests::e2e::{Cluster, Output, RouteClient, eventually, try_get};

const SERVE: &str = "mkdir /w; echo ok > /w/index.html; exec httpd -f -h /w -p";
const REQUEST_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Clone, Copy)]
enum EntryPoint {
    Route,
    Published(u16),
}

#[derive(Debug, Clone, Copy)]
enum Command {
    Up,
    ServiceUpdate,
}

#[derive(Debug)]
struct Case {
    name: &'static str,
    /// The new version's shell script, or its command if it has no spaces.
    release: String,
    entry: EntryPoint,
    replicas: u32,
    command: Command,
    code: i32,
    expected_message: &'static str,
}

#[test]
fn a_bad_release_fails_no_request_and_a_slow_one_succeeds() {
    use Command::{ServiceUpdate, Up};
    use EntryPoint::{Published, Route};
    let case = |name, release: &str, entry, replicas, command, code, expected_message| Case {
        name,
        release: release.to_owned(),
        entry,
        replicas,
        command,
        code,
        expected_message,
    };
    let cases = [
        case("one", "sleep 6; exit 1", Published(8081), 3, ServiceUpdate, 4, "exit code 1"),
        case("never", "sleep 1d", Published(8082), 1, Up, 4, "nothing listens on container port 80"),
        case("wrong", &format!("{SERVE} 3000"), Route, 3, ServiceUpdate, 4, "the container listens on 3000"),
        case("loopback", &format!("{SERVE} 127.0.0.1:80"), Route, 3, Up, 4, "only on localhost"),
        case("slow", &format!("sleep 20; {SERVE} 80"), Published(8084), 1, Up, 0, "is running"),
    ];
    let cluster = Cluster::start(2).with_busybox();
    std::thread::scope(|scope| cases.iter().for_each(|case| _ = scope.spawn(|| case.check(&cluster))));
    cluster.finish();
}

/// The front end answers with 500 unless the application's version is that of the schema.
const FRONT_AND_APP: &str = r#"
services:
  front:
    image: busybox:1
    command: busybox httpd -f -h /w
    stop_signal: KILL
    configs: [{source: page, target: /w/cgi-bin/page, mode: 0555}]
    x-swarm: {routes: ['shop.test:80,tls=off']}
  app:
    image: busybox:1
    command: sh -c 'sleep 2; echo VERSION > /data/index.html; exec busybox httpd -f -h /data'
    stop_signal: KILL
    volumes: ['data:/data']
configs:
  page:
    content: |
      #!/bin/sh
      busybox wget -qO- http://app/ | busybox grep -q "^$$(cat /schema || echo 1)" || echo 'Status: 500 Wrong schema'
      printf 'Content-Length: 2\n\nok'
volumes: {data: {name: 'data-{{.Task.Slot}}'}}
"#;

#[test]
#[ignore = "long; run tools/test --all long"]
fn connections_wait_for_an_internal_task_and_the_verdict_waits_for_an_exec() {
    let cluster = Cluster::start(1).with_busybox();
    let up = |version: &str, flags: &str| {
        let file = cluster.directory().join("shop.yaml");
        std::fs::write(&file, FRONT_AND_APP.replace("VERSION", version)).expect("the file is written");
        cluster.ctl_ok(&format!("up {flags} -p shop -f '{}'", file.display()));
    };
    let client = || RouteClient::http(cluster.address(1), "shop.test");
    let visit = || client().get("/cgi-bin/page").is_ok_and(|it| it.status == 200);
    up("1.0", "--monitor");
    client().wait("/cgi-bin/page");
    assert_eq!(failures_during(visit, || up("1.1", "--monitor")), 0);

    let failures = failures_during(visit, || {
        up("2.0", "");
        assert_eq!(cluster.ctl_ok("service ls").matches("1/1").count(), 2);
        cluster.ctl_ok("exec shop_front sleep 22");
        let history = cluster.ctl_ok("stack history shop");
        assert!(!history.contains("failed"), "{history}");
        cluster.ctl_fails("status", 1, "");
        cluster.ctl_ok("exec shop_front sh -c 'echo 2 > /schema'");
        up("2.0", "--monitor");
    });
    assert!(failures > 8, "{failures}");
    cluster.ctl_ok("volume inspect data-1");
    cluster.finish();
}

const PUBLISHED_FRONT_AND_APP: &str = r"
services:
  front:
    image: busybox:1
    command: busybox nc -ll -p 80 -e busybox nc app 80
    stop_signal: KILL
    ports: ['8080:80']
  app:
    image: busybox:1
    command: sh -c 'httpd -p 9100; SERVE'
    stop_signal: KILL
    deploy: {replicas: 2, update_config: {order: stop-first, failure_action: rollback}}
";

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_release_that_moves_a_used_port_to_localhost_is_rolled_back_without_a_route() {
    let cluster = Cluster::start(1).with_busybox();
    let up = |address: &str| {
        let file = cluster.directory().join("shop.yaml");
        let text = PUBLISHED_FRONT_AND_APP.replace("SERVE", &format!("{SERVE} {address}"));
        std::fs::write(&file, text).expect("the file is written");
        cluster.ctl(&format!("up --monitor -p shop -f '{}'", file.display()))
    };
    let visit = || try_get(cluster.endpoint(1, 8080));
    up("80").assert_exit(0, "");
    eventually("the site works", visit);
    let is_ok = || visit().is_ok_and(|it| it.contains("ok"));
    assert_eq!(failures_during(is_ok, || up("127.0.0.1:80").assert_exit(4, "port 80 only on localhost")), 0);
    cluster.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_closed_port_beside_an_open_one_is_a_warning_and_a_time_filter_shows_no_access_log() {
    let cluster = Cluster::start(1).with_busybox();
    let release = |debug: &str, warning: &str| {
        let file = format!(
            "services: {{web: {{image: 'busybox:1', init: true, command: [sh, -c, '{debug} echo started; {SERVE} 80'], \
             healthcheck: {{test: 'wget -qO- 127.0.0.1', interval: 1m, start_period: 1m, start_interval: 200ms}}, \
             ports: ['9229:9229'], x-swarm: {{routes: ['shop.test:80,tls=off', 'admin.test:9000,tls=off']}}}}}}"
        );
        cluster
            .ctl(&["up", "-p", "shop", "-f", &cluster.write("compose.yaml", file)])
            .assert_exit(0, warning);
    };
    release("httpd -p 9229;", "warning: shop_web does not listen on container port 9000");
    release("", "warning: shop_web does not listen on container port 9229");
    assert_eq!(RouteClient::http(cluster.address(1), "shop.test").wait("/").trim(), "ok");
    cluster.wait_stdout("logs --source access --since 1h shop_web", |lines| lines.contains("shop.test"));
    let all = cluster.ctl_ok("logs shop_web");
    assert!(all.contains("started"), "{all}");
    assert_eq!(cluster.ctl_ok("logs --since 1h shop_web"), all);
    assert_eq!(cluster.ctl_ok("logs --until 0s --tail 1 shop_web"), all);
    cluster.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn connections_to_a_published_port_wait_while_its_only_task_is_replaced() {
    let cluster = Cluster::start(2).with_busybox();
    cluster.ctl_ok(&format!("service create --name web -p 8080:80 --stop-signal KILL --update-order stop-first --entrypoint sh busybox:1 -c 'sleep 2; {SERVE} 80'"));
    let connect = |node| {
        TcpStream::connect_timeout(&cluster.endpoint(node, 8080).into(), NetworkService::MAX_HOLD_TIME)
    };
    let visit = || connect(1).and(connect(2)).is_ok();
    eventually("the port is served", || {
        try_get(cluster.endpoint(1, 8080)).and(try_get(cluster.endpoint(2, 8080)))
    });
    assert_eq!(failures_during(visit, || _ = cluster.ctl_ok("service update --force web")), 0);
    cluster.ctl_ok("service scale web=0");
    assert_eq!(connect(1).unwrap_err().kind(), std::io::ErrorKind::ConnectionRefused);
    cluster.finish();
}

fn failures_during(visit: impl Fn() -> bool + Sync, action: impl FnOnce()) -> usize {
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let visitor = scope.spawn(|| {
            let visits = (0..).take_while(|_| !is_over.load(Ordering::Relaxed));
            visits.inspect(|_| std::thread::sleep(REQUEST_INTERVAL)).filter(|_| !visit()).count()
        });
        let end = swarm_test_support::SetOnDrop(&is_over);
        action();
        drop(end);
        visitor.join().expect("no panic")
    })
}

impl Case {
    fn check(&self, cluster: &Cluster) {
        let first = self.up(cluster, &format!("{SERVE} 80"));
        assert_eq!(first.code, 0, "{self:?}: {first:?}");
        eventually("the first version serves", || self.request(cluster));

        let is_over = AtomicBool::new(false);
        let (output, failures) = std::thread::scope(|scope| {
            let client = scope.spawn(|| {
                let mut failures = Vec::new();
                while !is_over.load(Ordering::Relaxed) {
                    failures.extend(self.request(cluster).err());
                    std::thread::sleep(REQUEST_INTERVAL);
                }
                failures.extend(self.request(cluster).err());
                failures
            });
            let output = match self.command {
                Command::Up => self.up(cluster, &self.release),
                Command::ServiceUpdate => self.update(cluster),
            };
            is_over.store(true, Ordering::Relaxed);
            (output, client.join().expect("no panic"))
        });
        assert!(
            output.code == self.code && output.stderr.contains(self.expected_message),
            "{self:?}: {output:?}"
        );
        assert!(failures.is_empty(), "{self:?}: {failures:?}");
    }

    fn up(&self, cluster: &Cluster, script: &str) -> Output {
        let Self { name, replicas, .. } = self;
        let (ports, routes) = match self.entry {
            EntryPoint::Route => (String::new(), format!("'{name}.test:80,tls=off'")),
            EntryPoint::Published(port) => (format!("'{port}:80'"), String::new()),
        };
        let timeout = if self.code == 0 { "10m" } else { "15s" };
        let text = format!(
            "services: {{web: {{image: 'busybox:1', entrypoint: [sh, -c, '{script}'], stop_signal: KILL, ports: [{ports}], \
             deploy: {{replicas: {replicas}}}, x-swarm: {{routes: [{routes}], readiness: {{timeout: {timeout}}}}}}}}}"
        );
        let file = cluster.directory().join(format!("{name}.yaml"));
        std::fs::write(&file, text).expect("the file is written");
        cluster.ctl(&format!("up --monitor -p {name} -f '{}'", file.display()))
    }

    fn update(&self, cluster: &Cluster) -> Output {
        let release = &self.release;
        let entrypoint = if release.contains(' ') { format!("sh -c '{release}'") } else { release.clone() };
        cluster.ctl(&["service", "update", "--entrypoint", &entrypoint, &format!("{}_web", self.name)])
    }

    fn request(&self, cluster: &Cluster) -> Result<(), String> {
        let body = match self.entry {
            EntryPoint::Route => {
                RouteClient::http(cluster.address(2), &format!("{}.test", self.name)).get("/")?.body
            }
            EntryPoint::Published(port) => try_get(cluster.endpoint(2, port))?,
        };
        if body.trim() == "ok" { Ok(()) } else { Err(body) }
    }
}
