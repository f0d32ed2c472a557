//! Scripts on a node whose project directories come and go: CI jobs, and resets of a data directory.

use std::fs;
use std::path::PathBuf;

use swarm_tests::e2e::{Cluster, Options, Output, eventually};

use super::FAST_DEPLOY_KEYS;

struct Checkout<'a> {
    cluster: &'a Cluster,
    root: PathBuf,
    ci: &'static str,
}

impl<'a> Checkout<'a> {
    /// Creates a fresh checkout in `STACK/JOB`, with the services `db` and `test`, which is behind a profile.
    fn new(cluster: &'a Cluster, directory: &str, db: &str, test: &str) -> Self {
        let checkout = Self { cluster, root: cluster.directory().join(directory), ci: "true" };
        let _ = fs::remove_dir_all(&checkout.root);
        let (stack, _) = directory.split_once('/').unwrap();
        let keys = format!("image: 'busybox:1', {FAST_DEPLOY_KEYS}");
        let services = format!("db: {{{keys}, {db}}}, test: {{{keys}, profiles: [test], {test}}}");
        checkout.write("compose.yaml", &format!("name: {stack}\nservices: {{{services}}}\n"));
        checkout
    }

    fn write(&self, name: &str, text: &str) {
        let path = self.root.join(name);
        fs::create_dir_all(path.parent().unwrap()).and_then(|()| fs::write(path, text)).unwrap();
    }

    fn has(&self, name: &str) -> bool {
        self.root.join(name).exists()
    }

    #[track_caller]
    fn run(&self, code: i32, line: &str) -> Output {
        let mut command = self.cluster.ctl_command(1, line);
        let output = Output::of(
            command.env_remove("SWARMCTL_PROJECT_FILES").env("CI", self.ci).current_dir(&self.root),
        );
        assert_eq!(output.code, code, "{line}: {output:?}");
        output
    }

    #[track_caller]
    fn data(&self) -> String {
        self.run(0, "compose exec -T db ls /data").stdout
    }

    #[track_caller]
    fn await_data(&self, expected: &str) {
        eventually("db runs with its data", || {
            let mut command = self.cluster.ctl_command(1, "compose exec -T db ls /data");
            let output = Output::of(command.current_dir(&self.root));
            (output.stdout == expected).then_some(()).ok_or_else(|| format!("{output:?}"))
        });
    }
}

const DATA: &str = "volumes: ['./data:/data']";

#[test]
fn only_data_that_outlives_a_job_leaves_its_checkout() {
    let cluster = Cluster::with(Options { nodes: 1, ..Options::default() }).with_busybox();
    check_outputs(&cluster);
    check_conversion(&cluster);
    check_down(&cluster);
    check_reset(&cluster);
    cluster.finish();
}

fn check_outputs(cluster: &Cluster) {
    for directory in ["report/1", "report/2"] {
        let test = "command: touch /out/from-up, volumes: ['./out:/out', './data:/data'], depends_on: [db]";
        let job = Checkout::new(cluster, directory, DATA, test);
        job.run(0, "compose run --rm test touch /out/from-run");
        job.run(0, "compose up --exit-code-from test test");
        assert!(job.has("out/from-run") && job.has("out/from-up") && !job.has("data"));
    }
    let job = Checkout::new(cluster, "build/1", DATA, "volumes: ['.:/src']");
    job.run(0, "compose run --rm test touch /src/program");
    job.run(0, "up");
    job.run(0, "compose exec -T db touch /data/rows");
    assert!(job.has("program") && !job.has("data/rows"));
}

fn check_conversion(cluster: &Cluster) {
    let test = format!("command: touch /data/rows, {DATA}");
    let checkout = |directory| Checkout::new(cluster, directory, DATA, &test);
    for (first, second, flags) in [("fresh/1", "fresh/2", ""), ("far/1", "far/2", "--project-files upload")] {
        checkout(first).run(0, "compose up --exit-code-from test test");
        let job = checkout(second);
        job.run(0, &format!("up {flags}"));
        checkout(first).run(0, "compose run --rm test touch /data/more");
        assert_eq!(job.data(), "more\nrows\n");
    }
    for is_first in [true, false] {
        let job = checkout("same/1");
        job.write("data/seed", "1");
        if is_first {
            job.run(0, "compose run --rm test");
            job.run(2, "stack plan").assert_exit(2, "CI is set");
        }
        job.run(0, "up");
        assert_eq!((job.data().as_str(), job.has("data/rows")), ("rows\nseed\n", is_first));
    }
}

