//! Tests specs that Docker Swarm accepts, node scope, and what read-only callers do not see.

use swarm_tests::e2e::Options;

use super::start;
use crate::operators::token;

#[test]
fn swarm_specs_run_and_callers_see_only_what_they_may() {
    let Some((cluster, sh)) = start(Options { nodes: 2, ..Options::default() }) else { return };
    let later = "docker service create -d --no-resolve-image --name later --replicas 0 localhost/later:1";
    sh.check(&format!("{later} 2>&1 | grep -c 'not resolved to a digest'"), "1");

    sh.ok("printf hunter2 | docker secret create pw -");
    sh.ok("swarmctl service create -d --name web --replicas 2 --init --secret pw --keep-unhealthy \
        --constraint node.hostname==node-1 --publish mode=host,target=80 --health-cmd 'cat /run/secrets/pw; exit 4' \
        busybox:1 sh -c 'exec sh -c \"sleep 1d; :\" $(cat /run/secrets/pw)'");
    sh.ok("swarmctl service create -d --name agent --mode global --init --docker-api-scope node \
        --mount type=bind,src=/var/run/docker.sock,dst=/var/run/docker.sock busybox:1 sleep 1d");
    sh.wait_for_output("swarmctl service ps web --format {{.Ports}} | grep ':6[1-5]' | sort -u | wc -l", "2");

    // The agent on node-1 sees itself and both web tasks, and the other agent only itself.
    sh.wait_for_output(
        "for pid in $(docker inspect -f {{.State.Pid}} $(docker ps -qf name=agent)); do \
            docker -H unix:///proc/$pid/root/var/run/docker.sock ps -q | wc -l; done | sort",
        "1\n3",
    );

    let token = token(&cluster, "viewer", "read-only", &[]);
    sh.ok(&format!("swarmctl context create viewer --manager {} --token {token}", cluster.address(1)));
    let viewer = "env -u SWARM_HOST -u DOCKER_HOST swarmctl --context viewer";
    for (command, kept) in [
        ("docker top web.1", "sleep"),
        ("docker inspect web.1", "\"ExitCode\": 4"),
        ("service ps web --format json", "exit code 4"),
    ] {
        sh.wait_for_output(&format!("swarmctl {command} | grep hunter2 >/dev/null"), "");
        let seen = sh.ok(&format!("{viewer} {command}"));
        assert!(seen.contains(kept) && !seen.contains("hunter2"), "{command}: {seen}");
    }
    cluster.finish();
}
