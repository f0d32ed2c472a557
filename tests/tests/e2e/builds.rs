//! Tests Dockerfile builds. A worker runs the build, while the client is connected to a manager.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use swarm_test_support::{BoundedChild, BoundedReader, run_bounded};
use swarm_tests::e2e::{Cluster, busybox_image, eventually};

#[test]
fn an_image_built_from_a_directory_runs() {
    let cluster = Cluster::start(2);
    cluster.load(&busybox_image("shop/base:1"));
    let source = cluster.directory().join("source");
    fs::create_dir_all(source.join("site")).expect("made");
    let write = |name: &str, text: &str| fs::write(source.join(name), text).expect("written");
    write(
        "Dockerfile",
        "FROM shop/base:1 AS made\nRUN --mount=type=secret,id=token cut -c1-3 /run/secrets/token > /made\n\
         FROM shop/base:1\nARG GREETING\nCOPY --from=made /made /made\nCOPY site /site\n\
         RUN echo \"$GREETING\" > /greeting\nCMD [\"sleep\", \"100000\"]\n",
    );
    write(".dockerignore", "site/*.tmp\n");
    write("site/page", "one");
    write("site/junk.tmp", "junk");
    write("token", "abcdef");
    let secret = format!("id=token,src={}", source.join("token").display());
    let source = source.display().to_string();
    let build = |tag: &str, more: &[&str]| {
        let command =
            ["image", "build", "-t", tag, "--secret", &secret, "--build-arg", "GREETING=hello", &source];
        let built = cluster.ctl(&[&command, more].concat());
        built.assert_code(0);
        assert!(built.stderr.contains("built on node-2"), "a worker was there: {built:?}");
        built
    };
    let first = build("shop/web:1", &["-t", "shop/web:latest"]);
    assert!(first.stdout.contains("shop/web:1@sha256:") && first.stdout.contains("shop/web:latest@sha256:"));
    first.assert_stderr("next: swarmctl service create --name web shop/web:1");

    cluster.ctl_ok("service create --name web --replicas 2 shop/web:1");
    let shown = |path: &str| cluster.ctl_ok(&["exec", "web.1", "cat", path]);
    assert_eq!(
        (shown("/site/page"), shown("/made"), shown("/greeting")),
        ("one".into(), "abc\n".into(), "hello\n".into())
    );
    assert_ne!(cluster.ctl("exec web.1 cat /site/junk.tmp").code, 0, "it was to be ignored");

    write("site/page", "two");
    let second = build("shop/web:2", &[]);
    second.assert_stderr("next: swarmctl service update --image shop/web:2 web");
    assert!(second.stderr.contains("cached"), "the first stage did not change: {second:?}");
    cluster.ctl_ok("service update --image shop/web:2 web");
    assert_eq!(shown("/site/page"), "two");

    write("site/page", "three");
    build("shop/web:3", &["--deploy", "web"]);
    assert_eq!(shown("/site/page"), "three");
    let before = cluster.running("web");
    build("shop/web:3", &["--deploy", "web"]).assert_stderr("web: unchanged");
    let log = fs::read_to_string(cluster.log(2)).expect("a log");
    let sent: Vec<&str> = log.lines().filter(|line| line.contains("uploaded missing image layers")).collect();
    assert_eq!(sent.len(), 4, "{sent:#?}");
    assert!(sent[3].contains("layers=0 bytes=0"), "what the cluster has does not travel again: {sent:#?}");
    assert_eq!(cluster.running("web"), before, "the same image replaces nothing");
    let watching = ["image", "build", "-t", "shop/web:3", "--deploy", "web", "--watch", &source];
    check_deploy_on_save(&cluster, &watching, || write("site/page", "saved"));

    write("Dockerfile", "FROM shop/base:1\nCMD [\"false\"]\n");
    cluster.ctl_fails(&["image", "build", "--deploy", "web", &source], 4, "was rolled back");
    assert_eq!(shown("/site/page"), "saved", "what fails is taken back by itself");
    cluster.ctl_fails(&["image", "build", "--deploy", "wep", &source], 1, "wep");

    write("Dockerfile", "FROM shop/base:1\nRUN echo so far; false\n");
    cluster.ctl_fails(&["image", "build", "-t", "shop/web:4", &source], 1, ">   2 | RUN echo so far; false");
    cluster.ctl_fails(&["image", "build", "-t", "shop/web:4", &source], 1, "so far");
    write("Dockerfile", "FROM shop/base:1\nCOPIE a b\n");
    cluster.ctl_fails(&["image", "build", "-t", "shop/web:4", &source], 1, "line 2");
    let other = ["image", "build", "-t", "shop/web:4", "--platform", "linux/s390x", &source];
    cluster.ctl_fails(&other, 1, "cannot build for linux/s390x: no available node");
    let events = cluster.ctl_ok("events --type image");
    assert!(events.contains("build failed") && events.contains("line 2: "), "{events}");
    let images = cluster.ctl_ok("image ls --format json");
    assert!(images.contains("localhost/web:latest"), "a service's name hides no registry's image: {images}");
    assert!(images.contains("shop/web:2") && !images.contains("shop/web:4"), "{images}");
    cluster.finish();
}