fn check_down(cluster: &Cluster) {
    let job = Checkout::new(cluster, "down/1", DATA, DATA);
    job.write("data/seed", "1");
    job.run(0, "up");
    job.run(0, "compose exec -T db touch /data/rows");
    job.run(0, "down -v").assert_stderr("--project-volumes");
    cluster.ctl_ok("down -p down --project-volumes");
    job.run(0, "volume undo down.data");
    job.run(0, "up");
    assert_eq!(job.data(), "rows\nseed\n");
    job.run(0, "down -v --project-volumes db");
    job.run(0, "up");
    assert_eq!(job.data(), "seed\n");
}

fn check_reset(cluster: &Cluster) {
    let project = Checkout { ci: "", ..Checkout::new(cluster, "reset/1", DATA, DATA) };
    project.run(0, "up");
    project.run(0, "compose stop");
    fs::rename(project.root.join("data"), project.root.join("data.old")).unwrap();
    let backup = format!("volume backup reset.data --to {}", cluster.path(""));
    project.write("data/base/.gitkeep", "");
    project.run(1, &backup).assert_error("was replaced");
    project.write("data/base/rows", "1");
    project.run(1, &format!("{backup} --every 1h")).assert_error("was replaced");
    project.run(0, &backup);
    project.run(0, "down -v --project-volumes");
    assert!(project.has("data/base/rows"));
}

#[test]
fn a_conversion_loses_nothing_silently() {
    let cluster = Cluster::with(Options { nodes: 1, ..Options::default() }).with_busybox();
    check_running_service(&cluster);
    check_later_checkouts(&cluster);
    check_changes_after_a_run(&cluster);
    check_unreadable_directory(&cluster);
    check_refused_run(&cluster);
    check_abandoned_data(&cluster);
    check_edits(&cluster);
    check_shared_owner(&cluster);
    cluster.finish();
}

/// Leaves `db` running on a transient mount with the file `rows`.
fn start_on_checkout<'a>(cluster: &'a Cluster, directory: &str) -> Checkout<'a> {
    let job = Checkout::new(cluster, directory, DATA, "command: 'true'");
    job.run(0, "compose up --exit-code-from test db test");
    job.run(0, "compose start db").assert_stderr("to a volume: swarmctl up");
    job.run(0, "compose exec -T db touch /data/rows");
    job
}

fn check_running_service(cluster: &Cluster) {
    let first = start_on_checkout(cluster, "live/1");
    first.run(0, &format!("volume backup live.data --to {} --every 1h", cluster.path("")));
    let job = Checkout::new(cluster, "live/2", DATA, "command: 'true'");
    job.write("data/seed", "");
    job.run(0, "compose run --rm db touch /data/more");
    fs::remove_dir_all(&first.root).unwrap();
    job.await_data("more\nrows\nseed\n");
    assert!(job.run(0, "volume backups").stdout.contains("live.data"));
}

fn check_later_checkouts(cluster: &Cluster) {
    for (first, second) in [("reused/1", "reused/1"), ("deleted/1", "deleted/2")] {
        let job = Checkout::new(cluster, first, DATA, DATA);
        job.write("data/seed", "1");
        job.run(0, "compose run --rm test touch /data/rows");
        fs::remove_dir_all(&job.root).unwrap();
        let job = Checkout::new(cluster, second, DATA, DATA);
        job.write("data/seed", "2");
        job.run(0, "compose run --rm test true");
        job.run(0, "up");
        assert_eq!(job.run(0, "compose exec -T db cat /data/rows /data/seed").stdout, "2");
    }
}

