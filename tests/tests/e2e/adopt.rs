//! `up` and `adopt` beside Debian's `dockerd`.

use std::io::{BufRead, BufReader};
use std::process::Stdio;

use swarm_tests::docker_engine::DockerEngine;
use swarm_tests::e2e::{
    Arguments, Cluster, KillOnDrop, Options, Output, busybox_image, ensure, eventually, get_path, output,
};

/// The database logs each start in a volume and in a directory, and exits if another instance has the directory.
const PROJECT: &str = r#"name: shop
services:
  db:
    image: busybox:1
    init: true
    restart: always
    environment: [PASSWORD=a$$b]
    command: [sh, -c, "mkdir /dir/lock || echo twice >>/dir/faults; trap 'rmdir /dir/lock; exit' TERM; echo x | tee -a /dir/log >>/data/log;
      httpd -h /data; sleep 1d & wait"]
    ports: ['8080:80']
    volumes: ['data:/data', './dir:/dir', /anonymous]
    networks: [default, front]
  idle: {image: 'busybox:1', init: true, profiles: [idle]}
volumes: {data: {}}
networks: {front: {external: true}}"#;

struct Server {
    docker: DockerEngine,
    cluster: Cluster,
}

impl Server {
    /// Docker runs on the last node.
    fn start(nodes: u16) -> Self {
        Self::with(Options { nodes, ..Options::default() })
    }

    fn with(options: Options) -> Self {
        let (nodes, cluster) = (options.nodes, Cluster::with(Options { has_docker: true, ..options }));
        let docker = DockerEngine::beside(&cluster, nodes).expect("dockerd starts");
        docker.load(&busybox_image("busybox:1").write(cluster.directory())).expect("the image loads");
        cluster.run_on(1, &format!("cd '{}'; mkdir shop laptop", cluster.path("")));
        Self { docker, cluster }
    }

    fn with_project(self) -> Self {
        self.cluster.write("shop/compose.yaml", PROJECT);
        self.docker("network create front");
        self.compose("up --detach");
        self.compose("exec db sh -c 'echo old | tee /data/row >/anonymous/row; chown 7:8 /data /data/row'");
        self
    }

    #[track_caller]
    fn docker(&self, line: &str) -> String {
        output(self.docker.client().args(line.words()).current_dir(self.cluster.path("shop")))
            .expect(line)
            .trim()
            .to_owned()
    }

    #[track_caller]
    fn compose(&self, line: &str) -> String {
        output(self.docker.compose().args(line.words()).current_dir(self.cluster.path("shop")))
            .expect(line)
            .trim()
            .to_owned()
    }

    fn ctl(&self, directory: &str, line: &str) -> Output {
        Output::of(
            self.cluster
                .ctl_command(1, line)
                .env_remove("CI")
                .env_remove("SWARMCTL_PROJECT_FILES")
                .current_dir(self.cluster.path(directory)),
        )
    }

    /// Checks that the volume has every start, and that no two instances overlapped.
    fn check_data(&self) {
        eventually("the site has all writes", || {
            let served = get_path(self.cluster.endpoint(self.cluster.network().node_count(), 8080), "/log")?;
            let logged = std::fs::read_to_string(self.cluster.path("shop/dir/log")).unwrap_or_default();
            ensure(served.trim() == logged.trim(), format!("{served:?} {logged:?}"))
        });
        assert!(!self.cluster.directory().join("shop/dir/faults").exists());
    }
}

#[test]
fn up_does_no_harm_beside_docker_and_adopt_moves_a_project_in_and_back() {
    let server = Server::start(1).with_project();
    let cluster = &server.cluster;
    cluster.load(&busybox_image("busybox:1"));
    cluster.load(&busybox_image("other:1"));
    server.ctl("shop", "up").assert_exit(1, "swarmctl adopt shop");
    let create = format!(
        "service create --stop-signal KILL --name a --mount type=bind,source={},target=/dir",
        cluster.path("shop/dir")
    );
    cluster.ctl_fails(&format!("{create} busybox:1"), 1, "would corrupt");
    for allowed in ["other:1", "--label swarm.allow-second-writer=true busybox:1"] {
        cluster.ctl(&format!("{create} {allowed}")).assert_exit(0, "shop-db-1 writes to");
        cluster.ctl_ok("service rm a");
    }
    let empty = "{name: shop, services: {db: {image: 'busybox:1', init: true, volumes: ['data:/data']}}, volumes: {data: }}";
    cluster.write("shop/empty.yaml", empty);
    server.ctl("shop", "up --quiet -f empty.yaml").assert_exit(0, "Docker has data in shop_data on node-1");
    cluster.wait_text(1, "status", 0, "adopt --replace shop");
    server.ctl("shop", "adopt").assert_exit(1, "add --replace");
    cluster.write("shop/other.yaml", PROJECT.replace("a$$b", "").replace(", /anonymous", ""));
    let risky = server.ctl("shop", "adopt --replace -f other.yaml");
    ["lose the variable PASSWORD", "data at /anonymous"].iter().for_each(|it| risky.assert_exit(1, it));

    server.compose("create idle");
    server.ctl("shop", "adopt --replace").assert_code(0);
    server.check_data();
    let state = "inspect -f '{{.State.Status}} {{.HostConfig.RestartPolicy.Name}}' shop-db-1 shop-idle-1";
    assert_eq!(server.docker(state), "exited no\ncreated no");
    assert_eq!(
        cluster.ctl_ok("exec shop_db sh -c 'cat /anonymous/row; stat -c %u:%g /data /data/row'"),
        "old\n7:8\n7:8\n"
    );
    assert!(
        !cluster.ctl_ok("service ls").contains("shop_idle") && !cluster.ctl_ok("status").contains("Docker")
    );
    server.ctl("shop", "up").assert_exit(0, "up to date");

    cluster.ctl_ok("exec shop_db sh -c 'echo new | tee /data/row >/anonymous/row'");
    server.ctl("shop", "adopt --undo").assert_code(0);
    server.check_data();
    assert_eq!(server.docker(state), "running always\ncreated no");
    assert_eq!(server.compose("exec db cat /data/row /anonymous/row"), "new\nnew");
    cluster.run_on(
        1,
        &format!(
            "grep -q old {}.before-undo-*/row",
            server.docker("volume inspect -f {{.Mountpoint}} shop_data")
        ),
    );
}

#[test]
fn a_failed_adoption_returns_with_the_writes_that_its_tasks_have_accepted() {
    let server = Server::start(2).with_project();
    // The check does not truncate the file, because the stop can kill it before it writes.
    let check = "    healthcheck: {test: 'echo accepted 1<>/data/row; false', interval: 200ms, retries: 1}\n    ports";
    server.cluster.write("laptop/compose.yaml", PROJECT.replace("    ports", check));
    server.ctl("laptop", "adopt -f compose.yaml").assert_error("stays in Docker");
    server.check_data();
    assert_eq!(server.compose("exec db cat /data/row"), "accepted");
    server.cluster.wait_text(1, "status", 0, "move failed");

    ["shop", "laptop"]
        .iter()
        .for_each(|it| std::fs::remove_file(server.cluster.path(&format!("{it}/compose.yaml"))).unwrap());
    server.ctl("laptop", "adopt shop").assert_exit(0, "wrote compose.yaml");
    server.check_data();
    assert_eq!(
        server.cluster.ctl_ok("exec shop_db sh -c 'echo $PASSWORD; echo discarded >/data/row'"),
        "a$b\n"
    );
    server.ctl("laptop", "adopt --undo --no-copy-back").assert_code(0);
    assert_eq!(server.docker("exec shop-db-1 cat /data/row"), "accepted");
}

const REPLACED: &str = "{name: shop, volumes: {data: , empty: }, secrets: {key: {file: ./key}}, services: {db: {image: 'busybox:1',
    init: true, volumes: ['data:/data', 'empty:/empty', './dir:/dir'], secrets: [key],
    healthcheck: {test: '! grep broken /data/row', interval: 200ms, retries: 1}},
    idle: {image: 'busybox:1', init: true, command: [sh, -c, 'exec httpd -f'], ports: ['8080:80'],
    depends_on: {db: {condition: service_healthy}}}}}";

