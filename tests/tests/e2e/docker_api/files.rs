//! The files and the log of a `docker run` container, from its creation to its removal.

use swarm_tests::e2e::Options;

use super::start;

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_container_has_its_files_from_create_to_rm() {
    let Some((cluster, sh)) = start(Options { nodes: 2, ..Options::default() }) else { return };
    let script = "cat /in /data/in; echo run >>/runs; rm -f /etc/group; exit 3";
    sh.ok(&format!("docker create --name box -v /data busybox:1 sh -c '{script}'"));
    sh.ok("echo a >in; docker cp in box:/; echo b >in; tar cz in | docker cp - box:/data");
    sh.check("docker inspect -f {{.State.Status}} box; docker logs box", "created");
    sh.check("docker start -a box || echo $?", "a\nb\n3");

    sh.ok("echo c >in; docker cp in box:/data/in");
    sh.check("docker start -a box || echo $?", "a\nc\n3");
    sh.check("docker logs box; docker logs -n 3 box", "a\nb\na\nc\nb\na\nc");
    sh.check("docker cp box:/runs - | tar xO", "run\nrun");
    sh.fails("docker cp box:/missing .", "/missing");
    sh.check("docker diff box | grep -E ' /(in|runs|etc.*)$'", "C /etc\nD /etc/group\nA /in\nA /runs");
    sh.check(
        "docker export -o all.tar box; tar tf all.tar | grep -xE 'bin/sh|runs|etc/group|data/in'",
        "bin/sh\nruns",
    );

    let kept = "(find . -path '*/.kept/*/upper/runs' 2>/dev/null || true) | wc -l";
    sh.check(kept, "1");
    sh.ok("docker container prune -f | grep 'reclaimed space: [1-9]'");
    sh.wait_for_output(kept, "0");

    let trap = "trap 'echo USR1; exit' USR1; echo ready; sleep 1d & wait";
    sh.ok(&format!("docker run -d --name signal -p 8080:80 busybox:1 sh -c \"{trap}\""));
    sh.wait_for_output("docker logs signal", "ready");
    // A copy needs no port, so it works while another container has the port.
    sh.ok("docker create --name next -p 8080:80 busybox:1 true; docker cp in next:/");
    sh.fails("docker start next", "8080");
    sh.fails("docker stop -s NOPE signal", "NOPE");
    sh.check("docker stop -s USR1 -t 600 signal; docker logs signal", "signal\nready\nUSR1");
    cluster.finish();
}
