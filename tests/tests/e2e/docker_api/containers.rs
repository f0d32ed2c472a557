//! Docker's container commands, for containers on another node.

use swarm_tests::e2e::{Options, get};

use super::{IDLE, Shell, start};

#[test]
fn docker_runs_containers() {
    let Some((cluster, sh)) = start(Options { nodes: 2, ..Options::default() }) else { return };
    sh.ok("docker node update --availability drain node-1");
    check_foreground(&sh);
    check_background(&sh);
    check_anonymous_volumes(&sh);
    check_inspect_and_prune(&sh);
    check_long_stop_timeout(&sh);
    sh.ok("docker run -d --name web -p 8080:80 demo:1");
    assert!(get(cluster.endpoint(1, 8080)).contains("version=1"));
    sh.check(
        "docker port web 80; docker service ls -q; docker rm -f web; docker ps -aq",
        "0.0.0.0:8080\nweb",
    );
    cluster.finish();
}

fn check_foreground(sh: &Shell) {
    sh.check(
        "docker run --rm busybox:1 sh -c 'echo out; echo err >&2; exit 3' 2>err || echo $?; cat err",
        "out\n3\nerr",
    );
    sh.check("echo in | docker run -i --rm busybox:1 cat", "in");
    sh.check("docker run -i --rm busybox:1 echo quick", "quick");
    sh.check("docker run -t --rm busybox:1 sh -c 'test -t 1 && echo a && echo b'", "a\r\nb");
    sh.ok("docker run --rm busybox:1 cat /bin/busybox | cmp - /bin/busybox");
    sh.check("docker run --rm busybox:1 missing || echo $?", "127");
    sh.check(
        "docker run --rm -v data:/d busybox:1 touch /d/kept; docker run --rm -v data:/d:ro busybox:1 ls /d",
        "kept",
    );
    sh.fails("docker run --link a:b busybox:1", "No such container: a");
    sh.wait_for_output("docker ps -aq", "");
    // A failed run is neither repeated nor reported as an outage.
    sh.check("docker run --name once -v data:/d busybox:1 sh -c 'echo x >>/d/runs; cat /d/runs; exit 4' || echo $?", "x\n4");
    sh.check("docker start -a once || echo $?; docker wait once", "x\nx\n4\n4");
    sh.wait_for_output("swarmctl status >/dev/null && docker ps -a --format {{.State}}", "exited");
    sh.check("docker container prune -f >/dev/null; docker ps -aq", "");
}

fn check_anonymous_volumes(sh: &Shell) {
    sh.ok("mkdir db; (echo FROM busybox:1; echo VOLUME /image) >db/Dockerfile; swarmctl build -t db:1 db");
    let script = "echo a >>/image/f; echo b >>/flag/f; cat /image/f /flag/f";
    sh.check(&format!("docker run --name db -v /flag -v data:/d db:1 sh -c '{script}'"), "a\nb");
    sh.check("docker start -a db", "a\na\nb\nb");
    sh.check("docker rm -v db; docker volume ls -q", "db\ndata");
}

fn check_long_stop_timeout(sh: &Shell) {
    let slow = r#"busybox:1 sh -c 'trap "sleep 2; exit 3" TERM; echo ready; sleep 1d & wait'"#;
    sh.ok(&format!("docker run -d --name slow --stop-timeout 1 {slow}"));
    sh.wait_for_output("docker logs slow", "ready");
    sh.check("docker stop -t 30 slow; docker inspect -f {{.State.ExitCode}} slow", "slow\n3");
    sh.ok(&format!("docker rm slow; docker run -d --name slow --restart always --stop-timeout 1 {slow}"));
    sh.wait_for_output("docker logs slow", "ready");
    sh.check("docker stop -t 30 slow; docker inspect -f {{.State.ExitCode}} slow", "slow\n3");
    sh.ok("docker rm -f slow");
}

