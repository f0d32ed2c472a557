//! Tests, on one cluster, the behaviour that scripts for the releases before and after 0.2.0 both rely on.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::PathBuf;

use swarm_tests::e2e::{Cluster, Output, RouteClient, SmallDisk, eventually, poll_until};

const BASE: &str = "image: 'busybox:1', init: true";
const SERVE: &str = "echo started; mkdir /w; echo ok > /w/index.html; exec httpd -f -h /w";

/// A stack with a project directory of its own.
struct App<'a> {
    cluster: &'a Cluster,
    directory: PathBuf,
}

impl<'a> App<'a> {
    fn new(cluster: &'a Cluster, name: &str) -> Self {
        let directory = cluster.directory().join(name);
        fs::create_dir(&directory).unwrap();
        Self { cluster, directory }
    }

    fn write(&self, name: &str, text: &str) {
        let path = self.directory.join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    fn output(&self, line: &str) -> Output {
        Output::of(self.cluster.ctl_command(1, line).current_dir(&self.directory))
    }

    #[track_caller]
    fn run(&self, line: &str) -> Output {
        let output = self.output(line);
        assert_eq!(output.code, 0, "{line}: {output:?}");
        output
    }

    #[track_caller]
    fn up(&self, file: &str) -> Output {
        self.write("compose.yaml", file);
        self.run("up --project-files auto")
    }
}

type Check = fn(&App);

#[test]
fn scripts_for_either_release_work() {
    let cluster = Cluster::start(2).with_busybox();
    let checks: [(&str, Check); 5] = [
        ("grace", a_plain_timeout_only_extends_the_grace_period),
        ("ports", a_closed_port_is_a_warning_and_a_time_filter_only_removes_log_lines),
        ("sets", a_backup_succeeds_without_space_for_the_other_volumes),
        ("seed", a_plan_names_what_runs_again),
        ("flags", the_flags_of_a_bind_volume_take_effect),
    ];
    std::thread::scope(|scope| {
        for (name, check) in checks {
            let app = App::new(&cluster, name);
            scope.spawn(move || check(&app));
        }
    });
    let mut command = cluster.ctl_command(1, "node ls");
    Output::of(command.env("SWARMCTL_TOKEN", "")).assert_exit(0, "runs as the admin of the local socket");
    // This check drains a node, so it runs alone.
    read_only_project_files_follow_a_drain(&App::new(&cluster, "conf"));
    cluster.finish();
}

fn a_plain_timeout_only_extends_the_grace_period(app: &App) {
    let service = |name: &str, grace: &str| {
        let script =
            format!("trap \"sleep 2; echo {name} >> /data/saved; exit\" TERM; touch /up; sleep 1d & wait");
        let health = "{test: 'ls /up', start_period: 1m, start_interval: 100ms}";
        format!(
            "{name}: {{image: 'busybox:1', command: [sh, -c, '{script}'], stop_grace_period: {grace}, \
                 healthcheck: {health}, volumes: ['data:/data']}}"
        )
    };
    let services = [service("kept", "1m"), service("extended", "100ms"), service("killed", "1m")].join(", ");
    app.up(&format!("services: {{{services}}}\nvolumes: {{data: }}"));
    for line in [
        "stop --timeout 0 kept",
        "stop --timeout 60 extended",
        "compose stop --timeout 0 killed",
        "start kept",
    ] {
        app.run(line);
    }
    assert_eq!(app.run("exec kept cat /data/saved").stdout, "kept\nextended\n");
}

fn a_closed_port_is_a_warning_and_a_time_filter_only_removes_log_lines(app: &App) {
    let release = |debug: &str| {
        app.up(&format!(
            "services: {{web: {{{BASE}, command: [sh, -c, '{debug} {SERVE}'], ports: ['9229:9229'], \
             healthcheck: {{test: 'wget -qO- 127.0.0.1', interval: 1m, start_period: 1m, start_interval: 200ms}}, \
             x-swarm: {{routes: ['ports.test:80,tls=off', 'admin.test:9000,tls=off']}}}}}}"
        ))
    };
    release("httpd -p 9229;").assert_stderr("warning: ports_web does not listen on container port 9000");
    release("").assert_stderr("warning: ports_web does not listen on container port 9229");
    assert_eq!(RouteClient::http(app.cluster.address(1), "ports.test").wait("/").trim(), "ok");
    app.cluster
        .wait_stdout("logs --source access --since 1h ports_web", |lines| lines.contains("ports.test"));
    let all = app.run("logs web").stdout;
    assert!(all.contains("started"), "{all}");
    assert_eq!(app.run("logs --since 1h web").stdout, all);
    assert_eq!(app.run("logs --until 0s --tail 1 web").stdout, all);
}

fn a_backup_succeeds_without_space_for_the_other_volumes(app: &App) {
    app.up(&format!(
        "services: {{shop: {{{BASE}, volumes: ['db:/db', 'media:/media'], \
         deploy: {{placement: {{constraints: [node.hostname==node-1]}}}}}}}}\nvolumes: {{db: , media: }}"
    ));
    let nas = app.directory.join("nas");
    fs::create_dir(&nas).unwrap();
    let _disk = SmallDisk::tmpfs(&nas, "4m").unwrap();
    let nas = nas.display();
    let back_up = || {
        app.run("volume backup sets_db --stop-schedule");
        app.run(&format!("volume backup sets_db --to {nas} --every 24h --keep 1"))
    };
    let sets = || app.run("volume backups sets_db --format {{.Incomplete}}").stdout;
    back_up();
    back_up();
    assert_eq!(sets(), "false\n");

    // Either volume fits, but not both.
    app.run("exec shop sh -c 'for it in db media; do head -c 2500000 /dev/urandom > /$it/file; done'");
    back_up().assert_stderr("the backup set is incomplete: cannot back up volume sets_media");
    assert_eq!(sets(), "true\nfalse\n");
    app.run("stop -t 0");
    let restored = app.run("volume restore --force sets_db").stderr;
    assert!(restored.contains("incomplete set") && !restored.contains("volume restore"), "{restored}");
}

fn a_plan_names_what_runs_again(app: &App) {
    app.up("services: {seed: {image: 'busybox:1', command: 'true', restart: 'no'}}");
    eventually("the plan names the service", || match app.run("up --dry-run").stdout {
        plan if plan.contains("seed_seed has exited, and up would run it again") => Ok(()),
        plan => Err(plan),
    });
    assert_eq!(app.run("stack plan --format json").stdout.trim(), "");
}

fn the_flags_of_a_bind_volume_take_effect(app: &App) {
    app.write("uploads/program", "#!/bin/sh\n");
    let uploads = app.directory.join("uploads");
    fs::set_permissions(uploads.join("program"), fs::Permissions::from_mode(0o755)).unwrap();
    symlink("program", uploads.join("link")).unwrap();
    let volume =
        |flags| format!("{{driver_opts: {{type: none, o: '{flags}', device: {}}}}}", uploads.display());
    app.up(&format!(
        "services: {{web: {{{BASE}, volumes: ['plain:/plain', 'noexec:/noexec', 'nolinks:/nolinks']}}}}\n\
         volumes: {{plain: {}, noexec: {}, nolinks: {}}}",
        volume("bind"),
        volume("bind,noexec"),
        volume("bind,nosymfollow")
    ));
    let probe = "for it in plain noexec nolinks; do /$it/program && echo $it runs; cat /$it/link > /dev/null && echo $it links; done; true";
    let found = app.run(&format!("exec web sh -c '{probe}'")).stdout;
    assert_eq!(found, "plain runs\nplain links\nnoexec links\nnolinks runs\n");
}

fn read_only_project_files_follow_a_drain(app: &App) {
    app.write("app.conf", "first\n");
    app.write("site/css/a.css", "style\n");
    let file =
        format!("services: {{web: {{{BASE}, volumes: ['./app.conf:/app.conf:ro', './site:/site:ro']}}}}");
    app.up(&file);
    let home = app.cluster.running("conf_web").remove(0);
    app.write("app.conf", "deployed\n");
    app.up(&file);
    app.write("app.conf", "edited\n");
    assert_eq!(app.cluster.running("conf_web")[0].id, home.id);
    let shows = |expected: &str| {
        assert_eq!(app.run("exec web cat /app.conf /site/css/a.css").stdout, format!("{expected}\nstyle\n"));
    };
    let set_availability = |availability: &str| {
        app.run(&format!("node update --availability {availability} {}", home.node));
        let is_moved = |node: &str| (node == home.node) == (availability == "active");
        poll_until(
            "the task moves",
            || app.cluster.running("conf_web"),
            |tasks| matches!(&tasks[..], [task] if is_moved(&task.node)),
        );
    };
    shows("edited");
    set_availability("drain");
    shows("deployed");
    let rejects_large_file = || {
        app.write("site/large", &"x".repeat(3 << 20));
        for mode in ["auto", "direct"] {
            app.output(&format!("up --project-files {mode}"))
                .assert_exit(1, "site while this node is drained");
        }
    };
    app.write("site/large", "small");
    app.output("stack plan --project-files auto").assert_code(2);
    assert!(!app.up(&file).stderr.contains("no longer mounts"));
    shows("edited");
    app.run("stack plan --project-files auto");
    rejects_large_file();
    fs::remove_file(app.directory.join("site/large")).unwrap();
    app.run("stack rollback conf");
    shows("deployed");

    app.write("app.conf", "deployed\n");
    app.run("stack plan --project-files auto");
    app.up(&file);
    rejects_large_file();
    app.write("app.conf", "live\n");
    set_availability("active");
    shows("live");
    app.up(&file).assert_stderr("site to the managers, so its services cannot run on another node");

    fs::remove_file(app.directory.join("site/large")).unwrap();
    app.up(&file);
    set_availability("drain");
    app.write("app.conf", "bad\n");
    app.up(&file);
    app.run("stack rollback conf");
    set_availability("active");
    shows("live");
    set_availability("drain");
    app.write("app.conf", "corrected\n");
    set_availability("active");
    shows("corrected");
}