impl Server {
    /// Docker's project is stopped, with this row. The cluster serves other data, and the files of the laptop.
    fn with_stack_to_replace(self, row: &str) -> Self {
        for side in ["shop", "laptop"] {
            self.cluster.write(&format!("{side}/compose.yaml"), REPLACED);
            self.cluster.write(&format!("{side}/key"), side);
        }
        for line in ["up --detach", &format!("exec db sh -c 'echo {row} >/data/row'"), "stop"] {
            self.compose(line);
        }
        self.cluster.load(&busybox_image("busybox:1"));
        self.ctl("laptop", "up --project-files upload").assert_code(0);
        self.cluster.ctl_ok("exec shop_db sh -c 'echo cluster | tee /data/row >/dir/row'");
        self
    }

    fn check_replaced_stack_serves(&self) {
        eventually("the stack serves its own data", || {
            let output = self.ctl("shop", "exec shop_db cat /data/row /dir/row /run/secrets/key");
            ensure(output.stdout == "cluster\ncluster\nlaptop", format!("{output:?}"))
        });
        self.cluster.wait_text(1, "status", 0, "move failed");
    }

    /// Kills the command once it has announced this many phases.
    fn kill_command(&self, line: &str, phases: usize) {
        let mut command = self.cluster.ctl_command(1, line);
        command.current_dir(self.cluster.path("shop")).stderr(Stdio::piped());
        let mut child = KillOnDrop(command.spawn().expect(line));
        let lines = BufReader::new(child.0.stderr.take().expect(line)).lines().map_while(Result::ok);
        let reached =
            lines.filter(|it| it.starts_with("shop: ")).take(phases).last().expect("a phase starts");
        drop(child);
        eprintln!("{line} was interrupted at {reached}");
    }

