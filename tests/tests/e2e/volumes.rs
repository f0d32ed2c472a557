//! Tests volumes from the operator's side: their location, contents, moves and deletion.

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use swarm_test_support::BoundedChild;
use swarm_tests::e2e::{Cluster, busybox_image, ensure, eventually, poll_until};

/// Creates a service with one task that mounts `volume` at `/data`.
fn create(cluster: &Cluster, name: &str, volume: &str, script: &str) {
    let mount = format!("type=volume,source={volume},target=/data");
    let script = format!("{script}; exec sleep 1000");
    let create = ["service", "create", "--name", name, "--mount", &mount, "busybox:1", "sh", "-c", &script];
    cluster.ctl_ok(&create);
}

fn volume_directories(cluster: &Cluster, volume: &str) -> Vec<PathBuf> {
    let paths = (1..=3).map(|node| cluster.data(node).join("volumes").join(volume));
    paths.filter(|path| path.exists()).collect()
}

fn wait_deleted(cluster: &Cluster, volume: &str) {
    eventually("the volume is deleted", || {
        let (disks, listed) = (volume_directories(cluster, volume), cluster.ctl_ok("volume ls -q"));
        let gone = disks.is_empty() && !listed.lines().any(|name| name == volume);
        if gone { Ok(()) } else { Err(format!("{disks:?}, known: {listed}")) }
    });
}

fn run_with(mut command: Command, stdin: Stdio, stdout: Stdio) -> (bool, String) {
    let output =
        command.stdin(stdin).stdout(stdout).stderr(Stdio::piped()).spawn().unwrap().output_bounded().unwrap();
    (output.status.success(), String::from_utf8(output.stderr).unwrap())
}

