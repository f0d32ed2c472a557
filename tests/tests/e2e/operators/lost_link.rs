//! Tests commands whose laptop loses its network while they run.

use std::io::Write;
use std::process::{Child, Stdio};

use swarm_test_support::BoundedChild;
use swarm_tests::e2e::{Arguments, Cluster, Laptop, demo_image};

/// A command that has read all but the end of its input.
struct Upload(Child, Vec<u8>);

impl Upload {
    fn start(laptop: &Laptop, arguments: impl Arguments, input: &[u8]) -> Self {
        let mut command = laptop.command(arguments);
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("it starts");
        let (start, end) = input.split_at(input.len() - 20_000);
        child.stdin.as_mut().expect("piped").write_all(start).expect("it reads");
        Self(child, end.to_vec())
    }

    fn end_input(mut self) -> Child {
        self.0.stdin.take().expect("piped").write_all(&self.1).expect("it fits into the pipe");
        self.0
    }
}

#[test]
fn commands_continue_without_a_gap_unless_their_account_is_removed() {
    let cluster = Cluster::start(1).with_busybox();
    let [laptop, removed] = ["dora", "eve"].map(|name| Laptop::connect(&cluster, name, "admin"));
    cluster.ctl_ok("service create --name box --init busybox:1 sleep 1d");
    let image = demo_image("demo:2", "2").write(cluster.directory());
    // A volume's archive needs owners.
    let repack =
        format!("mkdir image; tar -xf '{}' -C image; cd image; tar -cf ../both.tar *", image.display());
    crate::stack_backups::shell(&cluster, &repack);
    let archive = std::fs::read(cluster.path("both.tar")).unwrap();
    let (count, size) = ("wc -c; exit 7", format!("{}\n", archive.len()));
    let uploads = [
        (&["exec", "-i", "box", "sh", "-c", count][..], 7, &*size),
        (&["run", "-i", "busybox:1", "sh", "-c", count], 7, &size),
        (&["volume", "import", "data"], 0, ""),
        (&["image", "load"], 0, "demo:2"),
    ];
    let uploads =
        uploads.map(|(words, code, text)| (Upload::start(&laptop, &words.to_vec(), &archive), code, text));
    let script = "trap '' HUP; echo $$ > /pid; cat > /dev/null; touch /complete";
    let revoked = Upload::start(&removed, &["exec", "-i", "box", "sh", "-c", script], &archive);

    cluster.cut_off(1);
    let children = uploads.map(|(upload, code, text)| (upload.end_input(), code, text));
    let remote = format!("ss -Htn state established not dst {} and not dst 127.0.0.1", cluster.address(1));
    cluster.run_on(
        1,
        &format!("for i in $(seq 300); do {remote} | grep -q . || exit 0; sleep .1; done; exit 1"),
    );
    cluster.ctl_ok("cluster operator rm eve");
    cluster.reconnect(1);

    for (child, code, text) in children {
        let output = child.output_bounded().unwrap();
        assert!(
            output.status.code() == Some(code) && String::from_utf8_lossy(&output.stdout).contains(text),
            "{output:?}"
        );
    }
    assert!(!revoked.0.output_bounded().unwrap().status.success());
    cluster.wait_output(1, &["exec", "box", "sh", "-c", "test -s /pid && ! kill -0 $(cat /pid)"], |it| {
        it.code == 0
    });
    cluster.ctl_ok(&["exec", "box", "sh", "-c", "test ! -e /complete"]);
    cluster.finish();
}

#[test]
fn the_container_of_run_outlives_a_restart_of_the_manager() {
    let mut cluster = Cluster::start(1).with_busybox();
    let laptop = Laptop::connect(&cluster, "dora", "admin");
    let mut command = laptop.command("run --name job --init busybox:1 sh -c 'echo started; exec sleep 1d'");
    let log = cluster.path("run.log");
    let mut run = command.stdout(std::fs::File::create(&log).unwrap()).spawn().unwrap();
    swarm_tests::e2e::eventually("the output arrives", || {
        swarm_tests::e2e::ensure(std::fs::read_to_string(&log).unwrap() == "started\n", "no output")
    });
    cluster.kill_and_restart(1);
    assert_eq!(run.wait_bounded().unwrap().code(), Some(6));
    cluster.wait_text(1, "exec job echo alive", 0, "alive");
}
