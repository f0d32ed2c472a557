//! Tests a Compose application: ordered startup, updates without a failed request, rollback and removal.

use std::fs;

use swarm_tests::e2e::{Cluster, DemoLoad, Options, Output, TaskRow, demo_image, ensure, eventually, get};

use crate::docker_commands::Project;

/// The migration reads rows from a path next to this Compose file, and the web server waits for the migration.
const COMPOSE: &str = "
name: shop
services:
  web:
    build: web
    ports: ['8080:80']
    volumes: ['./site:/site:ro']
    secrets: [key]
    depends_on:
      migrate: {condition: service_completed_successfully}
    deploy: {replicas: 3, update_config: {monitor: 500ms, parallelism: 3}}
  migrate:
    image: busybox:1
    command: [sh, -c, 'cat /data/rows && echo migrated >> /data/log']
    volumes: ['./data:/data']
    depends_on: [db]
  db:
    image: busybox:1
    volumes: ['./data:/data', './start.sh:/start.sh']
    command: [/start.sh]
    restart: always
    deploy: {update_config: {monitor: 500ms}}
secrets:
  key: {environment: KEY}
";

struct Application<'a>(&'a Cluster);

impl Application<'_> {
    fn write(&self, name: &str, text: &str) {
        let path = self.0.directory().join("shop").join(name);
        fs::create_dir_all(path.parent().expect("a directory")).expect("made");
        fs::write(path, text).expect("written");
    }

    fn run(&self, arguments: &str) -> Output {
        let mut command = self.0.ctl_command(1, arguments);
        Output::of(command.current_dir(self.0.directory().join("shop")).env("KEY", "abc"))
    }

    fn run_ok(&self, arguments: &str) -> Output {
        let output = self.run(arguments);
        assert_eq!(output.code, 0, "{arguments:?}: {}\n{}{}", output.stdout, output.stderr, self.0.logs());
        output
    }

    fn read_file(&self, task: &str, path: &str) -> String {
        self.0.ctl_ok(&["exec", task, "cat", path])
    }

    fn tasks(&self) -> Vec<TaskRow> {
        ["shop_db", "shop_web"].iter().flat_map(|service| self.0.tasks(service)).collect()
    }
}

