//! Data of Compose services: anonymous volumes, `volumes_from`, nested project directories and their edits.

mod ci_jobs;
mod host_paths;
mod storage;
mod uploads;

use std::fs;
use std::process::Command;

use swarm_test_support::run_bounded;
use swarm_tests::e2e::{Arguments, Cluster, Options, Output};

/// Compose keys that make a service stop and deploy quickly.
const FAST_DEPLOY_KEYS: &str = "stop_signal: KILL, deploy: {update_config: {monitor: 300ms}}";

struct Project(Cluster);

impl Project {
    fn start(options: Options) -> Self {
        Self(Cluster::with(options).with_busybox())
    }

    fn write(&self, name: &str, text: &str) {
        let path = self.0.directory().join("app").join(name);
        fs::create_dir_all(path.parent().expect("a parent")).expect("the directory is created");
        fs::write(path, text).expect("the file is written");
    }

    fn compose(&self, services: &[(&str, &str)]) {
        let lines: Vec<_> = services
            .iter()
            .map(|(name, keys)| format!("  {name}: {{{keys}, {FAST_DEPLOY_KEYS}}}\n"))
            .collect();
        self.write("compose.yaml", &format!("services:\n{}volumes: {{named: }}\n", lines.concat()));
    }

    #[track_caller]
    fn run(&self, code: i32, arguments: impl Arguments) -> Output {
        let mut command = self.0.ctl_command(1, arguments);
        let output = Output::of(command.current_dir(self.0.directory().join("app")));
        assert_eq!(output.code, code, "{arguments:?}: {output:?}");
        output
    }

    /// Runs a command line that `swarmctl` printed, in a local shell.
    #[track_caller]
    fn run_printed(&self, line: &str) {
        let ctl = self.0.ctl_command(1, "");
        let words = [ctl.get_program()].into_iter().chain(ctl.get_args());
        let words: Vec<_> = words.map(|word| format!("'{}'", word.display())).collect();
        let mut shell = Command::new("sh");
        shell.arg("-c").arg(format!("swarmctl() {{ {} \"$@\"; }}; {line}", words.join(" ")));
        for (key, value) in ctl.get_envs() {
            match value {
                Some(value) => shell.env(key, value),
                None => shell.env_remove(key),
            };
        }
        let output = run_bounded(shell.current_dir(self.0.directory())).expect("the shell runs");
        assert!(output.status.success(), "{line}: {output:?}");
    }

    #[track_caller]
    fn shell(&self, task: &str, script: &str) -> String {
        self.run(0, &["exec", &format!("app_{task}"), "sh", "-c", script]).stdout
    }
}

