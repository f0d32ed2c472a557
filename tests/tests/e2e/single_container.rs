//! A Compose service with one replica behaves like a Compose container: health checks, updates and restarts.

use std::fs;

use swarm_tests::e2e::{Cluster, Output, eventually};

/// Deploys the stack `app`. Every service runs busybox under an init process.
fn up(cluster: &Cluster, services: &[(&str, &str)]) -> Output {
    let lines =
        services.iter().map(|(name, keys)| format!("  {name}: {{image: 'busybox:1', init: true, {keys}}}\n"));
    let path = cluster.write("compose.yaml", format!("name: app\nservices:\n{}", lines.collect::<String>()));
    cluster.ctl(&["up", "-f", &path])
}

fn up_ok(cluster: &Cluster, services: &[(&str, &str)]) {
    up(cluster, services).assert_code(0);
}

fn wait_for_status(cluster: &Cluster, code: i32, text: &str) {
    cluster.wait_output(1, "status", |status| status.code == code && status.stdout.contains(text));
}

const SERVER: &str =
    "command: [sh, -c, 'mkdir -p /site; echo ok > /site/index.html; exec httpd -f -h /site']";

#[test]
#[ignore = "long; run tools/test --all long"]
fn an_unhealthy_container_is_reported_and_keeps_serving() {
    let cluster = Cluster::start(2).with_busybox();
    let web = format!("{SERVER}, healthcheck: {{test: 'test -e /well', interval: 200ms, retries: 2}}");
    let first = up(&cluster, &[("web", &web), ("client", "command: sleep 1d")]);
    first.assert_exit(1, "app_web.1 is unhealthy and keeps running");
    let task = cluster.tasks("app_web").remove(0).id;
    for _ in 0..2 {
        wait_for_status(&cluster, 1, "running but unhealthy");
        cluster.wait_output(1, "exec app_client busybox wget -qO- http://web/", |page| page.stdout == "ok\n");
        cluster.ctl_ok(&["exec", &task, "touch", "/well"]);
        wait_for_status(&cluster, 0, "");
        cluster.wait_running("app_web", 1);
        cluster.ctl_ok(&format!("exec {task} busybox rm /well"));
    }
    wait_for_status(&cluster, 1, "running but unhealthy");
    let again = up(&cluster, &[("web", &web), ("client", "command: sleep 1d")]);
    again.assert_exit(1, "app_web.1 is unhealthy and keeps running");
    let tasks: Vec<String> = cluster.tasks("app_web").into_iter().map(|task| task.id).collect();
    assert_eq!(tasks, [task]);
    cluster.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn health_checks_reach_peers_and_their_own_service_before_they_are_healthy() {
    let cluster = Cluster::start(2).with_busybox();
    let probing = |name: &str| {
        format!(
            "{SERVER}, healthcheck: {{test: 'wget -qO- http://{name}/', interval: 2s, timeout: 2s, retries: 15}}"
        )
    };
    up_ok(&cluster, &[("a", &probing("b")), ("b", &probing("a")), ("own", &probing("own"))]);
    cluster.finish();
}

#[test]
fn a_singleton_stops_before_its_replacement_starts() {
    let cluster = Cluster::start(2).with_busybox();
    let observer = "command: [busybox, httpd, -f, -vv, -h, /]";
    for version in [1, 2] {
        let script = format!(
            "say() {{ wget -qO- http://witness/$${{1}}{version} 2>&1 | grep -q 404; }}; \
             trap ''sleep 1; say stop; exit'' TERM; until say start; do sleep 0.1; done; while :; do sleep 0.1; done"
        );
        let bot = format!("depends_on: [witness], command: [sh, -c, '{script}']");
        up_ok(&cluster, &[("witness", observer), ("bot", &bot)]);
    }
    eventually("the witness saw no overlap", || {
        let logs = cluster.ctl("service logs --raw app_witness");
        let text = logs.stdout + &logs.stderr;
        let seen: Vec<&str> = text.lines().filter_map(|line| Some(line.split_once("url:/")?.1)).collect();
        if seen == ["start1", "stop1", "start2"] { Ok(()) } else { Err(text.clone()) }
    });
    cluster.finish();
}

#[test]
fn a_one_off_container_touches_neither_the_data_nor_the_tasks_of_its_service() {
    let cluster = Cluster::start(2).with_busybox();
    let directory = cluster.directory();
    fs::write(directory.join("db.conf"), "one").expect("the file is written");
    up_ok(&cluster, &[("db", "command: sleep 1d, volumes: [/data, './db.conf:/db.conf:ro']")]);
    cluster.ctl_ok("exec app_db touch /data/live");
    let before = cluster.tasks("app_db");
    let file = directory.join("compose.yaml").display().to_string();
    let run = ["compose", "-f", &file, "run", "db", "ls", "/data"];
    assert_eq!(cluster.ctl_ok(&run), "");
    fs::write(directory.join("db.conf"), "two").expect("the file is written");
    cluster.ctl_fails(&run, 1, "would also update the service app_db");
    assert_eq!(cluster.tasks("app_db"), before);
    cluster.finish();
}
