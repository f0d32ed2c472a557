//! Health check processes, standard streams and log output of a container.

use swarm_tests::e2e::{Cluster, eventually};

#[test]
fn processes_and_streams_of_a_container_work() {
    Cluster::start(1).with_busybox().run_in_turn(&[
        timed_out_health_checks_leave_no_zombies,
        stdout_and_stderr_can_be_opened_after_dropping_root,
        a_partial_log_line_is_shown_and_later_completed,
    ]);
}

fn timed_out_health_checks_leave_no_zombies(cluster: &Cluster) {
    // The check passes until /slow exists. PID 1 is `sleep`, which reaps nothing.
    let check = "test -e /slow || exit 0; echo >> /checks; /bin/sleep 77 | /bin/cat";
    let create = "service create -d --name app --stop-grace-period 1s --health-interval 200ms --health-timeout 1s \
                  --health-retries 1000 --health-cmd";
    let create: Vec<_> = create.split_whitespace().chain([check, "busybox:1"]).collect();
    cluster.ctl_ok(&create);
    cluster.wait_running("app", 1);
    cluster.ctl_ok("exec app touch /slow /checks");
    eventually("three checks have timed out", || {
        let checks = cluster.ctl_ok("exec app cat /checks").matches('\n').count();
        if checks > 3 { Ok(()) } else { Err(format!("{checks} checks")) }
    });
    cluster.ctl_ok("exec app busybox rm /slow");
    cluster.wait_stdout("exec app ps -o stat,args", |list| {
        let is_left = |line: &str| line.starts_with('Z') || line.contains("sleep 77");
        !list.lines().any(is_left)
    });
}

fn stdout_and_stderr_can_be_opened_after_dropping_root(cluster: &Cluster) {
    let script = "busybox id -u > /dev/stdout && echo error > /dev/stderr";
    let run = "run busybox:1 busybox start-stop-daemon -S -n none -c 1000:1000 -a /bin/sh -- -c";
    let output = cluster.ctl(&format!("{run} '{script}'"));
    assert_eq!((output.code, output.stdout.trim()), (0, "1000"), "{output:?}");
    assert!(output.stderr.lines().any(|line| line == "error"), "{output:?}");
}

fn a_partial_log_line_is_shown_and_later_completed(cluster: &Cluster) {
    let script = "echo -n migrating...; until test -e /go; do sleep 0.1; done; echo done; sleep 1000";
    cluster.ctl_ok(&format!("service create -d --name migration --init busybox:1 sh -c '{script}'"));
    let wait_for = |text: &str| {
        cluster.wait_stdout("service logs migration", |log| {
            log.lines().count() == 1 && log.trim_end().ends_with(&format!("| {text}"))
        });
    };
    wait_for("migrating...");
    cluster.ctl_ok("exec migration touch /go");
    wait_for("migrating...done");
}