    fn restart_daemon(&mut self) {
        self.cluster.kill_and_restart(1);
        self.cluster.wait_node(1, "Ready");
    }
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_failed_replacement_brings_back_the_stack_that_served() {
    let options = Options { nodes: 1, small_disks: 1, disk_bytes: Some(10 << 30), ..Options::default() };
    let server = Server::with(options).with_stack_to_replace("broken");
    // Neither a short retention, nor a short disk, nor a container that has a port in Docker prevents it.
    server.cluster.ctl_ok("cluster update --trash-retention 1s");
    server.cluster.leave_free(1, 1_500);
    server.compose("up --detach --no-deps idle");
    let failed = server.ctl("shop", "adopt --replace --timeout 3s");
    assert!(failed.stderr.contains("purges that data at once"), "{failed:?}");
    assert!(
        failed.stderr.contains("was not adopted") && !failed.stderr.contains("MAY BE DOWN"),
        "{failed:?}"
    );
    assert_eq!(server.cluster.ctl_ok("exec shop_db cat /data/row"), "cluster\n");
    server.compose("stop");
    server.check_replaced_stack_serves();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_replaced_stack_returns_if_the_command_is_killed_before_its_deployment() {
    let server = Server::start(1).with_stack_to_replace("docker");
    server.kill_command("adopt --replace", 1);
    server.cluster.wait_text(1, "status", 1, "removing the cluster's stack");
    server.check_replaced_stack_serves();
    server.ctl("shop", "adopt --replace").assert_code(0);
    assert_eq!(server.cluster.ctl_ok("exec shop_db cat /data/row /run/secrets/key"), "docker\nshop");
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_failing_replacement_is_reversed_after_an_interruption_in_any_phase() {
    let mut server = Server::start(1).with_stack_to_replace("broken");
    for (phases, restarts) in [(1, true), (2, false), (2, true), (3, true), (4, true), (5, true)] {
        server.kill_command("adopt --replace --timeout 3s", phases);
        if restarts {
            server.restart_daemon();
        }
        server.check_replaced_stack_serves();
    }
}

#[test]
fn changes_in_docker_after_an_adoption_are_reported_and_never_overwritten_silently() {
    let server = Server::start(1).with_project();
    let ctl = |line, code, text| server.ctl("shop", line).assert_exit(code, text);
    server.docker("pause shop-db-1");
    ctl("adopt", 1, "paused or unhealthy in Docker");
    server.docker("unpause shop-db-1");
    let other = PROJECT.replace("['8080:80']", "['127.0.0.1:8080:80']\n    user: '5'");
    server.cluster.write("shop/other.yaml", other);
    ["change its user", "on other addresses"].into_iter().for_each(|it| ctl("adopt -f other.yaml", 1, it));
    server.cluster.run_on(1, "iptables-legacy -P FORWARD DROP");
    server.cluster.wait_text(1, "status", 1, "iptables-legacy");
    ctl("adopt", 1, "drops forwarded packets");
    server.cluster.run_on(1, "iptables-legacy -P FORWARD ACCEPT");
    server.cluster.wait_text(1, "status", 0, "All is well");
    ctl("adopt", 0, "has moved");
    server.docker("network rm shop_default");
    ctl("adopt --undo", 1, "network shop_default was removed");
    server.compose("up --detach idle");
    ctl("adopt", 1, "Docker runs it too");
    server.cluster.wait_text(1, "status", 1, "also runs in Docker");

    server.cluster.ctl_ok("exec shop_db sh -c 'echo cluster >/data/row'");
    ctl("compose stop db", 0, "shop_db");
    server.compose("up --detach --force-recreate");
    ctl("compose start db", 1, "would corrupt");
    ctl("adopt --undo", 1, "shop_data has changed since the adoption");
    server.compose("--profile idle down");
    ctl("adopt --undo --force", 0, "IS NOT RUNNING");
    server.compose("up --detach");
    assert_eq!(server.compose("exec db cat /data/row"), "cluster");
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn status_reports_a_directory_that_docker_writes_to_or_that_was_left_behind() {
    let server = Server::start(1);
    let project = "{name: shop, services: {db: {image: 'busybox:1', init: true, volumes: ['./dir:/dir']}}}";
    server.cluster.load(&busybox_image("busybox:1"));
    server.cluster.write("shop/compose.yaml", project);
    server.cluster.write("shop/other.yaml", project.replace("./dir", "./other"));
    server.ctl("shop", "up").assert_code(0);
    server.cluster.ctl_ok("exec shop_db touch /dir/row");
    server.compose("up --detach");
    server.cluster.wait_text(1, "status", 1, "has a second writer");
    for line in ["up --allow-second-writer", "up"] {
        server.ctl("shop", line).assert_code(0);
        server.cluster.wait_text(1, "status", 0, "also runs in Docker");
    }
    server.compose("stop");
    server.ctl("shop", "down").assert_code(0);
    server.ctl("shop", "up -f other.yaml").assert_code(0);
    server.cluster.wait_text(1, "status", 0, "does not use that directory");
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn shared_data_stops_an_adoption_and_a_crash_loop_after_the_way_back_is_reported() {
    let server = Server::start(1).with_project();
    for mount in ["shop_data:/shared", "shop_data:/shared:ro"] {
        server.docker(&format!("run -d --init --name neighbour -v {mount} busybox:1"));
        server.ctl("shop", "adopt --dry-run").assert_exit(1, "neighbour");
        server.docker("rm -f neighbour");
    }
    server.cluster.write(
        "shop/compose.yaml",
        PROJECT
            .replace("sleep 1d", "(rm /data/once || [ -e /data/migrated ]) && sleep 1 && exit 1; sleep 1d"),
    );
    server.compose("up --detach");
    server.ctl("shop", "adopt").assert_code(0);
    server.cluster.ctl_ok("exec shop_db touch /data/once");
    ["adopt --undo", "adopt"].iter().for_each(|it| server.ctl("shop", it).assert_code(0));
    server.cluster.ctl_ok("exec shop_db touch /data/migrated");
    server.ctl("shop", "adopt --undo").assert_exit(1, "shop-db-1 has failed after its start");
    server.cluster.wait_text(1, "status", 0, "docker logs shop-db-1");
}

#[test]
fn the_way_back_is_refused_until_docker_would_start_with_the_data() {
    let server = Server::start(1).with_project();
    let ctl = |line, code, text| server.ctl("shop", line).assert_exit(code, text);
    let volumes = server.docker("volume ls -q");
    let anonymous = volumes.lines().find(|it| it.len() == 64).unwrap();
    ctl("adopt", 0, "has moved");
    server.cluster.ctl_ok("exec shop_db sh -c 'echo new >/anonymous/row'");
    let [path, moved] = ["shop/dir", "shop/moved"].map(|it| server.cluster.path(it));
    std::fs::rename(&path, &moved).unwrap();
    ctl("adopt --undo", 1, "shop/dir was removed");
    std::fs::rename(&moved, &path).unwrap();
    server.docker("container prune -f");
    server.compose("create");
    ctl("adopt --undo", 1, anonymous);
    let declared = format!("{{data: {{}}, old: {{external: true, name: '{anonymous}'}}}}");
    server.cluster.write(
        "shop/compose.yaml",
        PROJECT.replace("/anonymous", "'old:/anonymous'").replace("{data: {}}", &declared),
    );
    server.compose("down");
    server.compose("create");
    ctl("adopt --undo", 0, "is back");
    assert_eq!(server.compose("exec db cat /anonymous/row"), "new");
}

#[test]
fn a_volume_that_was_created_again_does_not_replace_the_data_in_docker() {
    let server = Server::start(1).with_project();
    ["adopt", "up --renew-anon-volumes"].iter().for_each(|it| server.ctl("shop", it).assert_code(0));
    server.ctl("shop", "adopt --undo").assert_exit(1, "was created again");
    server.ctl("shop", "adopt --undo --force").assert_exit(0, "STARTS WITHOUT THE DATA");
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn an_adoption_finishes_after_its_command_or_its_daemon_was_killed() {
    interrupt(&[(0, 1), (1, 0)]);
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn an_adoption_finishes_after_an_interruption_in_any_phase() {
    interrupt(&[(0, 0), (1, 1), (2, 2), (3, 3)]);
}

/// Each round kills the command and the daemon after this many phases of the way in, and of the way back.
fn interrupt(rounds: &[(usize, usize)]) {
    let mut server = Server::start(1).with_project();
    for (line, phases) in rounds.iter().flat_map(|it| [("adopt", it.0), ("adopt --undo", it.1)]) {
        server.kill_command(line, phases + 1);
        server.restart_daemon();
        server.ctl("shop", line).assert_code(0);
        server.check_data();
        assert_eq!(server.docker("ps -q").is_empty(), line == "adopt");
    }
}

const STACK: &str = "version: '3.8'
services:
  db:
    image: busybox:1
    init: true
    command: [sh, -c, 'exec httpd -f -h /data']
    ports: [{published: 8080, target: 80, mode: host}]
    volumes: ['data:/data', /anonymous]
    secrets: [{source: key, target: password}]
    configs: [settings]
    deploy: {endpoint_mode: dnsrr, placement: {constraints: [node.labels.disk==ssd]}, resources: {limits: {memory: 64M}}}
  agent: {image: 'busybox:1', init: true, volumes: ['./key:/key:ro'], deploy: {mode: global, endpoint_mode: dnsrr}}
volumes: {data: {}}
secrets: {key: {file: ./key}}
configs: {settings: {file: ./key}}";

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_swarm_stack_without_its_file_moves_in_from_the_node_of_each_task() {
    let server = Server::start(2);
    let (cluster, other) = (&server.cluster, DockerEngine::beside(&server.cluster, 1).unwrap());
    other.load(&busybox_image("busybox:1").write(cluster.directory())).unwrap();
    other.run("run --rm -v shop_data:/data busybox:1 touch /data/outdated").unwrap();
    server.docker(&format!("swarm init --advertise-addr {}", cluster.address(2)));
    other
        .run(&format!(
            "swarm join --token {} {}",
            server.docker("swarm join-token -q worker"),
            cluster.address(2)
        ))
        .unwrap();
    server
        .docker(&format!("node update --label-add disk=ssd {}", server.docker("info -f {{.Swarm.NodeID}}")));
    cluster.write("shop/key", "sesame\n");
    server.docker(&format!(
        "stack deploy --resolve-image never -c '{}' shop",
        cluster.write("shop/stack.yaml", STACK)
    ));
    let in_docker = |script: &str| {
        let tasks = || server.docker("stack ps shop -f desired-state=running --format {{.CurrentState}}");
        eventually("the stack runs", || {
            ensure(tasks().matches("Running").count() == 3, server.docker("stack ps --no-trunc shop"))
        });
        server.docker(&format!("exec {} sh -c '{script}'", server.docker("ps -qf name=shop_db")))
    };
    in_docker("echo old | tee /data/row >/anonymous/row");

    server.ctl("laptop", "adopt shop").assert_exit(0, "wrote compose.yaml");
    assert_eq!((server.docker("ps -q").as_str(), other.run("ps -q").unwrap().trim()), ("", ""));
    let read = "ls /data; cat /data/row /anonymous/row /run/secrets/password /settings";
    assert_eq!(cluster.ctl_ok(&format!("exec shop_db sh -c '{read}'")), "row\nold\nold\nsesame\nsesame\n");
    assert_eq!(get_path(cluster.endpoint(2, 8080), "/row").unwrap().trim(), "old");
    server.ctl("laptop", "up").assert_exit(0, "up to date");

    cluster.ctl_ok("exec shop_db sh -c 'echo new | tee /data/row >/anonymous/row'");
    let rename_image = |from: &str, to: &str| {
        for engine in [&server.docker, &other] {
            engine.run(&format!("tag {from} {to}")).unwrap();
            engine.run(&format!("rmi {from}")).unwrap();
        }
    };
    rename_image("busybox:1", "hidden:1");
    server.ctl("laptop", "adopt --undo").assert_exit(1, "image busybox:1 was removed");
    rename_image("hidden:1", "busybox:1");
    let [path, moved] = ["shop/key", "shop/moved"].map(|it| cluster.path(it));
    std::fs::rename(&path, &moved).unwrap();
    server.ctl("laptop", "adopt --undo").assert_exit(1, "shop/key was removed");
    std::fs::rename(&moved, &path).unwrap();
    server.docker("run -d --init --name program --network host busybox:1 busybox httpd -f -p 8080");
    eventually("the port is taken", || {
        ensure(server.docker("exec program busybox netstat -ltn").contains(":8080"), "free")
    });
    server.ctl("laptop", "adopt --undo").assert_exit(1, "could not publish 0.0.0.0:8080/tcp");
    server.docker("rm -f program");
    let data_node = server.docker("info -f {{.Swarm.NodeID}}");
    server.docker(&format!("node update --availability drain {data_node}"));
    server.ctl("laptop", "adopt --undo").assert_exit(1, "no active node for shop_db");
    server.docker(&format!("node update --availability active {data_node}"));
    server.ctl("laptop", "adopt --undo").assert_code(0);
    assert_eq!(in_docker(read), "row\nnew\nnew\nsesame\nsesame");
    assert_eq!(get_path(cluster.endpoint(2, 8080), "/row").unwrap().trim(), "new");
}
