//! Docker's everyday commands, `compose`, the order of logs, and concurrent deployments.

use std::fs::{self, File};
use std::process::{Child, Command};

use swarm_test_support::BoundedChild;
use swarm_tests::e2e::{Cluster, Output, busybox_image, eventually};

const COMPOSE: &str = "
name: shop
services:
  web:
    image: busybox:1
    init: true
    command: [sh, -c, 'echo started; sleep 1d']
    deploy: {replicas: 2, update_config: {monitor: 100ms, parallelism: 2}}
  db:
    image: busybox:1
    init: true
    command: [sh, -c, 'echo rows > /data/rows; sleep 1d']
    healthcheck: {test: [CMD, cat, /data/rows], interval: 200ms, start_period: 1m, start_interval: 200ms}
    volumes: ['data:/data']
  tool:
    build: {context: ., dockerfile_inline: \"FROM busybox:1\\nARG V=0\\nENV V=$$V\"}
    image: tool:1
    profiles: [tools]
    environment: {A: file, B: file}
    volumes: ['data:/data']
    secrets: [key]
    depends_on: [db]
volumes: {data: {}}
secrets: {key: {file: key}}
";

pub struct Project(pub Cluster);

impl Project {
    pub fn start(compose: &str) -> Self {
        let project = Self(Cluster::start(1));
        project.0.load(&busybox_image("busybox:1"));
        fs::create_dir(project.0.directory().join("shop")).expect("created");
        project.write("compose.yaml", compose);
        project.write("key", "secret\n");
        project
    }

    pub fn write(&self, name: &str, text: &str) {
        fs::write(self.0.directory().join("shop").join(name), text).expect("written");
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.0.directory().join(name)).expect("read")
    }

    /// Spawns `swarmctl LINE` in a shell. The output goes to `NAME.out` and `NAME.err`.
    fn spawn(&self, name: &str, line: &str) -> Child {
        let swarmctl = self.0.ctl_command(1, "");
        let file =
            |suffix| File::create(self.0.directory().join(format!("{name}.{suffix}"))).expect("created");
        let mut shell = Command::new("sh");
        shell
            .args(["-c", &format!("exec \"$@\" {line}"), "sh"])
            .arg(swarmctl.get_program())
            .args(swarmctl.get_args());
        shell.current_dir(self.0.directory().join("shop")).stdin(std::process::Stdio::null());
        shell.stdout(file("out")).stderr(file("err")).spawn().expect("swarmctl starts")
    }

    pub fn run(&self, line: &str) -> Output {
        let code = self.spawn("run", line).wait_bounded().expect("swarmctl ends").code().unwrap_or(-1);
        Output { code, stdout: self.read("run.out"), stderr: self.read("run.err") }
    }

    pub fn ok(&self, line: &str) -> String {
        let output = self.run(line);
        assert_eq!(output.code, 0, "{line}: {}", output.stderr);
        output.stdout
    }

    pub fn wait_for(&self, line: &str, expected: &str) {
        eventually(line, || {
            Some(self.run(line).stdout).filter(|it| it == expected).ok_or_else(|| self.read("run.out"))
        });
    }
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn docker_commands_accept_short_service_names() {
    let shop = Project::start(COMPOSE);
    assert_eq!(shop.ok("compose ps -q"), "");
    shop.ok("compose -f compose.yaml up");
    assert_eq!(shop.ok("ps --format '{{.Name}}'"), "shop_db.1\nshop_web.1\nshop_web.2\n");
    assert_eq!(shop.ok("compose -p shop ps --services"), "db\nweb\n");
    shop.wait_for("logs --raw web", "started\nstarted\n");
    assert_eq!(shop.ok("compose logs --no-log-prefix db"), "");
    assert_eq!(shop.ok("exec -T web.2 cat < key"), "secret\n");
    assert_eq!(shop.ok("compose exec web cat < key"), "secret\n");
    assert_eq!(shop.run("compose exec --index 3 web true").code, 1);
    assert_eq!(shop.ok("inspect -f '{{.Spec.Name}}' web"), "shop_web\n");
    assert_eq!(shop.ok("inspect -f '{{.Slot}}' web.2"), "2\n");
    let partial = shop.run("inspect -f '{{.Name}}' missing shop_data");
    assert_eq!((partial.code, partial.stdout.as_str()), (1, "shop_data\n"));
    shop.ok("image tag busybox:1 busybox:2");
    assert_eq!(
        shop.ok("system df --format '{{.Type}} {{.TotalCount}} {{.Active}}'"),
        "Images 1 1\nLocal Volumes 1 1\n"
    );

    shop.ok("compose cp key web:/copy");
    assert_eq!(shop.ok("compose exec --index 2 web cat /copy"), "secret\n");
    assert!(shop.ok("compose cp db:/data/rows -").contains("rows\n"));
    assert!(shop.ok("compose top db").starts_with("shop_db.1\nPID"));
    assert_eq!(shop.ok("compose images --format '{{.ContainerName}} {{.Tag}}' db"), "shop_db.1 1\n");
    assert!(shop.ok("images -q").contains(&format!("sha256:{}\n", shop.ok("compose images -q").trim())));
    assert_eq!(shop.ok("compose ls --format '{{.Name}} {{.Status}}'"), "shop running(3)\n");
    assert_eq!(shop.run("compose port web 80").code, 1);
    shop.ok("compose pull --policy missing");

    let before = shop.ok("compose ps -q web");
    shop.ok("compose restart web");
    assert!(shop.ok("ps -q").lines().all(|id| !before.contains(id)));
    assert_eq!((shop.ok("ps -q").lines().count(), shop.ok("container ls -aq").lines().count()), (3, 5));
    assert_eq!(shop.run("stack plan").code, 0, "a restart is not a change to the files");

    assert_eq!(shop.run("service rm web").code, 1);
    shop.ok("service create -d --name web --replicas 0 busybox:1");
    assert_eq!(shop.ok("service inspect -f '{{.Spec.Name}}' web"), "web\n");
    shop.ok("compose down");
    shop.wait_for("ps -q", "");
    shop.0.finish();
}

#[test]
fn compose_builds_and_runs_a_one_off_container() {
    let shop = Project::start(COMPOSE);
    shop.ok("compose build --build-arg V=7 tool");
    assert!(shop.ok("inspect tool:1").contains("V=7"));
    assert_eq!(shop.ok("compose run --no-deps tool cat < key"), "secret\n");
    assert_eq!(shop.ok("compose ps -aq"), "");
    let output = shop
        .run("compose run --rm -e A=flag tool sh -c 'cat /data/rows /run/secrets/key; echo $A $B; exit 7'");
    assert_eq!((output.code, output.stdout.as_str()), (7, "rows\nsecret\nflag file\n"), "{}", output.stderr);
    shop.wait_for("service ls --format '{{.Name}}'", "shop_db\n");
    shop.0.finish();
}

#[test]
fn a_test_run_returns_its_exit_code_and_rm_keeps_named_volumes() {
    let shop = Project::start(
        "
name: shop
services:
  db:
    image: busybox:1
    command: [sleep, 1d]
    stop_grace_period: 1h
    ports: ['8087:80']
    volumes: ['data:/data', /cache]
  tests:
    image: busybox:1
    command: [sh, -c, 'echo run >> /data/runs; cat /data/runs; exit 7']
    volumes: ['data:/data']
    depends_on: [db]
volumes: {data: {}}
",
    );
    // `sleep` as PID 1 ignores the stop signal, so only `-t` lets these commands return.
    for runs in [1, 2] {
        let output = shop.run("compose up -t 0 --exit-code-from tests");
        assert_eq!((output.code, output.stdout.matches("| run\n").count()), (7, runs), "{output:?}");
    }
    shop.ok("compose up -d --wait --wait-timeout 60 --no-deps db");
    assert_eq!(shop.ok("compose port db 80"), "0.0.0.0:8087\n");
    assert_eq!(shop.run("compose rm").code, 1, "nobody confirmed");
    assert_eq!(shop.ok("compose rm -f"), "shop_tests\n");
    shop.ok("compose stop --timeout 0");
    shop.ok("compose rm -fv");
    assert_eq!(shop.ok("volume ls -q"), "shop_data\n");
    shop.0.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn logs_of_several_tasks_are_in_time_order() {
    let shop = Project::start(COMPOSE);
    shop.ok("compose up web");
    shop.wait_for("logs --raw web", "started\nstarted\n");
    shop.ok("service create --name app --replicas 2 --init busybox:1 sh -c 'while :; do echo tick; sleep 0.1; done'");
    let count = |text: String, least| {
        Some(text).filter(|it| it.lines().count() >= least).ok_or("too few lines".to_owned())
    };
    let stored = eventually("stored lines", || count(shop.ok("logs -t app"), 40));
    let mut follower = shop.spawn("follow", "logs -tf app");
    let followed = eventually("new lines", || count(shop.read("follow.out"), stored.lines().count() + 40));
    follower.kill().expect("killed");
    follower.wait_bounded().expect("swarmctl ends");
    for text in [&stored, &followed] {
        // Trailing zeros of the fraction are omitted, so times compare correctly only without the Z.
        let times: Vec<_> = text.lines().take(40).map(|line| line.split('Z').next()).collect();
        assert!(times.is_sorted(), "{text}");
    }
    // Lines that the shim reads together share a timestamp, so compare the counts of identical lines.
    let is_complete = |line| followed.matches(line).count() == stored.matches(line).count();
    assert!(stored.lines().all(is_complete), "{followed}");
    for time in ["2020-01-02", "2020-01-02T03:04:05", "1577934245"] {
        assert_eq!(shop.ok(&format!("logs --raw --since {time} web")), "started\nstarted\n");
        assert_eq!(shop.ok(&format!("logs --follow --until {time} web")), "");
        assert!(shop.ok(&format!("events --since {time}")).contains("shop_web"));
    }
    shop.0.finish();
}

#[test]
fn superseded_up_fails() {
    let compose = |more| {
        format!(
            "{{name: shop, services: {{a: {{image: 'busybox:1', init: true, command: [sleep, 1d], {more}}}}}}}"
        )
    };
    let shop = Project::start(&compose("healthcheck: {test: [CMD, 'false'], start_period: 1h}"));
    let mut first = shop.spawn("first", "up");
    shop.wait_for("stack history --format '{{.Number}}' shop", "1\n");
    shop.write("compose.yaml", &compose("deploy: {update_config: {monitor: 100ms}}"));
    shop.ok("up");
    assert_eq!(first.wait_bounded().expect("swarmctl ends").code(), Some(1));
    let error = shop.read("first.err");
    assert!(error.contains("revision 1 of stack shop was superseded"), "{error}");
    shop.0.finish();
}