#[test]
fn a_killed_build_leaks_nothing_and_its_finished_steps_stay_cached() {
    let mut cluster = Cluster::start(2);
    cluster.load(&busybox_image("base:1"));
    let source = cluster.directory().join("source");
    fs::create_dir(&source).expect("made");
    let path = source.display().to_string();
    // Kill the client (0), the manager (1) and the building node (2) in turn.
    for killed in 0..=2 {
        let dockerfile =
            format!("FROM base:1\nRUN echo {killed} > /first\nARG WAIT\nRUN echo begun && sleep $WAIT\n");
        fs::write(source.join("Dockerfile"), dockerfile).expect("written");
        let build = |wait| ["image", "build", "-t", "web", "--build-arg", wait, &path];
        let mut client =
            cluster.ctl_command(1, &build("WAIT=1000")).stderr(Stdio::piped()).spawn().expect("it runs");
        let mut lines = BufReader::new(BoundedReader::new(client.stderr.take().expect("piped"))).lines();
        assert!(lines.any(|line| line.expect("text") == "#2 begun"), "it ended by itself");
        if killed == 0 {
            client.kill().expect("it runs");
        } else {
            cluster.kill_and_restart(killed);
        }
        assert!(!client.wait_bounded().expect("a child").success());
        eventually("nothing of the build is left", || {
            let entries =
                |below| fs::read_dir(cluster.data(2).join("agent").join(below)).into_iter().flatten().count();
            let left = [cluster.processes(2).len() - 1, entries("builds/unfinished")];
            if left == [0; 2] { Ok(()) } else { Err(format!("{left:?} shims and directories")) }
        });
        cluster.wait_node(2, "Ready");
        // A node stays `Ready` for a while without its agent, so also wait for the agent to reconnect.
        cluster.wait_output(2, "cluster info", |info| info.stdout.contains("Connected    true"));
        let again = cluster.ctl(&build("WAIT=0"));
        assert!(again.code == 0 && again.stderr.contains("#1 cached"), "after {killed}: {again:?}");
    }
    cluster.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn nodes_of_the_service_fetch_finished_layers_while_later_steps_run() {
    let cluster = Cluster::start(3);
    cluster.load(&busybox_image("base:1"));
    cluster.ctl_ok("service create --name web --mode global --stop-signal KILL base:1");
    let source = cluster.directory().join("source");
    fs::create_dir(&source).expect("made");
    let dockerfile = "FROM base:1\nRUN head -c 3000000 /dev/urandom > /large\nARG WAIT\nRUN sleep $WAIT\n";
    fs::write(source.join("Dockerfile"), dockerfile).expect("written");
    let path = source.display().to_string();
    let build = |wait| ["image", "build", "-q", "--deploy", "web", "--build-arg", wait, &path];
    let has_large = |blobs: PathBuf| {
        let blobs = fs::read_dir(blobs.join("blobs/sha256")).expect("a store").flatten();
        blobs.filter_map(|blob| blob.metadata().ok()).any(|blob| blob.len() > 3_000_000)
    };
    let mut client = cluster.ctl_command(1, &build("WAIT=1000")).spawn().expect("it runs");
    for node in 1..=3 {
        eventually("it has the first layer", || {
            match fs::read_to_string(cluster.log(node)).expect("a log") {
                log if log.contains("pre-pulled the finished layers of an image") => Ok(()),
                _ => Err(cluster.logs()),
            }
        });
        assert!(has_large(cluster.data(node).join("agent/images/content")));
    }
    let kept = || has_large(cluster.data(1).join("manager/images"));
    assert!(kept());
    client.kill().expect("it runs");
    client.wait().expect("a child");
    eventually("the manager keeps nothing of it", || if kept() { Err(cluster.logs()) } else { Ok(()) });
    cluster.ctl_ok(&build("WAIT=2"));
    assert_eq!(cluster.ctl_ok("exec web.1 stat -c %s /large"), "3000000\n");
    cluster.finish();
}

/// Checks that a watching build deploys a saved change, and still exits on Ctrl-C afterwards.
fn check_deploy_on_save(cluster: &Cluster, watching: &[&str], save: impl FnOnce()) {
    let mut build = cluster
        .ctl_command(1, watching)
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .expect("swarmctl runs");
    let mut lines = BufReader::new(BoundedReader::new(build.stderr.take().expect("piped"))).lines();
    let waits = |line: std::io::Result<String>| line.expect("text").contains("waiting for a file to change");
    assert!(lines.any(waits), "it ended by itself");
    save();
    assert!(lines.any(waits), "it ended by itself");
    kill(Pid::from_raw(build.id().cast_signed()), Signal::SIGINT).expect("it runs");
    eventually("it ends", || build.try_wait().expect("a child").ok_or_else(|| "it goes on".to_owned()));
}

/// The build step runs OpenSSH's `ssh-add` from this machine, with its libraries.
#[test]
fn a_build_step_can_sign_with_the_ssh_agent_but_not_modify_it() {
    let cluster = Cluster::start(2);
    cluster.load(&busybox_image("shop/base:1"));
    let prepare = "ssh-keygen -q -t ed25519 -N '' -f key && mkdir -p source/root && cp key.pub source/root && \
        cp -L --parents /usr/bin/ssh-add $(ldd /usr/bin/ssh-add | grep -o '/[^ ]*') source/root";
    let prepared = Command::new("sh").args(["-c", prepare]).current_dir(cluster.directory()).status();
    assert!(prepared.expect("a shell").success());
    let source = cluster.directory().join("source");
    let dockerfile = "FROM shop/base:1\nCOPY root /\nENV PATH=/bin:/usr/bin\nUSER 7\n\
        RUN --mount=type=ssh,id=absent test ! -e $SSH_AUTH_SOCK\n\
        RUN --mount=type=ssh,id=git,required,uid=7 ssh-add -T /key.pub && ! ssh-add -D && ssh-add -T /key.pub\n\
        RUN test ! -e /run/buildkit -a -z \"$SSH_AUTH_SOCK\"\n";
    fs::write(source.join("Dockerfile"), dockerfile).expect("written");
    let source = source.display().to_string();
    let build = |more: &[&str]| cluster.ctl(&[&["image", "build", "-t", "web", &source], more].concat());
    build(&[]).assert_stderr("pass this required agent with --ssh git");
    build(&["--ssh", "git=/nowhere"]).assert_stderr("ssh-add failed to load the keys");
    build(&["--ssh", &format!("git={}", cluster.directory().join("key").display())]).assert_code(0);
    cluster.finish();
}

#[test]
fn a_git_repository_can_be_the_build_context() {
    let cluster = Cluster::start(1);
    cluster.load(&busybox_image("base:1"));
    let source = cluster.directory().join("shop.git");
    fs::create_dir(&source).expect("made");
    fs::write(source.join("Dockerfile"), "FROM base:1\nCOPY . /src\nRUN test -s /src/Dockerfile\n")
        .expect("written");
    let script =
        "git init -q && git add . && git -c user.name=x -c user.email=x@example.com commit -qm first";
    assert!(Command::new("sh").args(["-c", script]).current_dir(&source).status().expect("sh").success());
    let mut build = cluster.ctl_command(1, "image build -t web git://nowhere/shop.git");
    let instead = format!("url.file://{}/.insteadOf", cluster.directory().display());
    build
        .env("GIT_CONFIG_COUNT", "1")
        .env("GIT_CONFIG_KEY_0", instead)
        .env("GIT_CONFIG_VALUE_0", "git://nowhere/");
    let built = run_bounded(&mut build).expect("it runs");
    assert!(built.status.success(), "{built:?}");
    // The repository's base image is now that of another service, whose build is slower.
    cluster.ctl_ok("image tag base:1 root:1");
    cluster.ctl_ok("image rm base:1");
    let base =
        r#"{image: 'base:1', build: {context: shop.git, dockerfile_inline: "FROM root:1\nRUN sleep 1"}}"#;
    let file = cluster.write(
        "compose.yaml",
        format!("{{name: shop, services: {{app: {{build: 'git://nowhere/shop.git'}}, base: {base}}}}}"),
    );
    let mut compose = cluster.ctl_command(1, &format!("compose -f '{file}' build"));
    let built =
        run_bounded(compose.envs(build.get_envs().filter_map(|it| Some((it.0, it.1?))))).expect("it runs");
    assert!(built.status.success(), "{built:?}");
    cluster.finish();
}
