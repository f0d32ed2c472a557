//! Tests that an exited Compose container restarts in the same task, with its files, identity and log.

use swarm_tests::e2e::{Cluster, eventually};

use crate::docker_commands::Project;

/// A script that counts its runs in a file outside any volume, and exits with the code in `/exit`.
const COUNTER: &str = "echo x >> /runs; echo run $$(busybox wc -l < /runs); \
                       until [ -s /exit ]; do sleep 0.05; done; code=$$(cat /exit); busybox rm /exit; exit $$code";
const INSPECT_RESTARTS: &str = "inspect -f '{{.RestartCount}} {{.Status.State}}'";

fn service(name: &str, script: &str, keys: &str) -> String {
    format!("  {name}: {{image: 'busybox:1', init: true, command: [sh, -c, '{script}'], {keys}}}\n")
}

fn compose(services: &[String]) -> String {
    format!("name: shop\nsecrets: {{key: {{file: key}}}}\nservices:\n{}", services.concat())
}

fn exit_with(shop: &Project, service: &str, code: u8) {
    // The result is ignored, because the container may exit before the command does.
    shop.run(&format!("exec {service} sh -c 'echo {code} > /exit'"));
}

fn wait_for_text(shop: &Project, line: &str, code: i32, text: &str) {
    eventually(line, || {
        let output = shop.run(line);
        let words = output.unwrapped();
        if output.code == code && words.contains(text) { Ok(()) } else { Err(format!("{output:?}")) }
    });
}