fn check_changes_after_a_run(cluster: &Cluster) {
    let job = Checkout::new(cluster, "changed/1", DATA, DATA);
    job.run(0, "compose run --rm test touch /data/rows");
    job.write("data/rows", "edited");
    job.run(0, "up");
    assert_eq!(job.run(0, "compose exec -T db cat /data/rows").stdout, "edited");

    let archive = cluster.path("rows.tar");
    fs::write(&archive, job.run(0, "volume export changed.data").stdout).unwrap();
    let job = Checkout::new(cluster, "imported/1", DATA, DATA);
    job.run(0, "compose run --rm test touch /data/old");
    job.run(0, &format!("volume import --force imported.data {archive}"));
    job.run(0, "compose run --rm test true");
    job.run(0, "up");
    assert_eq!(job.data(), "rows\n");
}

fn check_unreadable_directory(cluster: &Cluster) {
    let first = start_on_checkout(cluster, "unread/1");
    let (data, aside) = (first.root.join("data"), first.root.join("aside"));
    fs::rename(&data, &aside).and_then(|()| std::os::unix::fs::symlink("data", &data)).unwrap();
    let job = Checkout::new(cluster, "unread/2", DATA, DATA);
    job.run(1, "up").assert_stderr("cannot open");
    fs::remove_file(&data).and_then(|()| fs::rename(&aside, &data)).unwrap();
    job.await_data("rows\n");
    job.run(0, "up");
    assert_eq!(job.data(), "rows\n");
}

fn check_refused_run(cluster: &Cluster) {
    let test = format!("command: touch /data/rows, depends_on: [db], secrets: [key], {DATA}");
    let job = Checkout::new(cluster, "refused/1", DATA, &test);
    let other = format!("other: {{image: 'busybox:1', secrets: [key], {FAST_DEPLOY_KEYS}}}");
    job.write("compose.override.yaml", &format!("services: {{{other}}}\nsecrets: {{key: {{file: key}}}}"));
    job.write("key", "1");
    job.run(0, "compose up --exit-code-from test test other");
    job.run(0, "compose start db other");
    job.write("key", "2");
    job.run(1, "compose run --rm test").assert_stderr("undeployed changes");
    assert_eq!(job.data(), "rows\n");
}

fn check_abandoned_data(cluster: &Cluster) {
    let run = |directory, line| Checkout::new(cluster, directory, DATA, DATA).run(0, line);
    run("gone/1", "compose run --rm test touch /data/rows");
    run("gone/2", "compose run --rm test touch /data/rows").assert_stderr("gone/1/data stay there");
    run("gone/2", "down -v").assert_stderr("--project-volumes");
    run("gone/3", "up");
    assert_eq!(run("gone/3", "compose exec -T db ls /data").stdout, "rows\n");
    fs::remove_dir_all(start_on_checkout(cluster, "lost/1").root).unwrap();
    run("lost/2", "up").assert_stderr("no longer exists");
}

fn check_edits(cluster: &Cluster) {
    let job = Checkout::new(cluster, "edit/1", DATA, DATA);
    job.run(0, "compose run --rm test true");
    job.run(0, "down");
    for text in ["1", "2"] {
        job.write("data/seed", text);
        job.run(0, "up");
        assert_eq!(job.run(0, "compose exec -T db cat /data/seed").stdout, text);
    }
}

fn check_shared_owner(cluster: &Cluster) {
    let job = Checkout::new(cluster, "owner/1", DATA, DATA);
    job.write("image/Dockerfile", "FROM busybox:1\nRUN mkdir /own && busybox chown 70:71 /own\n");
    let db = format!("db: {{build: image, {FAST_DEPLOY_KEYS}, volumes: ['shared:/own']}}");
    let test = "test: {image: 'busybox:1', volumes: ['./out:/out', 'shared:/own'], depends_on: [db]}";
    job.write("compose.yaml", &format!("name: owner\nvolumes: {{shared: }}\nservices: {{{db}, {test}}}\n"));
    assert!(job.run(0, "compose run --rm test busybox stat -c %u:%g /own").stdout.ends_with("70:71\n"));
}
