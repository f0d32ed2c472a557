//! Bind mounts of host paths and project files in Compose stacks.

mod fallback_files;

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use swarm_tests::e2e::{Cluster, Output, eventually};

/// The stack `app`, and a directory that simulates the hosts' file systems.
struct App {
    cluster: Cluster,
    host: PathBuf,
}

impl App {
    fn start(nodes: u16) -> Self {
        let cluster = Cluster::start(nodes).with_busybox();
        let host = cluster.directory().join("host");
        fs::create_dir(&host).expect("the directory is created");
        Self { cluster, host }
    }

    /// Deploys the services. `HOST` in their keys is replaced with the host directory.
    fn up(&self, options: &[&str], services: &[(&str, &str)]) -> Output {
        let line = |(name, keys): &(&str, &str)| {
            let keys = keys.replace("HOST", &self.host.display().to_string());
            format!("  {name}: {{image: 'busybox:1', init: true, {keys}}}\n")
        };
        let path = self.cluster.directory().join("compose.yaml");
        let services: String = services.iter().map(line).collect();
        fs::write(&path, format!("name: app\nservices:\n{services}")).expect("the file is written");
        self.cluster.ctl(&[&["up", "-f", &path.display().to_string()], options].concat())
    }

    #[track_caller]
    fn up_ok(&self, services: &[(&str, &str)]) {
        self.up(&[], services).assert_code(0);
    }

    #[track_caller]
    fn shell(&self, service: &str, script: &str) -> String {
        self.cluster.ctl_ok(&["exec", &format!("app_{service}"), "sh", "-ec", script])
    }

    fn wait_for_error(&self, service: &str, text: &str) {
        self.cluster.wait_task(&format!("app_{service}"), |task| task.error.contains(text));
    }

    fn replace_task(&self, service: &str) {
        self.cluster.ctl_ok(&format!("service scale app_{service}=0"));
        self.cluster.ctl_ok(&format!("service scale --detach app_{service}=1"));
    }
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_missing_bind_directory_is_created_only_where_compose_creates_it() {
    let app = App::start(1);
    let long = "{type: bind, source: HOST/long, target: /long, bind: {create_host_path: true}}";
    app.up_ok(&[("web", &format!("volumes: ['HOST/a/b:/b', 'HOST/a/b/c:/c', 'HOST/ro:/ro:ro', {long}]"))]);
    app.shell("web", "echo x > /c/file");
    assert_eq!(app.shell("web", "cat /b/c/file"), "x\n");
    for name in ["a", "a/b/c", "ro", "long"] {
        let found = fs::metadata(app.host.join(name)).expect("the directory was created");
        assert_eq!((found.mode(), found.uid()), (0o40755, 0), "{name}");
    }
    // The first deployment could write to `a/b`, so a link in it is untrusted.
    symlink(&app.host, app.host.join("a/b/link")).expect("the link is created");
    let refused = [
        ("long", "volumes: [{type: bind, source: HOST/absent, target: /x}]"),
        ("socket", "volumes: ['HOST/docker.sock:/x']"),
        ("link", "volumes: ['HOST/a/b/link/escaped:/x']"),
    ];
    app.up(&["--detach"], &refused);
    app.wait_for_error("long", "does not exist on this node");
    app.wait_for_error("socket", "does not exist on this node");
    app.wait_for_error("link", "link out of a directory");
    assert!(["absent", "docker.sock", "escaped"].iter().all(|name| !app.host.join(name).exists()));
    let option = format!("--mount=type=bind,source={}/flag,target=/x,bind-create-src", app.host.display());
    app.cluster.ctl_ok(&format!("service create --name flag --init '{option}' busybox:1"));
    assert!(app.host.join("flag").is_dir());
    app.cluster.finish();
}

#[test]
fn a_bind_directory_that_vanished_is_not_created_again() {
    let mut app = App::start(1);
    let db = [("db", "volumes: ['HOST/disk/db:/data']")];
    app.up_ok(&db);
    app.shell("db", "echo rows > /data/table");
    let (disk, away) = (app.host.join("disk"), app.host.join("away"));
    fs::rename(&disk, &away).expect("the directory is moved");
    app.cluster.restart_daemon(1);
    app.cluster.wait_node(1, "Ready");
    app.replace_task("db");
    let fix = format!("mkdir -p {}/db", disk.display());
    app.wait_for_error("db", &fix);
    // Neither a new service nor a sibling directory recreates the parent.
    app.cluster.ctl_ok("stack rm app");
    app.up(&["--detach"], &[db[0], ("cache", "volumes: ['HOST/disk/cache:/data']")]);
    app.wait_for_error("db", &fix);
    app.wait_for_error("cache", "existed on this node before");
    assert!(!disk.exists());
    fs::rename(&away, &disk).expect("the directory is moved back");
    app.cluster.wait_running("app_db", 1);
    app.cluster.wait_running("app_cache", 1);
    assert_eq!(app.shell("db", "cat /data/table"), "rows\n");
    app.cluster.finish();
}

/// A tmpfs that simulates a disk. It is unmounted on drop.
struct Disk<'a>(&'a Path);

