//! Tests that resource limits are enforced, and that their effects are reported.

use swarm_tests::e2e::Cluster;

#[test]
fn memory_processes_and_cpu_are_limited() {
    let cluster = Cluster::start(1).with_busybox();

    // `tail` buffers the last line in memory, and this line never ends.
    cluster.ctl_ok(
        "service create -d --name hog --restart-condition none --limit-memory 32m busybox:1 /bin/busybox \
         tail /dev/zero",
    );
    cluster.wait_task("hog", |task| task.state == "Failed" && task.error.contains("memory"));
    let inspected = cluster.ctl_ok(&["task", "inspect", &cluster.tasks("hog")[0].id]);
    assert!(inspected.contains("\"OOMKilled\": true"), "{inspected}");

    let forks = "for i in 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16; do sleep 5 & done; echo started; wait";
    let forked = cluster.ctl(&format!("run --limit-pids 8 busybox:1 sh -c '{forks}'"));
    assert!(forked.stderr.contains("fork") || forked.stdout.contains("fork"), "{forked:?}");

    let writes = "/bin/busybox dd if=/dev/zero of=/big bs=64k count=480; sleep 60";
    let wrote = cluster.ctl(&format!("run --limit-disk 20m busybox:1 sh -c '{writes}'"));
    wrote.assert_stderr("exceeded the limit of 20 MiB");

    // A busy loop limited to 0.2 CPUs prints the CPU ticks (1/100 s) that it used in two seconds.
    let spin =
        "i=0; while [ $i -lt 100000000 ]; do i=$((i+1)); done & p=$!; sleep 2; cat /proc/$p/stat; kill -9 $p";
    let spun = cluster.ctl(&format!("run --limit-cpu 0.2 busybox:1 sh -c '{spin}'"));
    let ticks: Vec<u64> =
        spun.stdout.split_whitespace().skip(13).take(2).filter_map(|ticks| ticks.parse().ok()).collect();
    assert_eq!(ticks.len(), 2, "{spun:?}");
    let used = ticks[0] + ticks[1];
    assert!((5..100).contains(&used), "{used} ticks of 200: {spun:?}");
    cluster.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_reservation_protects_its_task_when_the_node_runs_out_of_memory() {
    let mut cluster = Cluster::start(1).with_busybox();
    let parent = cluster.cgroup_parent(1);
    let limit = |path: String, value: &str| std::fs::write(format!("/sys/fs/cgroup/{path}"), value);
    let _ = limit(format!("memory/{parent}/memory.swappiness"), "0")
        .or_else(|_| limit(format!("{parent}/memory.swap.max"), "0"));
    limit(format!("memory/{parent}/memory.limit_in_bytes"), "256M")
        .or_else(|_| limit(format!("{parent}/memory.max"), "256M"))
        .unwrap();
    cluster.restart_daemon(1);
    let create = "service create -d --init --restart-condition none";
    cluster.ctl_ok(&format!("{create} --name idle busybox:1 sleep 600"));
    let idle = cluster.pid(&cluster.wait_running("idle", 1)[0].id);
    let hold = "/bin/busybox dd if=/dev/zero bs=150M count=1 | sleep 600";
    cluster.ctl_ok(&format!("{create} --name db --reserve-memory 180m busybox:1 sh -c '{hold}'"));
    cluster.wait_stdout("capacity db --format json", |text| {
        let report: serde_json::Value = serde_json::from_str(text).unwrap_or_default();
        report[0]["Services"][0]["UsedBytes"].as_u64() >= Some(150 << 20)
            && report[0]["Nodes"][0]["TotalBytes"] == 256 << 20
    });
    assert_eq!(std::fs::read_to_string(format!("/proc/{idle}/oom_score_adj")).unwrap(), "704\n");

    cluster.ctl_ok(&format!("{create} --name hog busybox:1 /bin/busybox tail /dev/zero"));
    cluster.wait_text(1, "status", 1, "the kernel killed hog.1");
    assert_eq!((cluster.running("db").len(), cluster.running("idle").len()), (1, 1));
    cluster.ctl("node drain --dry-run node-1").assert_stderr("one task of db would not fit");
    cluster.finish();
}
