//! Rehearses a rebuild of a cluster with each kind of volume, a scheduled job and a damaged image.

use swarm_tests::e2e::{Cluster, Servers, demo_image, ensure, eventually};

use crate::stack_backups::shell;

const COMPOSE: &str = "
name: shop
x-base: &base {image: 'busybox:1', stop_signal: KILL, deploy: {update_config: {monitor: 300ms}}}
services:
  db: {<<: *base, volumes: ['data:/data', 'wal:/wal']}
  web: {<<: *base, volumes: ['./html:/html']}
  invoices: {image: 'busybox:1', command: 'true', deploy: {mode: replicated-job}, x-swarm: {schedule: '* * * * *'}}
volumes: {data: , wal: }
";

#[test]
fn a_rehearsal_brings_every_service_back_as_announced_and_holds_its_jobs() {
    let (servers, mut cluster) = (Servers::start(1).with_launcher(), Cluster::start(1));
    cluster.load(&demo_image("unused:1", "1"));
    shell(
        &cluster,
        &format!(
            "find '{}' -type f -size +50k -path '*blobs*' -exec sh -c 'echo damage | dd of=$0 conv=notrunc' {{}} ';'",
            cluster.data(1).display()
        ),
    );
    cluster = cluster.with_busybox();
    let key = shell(
        &cluster,
        "mkdir -p nas app/html; echo page > app/html/index; age-keygen -o key; age-keygen -y key",
    );
    let (up, nas) =
        (format!("up -d -f '{}'", cluster.write("app/compose.yaml", COMPOSE)), cluster.path("nas"));
    cluster.ctl_ok(&format!("{up} --project-files direct"));
    cluster.ctl_ok("service create --name cache --replicas 2 --stop-signal KILL --mount source=cache,target=/cache busybox:1");
    let schedule = format!("--to '{nas}' --every 6h --encrypt-to {key}");
    for (content, flags) in [("shared", &*schedule), ("newer", "")] {
        cluster.ctl_ok(&format!("exec shop_db sh -c 'echo {content} > /data/f'"));
        cluster.ctl_ok(&format!("volume backup shop_data {flags}"));
    }
    let shared = shell(&cluster, "cd nas/shop_wal; rm $(ls *.age | tail -1); basename *.age .tar.zst.age");
    cluster.ctl(&format!("cluster backup {schedule}")).assert_exit(0, "unused:1");
    cluster.wait_text(1, "status", 0, "backups lack images");
    cluster.crash_host(1);

    let laptop = &servers.laptop;
    let output = laptop.ok(&format!(
        "cluster rebuild -y --hold-jobs --accept-new-host-keys '{}' --from '{nas}' --identity '{}' s1",
        servers.package(1),
        cluster.path("key")
    ));
    assert!(output.lines().any(|it| it.starts_with("  shop_data ") && it.ends_with(&shared)), "{output}");
    assert!(output.contains("confirm-rebuild: shop_invoices"), "{output}");
    assert_eq!(laptop.ok("exec shop_db cat /data/f"), "shared\n");
    laptop.ok("exec cache.2 true");
    // The service may empty the directory on purpose, so it is refilled only once.
    for expected in ["index\n", ""] {
        laptop.ok(&up);
        assert_eq!(laptop.ok("exec shop_web sh -c 'ls /html; rm -f /html/*'"), expected);
    }
    let is_held = || laptop.ok("service ls").contains("held until");
    assert!(is_held());
    laptop.ok("cluster confirm-rebuild -y");
    eventually("the job is released", || ensure(!is_held(), "held"));
}
