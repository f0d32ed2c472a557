//! Tests the `stop`, `start` and `kill` commands.

use swarm_proto::v1;
use swarm_proto::v1::volumes_client::VolumesClient;
use swarm_tests::e2e::Cluster;

use crate::docker_commands::Project;

/// Each service appends its start and its signals to a shared log.
const COMPOSE: &str = "
name: shop
x-logged: &logged
  image: busybox:1
  restart: always
  volumes: ['data:/data']
  command:
    - sh
    - -c
    - |
      trap 'echo hup $$N >> /data/log' HUP
      trap 'echo term $$N >> /data/log; exit' TERM
      echo start $$N >> /data/log; touch /ready
      while :; do sleep 0.05; done
  healthcheck: {test: [CMD, cat, /ready], start_period: 1m, start_interval: 100ms}
services:
  db: {<<: *logged, environment: {N: db}}
  web: {<<: *logged, environment: {N: web}, depends_on: {db: {condition: service_healthy}}}
  side: {image: 'busybox:1', init: true, network_mode: 'service:web'}
volumes: {data: {}}
";

const LIST_RUNNING: &str = "ps --format '{{.Name}}'";
const ALL_TASKS: &str = "shop_db.1\nshop_side.1\nshop_web.1\n";
const READ_LOG: &str = "exec db cat /data/log";