#[test]
fn a_crashed_container_keeps_its_files_identity_and_log() {
    let script = format!("busybox httpd -h /; {COUNTER}");
    let keys = "restart: always, secrets: [key], healthcheck: {test: [CMD, cat, /runs], start_period: 1m}";
    let shop = Project::start(&compose(&[service("app", &script, keys), service("peer", "sleep 1d", "")]));
    shop.ok("up");
    let identity = "exec app sh -c 'hostname; ip -o -4 address | cut -d: -f2; cat /run/secrets/key'";
    let before = (shop.ok("ps -aq"), shop.ok(identity));
    exit_with(&shop, "app", 3);
    shop.wait_for(&format!("{INSPECT_RESTARTS} app.1"), "1 running\n");
    exit_with(&shop, "app", 0);
    shop.wait_for(&format!("{INSPECT_RESTARTS} app.1"), "2 running\n");
    shop.ok("task kill shop_app.1");
    shop.wait_for(&format!("{INSPECT_RESTARTS} app.1"), "3 running\n");
    shop.wait_for("logs --raw app", "run 1\nrun 2\nrun 3\nrun 4\n");
    shop.wait_for("exec peer busybox timeout 5 busybox wget -qO- http://app/runs", &"x\n".repeat(4));
    assert_eq!((shop.ok("ps -aq"), shop.ok(identity)), before);

    // A new task keeps the host name and the `eth0` address, but not the address of the gateway interface.
    let identity = "exec app sh -c 'hostname; ip -o -4 address show eth0 | cut -d: -f2'";
    let before = shop.ok(identity);
    let resolved =
        shop.ok("exec peer sh -c 'busybox nslookup -type=a app. | busybox grep -o \"10[.][0-9.]*\"'");
    assert!(before.contains(&format!(" {}/", resolved.trim())), "{resolved} is not in {before}");
    let fetch = format!("exec peer busybox timeout 5 busybox wget -qO- http://{}/runs", resolved.trim());
    shop.ok("compose stop app");
    shop.ok("compose start app");
    shop.wait_for(&fetch, &"x\n".repeat(5));
    assert_eq!(shop.ok(identity), before);
    shop.ok("service update --force shop_app");
    shop.wait_for(&fetch, "x\n");
    assert_eq!(shop.ok(identity), before);
    let hostname = before.lines().next().unwrap();
    assert_eq!(shop.ok(&format!("exec {hostname} cat /runs")), "x\n");

    // The cached address becomes a virtual IP.
    shop.ok("service update --force --update-order start-first shop_app");
    assert_ne!(shop.ok(identity), before);
    shop.wait_for(&fetch, "x\n");
    shop.0.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn containers_restart_as_their_policy_says() {
    let shop = Project::start("");
    for check in [
        restart_stops_the_container_gracefully_and_keeps_its_files,
        the_task_ends_when_the_policy_allows_no_restart,
        a_crash_loop_is_reported_and_can_be_killed,
        a_sidecar_outlasts_a_crash_loop_of_its_primary,
        a_new_version_that_crashes_is_rolled_back,
        a_sidecar_restarts_with_its_primary_task,
    ] {
        check(&shop);
        shop.ok("down --volumes -t 0");
    }
    shop.0.finish();
}

fn restart_stops_the_container_gracefully_and_keeps_its_files(shop: &Project) {
    let script =
        "trap \"echo stop >> /log; exit\" TERM; echo start >> /log; echo x >> /copy; sleep 1d & wait";
    shop.write(
        "compose.yaml",
        &compose(&[service("app", script, "restart: 'no', volumes: ['./copy:/copy']")]),
    );
    shop.write("copy", "local\n");
    shop.ok("up");
    let before = shop.ok("ps -aq");
    assert_eq!(shop.ok("restart app"), "shop_app\n");
    assert_eq!(shop.ok(&format!("{INSPECT_RESTARTS} app.1")), "1 running\n");
    shop.wait_for("exec app cat /log /copy", "start\nstop\nstart\nlocal\nx\nx\n");
    assert_eq!(shop.ok("ps -aq"), before);
    wait_for_text(shop, "status", 0, "");
}

fn the_task_ends_when_the_policy_allows_no_restart(shop: &Project) {
    shop.write(
        "compose.yaml",
        &compose(&[
            service("limited", COUNTER, "restart: 'on-failure:1'"),
            service("done", COUNTER, "restart: on-failure"),
            service("replaced", COUNTER, "restart: always, x-swarm: {restart_in_place: false}"),
        ]),
    );
    shop.ok("up --monitor");
    exit_with(shop, "limited", 3);
    shop.wait_for(&format!("{INSPECT_RESTARTS} limited.1"), "1 running\n");
    exit_with(shop, "limited", 3);
    exit_with(shop, "done", 0);
    exit_with(shop, "replaced", 3);
    wait_for_text(shop, "status", 1, "exit code 3; the restart policy allows no more restarts");
    shop.wait_for(&format!("{INSPECT_RESTARTS} done.1"), "0 complete\n");
    shop.wait_for(&format!("{INSPECT_RESTARTS} limited.1"), "1 failed\n");
    shop.wait_for("logs --raw replaced", "run 1\nrun 1\n");
    // As in Docker, a container that completed or used up its attempts keeps its files for its next start.
    for name in ["shop_limited", "shop_done"] {
        let tasks = shop.0.tasks(name);
        assert_eq!(tasks.len(), 1, "{tasks:?}");
        let layer = shop.0.data(1).join("agent/containers").join(&tasks[0].id);
        eventually("the writable layer is synced", || {
            match (layer.exists(), layer.join("upper").exists(), layer.join("synced").exists()) {
                (true, true, true) => Ok(()),
                found => Err(format!("{}: {found:?}", layer.display())),
            }
        });
    }
}

fn a_crash_loop_is_reported_and_can_be_killed(shop: &Project) {
    let script = format!("[ -e /runs ] && exit 4; {COUNTER}");
    shop.write("compose.yaml", &compose(&[service("app", &script, "restart: always")]));
    shop.ok("up --monitor");
    exit_with(shop, "app", 3);
    wait_for_text(shop, "status", 1, "app.1 failed repeatedly: exit code 4");
    wait_for_text(shop, "ps", 0, "Restarting");
    shop.wait_for("service ls --format '{{.Replicas}}'", "0/1\n");
    eventually("an unchanged up fails", || match shop.run("up") {
        up if up.code == 1 && up.stderr.contains("shop_app is not running") => Ok(()),
        up => Err(format!("{up:?}")),
    });
    assert_eq!(shop.ok("kill app"), "shop_app\n");
    assert_eq!(shop.ok("ps -q"), "");
    assert_eq!(shop.0.tasks("shop_app").len(), 1);
}

fn a_sidecar_outlasts_a_crash_loop_of_its_primary(shop: &Project) {
    let script = "echo x >> /runs; case $$(busybox wc -l < /runs) in 1) until [ -s /exit ]; do sleep 0.05; done;; \
                  6) sleep 1d;; esac; exit 3";
    let sidecar = service("side", "sleep 1d", "restart: 'no', network_mode: 'service:app'");
    shop.write("compose.yaml", &compose(&[service("app", script, "restart: always"), sidecar]));
    shop.ok("up --monitor");
    let before = shop.ok("ps -aq");
    exit_with(shop, "app", 3);
    shop.wait_for(&format!("{INSPECT_RESTARTS} app.1"), "5 running\n");
    shop.wait_for("exec side echo runs", "runs\n");
    assert_eq!(shop.ok("ps -aq"), before);
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn crashes_until_an_updated_dependency_is_ready_cause_no_rollback() {
    let file = |version: u8| {
        let keys = format!("restart: always, environment: [V={version}]");
        let db = service("db", "sleep 8; echo ok > /ready; exec busybox httpd -f -h /", &keys);
        let script = "busybox timeout 1 busybox wget -qO- http://db/ready || exit 1; exec sleep 1d";
        compose(&[db, service("app", script, &format!("{keys}, depends_on: [db]"))])
    };
    let shop = Project::start(&file(1));
    shop.ok("up --monitor");
    shop.write("compose.yaml", &file(2));
    shop.ok("up --monitor");
    for name in ["db", "app"] {
        assert_eq!(shop.ok(&format!("exec {name} sh -c 'echo $V'")), "2\n");
    }
    shop.0.finish();
}

fn a_new_version_that_crashes_is_rolled_back(shop: &Project) {
    shop.write("compose.yaml", &compose(&[service("app", "sleep 1d", "")]));
    shop.ok("up --monitor");
    for keys in ["", "healthcheck: {test: [CMD, 'false'], start_period: 1h}"] {
        shop.write("compose.yaml", &compose(&[service("app", "echo my reason; sleep 0.3; exit 3", keys)]));
        let up = shop.run("up --monitor");
        assert!(up.code == 4 && up.stderr.contains("exit code 3"), "{keys}: {up:?}");
        assert!(up.stderr.contains("| my reason"), "{keys}: {up:?}");
    }
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_daemon_restart_loses_neither_a_pending_restart_nor_an_exit() {
    let keys = "secrets: [key], deploy: {restart_policy: {condition: any, delay: 4s}}";
    let mut shop = Project::start(&compose(&[service("waits", COUNTER, keys), service("runs", COUNTER, "")]));
    shop.ok("up --monitor");
    let tasks = shop.ok("ps -aq");
    let pid = shop.0.pid(&shop.0.tasks("shop_runs")[0].id);
    exit_with(&shop, "waits", 3);
    shop.wait_for(&format!("{INSPECT_RESTARTS} waits.1"), "1 starting\n");
    shop.0.kill(1);
    swarm_tests::e2e::kill(pid);
    shop.0.restart(1);
    for name in ["waits", "runs"] {
        shop.wait_for(&format!("logs --raw {name}"), "run 1\nrun 2\n");
        shop.wait_for(&format!("{INSPECT_RESTARTS} {name}.1"), "1 running\n");
    }
    assert_eq!(shop.ok("exec waits cat /run/secrets/key"), "secret\n");
    assert_eq!(shop.ok("ps -aq"), tasks);
    shop.0.finish();
}

fn a_sidecar_restarts_with_its_primary_task(shop: &Project) {
    shop.write(
        "compose.yaml",
        &compose(&[
            service("app", &format!("busybox httpd -h /; {COUNTER}"), ""),
            service("side", COUNTER, "network_mode: 'service:app'"),
        ]),
    );
    shop.ok("up --monitor");
    let tasks = shop.ok("ps -aq");
    let page = "exec side busybox timeout 5 busybox wget -qO- http://127.0.0.1/runs";
    exit_with(shop, "app", 3);
    shop.wait_for(page, "x\nx\n");
    shop.wait_for("logs --raw side", "run 1\nrun 2\n");
    exit_with(shop, "side", 3);
    shop.wait_for("logs --raw side", "run 1\nrun 2\nrun 3\n");
    shop.wait_for(page, "x\nx\n");
    assert_eq!(shop.ok("ps -aq"), tasks);
}

#[test]
fn a_container_restarts_without_a_manager() {
    let mut cluster = Cluster::start(2).with_busybox();
    let create = "service create --name app --init --restart-in-place --restart-delay 100ms \
                  --constraint node.role==worker busybox:1 sh -c";
    let script = "echo x >> /runs; exec sleep 1d";
    cluster.ctl_ok(&format!("{create} '{script}'"));
    let task = cluster.wait_running("app", 1).remove(0).id;
    let pid = cluster.pid(&task);
    let runs = cluster.data(2).join("agent/containers").join(&task).join("upper/runs");
    cluster.kill(1);
    swarm_tests::e2e::kill(pid);
    eventually("the container runs again", || match std::fs::read_to_string(&runs) {
        Ok(text) if text == "x\nx\n" => Ok(()),
        other => Err(format!("{other:?}")),
    });
    cluster.restart(1);
    assert_eq!(cluster.wait_running("app", 1).remove(0).id, task);
    cluster.finish();
}
