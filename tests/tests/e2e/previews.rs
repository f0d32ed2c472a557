//! A preview's life on a real daemon. `swarmctl/compose/tests/it/preview.rs` tests what a preview consists of.

use std::fs;

use swarm_tests::e2e::{Cluster, RouteClient};

const COMPOSE: &str = "
name: shop
services:
  web:
    image: shop/web:1
    build: {dockerfile_inline: \"FROM demo:1\\nENV VERSION=${SWARM_PREVIEW:-original}\"}
    ports: ['8080:80']
    stop_signal: KILL
    x-swarm: {routes: ['shop.test:80']}
  db:
    image: busybox:1
    volumes: ['data:/data', './files:/files']
    stop_signal: KILL
volumes:
  data: {name: orders}
";

/// Lists every kind of object that a preview has, and the running tasks.
fn inventory(cluster: &Cluster) -> Vec<String> {
    let lists =
        ["stack", "service", "network", "volume", "secret", "config"].map(|kind| format!("{kind} ls -q"));
    let others =
        ["image ls --format '{{.Repository}}:{{.Tag}} {{.ID}}'", "ps -q", "route ls --format {{.URL}}"];
    lists.iter().map(String::as_str).chain(others).map(|command| cluster.ctl_ok(command)).collect()
}

#[test]
fn a_preview_copies_a_stack_without_changing_it_and_expires_without_a_trace() {
    let cluster = Cluster::start(1).with_busybox().with_demo();
    fs::create_dir_all(cluster.path("app/files")).unwrap();
    cluster.write("app/files/page", "branch\n");
    let file = cluster.write("app/compose.yaml", COMPOSE);
    let up = |flags: &str| format!("up -f '{file}' {flags}");
    cluster.ctl_ok(&up("--project-files direct"));
    cluster.ctl_ok("exec shop_db sh -c 'echo orders > /data/f'");
    let before = inventory(&cluster);

    cluster.ctl_fails(&up("--ttl 1h"), 64, "require --preview");
    cluster.ctl_fails(&up("--preview pr-1 --copy-data-from other"), 1, "cannot copy the data of stack other");
    let url = cluster.ctl_ok(&up("--preview pr-1 --copy-data-from shop --project-files direct"));
    assert_eq!(url, "https://pr-1.shop.test\n");
    assert!(RouteClient::https(&cluster, 1, "pr-1.shop.test").wait("/").contains("version=pr-1"));
    let exec =
        |script: &str| cluster.ctl_ok(&format!("compose -p shop --preview pr-1 exec db sh -c '{script}'"));
    assert_eq!(
        exec("cat /data/f /files/page; echo new > /data/f; echo new > /files/page"),
        "orders\nbranch\n"
    );
    cluster.ctl_ok(&up("--preview pr-1 --copy-data-from shop"));
    assert_eq!(exec("cat /data/f"), "new\n");
    assert!(cluster.ctl_ok("stack ls --format '{{.Name}} {{.PreviewOf}}'").contains("shop-pr-1 shop\n"));
    let unscheduled = cluster.ctl("status --format '{{json .VolumesWithoutBackupSchedule}}'").stdout;
    assert!(unscheduled.starts_with('[') && !unscheduled.contains("pr-1"), "{unscheduled}");

    // The preview may expire before this command has finished, so its result is not checked.
    cluster.ctl(&up("--preview pr-1 --ttl 1s --detach"));
    swarm_tests::e2e::poll_until("the preview is gone", || inventory(&cluster), |after| *after == before);
    assert_ne!(cluster.ctl("stack logs shop-pr-1").code, 0);
    assert_eq!(cluster.ctl_ok("exec shop_db cat /data/f /files/page"), "orders\nbranch\n");
    assert!(RouteClient::https(&cluster, 1, "shop.test").wait("/").contains("version=original"));
}