/// Checks that a move that starts during an import also transfers the imported data.
fn check_move_during_import(cluster: &Cluster, archive: &Path) {
    let bytes = fs::read(archive).unwrap();
    let (first, rest) = bytes.split_at(bytes.len() / 2);
    let mut import = cluster.ctl_command(2, "volume import late --node node-2");
    let mut import = import.stdin(Stdio::piped()).spawn().unwrap();
    let mut input = import.stdin.take().unwrap();
    input.write_all(first).unwrap();
    let wait_for = |node, name: &str| {
        eventually("it begins", || {
            let names =
                fs::read_dir(cluster.data(node).join("volumes")).map_err(|error| error.to_string())?;
            let names: Vec<_> =
                names.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
            if names.iter().any(|it| it.starts_with(name)) { Ok(()) } else { Err(format!("{names:?}")) }
        });
    };
    wait_for(2, ".import-late");
    cluster.ctl_ok("volume move late node-1 --detach --max-pause 1ms");
    wait_for(1, "late.incoming");
    input.write_all(rest).unwrap();
    drop(input);
    assert!(import.wait_bounded().unwrap().success());
    cluster.ctl_ok("volume move late node-1");
    assert_eq!(fs::read_to_string(cluster.data(1).join("volumes/late/inner/file")).unwrap(), "hello\n");
    cluster.ctl_ok("volume rm late");
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn services_share_a_volume_and_its_data_is_exported_imported_and_deleted() {
    let mut cluster = Cluster::with_managers(3, 3).with_busybox();
    let fill = "cd /data; mkdir inner; echo hello > inner/file; chown 1000:1001 inner/file; chmod 4750 inner/file; \
                ln inner/file second; ln -s inner/file link; dd if=/dev/urandom of=large bs=1M count=20 2>/dev/null; \
                chown 1000 .; touch done";
    create(&cluster, "db", "shop.data", fill);
    create(&cluster, "reader", "shop.data", "true");
    let owner = &cluster.running("db")[0].node;
    assert_eq!(&cluster.running("reader")[0].node, owner);
    cluster.ctl("service scale reader=3").assert_stderr(&format!("all tasks run on {owner}"));
    assert!(cluster.wait_running("reader", 3).iter().all(|task| &task.node == owner));
    cluster.wait_stdout(
        "volume ls --format '{{.Name}} {{.Scope}} {{.Node}} {{.Services}} {{.Size}}'",
        |listed| {
            let line = format!("shop.data single {owner} db, reader 2");
            listed.starts_with(&line) && listed.contains("MB")
        },
    );
    cluster.ctl_fails("volume rm shop.data", 1, "volume shop.data is used by db, reader");

    // Export through a manager that does not hold the volume.
    let archive = cluster.directory().join("data.tar");
    let export = cluster.ctl_command(1, "volume export shop.data");
    let exported = run_with(export, Stdio::null(), fs::File::create(&archive).unwrap().into());
    assert_eq!(exported, (true, String::new()));
    let import = |cluster: &Cluster, volume: &str, more: &[&str]| {
        let command = cluster.ctl_command(2, &[&["volume", "import", volume], more].concat());
        run_with(command, fs::File::open(&archive).unwrap().into(), Stdio::null())
    };
    let (done, content) = import(&cluster, "shop.data", &["--force"]);
    assert!(!done && content.contains("tasks of db, reader are using volume shop.data"), "{content}");
    assert_eq!(import(&cluster, "copy", &["--node", "node-3"]), (true, String::new()));
    let (done, content) = import(&cluster, "copy", &[]);
    assert!(!done && content.contains("volume copy is not empty"), "{content}");
    create(&cluster, "other", "copy", "true");
    assert_eq!(cluster.running("other")[0].node, "node-3");
    let look = "cd /data; stat -c '%n %u:%g %a %h' . inner/file second; readlink link; md5sum large second | cut -c1-32; \
                ls -A";
    let seen = ["db", "other"].map(|service| cluster.ctl_ok(&["exec", service, "sh", "-c", look]));
    assert_eq!(seen[0], seen[1]);
    assert!(seen[0].contains("inner/file 1000:1001 4750 2\n"), "{}", seen[0]);

    check_move_during_import(&cluster, &archive);
    cluster.ctl_ok("service rm db reader other");
    cluster.ctl_ok("volume rm shop.data");
    wait_deleted(&cluster, "shop.data");
    // A node that is down deletes the volume when it returns.
    cluster.kill(3);
    let named = cluster.ctl_ok("volume prune --force");
    assert!(named.contains("Nothing was removed") && named.contains("copy"), "{named}");
    cluster.ctl_ok("volume prune --all --force");
    assert_eq!(volume_directories(&cluster, "copy").len(), 1);
    cluster.restart(3);
    wait_deleted(&cluster, "copy");
    cluster.finish();
}

/// Appends numbers to one file and writes random blocks to another. Each start verifies the last stop's checksums.
const WRITER: &str = "cd /data; [ -e large ] || dd if=/dev/urandom of=large bs=1M count=48 2>/dev/null; \
    [ -e sums ] && md5sum -c sums >> found 2>&1; trap 'md5sum large log > sums; exit 0' TERM; \
    n=$(cat log 2>/dev/null | wc -l); \
    while :; do n=$((n+1)); echo $n >> log; \
    dd if=/dev/urandom of=large bs=4k count=1 seek=$((n * 7 % 12000)) conv=notrunc 2>/dev/null; sleep 0.01; done";

fn create_writer(cluster: &Cluster) -> String {
    let flags =
        "--name db --mount type=volume,source=data,target=/data --pre-stop 'echo hook >> /data/hooks'";
    cluster.ctl_ok(&format!("service create {flags} busybox:1 sh -c {}", shlex::try_quote(WRITER).unwrap()));
    let writes = ["exec", "db", "sh", "-c", "wc -l < /data/log"];
    cluster.wait_output(1, &writes, |lines| lines.stdout.trim().parse::<u32>().is_ok_and(|lines| lines > 20));
    cluster.running("db")[0].node.clone()
}

/// Checks that the writer found its data intact after each of `restarts` restarts, and that no number is missing.
fn check_written(cluster: &Cluster, restarts: usize) {
    let missing = "cd /data; seq $(wc -l < log) > /tmp/all; head -n $(wc -l < /tmp/all) log | cmp - /tmp/all; cat found; true";
    eventually("it has looked at what it found", || {
        let found = cluster.ctl(&["exec", "db", "sh", "-c", missing]).stdout;
        if found == "large: OK\nlog: OK\n".repeat(restarts) { Ok(()) } else { Err(found) }
    });
}

fn other_node(owner: &str) -> &'static str {
    if owner == "node-3" { "node-2" } else { "node-3" }
}