impl<'a> Disk<'a> {
    fn mount(path: &'a Path) -> Self {
        mount(Some("tmpfs"), path, Some("tmpfs"), MsFlags::empty(), Some("size=1m"))
            .expect("tmpfs is mounted");
        Self(path)
    }
}

impl Drop for Disk<'_> {
    fn drop(&mut self) {
        let _ = umount2(self.0, MntFlags::MNT_DETACH);
    }
}

#[test]
fn a_task_does_not_start_on_the_empty_mount_point_of_its_disk() {
    let app = App::start(1);
    let disk = Disk::mount(&app.host);
    app.up_ok(&[("db", "volumes: ['HOST:/data']")]);
    assert_eq!(app.shell("db", "echo rows > /data/table; stat -f -c %T /data"), "tmpfs\n");
    drop(disk);
    app.replace_task("db");
    app.wait_for_error("db", &format!("touch {}/.keep", app.host.display()));
    fs::write(app.host.join(".keep"), "").expect("the file is written");
    app.cluster.wait_running("app_db", 1);
    app.cluster.finish();
}

#[test]
fn a_project_file_keeps_its_metadata_and_is_writable_unless_mounted_read_only() {
    let app = App::start(1);
    let project = app.cluster.directory();
    for (name, mode) in [("app.conf", 0o640), ("key", 0o600)] {
        let path = project.join(name);
        fs::write(&path, "a=1\n").expect("the file is written");
        fs::set_permissions(&path, fs::Permissions::from_mode(mode)).expect("the mode is set");
        chown(&path, Some(1000), Some(1001)).expect("the owner is set");
    }
    let volumes = "volumes: ['./app.conf:/etc/app.conf', './key:/key:rw', './app.conf:/ro:ro']";
    let services = [("web", &*format!("read_only: true, {volumes}")), ("reader", "volumes_from: ['web:ro']")];
    app.up_ok(&services);
    let metadata = "stat -c '%a %u:%g' /etc/app.conf /key /ro";
    let edit = "for f in /etc/app.conf /key; do chown 7 $f; echo b=2 >> $f; cat $f; done; cat /ro";
    for user_namespace in ["host", "private"] {
        // A new task starts with the uploaded content.
        app.cluster.ctl_ok(&format!(
            "service update --force --userns {user_namespace} --update-monitor 100ms app_web"
        ));
        assert_eq!(app.shell("web", metadata), "640 1000:1001\n600 1000:1001\n640 1000:1001\n");
        assert_eq!(app.shell("web", edit), "a=1\nb=2\na=1\nb=2\na=1\n");
    }
    for (service, path) in [("web", "/ro"), ("reader", "/etc/app.conf")] {
        assert!(app.shell(service, &format!("touch {path} 2>&1 || true")).contains("Read-only file system"));
    }
    // A secret stays in memory, and its size is bounded.
    let grown = app.shell("web", "stat -f -c %T /key; dd if=/dev/zero of=/key bs=1M count=20 2>&1 || true");
    assert!(grown.starts_with("tmpfs\n") && grown.contains("No space left"), "{grown}");
    assert_eq!(fs::read_to_string(project.join("app.conf")).expect("the file is read"), "a=1\n");
    app.cluster.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn services_that_share_a_host_directory_run_on_one_node() {
    let app = App::start(3);
    app.up_ok(&[
        ("writer", "volumes: ['HOST/data:/data']"),
        ("same", "volumes: ['HOST/data:/data:ro'], deploy: {replicas: 2}"),
        ("part", "volumes: ['HOST/data/uploads:/uploads:ro'], deploy: {placement: {constraints: [node.hostname==node-3]}}"),
        ("lone", "volumes: ['HOST/conf:/conf:ro']"),
    ]);
    let tasks: Vec<_> =
        ["app_writer", "app_same", "app_part"].into_iter().flat_map(|it| app.cluster.running(it)).collect();
    assert!(tasks.len() == 4 && tasks.iter().all(|task| task.node == "node-3"), "{tasks:?}");
    // Another node would create an empty directory for the reader.
    let home = app.cluster.running("app_lone").remove(0).node;
    fs::remove_dir(app.host.join("conf")).expect("the directory is removed");
    app.cluster.ctl_ok("service update --force --detach app_lone");
    eventually("two successors were refused", || {
        let tasks = app.cluster.tasks("app_lone");
        assert!(tasks.iter().all(|task| task.node.is_empty() || task.node == home), "{tasks:?}");
        let refused = tasks.iter().filter(|task| task.error.contains("existed on this node before"));
        if refused.count() >= 2 { Ok(()) } else { Err(format!("{tasks:?}")) }
    });
    assert!(!app.host.join("conf").exists());
    app.cluster.finish();
}

/// Creates a service that mounts the host path `name` at `/data`.
fn create_writer(cluster: &Cluster, name: &str, flags: &str, script: &str) {
    let mount = format!("type=bind,source={},target=/data", cluster.path(name));
    cluster.ctl_ok(&format!(
        "service create --name {name} --mount {mount} {flags} busybox:1 sh -c '{script}; sleep 1d & wait'"
    ));
}

#[test]
fn a_new_service_waits_for_the_writer_of_a_linked_directory_and_data_that_leaves_is_named() {
    let mut cluster = Cluster::start(2).with_busybox();
    cluster.run_on(1, &format!("cd '{}'; mkdir real; ln -s real old; ln -s real link", cluster.path("")));
    create_writer(
        &cluster,
        "old",
        "--constraint node.role==worker --mount source=part-{{.Task.Slot}},target=/part",
        r#"trap "sleep 2; echo old >>/data/log; exit" TERM"#,
    );
    cluster.kill_and_restart(2);
    cluster.wait_text(1, "exec old echo reachable", 0, "reachable");
    cluster.ctl_ok("service rm --detach old");
    create_writer(
        &cluster,
        "link",
        "--constraint node.role==worker --mode global --stop-signal KILL",
        "echo new >>/data/log",
    );
    cluster.wait_text(1, "exec link cat /data/log", 0, "old new");
    cluster.wait_text(1, "volume ls", 0, "part-1");
    cluster.ctl_ok("node update --availability drain node-2");
    cluster.wait_output(1, "service ps --quiet link", |it| it.stdout.is_empty());
    let removal = cluster.ctl("node rm --force node-2");
    ["volume part-1", "link of service link"].iter().for_each(|it| removal.assert_exit(0, it));
    cluster.ctl_at(2, "cluster leave --force").assert_exit(0, "volumes/part-1");
}

#[test]
fn a_new_service_waits_for_a_writer_that_exited_while_swarmd_was_down() {
    let mut cluster = Cluster::start(1).with_busybox();
    cluster.run_on(
        1,
        &format!("cd '{}'; mkdir real; mkfifo real/pipe; ln -s real old; ln -s real link", cluster.path("")),
    );
    let real = PathBuf::from(cluster.path("real"));
    let script = r#"test -e /data/ran || { touch /data/ran; exec 9>/data/pipe; exit 1; }
        trap "sleep 2; echo old >>/data/log; exit" TERM; touch /data/restarted"#;
    create_writer(&cluster, "old", "--restart-in-place --restart-delay 100ms", script);
    let task = cluster.ctl_ok("service ps --quiet --no-trunc old");
    cluster.kill(1);
    // The first run waits for a reader, and closes the pipe by exiting.
    cluster.run_on(1, &format!("timeout 60 cat '{}/pipe'", real.display()));
    cluster.restart(1);
    eventually("the restart", || fs::metadata(real.join("restarted")).map_err(|it| it.to_string()));
    cluster.wait_text(1, "exec old echo reachable", 0, "reachable");
    assert_eq!(cluster.ctl_ok("service ps --quiet --no-trunc old"), task);
    cluster.ctl_ok("service rm --detach old");
    create_writer(&cluster, "link", "--stop-signal KILL", "echo new >>/data/log");
    cluster.wait_text(1, "exec link cat /data/log", 0, "old new");
    cluster.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn the_flags_of_a_bind_volume_take_effect() {
    let app = App::start(1);
    fs::write(app.host.join("program"), "#!/bin/sh\n").unwrap();
    fs::set_permissions(app.host.join("program"), fs::Permissions::from_mode(0o755)).unwrap();
    symlink("program", app.host.join("link")).unwrap();
    let volume =
        |flags| format!("{{driver_opts: {{type: none, o: '{flags}', device: {}}}}}", app.host.display());
    let file = format!(
        "services: {{web: {{image: 'busybox:1', init: true, volumes: ['plain:/plain', 'noexec:/noexec', 'nolinks:/nolinks']}}}}\n\
         volumes: {{plain: {}, noexec: {}, nolinks: {}}}",
        volume("bind"),
        volume("bind,noexec"),
        volume("bind,nosymfollow")
    );
    app.cluster.ctl_ok(&["up", "--settle=0", "-p", "app", "-f", &app.cluster.write("compose.yaml", file)]);
    let probe = "for it in plain noexec nolinks; do /$it/program && echo $it runs; cat /$it/link > /dev/null && echo $it links; done; true";
    assert_eq!(app.shell("web", probe), "plain runs\nplain links\nnoexec links\nnolinks runs\n");
}
