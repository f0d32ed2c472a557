//! A request wakes a sleeping stack. The rules are tested in `agent/proxy` and in the simulator.

use std::io::Write;
use std::net::TcpStream;

use swarm_tests::e2e::{Cluster, busybox_image, demo_image, poll_until, request_burst};

/// Each request to `web` succeeds only if `db` responds. `db` records each of its starts in its volume.
const COMPOSE_FILE: &str = "services:
  web:
    image: app:1
    command: [/swarm-demo, serve]
    stop_signal: KILL
    environment: {DATABASE: 'db:80', DATABASE_TIMEOUT: '60'}
    depends_on: {db: {condition: service_healthy}}
    x-swarm:
      sleep: 1s
      routes: [{host: app.test, port: 80, tls: off}]
  db:
    image: app:1
    command: [sh, -c, 'echo started >>/data/starts; exec /swarm-demo serve']
    stop_signal: KILL
    healthcheck: {test: [CMD, /swarm-demo, check, '127.0.0.1:80'], interval: 1m}
    volumes: ['data:/data']
volumes:
  data:
";
const SERVICES: [&str; 2] = ["app_web", "app_db"];

#[test]
fn a_burst_wakes_a_service_and_its_database_once() {
    let cluster = Cluster::start(1);
    let mut image = busybox_image("app:1");
    image.layers.extend(demo_image("demo:1", "1").layers);
    cluster.load(&image);
    cluster.ctl_ok(&["up", "-p", "app", "-f", &cluster.write("compose.yaml", COMPOSE_FILE)]);
    for service in SERVICES {
        cluster.wait_asleep(service);
    }
    poll_until("no shim is left", || cluster.processes(1), |pids| pids.len() == 1);
    cluster.wait_text(1, "status", 0, "Asleep: app_db, app_web.");

    // The proxy handles these pipelined requests in turn, so the stack does not sleep again during the checks. A single
    // long request would end at the route's timeout.
    let mut open_requests = TcpStream::connect(cluster.endpoint(1, 80)).unwrap();
    open_requests.write_all(&b"GET /sleep/2000 HTTP/1.1\r\nHost: app.test\r\n\r\n".repeat(150)).unwrap();
    assert_eq!(request_burst(cluster.address(1), "app.test", 200), Vec::<String>::new());
    assert_eq!(SERVICES.map(|service| cluster.tasks(service).len()), [2, 2]);
    let db = cluster.wait_running("app_db", 1).remove(0).id;
    assert_eq!(cluster.ctl_ok(&["exec", &db, "cat", "/data/starts"]), "started\nstarted\n");
    cluster.wait_output(1, "status", |output| output.code == 0);
    drop(open_requests);
    cluster.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_wake_accepts_a_replaced_directory_only_if_it_has_files() {
    let cluster = Cluster::start(1).with_busybox();
    let file = "services: {web: {image: 'busybox:1', stop_signal: KILL, command: [sh, -c, 'touch /data/pid; httpd -f'], volumes: ['./data:/data'],
  deploy: {update_config: {monitor: 300ms}}, x-swarm: {routes: ['app.test:80'], sleep: 3s}}}";
    let nas = crate::stack_backups::shell(&cluster, "mkdir -p nas app/data; realpath nas");
    cluster.ctl_ok(&["up", "--project-files", "direct", "-f", &cluster.write("app/compose.yaml", file)]);
    for (code, fill) in [(0, "touch data/restored"), (1, "true")] {
        cluster.wait_asleep("app_web");
        crate::stack_backups::shell(&cluster, &format!("cd app; mv data old{code}; mkdir data; {fill}"));
        cluster.ctl_ok("exec app_web true");
        let backup = cluster.ctl(&["volume", "backup", "app.data", "--to", &nas]);
        assert_eq!((backup.code, backup.stderr.contains("was replaced")), (code, code == 1), "{backup:?}");
    }
}