#[test]
fn services_stop_and_start_in_dependency_order_with_their_data() {
    let shop = Project::start(COMPOSE);
    shop.ok("up");
    assert_eq!(shop.ok("stop"), "shop_side\nshop_web\nshop_db\n");
    assert_eq!(shop.ok(LIST_RUNNING), "");
    assert_eq!(shop.ok("ps -a").matches("the service is stopped").count(), 3);
    assert_eq!(shop.ok("service ls --format '{{.Replicas}}'"), "0/1 (stopped)\n".repeat(3));
    assert!(shop.ok("status").contains("Stopped: "));
    let plan = shop.run("stack plan");
    assert!(plan.code == 2 && plan.stdout.contains("stopped"), "{plan:?}");

    assert_eq!(shop.ok("start web"), "shop_db\nshop_web\nshop_side\n");
    assert_eq!(shop.ok(LIST_RUNNING), ALL_TASKS);
    assert_eq!(shop.ok(READ_LOG), "start db\nstart web\nterm web\nterm db\nstart db\nstart web\n");
    assert_eq!(shop.run("stack plan").code, 0);

    for start in ["compose start", "restart db", "up"] {
        assert_eq!(shop.ok("compose stop db"), "shop_db\n");
        assert_eq!(shop.ok(LIST_RUNNING), "shop_side.1\nshop_web.1\n", "a dependent keeps running");
        shop.ok(start);
        assert_eq!(shop.ok(LIST_RUNNING), ALL_TASKS);
    }
    assert_eq!(shop.ok("inspect -f '{{.Revision}}' db.1"), "1\n");
    assert_eq!(shop.run("stop db missing").code, 1);
    assert_eq!(shop.ok(LIST_RUNNING), ALL_TASKS, "an unknown name stops nothing");
    shop.0.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn kill_signals_pid_1_and_sigkill_leaves_the_service_stopped() {
    let shop = Project::start(COMPOSE);
    shop.ok("up");
    let before = shop.ok("ps -q");
    assert_eq!(shop.ok("kill -s HUP web"), "shop_web\n");
    shop.wait_for(READ_LOG, "start db\nstart web\nhup web\n");
    shop.run("compose kill -s NOPE web").assert_exit(1, "invalid signal \"NOPE\"");
    assert_eq!(shop.ok("ps -q"), before);

    assert_eq!(shop.ok("kill web"), "shop_side\nshop_web\n");
    assert_eq!(shop.ok(LIST_RUNNING), "shop_db.1\n");
    assert_eq!(shop.ok("inspect -f '{{.Status.ContainerStatus.ExitCode}}' web.1"), "137\n");
    assert_eq!(shop.run("kill -s HUP web").code, 1);
    shop.ok("start");
    assert_eq!(shop.ok(READ_LOG), "start db\nstart web\nhup web\nstart web\n", "web saw no SIGTERM");

    shop.ok("compose exec db sh -c ': > /marker'");
    shop.ok("compose kill");
    shop.ok("start");
    shop.ok("exec db cat /marker");
    shop.0.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_plain_timeout_only_extends_the_grace_period() {
    let service = |name: &str, grace: &str| {
        let script =
            format!("trap \"sleep 2; echo {name} >> /data/saved; exit\" TERM; touch /up; sleep 1d & wait");
        let health = "{test: 'ls /up', start_period: 1m, start_interval: 100ms}";
        format!(
            "{name}: {{image: 'busybox:1', command: [sh, -c, '{script}'], stop_grace_period: {grace}, \
                 healthcheck: {health}, volumes: ['data:/data']}}"
        )
    };
    let services = [service("kept", "1m"), service("extended", "100ms"), service("killed", "1m")].join(", ");
    let shop = Project::start(&format!("services: {{{services}}}\nvolumes: {{data: }}"));
    shop.ok("up");
    for line in [
        "stop --timeout 0 kept",
        "stop --timeout 60 extended",
        "compose stop --timeout 0 killed",
        "start kept",
    ] {
        shop.ok(line);
    }
    assert_eq!(shop.ok("exec kept cat /data/saved"), "kept\nextended\n");
    shop.0.finish();
}

/// The application saves its state in the database when it stops.
const WITH_INIT: &str = "
name: shop
x-base: &base {image: 'busybox:1', volumes: ['data:/data'], deploy: {update_config: {monitor: 300ms}}}
services:
  db: {<<: *base, init: true, command: [sh, -c, 'echo saved > /page; exec httpd -f -h /']}
  init: {<<: *base, command: [sh, -c, 'echo ran >> /data/runs; echo note >&2'], depends_on: [db]}
  app:
    <<: *base
    command: [sh, -c, 'trap \"sleep 0.3; wget -qO- db/page > /data/saved; exit\" TERM; touch /up; while :; do sleep 0.05; done']
    depends_on: {init: {condition: service_completed_successfully, restart: true}}
volumes: {data: {}}
";

#[test]
#[ignore = "long; run tools/test --all long"]
fn exited_services_run_again_and_down_follows_compose() {
    let shop = Project::start(WITH_INIT);
    shop.ok("down -v");
    shop.ok("up -d");
    assert_eq!(shop.ok("compose exec app cat /data/runs"), "ran\n");
    shop.wait_for("stack ls --format '{{.State}}'", "done\n");
    let containers = shop.ok("ps -q");
    let steps =
        [("up", 2), ("stack deploy", 2), ("start app", 3), ("start init", 4), ("compose run app true", 5)];
    for (line, runs) in steps {
        shop.ok(line);
        shop.wait_for("exec app cat /data/runs", &"ran\n".repeat(runs));
        shop.wait_for("ps -q", &containers);
    }
    assert_eq!(shop.ok("stack ls --format '{{.Revision}}'"), "1\n");
    assert!(shop.ok("compose logs init").contains("| note"));
    assert_eq!(shop.ok("logs init"), "");

    shop.ok("down");
    shop.ok("up -d");
    assert_eq!(shop.ok("exec app cat /data/saved"), "saved\n");
    shop.wait_for("exec app busybox ls /up", "/up\n");
    shop.ok("down");
    assert_eq!(shop.run("stack rm shop").code, 1);
    assert_eq!(shop.ok("volume ls -q"), "shop_data\n");
    shop.ok("down -v");
    assert_eq!(shop.ok("volume ls -q"), "");
    shop.0.finish();
}

/// Reports to the managers, as a client and as node 2, that a restore has ended after the first of two volumes.
async fn interrupt_restore(cluster: &Cluster) {
    let dialler = swarm_pki::Dialler::new(&crate::identity::credentials(cluster, 2)).unwrap();
    let manager = cluster.endpoint(1, swarm_model::MANAGER_PORT).to_string();
    let mut node = VolumesClient::new(dialler.connect(&manager).await.unwrap());
    let mut client = VolumesClient::new(cluster.channel(1).await);
    let (operation, volumes) =
        (v1::VolumeOperation::Restore.into(), vec!["shop_db".into(), "shop_wal".into()]);
    client
        .hold(v1::HoldVolumesRequest { id: "1".into(), operation, volumes, ..Default::default() })
        .await
        .unwrap();
    let update = |event: v1::HoldEvent| v1::UpdateHoldRequest {
        id: "1".into(),
        event: event.into(),
        volume: "shop_db".into(),
    };
    node.report_to_hold(update(v1::HoldEvent::Replaced)).await.unwrap();
    client.update_hold(update(v1::HoldEvent::Finish)).await.unwrap();
}

#[test]
fn start_can_refuse_the_mixed_data_of_a_stopped_service() {
    let cluster = Cluster::start(2).with_busybox();
    let file = "{services: {db: {image: 'busybox:1', init: true, volumes: ['db:/db', 'wal:/wal']}}, volumes: {db: {}, wal: {}}}";
    cluster.ctl_ok(&["up", "--settle=0", "-p", "shop", "-f", &cluster.write("compose.yaml", file)]);
    cluster.ctl_ok("compose -p shop stop");
    tokio::runtime::Runtime::new().unwrap().block_on(interrupt_restore(&cluster));
    cluster.ctl_fails("compose -p shop start --refuse-mixed-data", 1, "interrupted restore");
    assert!(cluster.running("shop_db").is_empty());
    cluster.ctl("compose -p shop start").assert_exit(0, "starts with the mixed data");
    cluster.finish();
}
