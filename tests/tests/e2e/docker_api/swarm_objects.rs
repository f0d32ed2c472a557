//! Tests Docker's Swarm commands against the Docker API.

use swarm_tests::e2e::{Options, busybox_image, get};

use super::{IDLE, Shell, start, tool};

const STACK: &str = "
services:
  web:
    image: demo:1
    ports: ['8080:80']
    deploy: {replicas: 2, update_config: {monitor: 1s}}
  db:
    image: busybox:1
    init: true
    volumes: ['data:/data']
    secrets: [password]
    configs: [{source: settings, target: /etc/settings}]
    deploy: {update_config: {monitor: 1s}}
volumes: {data: {}}
secrets: {password: {file: password}}
configs: {settings: {file: settings}}
";

#[test]
#[ignore = "long; run tools/test --all long"]
fn docker_manages_swarm_objects_through_a_follower() {
    let Some((cluster, sh)) = start(Options { nodes: 3, managers: 2, registry: true, ..Options::default() })
    else {
        return;
    };
    sh.check(
        "docker node ls --format '{{.Hostname}} {{.Status}} {{.Self}}'",
        "node-1 Ready false\nnode-2 Ready true\nnode-3 Ready false",
    );
    sh.ok("docker node update --label-add disk=ssd node-3; docker node inspect --pretty self; docker info; docker version");
    sh.check("docker node ls -f node.label=disk=ssd --format {{.Hostname}}", "node-3");
    sh.check("docker swarm join-token -q worker", &sh.ok("swarmctl cluster join-token -q worker"));
    sh.fails("docker -H unix://$PWD/3.docker.sock node ls", "not a manager");
    sh.check("docker plugin ls -q", "");
    sh.fails("docker swarm update --cert-expiry 1s", "from 1h");
    sh.ok("docker swarm update --cert-expiry 48h --snapshot-interval 77");
    sh.check("docker info -f '{{.Swarm.Cluster.Spec.Raft.SnapshotInterval}} {{len .Warnings}}'", "77 1");

    cluster.registry().push("app", "1", &busybox_image("app:1"));
    let image = format!("{}/app:1", cluster.registry().host());
    sh.check(&format!("docker create --name lazy {image} >/dev/null; docker inspect -f {{{{.Path}}}} lazy; docker rm lazy"), "/bin/sleep\nlazy");
    sh.ok(&format!(
        "docker pull {image}; docker tag {image} copy:2; docker save copy:2 >copy.tar; docker rmi copy:2"
    ));
    sh.check(
        "docker images --format {{.Repository}}:{{.Tag}} | sort",
        &format!("{image}\nbusybox:1\ndemo:1"),
    );
    sh.check(
        "docker load <copy.tar; docker inspect -f {{.Config.Env}} copy:2",
        "Loaded image: copy:2\n[PATH=/bin]",
    );
    sh.fails(&format!("docker pull {image}0"), "does not exist in the registry");

    check_services(&sh);
    sh.write("stack.yaml", STACK);
    sh.ok("echo hunter2 >password; echo fast >settings; docker stack deploy -q --detach=false -c stack.yaml shop");
    assert!(get(cluster.endpoint(3, 8080)).contains("version=1"));
    check_stack(&sh);
    cluster.finish();
}

