//! Scripts that use both `docker` and Compose commands in exact mode.

use swarm_tests::e2e::Options;

const PROJECT: &str = "name: app
services:
  db: {image: 'busybox:1', init: true, restart: always, container_name: store, ports: ['8080:80'], command: [sh, -c, 'exec httpd -f'], volumes: ['data:/data']}
  web: {image: 'busybox:1', init: true, restart: always, environment: ['V=${V:-1}'], depends_on: [db]}
volumes: {data: }";

#[test]
#[ignore = "long; run tools/test --all long"]
fn the_replicas_of_exact_mode_are_containers_for_docker() {
    let Some((_cluster, shell)) = super::start(Options { nodes: 2, ..Options::default() }) else { return };
    shell.write("compose.yaml", PROJECT);
    let names = "docker ps --format {{.Names}} | sort | xargs";
    let events = "2>&1 | grep -o 'app-web-2.*ing\"\\|Recreate\"' | grep -o '[A-Z][a-z]*' | xargs";
    for (script, expected) in [
        ("c create; docker cp compose.yaml store:/a; c cp compose.yaml db:/b; docker inspect -f {{.State.Status}} store".into(), "created"),
        (format!("c create; docker start store >/dev/null; {names}"), "store"),
        ("docker exec store ls /a /b | xargs".into(), "/a /b"),
        ("docker exec store touch /data/row; ls $(docker volume inspect -f {{.Mountpoint}} app_data)".into(), "row"),
        (format!("c up -d; c ps -q web >old; V=2 c up -d --no-recreate --scale web=2; {names}"), "app-web-1 app-web-2 store"),
        ("for it in $(cat old) app-web-2; do docker exec $it sh -c 'echo $V'; done | xargs".into(), "1 2"),
        (format!("docker stop app-web-2 store >/dev/null; swarmctl status >&2; {names}"), "app-web-1"),
        ("docker run --rm -p 8080:80 -v spare:/a busybox:1 true; docker run --rm -v spare:/a -v $PWD:/b busybox:1 true".into(), ""),
        ("docker run -d --name page -p 8080:80 busybox:1 >&2; c run --rm -T db echo migrated; docker rm -f page >&2".into(), "migrated"),
        ("docker volume ls -qf label=com.docker.compose.project=app".into(), "app_data"),
        (format!("docker restart store >/dev/null; c restart web >&2; {names}; docker stop app-web-2 store >&2"), "app-web-1 app-web-2 store"),
        (format!("c start; {names}"), "app-web-1 app-web-2 store"),
        (format!("docker rm -f $(cat old) >/dev/null; V=2 c up -d --no-recreate; {names}"), "app-web-2 store"),
        ("id=$(c ps -q db); docker exec $id touch /own; docker stop $id >&2; docker start $id >&2; docker exec $id ls /own".into(), "/own"),
        ("for _ in $(seq 8); do docker kill store >&2; docker start store >&2; done; docker exec store ls /own".into(), "/own"),
        (format!("V=2 c --progress json up -d {events}"), "Running"),
        (format!("V=3 c --progress json up -d --dry-run {events}"), "Recreate Starting"),
        (format!("V=3 c --progress json up -d {events}"), "Recreate Starting"),
        (format!("V=3 c up -d --scale web=2; {names}"), "app-web-2 app-web-3 store"),
        ("(! docker network disconnect app_default app-web-3 2>&1) | grep -o 'share one definition'".into(), "share one definition"),
        ("docker stop app-web-3 >&2; docker container prune -f >&2; c ps -aq | wc -l".into(), "2"),
        (format!("c --progress json down {events}"), "Stopping Removing"),
    ] {
        shell.check(&format!("c() {{ SWARMCTL_COMPOSE=docker swarmctl compose \"$@\"; }}; {script}"), expected);
    }
}