#[test]
fn anonymous_and_image_volumes_survive_updates_and_scaling() {
    let app = Project::start(Options { nodes: 1, ..Options::default() });
    app.write("Dockerfile", "FROM busybox:1\nVOLUME /data /mounted\n");
    let db =
        |version: u32| format!("build: ., environment: {{V: {version}}}, volumes: [/anon, 'named:/mounted']");
    app.compose(&[("db", &db(1))]);
    let plan = app.run(2, "stack plan").stdout;
    assert!(plan.contains("/data is stored in the volume app_db_data_"), "{plan}");
    assert!(!plan.contains("/mounted is stored"), "{plan}");
    app.run(0, "up");
    app.shell("db", "echo image > /data/file; echo anonymous > /anon/file");
    app.run(0, "stack plan");
    app.compose(&[("db", &db(2))]);
    app.run(0, "up");
    assert_eq!(app.shell("db", "echo $V; cat /data/file /anon/file"), "2\nimage\nanonymous\n");

    app.0.ctl("service scale app_db=2").assert_error("swarmctl up --scale");
    let refused = app.run(1, "up --scale db=2").stderr;
    let (_, flags) = refused.split_once("repeat the command with: ").expect(&refused);
    let confirmed: Vec<&str> =
        ["up", "--scale", "db=2"].into_iter().chain(flags.split_whitespace()).collect();
    let scaled = app.run(0, &confirmed).stderr;
    assert_eq!(scaled.matches("no longer mounts volume app_db_data_").count(), 1, "{scaled}");
    assert_eq!(app.shell("db.2", "ls /data"), "");
    app.run(0, "up");
    assert_eq!(app.shell("db.1", "cat /data/file"), "image\n");

    app.write("Dockerfile", "FROM busybox:1\nENV DROPPED=1\n");
    let dropped = app.run(0, "up").stderr;
    assert!(dropped.contains("keeps volume app_db_data_"), "{dropped}");
    assert_eq!(app.shell("db", "echo $DROPPED; cat /data/file; rm /data/file"), "1\nimage\n");
    // An empty volume and a mount that was removed from the Compose file need no confirmation.
    app.compose(&[("db", "build: ., volumes: ['named:/mounted']")]);
    let scaled = app.run(0, "up --scale db=2").stderr;
    assert!(scaled.contains("no longer mounts volume app_db_anon_"), "{scaled}");
    app.run(0, "service rm app_db");
    let unused = app.run(0, "volume ls --filter dangling=true").stdout;
    assert!(unused.contains("LAST USED BY") && unused.contains("app_db at /data, "), "{unused}");
    let down = app.run(0, "down --volumes").stderr;
    assert!(!down.contains("volumes kept"), "{down}");
    app.0.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn volumes_from_shares_the_volumes_of_a_registry_image_along_a_chain() {
    let app = Project::start(Options { nodes: 2, registry: true, ..Options::default() });
    let image = format!("{}/store:1", app.0.registry().host());
    app.write("Dockerfile", "FROM busybox:1\nRUN mkdir /data && echo image > /data/first\nVOLUME /data\n");
    app.run(0, &format!("image build -t {image} ."));
    app.run(0, &["image", "push", &image]);
    app.run(0, &["image", "rm", &image]);
    app.write("settings", "uploaded\n");
    app.compose(&[
        ("store", &format!("image: '{image}', volumes: [/anon, 'named:/named', './settings:/settings:ro']")),
        ("middle", "image: busybox:1, volumes_from: [store]"),
        ("last", "image: busybox:1, volumes_from: ['middle:ro']"),
    ]);
    app.run(0, "up");
    app.shell("middle", "echo anonymous > /anon/file; echo named > /named/file");
    let read = "cat /data/first /anon/file /named/file /settings";
    for service in ["store", "last"] {
        assert_eq!(app.shell(service, read), "image\nanonymous\nnamed\nuploaded\n");
    }
    assert!(app.shell("last", "touch /data/new 2>&1; true").contains("Read-only file system"));
    app.run(0, "stack plan");
    let refused = app.run(1, "up --scale store=2").stderr;
    assert!(refused.contains("cannot share the anonymous volumes of store"), "{refused}");
    app.0.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn nested_project_directories_are_one_tree() {
    let app = Project::start(Options { nodes: 1, ..Options::default() });
    app.write("data/uploads/old", "old\n");
    app.write("site/page", "page\n");
    app.compose(&[
        ("writer", "image: busybox:1, volumes: ['./data:/data', './site/media:/media', './new:/new']"),
        ("part", "image: busybox:1, volumes: ['./data/uploads:/u:ro', './data/missing:/m', './new/a/b:/b']"),
        ("reader", "image: busybox:1, volumes: ['./site:/site:ro']"),
    ]);
    app.run(0, "up");
    app.shell("writer", "echo upload > /data/uploads/file; echo media > /media/file");
    app.shell("part", "echo missing > /m/file; echo deep > /b/file");
    assert_eq!(app.shell("part", "cat /u/old /u/file"), "old\nupload\n");
    assert_eq!(app.shell("writer", "cat /data/missing/file /new/a/b/file"), "missing\ndeep\n");
    assert_eq!(app.shell("reader", "cat /site/page /site/media/file"), "page\nmedia\n");
    app.run(0, "stack plan");
    app.run(0, "up part");
    assert_eq!(app.shell("part", "cat /u/file /m/file"), "upload\nmissing\n");
    app.0.finish();
}

#[test]
fn edits_of_a_mounted_directory_arrive_and_never_overwrite_written_data() {
    let app = Project::start(Options { nodes: 1, ..Options::default() });
    for name in ["site/page", "site/state", "site/old"] {
        app.write(name, "1\n");
    }
    app.compose(&[("web", "image: busybox:1, volumes: ['./site:/site']")]);
    app.run(0, "up");
    app.shell("web", "echo written > /site/state; echo log > /site/log");
    app.write("site/new/page", "new\n");
    for version in ["2\n", "3\n", "1\n"] {
        app.write("site/page", version);
        assert!(app.run(2, "stack plan").stdout.contains("copy from ./site"));
        app.run(0, "up");
        assert_eq!(app.shell("web", "cat /site/page"), version);
    }
    app.run(0, "stack plan");

    app.write("site/page", "4\n");
    app.write("site/state", "edited\n");
    let conflict = app.run(1, "up").stderr;
    assert!(conflict.contains("changed both locally and in the volume: state"), "{conflict}");
    assert_eq!(app.shell("web", "cat /site/page /site/state"), "1\nwritten\n");
    app.write("site/state", "1\n");
    fs::remove_file(app.0.directory().join("app/site/old")).unwrap();
    assert!(app.run(1, "up").stderr.contains("never deletes files from a volume: old"));
    app.shell("web", "rm /site/old");

    app.run(0, "down");
    app.run(0, "up");
    assert_eq!(app.shell("web", "cd /site; cat page state log new/page"), "4\nwritten\nlog\nnew\n");
    app.0.finish();
}

#[test]
fn up_refuses_to_replace_per_task_volumes_until_they_are_copied_or_discarded() {
    let app = Project::start(Options { nodes: 1, ..Options::default() });
    app.write("Dockerfile", "FROM busybox:1\nVOLUME /data\n");
    // With start-first the volumes are per task, as in earlier releases.
    let old = "stop_signal: KILL, deploy: {update_config: {monitor: 300ms, order: start-first}}";
    let (db, cache) = ("build: ., volumes: [/anon]", "image: busybox:1, volumes: [/cache]");
    app.write("compose.yaml", &format!("services:\n  db: {{{db}, {old}}}\n  cache: {{{cache}, {old}}}\n"));
    app.run(0, "up");
    app.shell(
        "db",
        "echo image > /data/file; echo anonymous > /anon/.file; chmod 700 /data; chmod 640 /data/file",
    );
    app.shell("cache", "touch /cache/file");
    app.compose(&[("db", db), ("cache", cache)]);
    let (plan, refused) = (app.run(1, "stack plan").stderr, app.run(1, "up").stderr);
    for path in ["/data of service app_db", "/anon of service app_db", "/cache of service app_cache"] {
        assert!(plan.contains(path) && refused.contains(path), "{path}: {plan}\n{refused}");
    }
    assert!(!app.0.ctl_ok("volume ls -q").contains("app_"));
    for line in refused.lines().filter(|line| line.contains("swarmctl cp") && line.contains("app_db_")) {
        app.run_printed(line);
    }
    assert!(app.run(1, "up").stderr.contains("swarmctl service rm app_cache\n"));
    app.run(0, "service rm app_cache");
    app.run(0, "up");
    let read = "cat /data/file /anon/.file; stat -c %a /data /data/file";
    assert_eq!(app.shell("db", read), "image\nanonymous\n700\n640\n");
    assert_eq!(app.shell("cache", "ls /cache"), "");
    // A path that was not a volume before has no data to lose.
    app.compose(&[("db", db), ("cache", "image: busybox:1, volumes: [/cache, /added]")]);
    app.run(0, "up");
    app.0.finish();
}

#[test]
fn a_volume_stays_mounted_if_the_image_cannot_be_read() {
    let app = Project::start(Options { nodes: 1, registry: true, ..Options::default() });
    let image = format!("{}/db:1", app.0.registry().host());
    app.write("Dockerfile", "FROM busybox:1\nVOLUME /data\n");
    app.run(0, &format!("image build -t {image} ."));
    app.run(0, &["image", "push", &image]);
    app.run(0, &["image", "rm", &image]);
    app.compose(&[("db", &format!("image: '{image}'"))]);
    app.run(0, "up");
    app.shell("db", "echo kept > /data/file");
    app.run(0, "down");
    let kept = app.run(0, "up --pull never").stderr;
    assert!(kept.contains("app_db keeps volume app_db_data_"), "{kept}");
    assert_eq!(app.shell("db", "cat /data/file"), "kept\n");
    app.0.finish();
}

#[test]
fn later_local_files_arrive_or_fail_without_hiding_data() {
    let app = Project::start(Options { nodes: 1, ..Options::default() });
    app.write("state", "");
    app.write("settings", "");
    app.compose(&[(
        "db",
        "image: busybox:1, volumes: ['./new:/new', './state:/state', './settings:/settings']",
    )]);
    app.run(0, "up");
    app.run(0, "stack plan");
    app.write("new/plugin", "plugin\n");
    app.write("settings", "local\n");
    app.run(0, "up");
    assert_eq!(app.shell("db", "cat /new/plugin /settings; echo written > /state"), "plugin\nlocal\n");
    app.write("state", "\n");
    let error = app.run(1, "up").stderr;
    assert!(error.contains("./state would hide the data in volume"), "{error}");
    assert_eq!(app.shell("db", "cat /state"), "written\n");
    app.0.finish();
}

#[test]
fn nothing_is_copied_to_a_volume_without_an_upload_record() {
    let app = Project::start(Options { nodes: 1, ..Options::default() });
    // The upload of a directory with this many entries is not recorded.
    for number in 0..2001 {
        app.write(&format!("data/many/{number}"), "");
    }
    app.write("data/deleted", "1\n");
    app.write("data/state", "1\n");
    app.compose(&[("db", "image: busybox:1, volumes: ['./data:/data']")]);
    app.run(0, "up");
    app.shell("db", "rm /data/deleted; echo written > /data/state");
    fs::remove_dir_all(app.0.directory().join("app/data/many")).unwrap();
    app.write("data/development", "1\n");
    let warned = app.run(0, "up").stderr;
    assert!(warned.contains("no record of the uploaded files"), "{warned}");
    assert_eq!(app.shell("db", "ls /data; cat /data/state"), "many\nstate\nwritten\n");
    app.0.finish();
}

#[test]
fn an_oversized_config_is_rejected_instead_of_truncated() {
    let app = Project::start(Options { nodes: 1, ..Options::default() });
    app.write("large", &"x".repeat((2 << 20) + 1));
    let compose = "services: {db: {image: busybox:1, configs: [large]}}\nconfigs: {large: {file: ./large}}\n";
    app.write("compose.yaml", compose);
    let refused = app.run(1, "up").stderr;
    assert!(refused.contains("larger than 2 MiB"), "{refused}");
    app.0.finish();
}
