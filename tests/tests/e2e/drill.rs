//! The drill of docs/guides/operate/cluster-backups.md: all machines are destroyed, and backups alone restore a stack
//! on new addresses.

use std::fs;
use std::path::Path;
use std::process::Stdio;

use swarm_test_support::{BoundedChild, run_bounded};
use swarm_tests::e2e::{Cluster, Options, busybox_image, demo_image, eventually, try_get};

/// A stack with the same structure as deploy/examples/shop.
const COMPOSE: &str = "
name: shop
services:
  web:
    image: demo:1
    ports: ['8080:80']
    depends_on:
      migrate: {condition: service_completed_successfully}
    deploy: {replicas: 2, update_config: {monitor: 300ms}}
  migrate:
    image: shop/db
    command: [sh, -c, 'nc db 5432 < /dev/null']
    depends_on:
      db: {condition: service_healthy}
  db:
    build: .
    image: shop/db
    command: [sh, -c, 'echo \"start: $$(cat /data/orders)\" >> /data/starts; exec nc -ll -p 5432 -e cat /data/orders']
    volumes: ['database:/data']
    secrets: [password]
    healthcheck: {test: [CMD, cat, /data/starts], interval: 300ms}
    stop_signal: KILL
    deploy: {update_config: {monitor: 300ms}, placement: {constraints: [node.role==worker]}}
  files:
    image: busybox:1
    volumes: ['uploads:/uploads']
    stop_signal: KILL
    deploy: {update_config: {monitor: 300ms}, placement: {constraints: [node.role==manager]}}
  cache:
    image: busybox:1
    volumes: ['cache:/cache', './site:/site:ro']
    stop_signal: KILL
    deploy: {update_config: {monitor: 300ms}}
volumes: {database: , uploads: , cache: }
secrets:
  password: {environment: PASSWORD}
";

fn up(cluster: &Cluster, project: &Path) {
    let mut up = cluster.ctl_command(1, "up -d --project-files upload");
    let output = run_bounded(up.current_dir(project).env("PASSWORD", "s3cret")).unwrap();
    assert!(output.status.success(), "{output:?}");
}

fn deploy(cluster: &Cluster, project: &Path) {
    cluster.load(&busybox_image("busybox:1"));
    cluster.load(&demo_image("demo:1", "1"));

    fs::write(project.join("compose.yaml"), COMPOSE).unwrap();
    fs::write(project.join("Dockerfile"), "FROM busybox:1\nRUN echo built > /built\n").unwrap();
    fs::create_dir(project.join("site")).unwrap();
    fs::write(project.join("site/page"), vec![b'x'; 3 << 20]).unwrap();
    up(cluster, project);
    for service in ["shop_db", "shop_files", "shop_cache"] {
        cluster.wait_running(service, 1);
    }
    cluster.wait_running("shop_web", 2);
}

#[test]
fn a_stack_is_restored_on_new_machines_from_backups_alone() {
    let nas = tempfile::tempdir().unwrap();
    let path = |name: &str| nas.path().join(name).display().to_string();
    let (volumes, state, key) = (path(""), path("state.backup"), path("backup.key"));
    let old = Cluster::start(2);
    let project = tempfile::tempdir().unwrap();
    deploy(&old, project.path());
    old.ctl_ok("exec shop_db sh -c 'echo 3 orders > /data/orders'");
    old.ctl_ok("exec shop_files sh -c 'echo photo > /uploads/file'");
    for volume in ["shop_database", "shop_uploads"] {
        old.ctl_ok(&format!("volume backup {volume} --to '{volumes}' --every 6h"));
    }
    old.ctl_ok(&["cluster", "backup", &state, "--images", "--key-file", &key]);
    let starts = old.ctl_ok("exec shop_db cat /data/starts");

    // The new cluster is created before the old one is dropped, so that it cannot get the same addresses.
    let cluster = Cluster::with(Options { nodes: 3, unformed: true, ..Options::default() });
    assert_ne!(cluster.address(1), old.address(1));
    drop(old);

    let address = cluster.address(1).to_string();
    let restore = ["cluster", "restore", &state, "--remove-workers", "--yes", "--advertise-addr", &address];
    let mut restore = cluster.ctl_command(1, &restore);
    restore.stdin(fs::File::open(&key).unwrap()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let output = restore.spawn().unwrap().output_bounded().unwrap();
    assert!(output.status.success(), "{output:?}");
    let token = cluster.ctl_ok("cluster join-token -q worker");
    for number in [2, 3] {
        cluster.join(number, token.trim());
        cluster.wait_node(number, "Ready");
    }
    cluster.wait_text(1, "status", 1, "swarmctl volume restore shop_database");
    assert_eq!(cluster.running("shop_db"), []);

    // A volume without a backup does not block other restores, and its service never starts by itself without data.
    cluster.ctl_fails("volume restore --all", 1, "volumes that were not restored: shop.site, shop_cache\n");
    cluster.wait_running("shop_db", 1);
    assert_eq!(cluster.running("shop_cache"), []);
    cluster.ctl_ok("volume restore --all --empty shop_cache --empty shop.site");

    cluster.wait_text(1, "status", 0, "");
    let read = |service, file| cluster.ctl_ok(&["exec", service, "cat", file]);
    assert_eq!(read("shop_db", "/data/starts"), format!("{starts}start: 3 orders\n"));
    assert_eq!(read("shop_db", "/run/secrets/password"), "s3cret");
    assert_eq!(read("shop_db", "/built"), "built\n");
    assert_eq!(read("shop_files", "/uploads/file"), "photo\n");
    cluster.wait_text(1, "exec shop_files sh -c 'nc db 5432 < /dev/null'", 0, "3 orders");
    for number in 1..=3 {
        eventually("every new node serves the shop", || try_get(cluster.endpoint(number, 8080)));
    }
    assert_eq!(cluster.ctl_ok("volume backups -q"), "shop_database\nshop_uploads\n");
    up(&cluster, project.path());
    cluster.wait_text(1, "exec shop_cache ls /site", 0, "page");
}