fn check_services(sh: &Shell) {
    let fast = "--update-monitor 1s --rollback-monitor 1s";
    sh.ok("docker network create -d overlay --subnet 10.9.0.0/24 back");
    sh.check(&format!("docker service create -q --name web {fast} --network back -e V=1 busybox:1 {IDLE} 2>&1 >/dev/null"), "");
    sh.fails("docker service create -d --name web busybox:1", "already");
    sh.fails("docker network rm back", "web");
    sh.ok("docker service update -q --env-add V=2 web");
    sh.wait_for_output("docker service inspect -f '{{.PreviousSpec.TaskTemplate.ContainerSpec.Env}} {{.UpdateStatus.State}}' web", "[V=1] completed");
    sh.ok("docker service rollback -q web");
    sh.wait_for_output("docker service inspect -f {{.UpdateStatus.State}} web", "rollback_completed");
    sh.ok("docker service scale web=2; docker service inspect --pretty web");
    sh.check("docker service inspect -f {{.PreviousSpec.Mode.Replicated.Replicas}} web", "1");
    sh.check("docker inspect -f '{{.Slot}} {{.Spec.ContainerSpec.Env}}' web.2", "2 [V=1]");
    sh.check(
        "docker service ls --format '{{.Name}} {{.Mode}} {{.Replicas}} {{.Image}}'",
        "web replicated 2/2 busybox:1",
    );
    sh.check("docker service ps -f desired-state=running --format {{.Name}} web", "web.1\nweb.2");
    sh.check("docker exec web.2 sh -c 'echo $V'", "1");
    sh.wait_for_output(r"docker service logs -t web | grep -Ec '^\S+Z web\.2\.\w+@node-. +\| ready$'", "1");
    sh.ok(&format!("docker service create -q --name agent --mode global {fast} busybox:1 {IDLE}"));
    sh.ok("docker service create -q --name job --mode replicated-job --replicas 2 busybox:1 true");
    sh.check(
        "docker service ls -f name=agent -f name=job --format {{.Replicas}} | cut -c1-2,4-",
        "3/\n0/ (2/2 completed)",
    );
    sh.ok("docker service rm web agent job; docker network rm back");
    sh.wait_for_output(
        "docker events --since 1h --until 0s -f service=web --format {{.Action}} | uniq",
        "create\nupdate\nremove",
    );
}

fn check_stack(sh: &Shell) {
    sh.check("docker stack ls --format '{{.Name}} {{.Services}}'", "shop 2");
    sh.check("docker exec shop_db.1 cat /run/secrets/password /etc/settings", "hunter2\nfast");
    sh.check("docker secret inspect -f '{{len .Spec.Data}}' shop_password; docker config inspect -f '{{printf \"%s\" .Spec.Data}}' shop_settings", "0\nfast");
    let revisions = "swarmctl service inspect --format {{.Revision}} shop_web shop_db";
    sh.ok("docker stack deploy -d -c stack.yaml shop");
    sh.check(revisions, "1\n1");
    sh.fails(
        "echo other >password; docker stack deploy -d -c stack.yaml shop",
        "swarmctl secret update shop_password",
    );
    sh.fails("docker volume rm shop_data", "shop_db");
    sh.check("docker stack ps -q shop | wc -l", "3");
    sh.ok("docker stack rm shop; docker volume prune -f");
    sh.check("docker service ls -q; docker secret ls -q; docker config ls -q; docker network ls -qf type=custom; docker volume ls -q", "shop_data");
    sh.check(
        "docker volume create extra; docker volume rm shop_data; docker volume ls -q",
        "extra\nshop_data\nextra",
    );
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_read_modify_write_of_a_service_keeps_options_that_docker_lacks() {
    let Some(python) = tool("docker-py/bin/python", "DOCKER_PY") else { return };
    let Some((cluster, sh)) = start(Options { nodes: 1, ..Options::default() }) else { return };
    sh.ok("echo x | docker secret create token -; docker network create back");
    sh.ok("swarmctl service create -d --name web --replicas 0 --network back --primary-network back \
        --secret source=token,env=TOKEN --secret token --health-http 80/ok --restart-in-place --keep-unhealthy \
        --shm-size 8m --limit-disk 1g --session-affinity client-ip --follow-tag --pre-stop true --cap-add net_raw \
        --cap-add chown --constraint node.role==manager --constraint node.hostname!=x -e B=1 -e A=2 \
        --dns 10.0.0.9 --dns 10.0.0.1 --group 9 --group 1 --update-monitor 0s \
        -p 127.0.0.1:9090:90 -p 8000-8010:80 --mount source=z,target=/z --mount source=a,target=/a demo:1");
    let inspect = "swarmctl service inspect --format '{{json .Spec}} {{.Revision}}' web";
    let before = sh.ok(inspect);
    for version in ["", "1.40"] {
        sh.ok(&format!("DOCKER_API_VERSION={version} docker service update -d web"));
        sh.check(inspect, &before);
    }
    sh.write("client.py", include_str!("client.py"));
    sh.ok(&format!("{} client.py", python.display()));
    sh.check(inspect, &before);
    cluster.finish();
}
