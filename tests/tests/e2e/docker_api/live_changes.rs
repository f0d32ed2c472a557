//! Docker's commands that change a running container.

use swarm_tests::e2e::Options;

use super::{IDLE, Shell, start};

const PROCESS: &str = "docker inspect -f '{{.State.Pid}} {{.RestartCount}}'";

#[test]
#[ignore = "long; run tools/test --all long"]
fn docker_changes_a_container_without_a_restart() {
    let Some((cluster, sh)) = start(Options { nodes: 1, ..Options::default() }) else { return };
    sh.ok("docker network create --subnet 10.78.0.0/24 app");
    sh.ok("docker run -d --name peer --network app --stop-timeout 0 busybox:1 busybox httpd -f -h /etc");
    sh.ok(&format!("docker run -d --name old -m 32m busybox:1 {IDLE}"));
    let process = sh.ok(&format!("{PROCESS} old"));

    sh.fails("docker rename old peer", "is already in use");
    let cpu = sh.ok(r"sed -n 's/^Cpus_allowed_list:\s*\([0-9]*\).*/\1/p' /proc/self/status");
    sh.ok(&format!("docker rename old box; docker update -m 64m --cpuset-cpus {cpu} --restart always box"));
    let limit =
        "cat /sys/fs/cgroup/memory.max 2>/dev/null || cat /sys/fs/cgroup/memory/memory.limit_in_bytes";
    sh.check(&format!("docker exec box sh -c '{limit}; busybox nproc'"), "67108864\n1");
    sh.fails("docker update --cpuset-cpus 999 box", "cpuset.cpus");
    sh.check("docker inspect -f {{.HostConfig.CpusetCpus}} box", &cpu);

    check_networks(&sh);
    check_pause(&sh);
    sh.check(&format!("{PROCESS} box"), &process);
    sh.check("docker pause box peer; docker stop -t 600 box; docker rm -f peer", "box\npeer\nbox\npeer");
    cluster.finish();
}

fn check_networks(sh: &Shell) {
    let networks = "docker inspect -f '{{range $name, $_ := .NetworkSettings.Networks}}{{$name}} {{end}}'";
    sh.ok("docker network connect --ip 10.78.0.9 --link peer:friend app box");
    sh.check(&format!("{networks} box"), "app bridge");
    sh.wait_for_output(
        "docker exec box busybox wget -qO /dev/null http://friend/hostname && echo reached",
        "reached",
    );
    sh.wait_for_output("docker exec peer busybox nslookup -type=a box. | grep -o 10.78.0.9", "10.78.0.9");
    sh.fails("docker network connect app box", "already exists in network app");
    sh.ok("docker network disconnect app box; docker network disconnect app peer; docker network rm app");
    sh.check("docker exec box ls /sys/class/net", "gw\nlo");
    sh.check("docker exec peer ip route show default | grep -o 'dev gw' | uniq", "dev gw");
    sh.check(&format!("{networks} box; {networks} peer"), "bridge");
}

fn check_pause(sh: &Shell) {
    sh.check(
        "docker pause box; docker ps -f status=paused --format '{{.Names}} {{.State}}'",
        "box\nbox paused",
    );
    sh.fails("docker exec box true", "is paused");
    sh.check("docker cp box:/etc/hosts - | tar t", "hosts");
    sh.wait_for_output("(swarmctl status || true) | grep -o 'box.1 is paused' | uniq", "box.1 is paused");
    sh.check("docker commit box >/dev/null && docker inspect -f {{.State.Paused}} box", "true");
    sh.check("docker unpause box; docker exec box echo runs", "box\nruns");
    // A commit ends its own pause. Only the node's state is certain, because its reports arrive later.
    sh.ok("docker commit box");
    sh.wait_for_output("docker exec box echo runs", "runs");
    // An update waits for the node's next report, after which no late report of the pause can arrive.
    sh.check("docker update -m 48m box; docker inspect -f {{.State.Paused}} box", "box\nfalse");
}
