//! Compose's commands in both modes.

use std::process::Command;

use swarm_tests::e2e::{Cluster, Output, binary, require_root};

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

#[test]
fn exact_mode_gives_the_recorded_answers_of_docker_compose() {
    replay(&["--seeds", "56,17922"]);
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn exact_mode_gives_all_recorded_answers_of_docker_compose() {
    replay(&[]);
}

fn replay(selection: &[&str]) {
    require_root();
    let mut replay = Command::new(format!("{ROOT}/tools/test-differential"));
    replay.args(["--replay", "--bin"]).arg(binary("swarmctl").parent().unwrap());
    Output::of(replay.args(selection)).assert_code(0);
}

#[test]
fn the_manual_lists_the_declared_differences() {
    let read = |path| std::fs::read_to_string(format!("{ROOT}/{path}")).unwrap();
    let (code, manual) =
        (read("tests/differential/declared.py"), read("docs/guides/deploy/compose-scripts.md"));
    let declared: Vec<_> =
        code.split(" Declaration(\n").skip(1).filter_map(|it| it.split('"').nth(1)).collect();
    let table = manual.split_once("| Kind |").unwrap().1.lines().skip(2);
    let listed: Vec<_> = table.map_while(|row| row.split('|').nth(1)).map(str::trim).collect();
    assert_eq!(declared, listed);
}

const PROJECT: &str = "
name: shop
services:
  web: {build: source, image: 'built:1', init: true, command: [sleep, '600']}
  db: {image: 'busybox:1', init: true, command: [sleep, '600'], volumes: [/data]}
  side: {image: 'busybox:1', init: true, network_mode: 'service:db'}
  job: {image: 'busybox:1', command: [sh, -c, 'echo done >/report; exit 3'], restart: 'no', profiles: [job]}
";

#[test]
fn native_commands_lose_nothing() {
    Cluster::start(1).with_busybox().run_in_turn(&[keep_tasks_images_and_data, keep_what_was_not_named]);
}

fn keep_what_was_not_named(cluster: &Cluster) {
    let project = |volume: &str| {
        format!(
            "name: blog
services:
  db: {{image: 'busybox:1', init: true, volumes: ['data:/data']}}
  web: {{image: 'busybox:1', init: true, healthcheck: {{test: 'true', interval: 1s}}}}
  cron: {{image: 'busybox:1', command: ['true'], x-swarm: {{schedule: '0 0 1 1 *'}}, deploy: {{mode: replicated-job}}}}
volumes: {{data: {volume}}}"
        )
    };
    let file = cluster.write("blog.yaml", project("{}"));
    let ok = |line: &str| cluster.ctl_ok(&format!("compose -f '{file}' {line}"));
    let inspect = |name: &str| cluster.ctl_ok(&format!("service inspect {name}"));
    ok("up");
    let scheduled = inspect("blog_cron");
    ok("create");
    assert_eq!(inspect("blog_cron"), scheduled);

    // Several replicas need a task that is replaced when it is unhealthy.
    let single = cluster.running("blog_web").remove(0).id;
    ok("scale web=2");
    assert!(cluster.wait_running("blog_web", 2).iter().all(|task| task.id != single));

    cluster.write("compose.yaml", "services: {other: {image: 'busybox:1'}}");
    let mut down = cluster.ctl_command(1, "down -p blog web --remove-orphans");
    Output::of(down.current_dir(cluster.directory())).assert_code(0);
    assert_eq!(cluster.running("blog_db").len(), 1);

    cluster.write("blog.yaml", project("{external: true, name: blog_data}"));
    ok("down --volumes db");
    cluster.ctl_ok("volume inspect blog_data");

    let piped = "services: {test: {image: 'busybox:1', command: [sh, -c, 'exit 3']}}";
    cluster
        .ctl_with_stdin(1, "up -p piped -f /dev/stdin --exit-code-from test", piped.as_bytes())
        .assert_code(3);
}

fn keep_tasks_images_and_data(cluster: &Cluster) {
    std::fs::create_dir(cluster.path("source")).unwrap();
    cluster.write("source/Dockerfile", "FROM busybox:1\nARG X=default\nENV X=$X\n");
    let file = cluster.write("compose.yaml", PROJECT);
    let compose = |line: &str| cluster.ctl(&format!("compose -f '{file}' {line}"));
    let ok = |line: &str| cluster.ctl_ok(&format!("compose -f '{file}' {line}")).trim().to_owned();
    let services = |state: &str| ok(&format!("ps --services --status {state}"));

    ok("build --build-arg X=given");
    ok("create");
    assert_eq!(services("running"), "");
    ok("start");
    assert_eq!(ok("exec -T web sh -c 'echo $X'"), "given");

    let first = cluster.running("shop_web").remove(0).id;
    ok("scale web=2");
    assert!(cluster.wait_running("shop_web", 2).iter().any(|task| task.id == first));
    ok("scale web=1");
    assert_eq!(cluster.wait_running("shop_web", 1)[0].id, first);

    cluster.write("compose.yaml", PROJECT.replace("'built:1',", "'built:1', environment: [A=b],"));
    compose("up --no-recreate --scale web=2 web").assert_exit(1, "definition has changed");
    cluster.write("source/file", "changed");
    compose("up web").assert_exit(0, "built without --build-arg X");

    ok("pause db");
    assert_eq!(services("paused"), "db");
    ok("unpause db");

    ok("exec -T db sh -c 'echo kept >/data/file'");
    ok("up -V db");
    assert_eq!(ok("exec -T db ls /data"), "");
    cluster.wait_running("shop_side", 1);
    cluster.ctl_ok("volume undo --stack shop");
    assert_eq!(ok("exec -T db busybox cat /data/file"), "kept");

    ok("down db side");
    assert_eq!(services("running"), "web");
    ok("up --no-recreate db");
    assert_eq!(ok("exec -T db busybox cat /data/file"), "kept");

    compose("up --exit-code-from job job").assert_code(3);
    assert_eq!(services("exited"), "job");
    let copied = cluster.path("copied");
    ok(&format!("cp job:/report '{copied}'"));
    assert_eq!(std::fs::read_to_string(copied).unwrap(), "done\n");
    assert_eq!(ok("run -T web busybox seq 500000").lines().count(), 500_000);
    ok("run -d web");
    assert_eq!(cluster.ctl_ok("service ls -q --filter name=shop_web-run").lines().count(), 1);
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_rollback_stops_a_migration_that_restarts_in_place_and_the_printed_undo_works() {
    let cluster = Cluster::start(1).with_busybox();
    let up = |migration: &str| {
        let project = format!(
            "name: shop
services:
  migrate: {{image: 'busybox:1', command: ['{migration}']}}
  web:
    {{image: 'busybox:1', stop_signal: SIGKILL, volumes: [/data], depends_on: {{migrate: {{condition: service_completed_successfully}}}}}}"
        );
        cluster.ctl(&["up", "--monitor", "-V", "-f", &cluster.write("compose.yaml", project)])
    };
    up("true").assert_code(0);
    cluster.ctl_ok("exec shop_web touch /data/row");
    let failed = up("false");
    failed.assert_exit(4, "rolled back");
    assert!(failed.stdout.starts_with("shop_web\nshop_web_"), "{failed:?}");
    cluster.wait_stdout("service inspect --format {{.Spec.Stopped}} shop_migrate", |it| it == "true\n");
    assert_eq!(cluster.ctl_ok("exec shop_web ls /data"), "");
    cluster.ctl_ok(failed.stderr.lines().find_map(|it| it.split_once("to undo: swarmctl ")).unwrap().1);
    assert_eq!(cluster.ctl_ok("exec shop_web ls /data"), "row\n");
}
