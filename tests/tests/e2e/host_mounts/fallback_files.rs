//! Read-only project files, which follow their service to another node as fallback files.

use std::fs;
use std::path::PathBuf;

use swarm_tests::e2e::{Cluster, Output, poll_until};

/// The stack `conf` and its project directory.
struct App {
    cluster: Cluster,
    directory: PathBuf,
}

impl App {
    fn start() -> Self {
        let cluster = Cluster::start(2).with_busybox();
        let directory = cluster.directory().join("conf");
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

#[test]
fn read_only_project_files_follow_a_drain() {
    let app = App::start();
    app.write("app.conf", "first\n");
    app.write("site/css/a.css", "style\n");
    let file = "services: {web: {image: 'busybox:1', init: true, volumes: ['./app.conf:/app.conf:ro', './site:/site:ro']}}";
    app.up(file);
    let home = app.cluster.running("conf_web").remove(0);
    app.write("app.conf", "deployed\n");
    app.up(file);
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
    assert!(!app.up(file).stderr.contains("no longer mounts"));
    shows("edited");
    app.run("stack plan --project-files auto");
    rejects_large_file();
    fs::remove_file(app.directory.join("site/large")).unwrap();
    app.run("stack rollback conf");
    shows("deployed");

    app.write("app.conf", "deployed\n");
    app.run("stack plan --project-files auto");
    app.up(file);
    rejects_large_file();
    app.write("app.conf", "live\n");
    set_availability("active");
    shows("live");
    app.up(file).assert_stderr("site to the managers, so its services cannot run on another node");

    fs::remove_file(app.directory.join("site/large")).unwrap();
    app.up(file);
    set_availability("drain");
    app.write("app.conf", "bad\n");
    app.up(file);
    app.run("stack rollback conf");
    set_availability("active");
    shows("live");
    set_availability("drain");
    app.write("app.conf", "corrected\n");
    set_availability("active");
    shows("corrected");
    app.cluster.finish();
}
