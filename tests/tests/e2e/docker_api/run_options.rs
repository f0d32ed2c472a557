//! Options of `docker run` that the nodes apply, and how they read back.

use swarm_tests::e2e::Options;

use super::{IDLE, start};

#[test]
fn options_of_docker_run_reach_the_container_and_read_back() {
    let Some((cluster, sh)) = start(Options { nodes: 1, ..Options::default() }) else { return };
    let options = "--domainname a.test --mac-address 02:42:00:00:00:09 --cpu-period 50000 --cpu-quota 25000 \
                   --tmpfs /t:exec,uid=7 --device-cgroup-rule 'c 1:11 w' --ipc host -v /shared --expose 81 \
                   --restart unless-stopped";
    sh.ok(&format!("docker run -d --name box {options} busybox:1 {IDLE}"));
    let script = "cat /proc/sys/kernel/domainname /sys/class/net/gw/address; \
                  cat /sys/fs/cgroup/cpu*/cpu.cfs_period_us /sys/fs/cgroup/cpu.max 2>/dev/null | busybox grep -o -m1 50000; \
                  busybox cp /bin/busybox /t/stat && /t/stat -c %u /t; echo note >/shared/f";
    sh.check(&format!("docker exec box sh -c '{script}'"), "a.test\n02:42:00:00:00:09\n50000\n7");
    sh.ok("test $(docker exec box readlink /proc/self/ns/ipc) = $(readlink /proc/self/ns/ipc)");
    sh.check(
        "docker inspect -f '{{.HostConfig.RestartPolicy.Name}} {{json .HostConfig.Tmpfs}} {{json .NetworkSettings.Ports}}' box",
        r#"unless-stopped {"/t":"exec,uid=7"} {"81/tcp":null}"#,
    );
    sh.check("docker run --rm --volumes-from box:ro --uts host busybox:1 cat /shared/f", "note");
    sh.check("docker run --rm --cgroup-parent p busybox:1 true 2>&1 | grep -c 'has no effect'", "1");

    sh.ok("mkdir web; printf 'FROM demo:1\\nEXPOSE 80\\n' >web/Dockerfile; swarmctl build -t web:1 web");
    sh.ok("docker network create back; docker run -d --name web --network back -P web:1");
    sh.check("docker port web | cut -d' ' -f1", "80/tcp");
    sh.ok(&format!("docker run -d --name client --network back --link web:site busybox:1 {IDLE}"));
    sh.wait_for_output("docker exec client busybox wget -qO- site | grep -c version=1", "1");
    cluster.finish();
}
