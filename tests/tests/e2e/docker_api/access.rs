//! Tests roles, a task's Docker API socket, and invalid requests.

use std::path::Path;

use rustix::process::Signal;
use swarm_test_support::BoundedChild;
use swarm_tests::e2e::{Options, signal};

use super::{IDLE, Shell, request, start};
use crate::operators::token;

/// Every path in the router's source, so that a new endpoint is tested too.
fn paths() -> Vec<String> {
    let routes = include_str!("../../../../docker-api/src/routes.rs")
        .split('"')
        .filter(|it| it.starts_with('/') && !it.starts_with("//"));
    let files = ["/secrets", "/configs"]
        .into_iter()
        .flat_map(|it| ["/create", "/web", "/web/update"].map(|end| [it, end].concat()));
    let with_object = |path: &str| {
        path.replace("containers/{id}", "containers/web.1").replace("nodes/{id}", "nodes/node-1")
    };
    let paths: Vec<_> = routes
        .map(|it| with_object(it).replace("{id}", "web").replace(['{', '*', '}'], ""))
        .chain(files)
        .collect();
    assert!(paths.len() > 70, "{paths:?}");
    paths
}

#[test]
fn a_remote_client_has_its_operators_role() {
    let Some((cluster, sh)) = start(Options { nodes: 1, ..Options::default() }) else { return };
    sh.ok(&format!("swarmctl service create --name web --update-monitor 1s busybox:1 {IDLE}"));
    for role in ["read-only", "deployer"] {
        let token = token(&cluster, role, role, &[]);
        sh.ok(&format!("swarmctl context create {role} --manager {} --token {token}", cluster.address(1)));
    }
    let laptop = "env -u SWARM_HOST -u DOCKER_HOST";
    let deployer = format!("{laptop} swarmctl --context deployer docker");
    sh.check(&format!("{deployer} exec web.1 sh -c 'exit 5' || echo $?"), "5");
    sh.fails(&format!("{deployer} run --privileged busybox:1"), "admin");
    sh.fails(&format!("{deployer} node update --availability drain node-1"), "admin");

    let mut server =
        sh.background(&format!("{laptop} swarmctl --context read-only docker --socket ro.sock"), "served");
    sh.wait_for_output("grep -c Serving served", "1");
    sh.check(
        &format!("{laptop} docker context show; {laptop} docker logs web.1"),
        "swarmctl-read-only\nready",
    );
    let (socket, audit_log) = (sh.directory.join("ro.sock"), sh.ok("swarmctl events --format json"));
    for path in paths().iter().filter(|path| !path.ends_with("/wait")) {
        for method in ["POST", "PUT", "DELETE"] {
            assert_eq!(request(&socket, &format!("{method} /v1.44{path}"), "").0, 403, "{method} {path}");
        }
        let (_, body) = request(&socket, &format!("GET {path}?stream=0&until=1&force=1"), "");
        assert!(!body.to_string().contains("SWMTKN"), "{path}");
    }
    for path in ["/containers/web.1/archive?path=/etc", "/images/busybox:1/get", "/swarm/unlockkey"] {
        assert_eq!(request(&socket, &format!("GET {path}"), "").0, 403, "{path}");
    }
    check_bad_requests(&sh.socket());
    check_unsupported_commands(&sh);
    sh.check("swarmctl events --format json", &audit_log);
    signal(&server.0, Signal::INT);
    assert!(server.0.wait_bounded().unwrap().success());
    sh.check(&format!("{laptop} docker context show; docker context ls -q"), "default\ndefault");
    cluster.finish();
}

