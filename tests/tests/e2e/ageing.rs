//! Caches make way on a small disk, and what is still needed stays.

use swarm_tests::e2e::{Cluster, Options, poll_until};

fn small_cluster() -> Cluster {
    // The node keeps a copy of `swarmd` on this disk, and its size depends on the build profile.
    let program_bytes = std::fs::metadata(swarm_tests::e2e::binary("swarmd")).expect("swarmd is built").len();
    let disk_bytes = Some(((program_bytes >> 20) + 240) << 20);
    Cluster::with(Options { nodes: 1, small_disks: 1, disk_bytes, ..Options::default() }).with_busybox()
}

fn build(cluster: &Cluster, name: &str, script: &str) {
    std::fs::create_dir_all(cluster.path("app")).expect("a directory");
    cluster.write("app/Dockerfile", format!("FROM busybox:1\nRUN echo {name} >/name; {script}\n"));
    cluster.ctl_ok(&format!("image build -q -t {name} '{}'", cluster.path("app")));
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_lack_of_inodes_evicts_caches_but_not_the_images_of_idle_services() {
    let cluster = small_cluster();
    ["job", "stopped", "unused"].iter().for_each(|it| build(&cluster, it, ""));
    cluster.ctl_ok("service create --name job --mode replicated-job job true");
    for name in ["stopped", "unused"] {
        cluster.ctl_ok(&format!("service create --name {name} --stop-signal KILL {name}"));
    }
    cluster.ctl_ok("service scale stopped=0");
    // Each version takes a quarter of the free inodes as a cache entry, and another as an image.
    let data = cluster.data(1).display().to_string();
    cluster.run_on(
        1,
        &format!("cd '{data}'; mkdir filler; cd filler; seq $(($(stat -fc %d .) - 6000)) | xargs touch"),
    );
    for version in 0..5 {
        build(&cluster, &format!("app:{version}"), "seq 1500 | xargs touch");
        cluster.ctl_ok(&format!("service update --wait-until ready --image app:{version} unused"));
    }
    let records = std::fs::read_dir(cluster.data(1).join("agent/images/images")).unwrap().flatten();
    let records: String = records.flat_map(|it| std::fs::read_to_string(it.path())).collect();
    assert_eq!(
        ["job:", "stopped:", "unused:"].map(|it| records.contains(it)),
        [true, true, false],
        "{records}"
    );
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn cached_steps_are_synced_long_before_the_next_garbage_collection() {
    let cluster = Cluster::start(1).with_busybox();
    build(&cluster, "app", "");
    let read = || {
        let steps = std::fs::read_dir(cluster.data(1).join("agent/builds/steps")).unwrap().flatten();
        Vec::from_iter(steps.flat_map(|it| std::fs::read_to_string(it.path())))
    };
    poll_until("no step depends on this boot", read, |steps| {
        !steps.is_empty() && steps.iter().all(|it| it.contains(r#""boot":null"#))
    });
}

#[test]
fn a_leader_evicts_caches_before_it_rejects_a_change() {
    let cluster = small_cluster();
    build(&cluster, "app", "head -c 60000000 /dev/zero >/blob");
    cluster.leave_free(1, 50);
    cluster.ctl_ok("service create --name web --replicas 0 busybox:1");
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn an_incoming_volume_evicts_the_build_cache() {
    let options = Options { nodes: 2, small_disks: 2, disk_bytes: Some(2 << 30), ..Options::default() };
    let cluster = Cluster::with(options).with_busybox();
    build(&cluster, "app", "head -c 300000000 /dev/zero >/blob\nFROM busybox:1\nCOPY --from=0 /name /name");
    cluster.ctl_ok("service create --name db --constraint node.role==manager --stop-signal KILL --mount source=db,target=/data busybox:1 sleep 1d");
    cluster.ctl_ok("exec db sh -c 'echo row >/data/row'");
    cluster.ctl_ok("service rm db");
    cluster.leave_free(2, 1_015);
    cluster.wait_text(1, "volume move db node-2", 0, "");
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn status_suggests_a_retention_that_keeps_the_newest_the_used_and_the_named_tags() {
    let cluster = small_cluster();
    build(&cluster, "app:latest", "head -c 8000000 /dev/urandom >/blob");
    cluster.ctl_ok("image tag busybox:1 app:0");
    (1..=3).for_each(|it| drop(cluster.ctl_ok(&format!("image tag app tool:{it}"))));
    (1..=12).for_each(|it| drop(cluster.ctl_ok(&format!("image tag app app:{it}"))));
    cluster.ctl_ok("service create --name web --replicas 0 app:1");
    cluster.ctl_ok("builder prune --force");
    assert!(!cluster.ctl_ok("status").contains("retention"));
    cluster.fill_disk(1);
    cluster.wait_output(1, "status", |it| it.stdout.contains("cluster update --image-retention 10"));
    cluster.ctl_ok("cluster update --image-retention 2");
    poll_until(
        "the old tags are gone",
        || cluster.ctl_ok("image ls --format {{.Repository}}:{{.Tag}}"),
        |it| {
            std::collections::BTreeSet::from_iter(it.lines())
                == [
                    "tool:1",
                    "tool:2",
                    "tool:3",
                    "app:0",
                    "app:1",
                    "app:11",
                    "app:12",
                    "app:latest",
                    "busybox:1",
                ]
                .into()
        },
    );
}