#[test]
fn live_changes_of_a_replica_last_until_it_is_recreated() {
    let Some((_cluster, shell)) = super::start(Options { nodes: 1, ..Options::default() }) else { return };
    let project = "{name: app, services: {web: {image: 'busybox:1', init: true, mem_limit: '${LIMIT:-64m}', volumes: [/anonymous],
      logging: {options: {max-size: 1m}},
      command: [sh, -c, 'echo started >>/log; exec httpd -f -h /']}}}";
    shell.write("compose.yaml", project);
    let functions = "c() { SWARMCTL_COMPOSE=docker swarmctl compose \"$@\"; }
        show() { docker inspect -f '{{.Name}} {{.HostConfig.Memory}} {{.HostConfig.RestartPolicy.Name}} {{len .NetworkSettings.Networks}}' \
          $(c ps -q); c exec web busybox grep -c . /log; }";
    for (script, expected) in [
        (
            "c up -d; docker ps -qf label=com.docker.compose.config-hash=$(c config --hash web | cut -d' ' -f2) | wc -l",
            "1",
        ),
        ("docker inspect -f {{.HostConfig.LogConfig}} app-web-1", "{json-file map[max-size:1m]}"),
        ("docker network create edge >&2; docker network connect --alias live edge app-web-1", ""),
        ("docker run --rm --network edge busybox:1 busybox wget -qO- live/log", "started"),
        ("docker update -m 32m --restart unless-stopped app-web-1 >&2; docker rename app-web-1 blue", ""),
        ("c up -d; show", "/blue 33554432 unless-stopped 2\n1"),
        ("c stop; docker network disconnect edge blue; c start; show", "/blue 33554432 unless-stopped 1\n2"),
        ("LIMIT=16m c up -d; show", "/app-web-1 16777216 no 1\n1"),
        (
            "docker network disconnect app_default app-web-1; LIMIT=16m c up -d; show",
            "/app-web-1 16777216 no 1\n1",
        ),
        (
            "c exec web touch /anonymous/row; docker rm -fv app-web-1 >&2; c up -d; c exec web ls /anonymous",
            "",
        ),
    ] {
        shell.check(&format!("{functions}; {script}"), expected);
    }
}

#[test]
fn a_container_that_never_started_has_no_die_event() {
    let Some((_cluster, shell)) = super::start(Options { nodes: 1, ..Options::default() }) else { return };
    let project = "{name: app, services: {migrate: {image: 'busybox:1', command: [sh, -c, 'exit $CODE']},
      web: {image: 'busybox:1', init: true, depends_on: {migrate: {condition: service_completed_successfully}}}}}";
    shell.write("compose.yaml", project);
    shell.check(
        "since=$(date +%s); for it in 7 0; do CODE=$it SWARMCTL_COMPOSE=docker swarmctl up -d >&2 || true; done
        docker events --since $since --until $(($(date +%s) + 1)) -f event=die --format {{.Actor.Attributes.exitCode}} | xargs",
        "7 0",
    );
    shell.check("docker container prune -f >&2; swarmctl service update --force app_web >&2; docker ps -a --format '{{.Names}} {{.State}}'", "app-web-1 running");
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_port_can_be_published_as_soon_as_its_program_has_ended() {
    let Some((cluster, _)) = super::start(Options { nodes: 1, ..Options::default() }) else { return };
    let listener = cluster.network().run_in_node(1, || std::net::TcpListener::bind("0.0.0.0:8080")).unwrap();
    let file =
        cluster.write("compose.yaml", "{name: app, services: {web: {image: 'demo:1', ports: ['8080:80']}}}");
    cluster.wait_output(1, &format!("stack plan -f '{file}'"), |it| it.stderr.contains("already in use"));
    drop(listener);
    cluster.ctl_ok(&format!("up -f '{file}'"));
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_signal_to_docker_stops_the_project_of_its_plugin_gracefully() {
    let Some((_cluster, shell)) = super::start(Options { nodes: 1, ..Options::default() }) else { return };
    let project = r#"{name: app, services: {web: {image: 'busybox:1', stop_grace_period: 1m,
      command: [sh, -c, 'trap "sleep 2; exit 5" TERM; echo listening; sleep 1d & wait']}}}"#;
    shell.write("compose.yaml", project);
    shell
        .ok("mkdir -p .docker/cli-plugins; ln -sf $(command -v swarmctl) .docker/cli-plugins/docker-compose");
    // The second target is the process group.
    for target in ["$!", "-$!"] {
        let script = format!(
            "set -m; : >log; docker compose up >log &
            timeout 120 sh -c 'until grep -q listening log; do sleep 0.1; done'
            kill -- {target}; timeout 120 docker wait app-web-1; wait; docker compose down >&2"
        );
        shell.check(&script, "5");
    }
}
