//! Where project paths are stored, and what happens when their data changes or goes missing.

use std::fs;

use swarm_tests::e2e::{Options, Output};

use super::{FAST_DEPLOY_KEYS, Project};

fn compose(app: &Project, mounts: &str, storage: &str) {
    let service = format!("image: 'busybox:1', restart: always, volumes: [{mounts}], {FAST_DEPLOY_KEYS}");
    app.write(
        "compose.yaml",
        &format!("services: {{db: {{{service}}}}}\nx-swarm: {{storage: {{{storage}}}}}\n"),
    );
}

fn run_with(app: &Project, line: &str, variables: &[(&str, &str)]) -> Output {
    let mut command = app.0.ctl_command(1, line);
    command.env_remove("SWARMCTL_PROJECT_FILES").env_remove("CI").envs(variables.iter().copied());
    Output::of(command.current_dir(app.0.directory().join("app")))
}

#[test]
fn storage_follows_stated_facts_and_missing_data_is_reported() {
    let app = Project::start(Options { nodes: 1, ..Options::default() });
    app.0.ctl_ok("token create other --stack blog");
    app.write("data/table", "rows");
    app.write(".git/HEAD", "ref: refs/heads/main\n");
    for (flag, stated, ci, expected) in [
        ("", "", "", "./data: direct"),
        ("", "", "false", "./data: direct"),
        ("", "", "true", "cannot run git"),
        ("--project-files auto", "", "true", "./data: direct"),
        ("", "./data: direct", "true", "./data: direct"),
        ("", "data/: volume", "", "./data: volume"),
        ("", "./data: upload", "", "./data: upload"),
        ("--project-files upload", "", "", "cannot run git"),
        ("--project-files upload", "./data: volume", "", "./data: volume"),
        ("--project-files upload", "./data: direct", "", "requires an admin on a node"),
        ("", "./date: volume", "", "is not a relative path that a service mounts"),
        ("", "./data: disk", "", "must be direct, volume or upload"),
        ("", "./data: volume, data: direct", "", "has another storage"),
    ] {
        compose(&app, "./data:/data", stated);
        let plan = run_with(&app, &format!("stack plan {flag}"), &[("CI", ci), ("PATH", "/none")]);
        assert!(format!("{plan:?}").contains(expected), "{flag} {stated} {ci}: {plan:?}");
    }
    compose(&app, "./data:/data, ./data/db:/db", "./data: volume, ./data/db: direct");
    assert!(run_with(&app, "stack plan", &[]).stdout.contains("stored separately"));
    app.write("data/.gitkeep", "");
    compose(&app, "./data:/data, ./data/table:/table", "");
    run_with(&app, "stack plan", &[("CI", "true")]).assert_exit(2, "./data/table is lost with this checkout");
    compose(&app, "./data:/data", "");
    run_with(&app, "up -p job", &[("CI", "true")]).assert_exit(0, "CI is set");
    run_with(&app, "up", &[]).assert_code(0);
    run_with(&app, "stack plan -p staging", &[]).assert_exit(2, "the running stack app also writes");
    compose(&app, "./data:/data, ./new:/new", "");
    for (stack, storage) in [("job", "volume"), ("app", "direct")] {
        let plan = run_with(&app, &format!("stack plan -p {stack}"), &[("CI", "true")]);
        assert!(plan.stdout.contains(&format!("./data: {storage}\nstorage of ./new: {storage}")), "{plan:?}");
    }
    compose(&app, "./data:/data", "./data: volume");
    run_with(&app, "up", &[]).assert_error("already mount");

    check_replaced_directories(app);
}