#[test]
fn an_application_is_deployed_updated_rolled_back_and_removed() {
    let cluster = Cluster::start(3).with_busybox().with_demo();
    let shop = Application(&cluster);
    shop.write("compose.yaml", COMPOSE);
    shop.write("web/Dockerfile", "FROM demo:1\nENV VERSION=1\n");
    shop.write("site/page", "one");
    shop.write("data/rows", "1\n2\n");
    shop.write("start.sh", "#!/bin/sh\nexec sleep 100000\n");
    std::process::Command::new("chmod")
        .arg("+x")
        .arg(cluster.directory().join("shop/start.sh"))
        .status()
        .expect("chmod runs");

    let planned = shop.run("stack plan");
    planned.assert_code(2);
    assert!(planned.stdout.contains("+ service web"), "{planned:?}");
    let up = shop.run_ok("up");
    let address = cluster.endpoint(1, 8080);
    assert!(up.stdout.contains(&format!("web  http://{address}")), "{up:?}");
    up.assert_stderr("./data: stored in the volume shop.data, which starts as a copy");
    assert_eq!(shop.read_file("shop_db.1", "/data/log"), "migrated\n");
    assert!(get(address).contains("version=1"));

    let before = shop.tasks();
    assert_eq!(
        shop.run_ok("stack plan").stdout,
        "stack shop: nothing would change\n  > service shop_migrate has exited, and up would run it again\n"
    );
    shop.run_ok("up");
    assert_eq!(shop.tasks(), before, "running services that did not change are left alone");
    let log = shop.read_file("shop_db.1", "/data/log");
    assert_eq!(log, "migrated\nmigrated\n", "an exited service runs again");

    change_under_load(&cluster, &shop);

    shop.write("web/Dockerfile", "FROM busybox:1\nCMD echo my reason && false\n");
    let images = || cluster.ctl_ok("image ls --format '{{.Name}} {{.Digest}}'");
    let before = images();
    assert_eq!(shop.run("stack plan").code, 2);
    assert_eq!(images(), before, "a plan moves no tag");
    let failed = shop.run("up");
    failed.assert_exit(4, "failed to deploy and was rolled back");
    failed.assert_stderr("| my reason");
    assert!(get(address).contains("version=1"), "the whole stack goes back");

    shop.run_ok("down").assert_stderr("volumes kept: shop.data");
    assert_eq!(cluster.ctl_ok("service ls -q"), "");
    assert_eq!(cluster.ctl_ok("config ls -q") + &cluster.ctl_ok("secret ls -q"), "");
    cluster.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn an_image_builds_on_another_services_image_and_a_pinned_image_runs() {
    let cluster = Cluster::start(1).with_busybox();
    let shop = Application(&cluster);
    let quick = "stop_signal: KILL, deploy: {update_config: {monitor: 300ms}}";
    let compose = |worker: &str| {
        format!(
            "services:\n  app: {{build: app, image: 'shop/app:1', {quick}}}\n  base: {{build: base, image: shop/base, {quick}}}\n  \
             worker: {{image: '{worker}', {quick}}}\n"
        )
    };
    shop.write("compose.yaml", &compose("shop/app:1"));
    shop.write("base/Dockerfile", "FROM busybox:1\nCOPY version /\n");
    shop.write("base/version", "one");
    shop.write("app/Dockerfile", "FROM shop/base\nRUN cat /version > /derived\n");
    assert_eq!(shop.run("stack plan").code, 2);
    shop.run_ok("up");
    cluster.ctl_ok("image tag shop/app:1 kept:1");
    shop.write("base/version", "two");
    let planned = shop.run("stack plan");
    assert!(
        planned.stdout.contains("service app") && planned.stdout.contains("service worker"),
        "{planned:?}"
    );
    shop.run_ok("up");
    assert_eq!(shop.read_file("shop_worker.1", "/derived"), "two");
    assert_eq!(shop.run("stack plan").code, 0);
    assert_eq!(shop.run("stack plan --no-build").code, 0);
    let first = cluster.ctl_ok("image ls -q kept");
    shop.write("compose.yaml", &compose(&format!("shop/app:1@{}", first.trim())));
    shop.run_ok("up");
    assert_eq!(shop.read_file("shop_worker.1", "/derived"), "one");
    cluster.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_registry_tag_is_resolved_once_and_again_on_request() {
    let options = Options { nodes: 1, registry: true, ..Default::default() };
    let cluster = Cluster::with(options);
    let shop = Application(&cluster);
    let push = |version| cluster.registry().push("web", "1", &demo_image("unused:1", version));
    let compose = |image| {
        format!(
            "services: {{web: {{image: '{}/{image}', deploy: {{replicas: 0}}}}}}",
            cluster.registry().host()
        )
    };
    push("1");
    shop.write("compose.yaml", &compose("wep:1"));
    assert_eq!(shop.run("up").code, 1, "there is no such image");
    assert_eq!(shop.run("stack plan --pull never").code, 2, "the registry is not asked");
    shop.write("compose.yaml", &compose("web:1"));
    shop.run_ok("up");
    push("2");
    assert_eq!(shop.run("stack plan").code, 0);
    assert_eq!(shop.run("stack plan --pull always").code, 2);
    let image = || cluster.ctl_ok("service inspect -f {{.Spec.TaskTemplate.ContainerSpec.Image}} shop_web");
    let before = image();
    shop.run_ok("compose pull");
    assert_eq!(image(), before, "only up changes the image");
    shop.run_ok("up");
    assert_ne!(image(), before);
    assert_eq!(shop.run("stack plan --pull always").code, 0);
    push("3");
    assert_eq!(shop.run("stack plan --pull always").code, 2, "a pull does not pin the tag");
    cluster.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_directory_that_git_tracks_is_uploaded_read_only() {
    let cluster = Cluster::start(1).with_busybox();
    let shop = Application(&cluster);
    let web = "image: busybox:1, stop_signal: KILL, volumes: ['./html:/html', './uploads:/html/uploads']";
    shop.write(
        "compose.yaml",
        &format!("services: {{web: {{{web}, deploy: {{update_config: {{monitor: 500ms}}}}}}}}"),
    );
    shop.write("html/page", "one");
    shop.write("html/uploads/a", "hidden by what is mounted there");
    shop.write(".gitignore", "*.swp");
    shop.write("uploads/.gitkeep", "");
    for arguments in [["init", "--quiet"], ["add", "."]] {
        let mut git = std::process::Command::new("git");
        assert!(
            git.current_dir(cluster.directory().join("shop")).args(arguments).status().unwrap().success()
        );
    }
    let up = shop.run_ok("up");
    up.assert_stderr("./html: uploaded with each deployment and mounted read-only, because git tracks");
    cluster
        .ctl("exec shop_web sh -c 'echo kept > /html/uploads/a; echo lost > /html/b'")
        .assert_stderr("/html/b: Read-only file system");
    shop.write("html/page", "two");
    shop.write("html/.page.swp", "");
    shop.run("up").assert_exit(1, "the directory contains .page.swp, which git ignores");
    fs::remove_file(cluster.directory().join("shop/html/.page.swp")).unwrap();
    // A directory that was deployed as a volume remains a volume.
    fs::rename(cluster.directory().join("shop/uploads/.gitkeep"), cluster.directory().join("shop/uploads/b"))
        .unwrap();
    shop.run_ok("up");
    assert_eq!(
        [shop.read_file("shop_web", "/html/page"), shop.read_file("shop_web", "/html/uploads/a")],
        ["two", "kept\n"]
    );
    shop.run_ok("down");
    cluster.ctl_ok("volume rm shop.uploads");
    shop.write("uploads/.gitkeep", "");
    // Deploy again while the node is still deleting the volume.
    shop.run_ok("up");
    cluster.finish();
}

/// Simulates a cluster restore from before the deployment. Regression: an error proposed replacing the data.
#[test]
fn an_existing_volume_on_a_node_is_not_overwritten_by_an_upload() {
    let mut cluster = Cluster::start(1).with_busybox();
    cluster.ctl_ok("run --rm --mount type=volume,src=witness,dst=/w busybox:1 true");
    let volume = cluster.data(1).join("volumes/shop.data");
    fs::create_dir(&volume).unwrap();
    fs::write(volume.join("rows"), "precious").unwrap();
    // The agent reports both volumes together when it starts.
    cluster.kill_and_restart(1);
    cluster.wait_output(1, "volume ls --format {{.Size}}", |listed| listed.stdout.contains('B'));
    let shop = Application(&cluster);
    shop.write(
        "compose.yaml",
        "services: {db: {image: busybox:1, stop_signal: KILL, volumes: ['./data:/data']}}",
    );
    shop.write("data/rows", "seed");
    shop.run_ok("up").assert_stderr("a node already has data for volume shop.data");
    assert_eq!(shop.read_file("shop_db", "/data/rows"), "precious");
    cluster.finish();
}

fn compose_running(script: &str, keys: &str) -> String {
    format!(
        "{{name: shop, services: {{a: {{image: 'busybox:1', init: true, command: [sh, -c, '{script}'], {keys}}}}}}}"
    )
}

const SHOW_STATE: &str = "stack ls --format '{{.State}}'";
const SHOW_SCRIPT: &str = "inspect -f '{{.Spec.TaskTemplate.ContainerSpec.Args}}' a";

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_crash_after_up_has_returned_is_rolled_back_and_reported() {
    let shop = Project::start(&compose_running("sleep 1d", ""));
    shop.ok("up --monitor");
    assert_eq!(shop.ok(SHOW_STATE), "done\n");
    let good = shop.ok(SHOW_SCRIPT);
    shop.write("compose.yaml", &compose_running("until [ -e /crash ]; do sleep 0.05; done; exit 3", ""));
    shop.run("up").assert_exit(0, "still monitored");
    // The result is ignored, because the container may exit before the command does.
    shop.run("exec a touch /crash");
    shop.wait_for(SHOW_STATE, "rolled back\n");
    assert_eq!(shop.ok(SHOW_SCRIPT), good);
    eventually("status reports the rollback", || {
        let words = shop.run("status").unwrapped();
        ensure(words.contains("Stack shop was rolled back: ") && words.contains("exit code 3"), words)
    });
    shop.run("up -d").assert_stderr("the previous deployment of shop was rolled back");
    shop.0.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn an_explicit_monitor_period_is_waited_for() {
    let shop = Project::start(&compose_running("sleep 1d", ""));
    shop.ok("stack deploy");
    for (command, keys) in [
        ("up", "deploy: {update_config: {monitor: 5s}}"),
        ("up --monitor", ""),
        ("up --settle 5s", ""),
        ("stack deploy", ""),
    ] {
        shop.write("compose.yaml", &compose_running("sleep 1; exit 3", keys));
        assert_eq!(shop.run(command).code, 4, "{command} {keys}");
    }
    shop.0.finish();
}

/// Changes one line and rolls the change back, under load. Only the tasks of the changed service are replaced.
fn change_under_load(cluster: &Cluster, shop: &Application<'_>) {
    let address = cluster.endpoint(3, 8080);
    let load = DemoLoad::start(address, 4);
    let others = || shop.tasks().into_iter().filter(|task| !task.name.starts_with("shop_web"));
    let before: Vec<_> = others().collect();
    shop.write("web/Dockerfile", "FROM demo:1\nENV VERSION=2\n");
    let planned = shop.run("stack plan");
    assert!(planned.code == 2 && planned.stdout.contains("~ service web"), "{planned:?}");
    shop.run_ok("up");
    assert!(get(address).contains("version=2"));
    assert_eq!(others().collect::<Vec<_>>(), before);
    let history = shop.run_ok("stack history");
    assert!(history.stdout.contains("2 (current)"), "{history:?}");
    shop.run_ok("stack rollback");
    assert!(get(address).contains("version=1"));
    let text = load.finish();
    assert!(text.contains("version=2"), "{text}");
    // Revert the Dockerfile, so that it matches the deployed image again.
    shop.write("web/Dockerfile", "FROM demo:1\nENV VERSION=1\n");
}