fn check_inspect_and_prune(sh: &Shell) {
    sh.ok("docker network create --subnet 10.77.0.0/24 fixed");
    let id = sh.ok("docker create --name old --network fixed --ip 10.77.0.9 --dns-search lan --dns-option ndots:2 -v $PWD:/here busybox:1");
    sh.check("docker inspect -f {{.NetworkSettings.Networks.fixed.IPAMConfig.IPv4Address}} old", "10.77.0.9");
    sh.check(
        "docker inspect -f '{{.HostConfig.DnsSearch}} {{.HostConfig.DnsOptions}} {{(index .Mounts 0).Propagation}}' old",
        "[lan] [ndots:2] rprivate",
    );
    sh.fails(
        "docker create --name old busybox:1",
        &format!(r#"The container name "/old" is already in use by container "{id}""#),
    );
    sh.fails("docker container prune -f --filter until=soon", "invalid filter 'until=soon'");
    for until in ["1h30m", "2020-01-01T00:00:00Z", "1577836800"] {
        sh.check(
            &format!("docker container prune -f --filter until={until} >/dev/null; docker ps -aq"),
            &id[..12],
        );
    }
    sh.check("docker container prune -f --filter until=0s >/dev/null; docker ps -aq", "");
    for (until, left) in [("1h", "fixed"), ("0s", "")] {
        sh.ok(&format!("docker network prune -f --filter until={until}"));
        sh.check("docker network ls -f type=custom --format {{.Name}}", left);
    }
}

fn check_background(sh: &Shell) {
    let id = sh.ok(&format!("docker create --name box -l a=b --health-cmd 'test ! -e /sick' --health-interval 200ms busybox:1 {IDLE}"));
    let actions = "--filter=event={create,start,health_status,die,stop,restart,destroy}";
    let _events = sh.background(
        &format!("docker events --since 1h -f container=box {actions} --format {{{{.Action}}}}"),
        "events",
    );
    sh.wait_for_output("cat events", "create");
    sh.check("docker start box; docker exec box hostname", &format!("box\n{}", &id[..12]));
    sh.wait_for_output("docker ps -q -f label=a=b -f health=healthy", &id[..12]);
    sh.wait_for_output(&format!("docker logs {}", &id[..12]), "ready");
    sh.check("docker exec -u web -e A=1 box sh -c 'id -u; echo $A; exit 7' || echo $?", "1000\n1\n7");
    sh.ok("docker exec -i box cat </bin/busybox | cmp - /bin/busybox");
    sh.check(
        "docker stats --no-stream --format {{.Name}}; docker top box | grep -c '[0-9] *sleep 1d$'",
        "box\n1",
    );
    sh.ok("mkdir -p dir/sub; cp /bin/busybox dir/sub/f; docker cp dir box:/new; docker cp box:/new back; diff -r dir back");
    sh.ok("docker cp -L box:/bin/sh shell; cmp shell /bin/busybox; docker cp box:/etc/group .; docker cp group box:/");
    sh.fails("docker cp box:/missing .", "/missing");
    sh.check("docker restart box; docker exec box ls /group", "box\n/group");
    sh.wait_for_output("docker inspect -f {{.State.Health.Status}} box", "healthy");
    sh.ok("docker exec -d box touch /sick");
    sh.wait_for_output("docker inspect -f {{.State.Health.Status}} box", "unhealthy");
    sh.fails("docker rm box", "container is running");
    sh.check(
        "docker stop box; docker inspect -f {{.State.Status}} box; docker logs -n 1 box",
        "box\nexited\nready",
    );
    sh.fails("docker exec box true", "is not running");
    sh.fails("docker rm box; docker logs box", "No such container");
    let run = "start\nhealth_status: healthy";
    sh.wait_for_output(
        "cat events",
        &format!("create\n{run}\ndie\nstop\nstart\nrestart\nhealth_status: healthy\nhealth_status: unhealthy\ndie\nstop\ndestroy"),
    );
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_leader_change_causes_no_container_events() {
    let Some((mut cluster, sh)) = start(Options { nodes: 4, managers: 3, ..Options::default() }) else {
        return;
    };
    sh.ok(&format!("swarmctl service create -d --name web --restart-condition none --constraint node.role==worker busybox:1 {IDLE}"));
    let leader: u16 = sh.ok("docker node ls | grep Leader | grep -o 'node-.' | cut -c6").parse().unwrap();
    let sh = Shell { swarmd: cluster.socket(leader % 3 + 1), ..sh };
    let _events = sh.background("docker events --since 1h -f type=container --format {{.Action}}", "events");
    sh.wait_for_output("cat events", "create\nstart");
    sh.fails("docker restart web.1", "restart policy");
    cluster.kill(leader);
    // The new leader must not show the container as stopped before its node has reported.
    sh.check("until docker ps --format {{.State}}; do :; done", "running");
    sh.wait_for_output("docker kill web.1", "web.1");
    sh.wait_for_output("cat events", "create\nstart\nkill\ndie");
    cluster.restart(leader);
    cluster.finish();
}