fn check_bad_requests(socket: &Path) {
    let replicas =
        r#"{"TaskTemplate":{"ContainerSpec":{"Image":"busybox:1"}},"Mode":{"Replicated":{"Replicas":-1}}}"#;
    for (target, body, status, message) in [
        ("GET /v1.23/info", "", 400, "too old"),
        ("GET /v1.99/info", "", 400, "too new"),
        ("GET /nothing", "", 404, "page not found"),
        ("DELETE /containers/web/db?link=1", "", 501, "rm --link is not supported"),
        ("DELETE /v1.41/containers/web/db?v=False&link=True", "", 501, "rm --link is not supported"),
        ("DELETE /containers/web/db?link=False", "", 404, "page not found"),
        ("PUT /services", "", 405, "not allowed"),
        ("GET /services/%ff", "", 400, "invalid request path"),
        ("GET /services?filters=[", "", 400, "invalid filter"),
        ("GET /tasks?filters=%7B%22a%22:[]%7D", "", 400, "invalid filter 'a'"),
        ("GET /events?since=x", "", 400, "Unix timestamp"),
        ("POST /services/web/update", "{}", 400, "\"version\" is required"),
        ("POST /services/create", "{", 400, "invalid JSON"),
        ("POST /services/create", "[]", 400, "invalid JSON"),
        ("POST /services/create", &"[".repeat(100_000), 400, "invalid JSON"),
        ("POST /services/create", "{}", 400, "ContainerSpec is required"),
        ("POST /services/create", replicas, 400, "invalid Replicas"),
        ("POST /services/create", &" ".repeat(5 << 20), 413, "exceeds the limit"),
        ("POST /secrets/create", r#"{"Name":"a","Data":"?"}"#, 400, "base64"),
        ("POST /images/load?quiet=1", "no archive", 400, "archive"),
    ] {
        let (actual, body) = request(socket, target, body);
        assert!(
            actual == status && body["message"].as_str().unwrap().contains(message),
            "{target}: {actual} {body}"
        );
    }
}

fn check_unsupported_commands(sh: &Shell) {
    let (status, body) = request(&sh.socket(), "POST /session", "");
    assert!(status == 501 && body.to_string().contains("DOCKER_BUILDKIT=0"), "{status} {body}");
}

#[test]
fn a_task_gets_restricted_access_unless_an_admin_grants_more() {
    let Some((mut cluster, sh)) = start(Options { nodes: 2, ..Options::default() }) else { return };
    sh.ok("echo hunter2 | docker config create settings -");
    sh.ok("docker service create -d --name db --init -e PASSWORD=hunter2 busybox:1; docker service update -d --env-add A=hunter2 db");
    sh.ok("docker service create -q --name tool --init -u 1000 --constraint node.role==worker --update-monitor 1s \
        --mount type=bind,src=/var/run/docker.sock,dst=/var/run/docker.sock --mount type=bind,src=/lib,dst=/lib,ro \
        $(test ! -d /lib64 || echo --mount type=bind,src=/lib64,dst=/lib64,ro) \
        --mount type=bind,src=$(realpath $(which docker)),dst=/bin/docker,ro busybox:1");
    let inside = "swarmctl exec tool docker";
    let everything = format!(
        "{inside} inspect db db.1 busybox:1 $(docker service ps -q db); {inside} config inspect --pretty settings"
    );
    let seen = sh.ok(&everything);
    assert!(
        seen.contains("\"PASSWORD=\"") && !seen.contains("hunter2") && !seen.contains("PATH=/bin"),
        "{seen}"
    );
    sh.check(&format!("{inside} info --format {{{{.Name}}}}"), "node-2");
    sh.fails(&format!("{inside} service rm db"), "permission denied");
    sh.fails(&format!("{inside} cp db.1:/proc/1/environ -"), "task:tool.1");

    let task = cluster.running("tool");
    cluster.kill_and_restart(2);
    sh.wait_for_output(&format!("{inside} service ls --format {{{{.Name}}}}"), "db\ntool");
    assert_eq!(cluster.running("tool"), task);

    sh.ok("swarmctl service update --docker-api deployer tool");
    assert!(sh.ok(&everything).contains("PASSWORD=hunter2"));
    sh.check("swarmctl exec tool sh -c 'echo piped | docker exec -i db.1 cat'", "piped");
    sh.fails(&format!("{inside} node update --availability drain node-1"), "admin");
    sh.ok(&format!("{inside} service rm db; swarmctl events | grep remove | grep task:tool.1"));
    cluster.finish();
}