fn check_replaced_directories(mut app: Project) {
    compose(&app, "./data:/data, './dist:/dist:ro'", "");
    for version in ["1", "2"] {
        let _ = fs::remove_dir_all(app.0.directory().join("app/dist"));
        app.write("dist/index", version);
        run_with(&app, "up", &[]).assert_code(0);
        assert_eq!(app.shell("db", "cat /dist/index"), version);
    }
    run_with(&app, "stack plan", &[]).assert_code(0);
    let [data, moved] = ["app/data", "moved"].map(|it| app.0.directory().join(it));
    fs::rename(&data, &moved).unwrap();
    fs::create_dir(&data).unwrap();
    let backup = |app: &Project| app.0.ctl(&["volume", "backup", "app.data", "--to", &app.0.path("")]);
    backup(&app).assert_error("was replaced");
    let pid = app.0.pid(&app.0.running("app_db")[0].id);
    app.0.run_on(1, &format!("kill -9 {pid}"));
    app.0.wait_output(1, "exec app_db ls /data", |it| it.code == 0 && it.stdout.is_empty());
    app.0.shut_down_host(1);
    app.0.restart(1);
    app.0.wait_output(1, "exec app_db ls /data", |it| it.code == 0 && it.stdout.is_empty());
    backup(&app).assert_error("was replaced");
    app.0.wait_output(1, "status", |it| it.code != 0 && it.stdout.contains("data is missing"));
    app.0.ctl_ok("restart app_db");
    backup(&app).assert_code(0);
    app.0.wait_output(1, "status", |it| !it.stdout.contains("data is missing"));
    app.0.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_read_only_directory_of_any_size_is_delivered_unless_its_volume_has_other_data() {
    let app = Project::start(Options { nodes: 1, ..Options::default() });
    ["site/index", "site/old/page", "site/settings"].iter().for_each(|name| app.write(name, "1"));
    app.write("settings", "mounted");
    compose(&app, "'./site:/site:ro', './settings:/site/settings:ro'", "");
    app.run(0, "up");
    app.write("site/video", &"x".repeat(17 << 20));
    app.run(0, "up");
    app.write("site/index", "2");
    fs::remove_dir_all(app.0.directory().join("app/site/old")).unwrap();
    app.run(2, "stack plan");
    app.run(0, "up");
    assert_eq!(app.shell("db", "cd /site; echo *; cat index settings"), "index settings video\n2mounted");
    app.write("site/index", "2");
    app.run(0, "stack plan");
    check_rollbacks(&app);

    fs::write(app.0.data(1).join("volumes/app.site/photo"), "only here").unwrap();
    app.write("site/index", "3");
    let up = app.run(0, "up");
    up.assert_exit(0, "photo was written to the volume");
    up.assert_stderr("deployed without any local changes in ./site");
    app.run(0, "stack rollback app").assert_stderr("still has the files");
    app.0.wait_output(1, "status", |it| it.code != 0 && it.stdout.contains("still has the files"));
    app.run(0, "up").assert_stderr("photo was written to the volume");
    app.0.wait_output(1, "status", |it| !it.stdout.contains("still has the files"));
    let site = app.0.directory().join("app/site");
    fs::remove_dir_all(&site).and_then(|()| fs::create_dir(&site)).unwrap();
    app.run(0, "up");
    assert_eq!(app.shell("db", "cat /site/photo"), "only here");
    app.0.finish();
}

#[test]
fn an_undo_after_a_new_start_elsewhere_restores_the_data_and_its_settings() {
    let mut app = Project::start(Options { nodes: 2, ..Options::default() });
    let (one, two) = ("image: 'busybox:1', volumes: ['named:/data']", "image: 'busybox:1', volumes: [/data]");
    app.compose(&[("db", one), ("other", two)]);
    app.run(0, "up").assert_exit(0, "max_replicas_per_node: 1");
    app.shell("db", "echo rows > /data/table");
    for line in [
        "volume move app_named node-1",
        "volume update --warm-copy 1 app_named",
        "down -v",
        "up",
        "volume move app_named node-2",
        "volume undo app_named",
    ] {
        app.run(0, line);
    }
    assert_eq!(app.shell("db", "cat /data/table"), "rows\n");
    app.0.wait_stdout("volume ls --format '{{.WarmCopies}}'", |it| it.contains("node-2"));
    app.0.shut_down_host(2);
    app.0.wait_stdout("node ls --filter name=node-2", |it| !it.contains("Ready"));
    app.run(1, "volume undo --stack app").assert_error("may have more of the stack's data");
    app.0.restart(2);
    app.0.finish();
}

fn check_rollbacks(app: &Project) {
    let read = || app.shell("db", "cd /site; echo *; cat index settings");
    let (new, task) = (read(), app.0.running("app_db")[0].id.clone());
    app.run(0, "stack rollback app");
    assert_eq!(read(), "index old settings video\n1mounted");
    app.run(0, "up");
    assert_eq!((read(), &app.0.running("app_db")[0].id), (new.clone(), &task));

    app.write("site/index", "bad");
    app.run(0, "compose run --rm -T db true");
    app.write("bad.yaml", "services: {db: {command: [/missing]}}");
    run_with(app, "up -f compose.yaml -f bad.yaml --monitor --project-files upload", &[])
        .assert_stderr("was rolled back");
    assert_eq!(read(), new);
    app.run(0, "up");
    assert_eq!(app.shell("db", "cat /site/index"), "bad");

    // `restart` delivers a fix after a rollback. The next rollback returns to that fix, and replaces a restarted task.
    app.run(0, "stack rollback app");
    app.write("site/index", "fix");
    app.run(0, "restart db");
    app.write("site/index", "next");
    app.run(0, "up --monitor");
    app.run(0, "restart db");
    let task = app.0.running("app_db")[0].id.clone();
    app.run(0, "stack rollback app");
    assert_eq!(app.shell("db", "cat /site/index"), "fix");
    assert_ne!(app.0.running("app_db")[0].id, task);
    for (command, expected) in [("up", "next"), ("volume undo app.site", "fix"), ("up", "next")] {
        app.run(0, command);
        assert_eq!(app.shell("db", "cat /site/index"), expected, "{command}");
    }
}
