//! Tests a client that is not on a node: no local change is ignored silently, and `restart` and `kill -s HUP` refresh
//! mounted files.

use std::process::Command;

use swarm_test_support::run_bounded;
use swarm_tests::e2e::{Options, eventually};

use super::Project;

impl Project {
    #[track_caller]
    fn run_locally(&self, script: &str) -> String {
        let mut shell = Command::new("sh");
        let output = run_bounded(shell.args(["-ec", script]).current_dir(self.0.directory().join("app")));
        let output = output.expect("the shell runs");
        assert!(output.status.success(), "{script}: {output:?}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }
}

#[track_caller]
fn find_printed_command<'a>(printed: &'a str, start: &str) -> &'a str {
    printed.lines().map(str::trim).find(|line| line.starts_with(start)).unwrap_or_else(|| panic!("{printed}"))
}

#[test]
fn each_local_change_of_an_uploaded_path_is_refused_or_reported() {
    // The path, the local change after `down`, and the exit code and message of `stack plan`.
    let cases = [
        ("restored", "rm -r $p; tar -xf $p.tar", 1, "would see a mixture"),
        ("unpacked", "tar -xf $p.tar", 1, "would see a mixture"),
        ("copied", "cp $p.copy/* $p", 1, "would see a mixture"),
        ("swapped", "mv $p $p.bad; mv $p.copy $p", 1, "would see a mixture"),
        ("large", "rm -r $p; tar -xf $p.tar", 1, "would not see the local data"),
        ("emptied", "rm $p/*", 2, "was emptied or deleted"),
        ("deleted", "rm -r $p", 2, "was emptied or deleted"),
        ("reverted", "cp $p.copy/table $p", 2, "keeps its content and mode of: table"),
        ("mode", "chmod +x $p/other", 2, "keeps its content and mode of: other"),
        ("reset", "rm $p/table", 2, "files were deleted from"),
    ];
    let app = Project::start(Options { nodes: 1, ..Options::default() });
    let compose = |paths: &[&str]| {
        let mounts: Vec<_> = paths.iter().map(|path| format!("'./{path}:/mnt/{path}'")).collect();
        app.compose(&[("db", &format!("image: busybox:1, volumes: [{}]", mounts.join(", ")))]);
    };
    let paths = cases.map(|(path, ..)| path);
    compose(&paths);
    app.run_locally(&format!(
        "for p in {}; do mkdir $p; echo monday | tee $p/table > $p/other; [ $p != large ] || truncate -s 17M $p/big
         cp -r $p $p.copy; tar -cf $p.tar $p; done",
        paths.join(" ")
    ));
    let first = app.run(0, "up").stderr;
    assert!(first.contains("./restored is in volume app.restored on node node-1"), "{first}");
    app.shell("db", "for p in /mnt/*; do echo corrupt > $p/table; echo junk > $p/journal; done");
    app.run_printed(find_printed_command(&first, "mkdir -p app.restored "));
    assert_eq!(app.run_locally("cat ../app.restored/journal"), "junk\n");
    app.run(0, "down");
    assert!(!app.run(2, "stack plan").stderr.contains("warning"));
    for (path, change, code, message) in cases {
        compose(&[path]);
        app.run_locally(&format!("p={path}; {change}"));
        let printed = app.run(code, "stack plan").stderr;
        assert!(printed.contains(message), "{path}: {printed}");
    }

    compose(&["restored", "emptied"]);
    app.run_printed(find_printed_command(&app.run(1, "up").stderr, "swarmctl volume export app.restored "));
    assert!(app.run(0, "up --quiet").stderr.contains("./emptied was emptied"));
    assert_eq!(app.shell("db", "cat /mnt/restored/* /mnt/emptied/table"), "monday\nmonday\ncorrupt\n");
    app.run(0, "down");
    compose(&["emptied", "swapped", "large"]);
    app.run(0, "up --merge-local-files");
    assert_eq!(app.shell("db", "cat /mnt/swapped/table"), "corrupt\n");
    assert!(!app.run(0, "stack plan").stderr.contains("warning"));
    app.0.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn restart_and_sighup_refresh_mounted_files_but_not_the_compose_file() {
    let app = Project::start(Options { nodes: 1, ..Options::default() });
    app.write(
        "start",
        "show() { echo $V $(cat /file /key /conf/* /data/page /declared) >> /seen; }\n\
        trap show HUP; show; while :; do sleep 1d & wait; done\n",
    );
    let compose = |version: u32, declared: &str| {
        let mounts =
            "'./start:/start:ro', './file:/file', './key:/key:ro', './conf:/conf:ro', './data:/data'";
        let keys = format!("environment: {{V: v{version}}}, configs: [declared], volumes: [{mounts}]");
        app.compose(&[("web", &format!("image: busybox:1, command: [sh, /start], restart: always, {keys}"))]);
        app.run_locally(&format!("echo 'configs: {{declared: {{file: ./{declared}}}}}' >> compose.yaml"));
    };
    let edit = |text: &str| app.run_locally(&format!("echo {text} | tee file key conf/a data/page declared"));
    let sees = |expected: &str| {
        eventually("the process reads its files", || match app.shell("web", "cat /seen; true") {
            seen if seen == expected => Ok(()),
            seen => Err(seen),
        });
    };
    app.run_locally("mkdir conf data; touch key; chmod 600 key");
    edit("1");
    compose(1, "declared");
    app.run(0, "up");
    sees("v1 1 1 1 1 1\n");
    edit("2");
    app.run(0, "kill -s HUP web");
    sees("v1 1 1 1 1 1\nv1 2 2 2 2 2\n");
    app.run(0, "stack plan");

    compose(2, "declared");
    edit("3");
    app.run(0, "compose restart");
    sees("v1 1 1 1 1 1\nv1 2 2 2 2 2\nv1 3 3 3 3 3\n");

    compose(2, "other");
    app.run_locally("echo 4 | tee conf/a conf/b conf/c other");
    let replaced = app.run(0, "compose kill -s HUP").stderr;
    assert!(replaced.contains("was not sent HUP") && replaced.contains("another file"), "{replaced}");
    sees("v1 3 3 4 4 4 3 3\n");
    app.run_locally("rm conf/b");
    app.run(0, "restart web");
    sees("v1 3 3 4 4 3 3\n");

    app.shell("web", "echo saved > /file");
    edit("5");
    assert!(app.run(1, "restart web").stderr.contains("changed both locally and in the container"));
    assert_eq!(app.shell("web", "cat /file /data/page"), "saved\n3\n");
    assert!(!app.run(0, "up").stderr.contains("undoes"));
    sees("v2 5 5 5 4 5 4\n");
    app.0.finish();
}
