//! Runs a project with the real Docker Compose.

use super::*;

const PROJECT: &str = r#"
name: shop
x-idle: &idle
  image: busybox:1
  command: [sh, -c, 'trap exit TERM; sleep 1d & wait']
services:
  db:
    <<: *idle
    environment: [VERSION]
    volumes: ['data:/data', /anonymous, './site:/site:ro', 'frozen:/frozen']
    ports: ['8080:80']
    healthcheck: {test: [CMD, 'true'], interval: 200ms}
    networks: {default: {aliases: [store]}, back: {}}
    secrets: [key]
    configs: [motd]
  migrate:
    image: busybox:1
    command: [sh, -c, 'echo migrated >/data/state; cat /data/state']
    volumes: ['data:/data']
    depends_on: {db: {condition: service_healthy}}
  web:
    <<: *idle
    image: web:1
    build: web
    scale: 2
    volumes: ['data:/data']
    depends_on: {migrate: {condition: service_completed_successfully}}
networks: {back: {internal: true}}
volumes:
  data: {}
  frozen: {driver_opts: {type: none, o: 'bind,ro', device: '${PWD}/site'}}
secrets: {key: {file: key}}
configs: {motd: {content: hello}}
"#;

#[test]
#[ignore = "long; run tools/test --all long"]
fn docker_compose_runs_a_project() {
    let Some(program) = tool("compose/bin/docker-compose", "DOCKER_COMPOSE") else { return };
    let Some((_cluster, sh)) = start(Options { nodes: 2, ..Options::default() }) else { return };
    let compose = |version: u32, arguments: &str| {
        format!("DOCKER_BUILDKIT=0 VERSION={version} {} {arguments}", program.display())
    };
    sh.write("compose.yaml", PROJECT);
    sh.ok("mkdir site web; echo page >site/index; echo secret >key");
    sh.write("web/Dockerfile", "FROM busybox:1\nCOPY Dockerfile /built\n");

    sh.ok(&compose(1, "up -d"));
    sh.check(&compose(1, "exec -T db cat /site/index /run/secrets/key /motd"), "page\nsecret\nhello");
    sh.fails(&compose(1, "exec -T db touch /frozen/new"), "Read-only file system");
    sh.check(&compose(1, "exec -T --index 2 web sh -c 'test -e /built && cat /data/state'"), "migrated");
    sh.check(&compose(1, "logs --no-log-prefix migrate"), "migrated");
    sh.wait_for_output(&compose(1, "exec -T web busybox nslookup -type=a store. | grep -c '^Name:'"), "1");
    sh.wait_for_output(&compose(1, "exec -T db busybox nslookup -type=a web. | grep -c '^Name:'"), "2");
    sh.check("docker network inspect -f '{{.Driver}} {{len .Containers}}' shop_default", "bridge 3");

    let ids = sh.ok(&compose(1, "ps -q | sort"));
    sh.ok(&compose(1, "up -d"));
    sh.check(&compose(1, "ps -q | sort"), &ids);

    // The new container is created while the old one has the published port.
    sh.ok(&compose(1, "exec -T db sh -c 'echo kept >/anonymous/file'"));
    sh.ok(&compose(2, "up -d db"));
    sh.check("docker exec shop-db-1 sh -c 'echo $VERSION; cat /anonymous/file'", "2\nkept");
    sh.check(&compose(2, "port db 80"), "0.0.0.0:8080");
    sh.check(&compose(2, "run --rm -T --no-deps migrate cat /data/state"), "migrated");

    sh.ok(&compose(2, "down -v"));
    sh.check(
        "docker ps -aq; docker network ls -qf type=custom; docker volume ls -qf name=shop; ls site",
        "index",
    );
}