#[test]
fn a_volume_moves_while_its_service_writes_and_nothing_is_lost() {
    let cluster = Cluster::with_managers(3, 3).with_busybox();
    let owner = create_writer(&cluster);
    let to = other_node(&owner);
    let moved = cluster.ctl(&["volume", "move", "data", to]);
    assert!(
        moved.code == 0
            && moved.stdout.contains(&format!("volume data is on {to}; its service was down for")),
        "{moved:?}"
    );
    moved.assert_stderr("the service will be down for its restart plus");
    assert_eq!(cluster.running("db")[0].node, to);
    check_written(&cluster, 1);
    // The pre-stop hook ran twice: before the task had to stop, and when it was stopped.
    assert_eq!(cluster.ctl_ok("exec db sh -c 'cat /data/hooks'"), "hook\nhook\n");
    poll_until("the old copy is deleted", || volume_directories(&cluster, "data"), |disks| disks.len() == 1);
    // The move back cannot finish within a 1 ms pause, so it waits until the limit is raised.
    cluster.ctl_ok(&format!("volume move data {owner} --detach --max-pause 1ms"));
    eventually("it says what it waits for", || {
        let (volume, tasks) = (cluster.ctl_ok("volume inspect data"), cluster.ctl_ok("service ps db"));
        let is_reported = volume.contains("exceeds the limit of 0.0 s") && tasks.contains("is moving to");
        if is_reported { Ok(()) } else { Err(volume + &tasks) }
    });
    cluster.ctl_ok(&["volume", "move", "data", &owner]);
    assert_eq!(cluster.running("db")[0].node, owner);
    check_written(&cluster, 2);
    cluster.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_move_survives_agent_restarts_on_both_nodes() {
    let mut cluster = Cluster::with_managers(3, 3).with_busybox();
    let owner = create_writer(&cluster);
    let to = other_node(&owner);
    let number = |host: &str| host.trim_start_matches("node-").parse::<u16>().unwrap();
    cluster.ctl_ok(&format!("volume move data {to} --detach"));
    for host in [owner.as_str(), to] {
        cluster.kill_and_restart(number(host));
    }
    cluster.wait_output(1, "volume inspect data --format '{{json .Move}} {{len .Copies}}'", |volume| {
        volume.stdout.trim() == "null 1" && cluster.running("db").len() == 1
    });
    // The task was stopped at most once.
    let sums = cluster.ctl("exec db ls /data/sums");
    check_written(&cluster, usize::from(sums.code == 0));
    cluster.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn draining_moves_data_and_leaves_unmovable_tasks_running() {
    let cluster = Cluster::with_managers(3, 3).with_busybox();
    create(&cluster, "db", "data", "echo hello > /data/file");
    let owner = cluster.running("db")[0].node.clone();
    let here = format!("node.hostname=={owner}");
    let mount = "type=volume,source=own,target=/data";
    let command = ["busybox:1", "sleep", "1000"];
    let own = ["service", "create", "--name", "bound", "--mount", mount, "--constraint", &here];
    cluster.ctl_ok(&[&own[..], &command].concat());
    cluster.ctl_ok(&[&["service", "create", "--name", "web", "--replicas", "3"][..], &command].concat());
    let drain = ["node", "update", "--availability", "drain", "--move-data", &owner];
    let drained = cluster.ctl(&drain);
    let to = cluster.running("db")[0].node.clone();
    assert_ne!(to, owner);
    let output = [
        format!("  data used by db (4.10kB) to {to}"),
        "  own used by bound: service bound cannot run on ".to_owned(),
    ];
    assert!(drained.code == 1 && output.iter().all(|output| drained.stderr.contains(output)), "{drained:?}");
    assert!(
        drained.stdout.contains(&format!("volume data is on {to}; its service was down for")),
        "{drained:?}"
    );
    assert_eq!(cluster.ctl_ok("exec db cat /data/file"), "hello\n");
    assert!(cluster.wait_running("web", 3).iter().all(|task| task.node != owner));
    assert_eq!(cluster.running("bound")[0].node, owner);
    cluster.ctl_ok("service rm bound");
    cluster.ctl_ok(&drain);
    cluster.finish();
}

/// A script that keeps writing the current time, and records the time that it finds at startup.
const CLOCK_WRITER: &str =
    "cd /data; cat now >> found; while :; do date +%s > new; mv new now; usleep 20000; done";

fn seconds(text: &str) -> u64 {
    text.trim().parse().unwrap()
}

#[test]
fn a_service_fails_over_to_its_warm_copy_and_the_lost_host_stops_writing() {
    let cluster = Cluster::with_managers(3, 3).with_busybox();
    cluster.ctl_ok("volume create --warm-copy 1 data");
    let mount = "type=volume,source=data,target=/data";
    let own = ["service", "create", "--name", "db", "--on-node-loss", "warm", "--mount", mount];
    // Keep the task off node 1, which must stay available for commands.
    let elsewhere = ["--constraint", "node.hostname!=node-1", "busybox:1", "sh", "-c", CLOCK_WRITER];
    cluster.ctl_ok(&[&own[..], &elsewhere].concat());
    let first = cluster.running("db").remove(0);
    let number = first.node.trim_start_matches("node-").parse::<u16>().unwrap();
    let is_copied = |node: &str| {
        eventually("a copy follows", || {
            let format = "{{json .WarmCopies.Copies}}";
            let content = cluster.ctl_ok(&["volume", "inspect", "data", "--format", format]);
            let copies: serde_json::Value = serde_json::from_str(&content).unwrap();
            ensure(copies[0]["Node"] == node && copies[0]["AgeSeconds"].is_number(), content)
        });
    };
    let other = if number == 2 { "node-3" } else { "node-2" };
    is_copied(other);
    // The first snapshot may predate the start of the task.
    eventually("the copy has what it wrote", || {
        let volumes = cluster.data(if number == 2 { 3 } else { 2 }).join("volumes");
        let copies: Vec<_> = fs::read_dir(volumes).unwrap().flatten().map(|copy| copy.path()).collect();
        ensure(copies.iter().any(|copy| copy.join("volume/now").exists()), copies)
    });

    let on_disk =
        |file: &str| fs::read_to_string(cluster.data(number).join("volumes/data").join(file)).unwrap();
    let lost_at = seconds(&on_disk("now"));
    cluster.cut_off(number);
    // The old task's lease must expire first: 15 s, plus a margin for clock drift.
    let second = eventually("it goes on with the copy", || match cluster.running("db").pop() {
        Some(task) if task.id != first.id => Ok(task),
        other => Err(format!("{other:?}")),
    });
    assert_eq!(second.node, other);
    let found = eventually("it has looked at its data", || {
        let content = cluster.ctl_ok("exec db cat /data/found");
        content.trim().parse::<u64>().map_err(|_| cluster.ctl_ok("exec db ls -la /data"))
    });
    assert!((lost_at - 12..=lost_at).contains(&found), "{found} is old, it was lost at {lost_at}");
    let output = cluster.ctl_ok("service ps db --no-trunc");
    assert!(output.contains("failed over to a warm copy of volume data that was"), "{output}");

    let last = on_disk("now");
    cluster.reconnect(number);
    cluster.wait_node(number, "Ready");
    // The old node keeps the data that it wrote last, next to a new warm copy.
    is_copied(&first.node);
    assert_eq!(on_disk("now"), last, "it never wrote again");
    assert_eq!(cluster.running("db"), [second]);
    cluster.finish();
}

#[test]
fn a_service_does_not_start_empty_while_its_volumes_disk_is_missing() {
    let cluster = Cluster::start(1).with_busybox();
    create(&cluster, "db", "data", "echo hello >> /data/file");
    let (volumes, disk) = (cluster.data(1).join("volumes"), cluster.data(1).join("disk"));
    let marker = cluster.data(1).join("agent/state/tasks/data.volume");
    eventually("it is noted", || fs::metadata(&marker).map_err(|error| error.to_string()));
    cluster.ctl_ok("service scale db=0");
    fs::rename(&volumes, &disk).unwrap();
    cluster.ctl_ok("service scale --detach db=1");
    cluster.wait_stdout("service ps db --no-trunc", |output| {
        output.contains("volumes/data is missing: is its disk mounted?")
    });
    fs::rename(&disk, &volumes).unwrap();
    cluster.wait_running("db", 1);
    eventually("it went on", || match cluster.ctl("exec db cat /data/file").stdout {
        content if content == "hello\nhello\n" => Ok(()),
        content => Err(content),
    });
    cluster.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn mounts_take_the_options_of_compose_files() {
    let cluster = Cluster::with_managers(3, 3).with_busybox();
    create(&cluster, "first", "data", "mkdir /data/app");
    let mounts = [
        "target=/bin",
        "target=/own,volume-nocopy",
        "source=data,target=/logs,volume-subpath=app",
        "type=tmpfs,target=/tmp,tmpfs-mode=0750",
    ];
    let mut command = vec!["service", "create", "--name", "web", "--read-only"];
    mounts.iter().for_each(|mount| command.extend(["--mount", mount]));
    command.extend(["busybox:1", "sleep", "1000"]);
    cluster.ctl_ok(&command);
    let script = "touch /bin/x /own/x /logs/x && stat -c %a /tmp; touch /x 2>/dev/null || echo read-only";
    assert_eq!(cluster.ctl_ok(&["exec", "web", "sh", "-c", script]), "750\nread-only\n");
    assert!(volume_directories(&cluster, "data")[0].join("app/x").exists());
    assert_eq!(cluster.ctl_ok("volume ls -q"), "data\n");
    cluster.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn managers_restored_from_before_a_move_do_not_use_an_empty_volume() {
    let mut cluster = Cluster::start(3);
    let image = busybox_image("busybox:1").write(cluster.directory()).display().to_string();
    cluster.ctl_ok(&["image", "load", "-i", &image]);
    cluster.ctl_ok("node update --availability drain node-1");
    let create = ["service", "create", "--name", "db", "--restart-delay", "1s", "--stop-signal", "KILL"];
    cluster.ctl_ok(&[&create[..], &["--mount", "source=data,target=/data", "busybox:1"]].concat());
    cluster.ctl_ok("exec db sh -c 'echo precious > /data/file'");
    let to = if cluster.running("db")[0].node == "node-2" { "node-3" } else { "node-2" };
    let backup = cluster.path("state.backup");
    cluster.ctl_ok(&["cluster", "backup", &backup]);
    cluster.ctl_ok(&["volume", "move", "data", to]);
    eventually("its first node has deleted it", || match volume_directories(&cluster, "data") {
        copies if copies.len() == 1 => Ok(()),
        copies => Err(format!("{copies:?}")),
    });

    cluster.kill(1);
    fs::remove_dir_all(cluster.data(1)).unwrap();
    cluster.restart(1);
    let address = cluster.address(1).to_string();
    cluster.ctl_ok(&["cluster", "restore", "--yes", "--advertise-addr", &address, &backup]);
    // No move may start, whatever the nodes have reported so far: it would replace the real data with an empty volume.
    eventually("the way out is named", || {
        let output = cluster.ctl(&["volume", "move", "data", to]);
        assert_ne!(output.code, 0, "{output:?}");
        if output.stderr.contains("retry with --adopt") { Ok(()) } else { Err(format!("{output:?}")) }
    });
    cluster.ctl_ok(&["image", "load", "-i", &image]);
    let is_reported = |line: &str, words: &str| {
        cluster.wait_output(1, line, |it| it.stdout.contains(words) || it.stderr.contains(words));
    };
    is_reported(
        "service ps --no-trunc db",
        "backup taken before the volume was moved or removed from this node",
    );
    assert_eq!(volume_directories(&cluster, "data").len(), 1);
    cluster.wait_output(1, &format!("volume move --adopt data {to}"), |output| output.code == 0);
    is_reported("exec db cat /data/file", "precious");
    cluster.finish();
}

#[test]
fn slots_of_a_recreated_service_start_on_the_nodes_of_their_volumes() {
    let cluster = Cluster::start(2).with_busybox();
    let create =
        |flags: &str| cluster.ctl_ok(&format!("service create --stop-signal KILL {flags} busybox:1"));
    let kv = "--name kv --mount source=kv-{{.Task.Slot}},target=/data";
    let there = "--constraint node.hostname==node-2";
    // The volume of `other` shows when the managers have received the node's volume report.
    create(&format!("{kv} {there}"));
    create(&format!("--name busy --replicas 3 {there}"));
    create(&format!("--name other --mount source=other,target=/data {there}"));
    cluster.ctl_ok("exec kv sh -c 'echo precious > /data/file'");
    cluster.wait_stdout("volume ls --format {{.Size}}", |size| size.contains('B'));
    cluster.ctl_ok("service rm kv");
    create(kv);
    assert_eq!(cluster.ctl_ok("exec kv cat /data/file"), "precious\n");
    cluster.finish();
}
