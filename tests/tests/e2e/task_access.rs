//! Tests access to running tasks: `exec`, `attach`, `cp` and terminals, and how these sessions behave when daemons die.

use std::io::{BufRead, BufReader, Read, Write};
use std::process::{Child, Command, Stdio};

use swarm_test_support::{BoundedChild, BoundedReader};
use swarm_tests::e2e::{Cluster, binary, eventually};

/// Starts three managers, and a service with a task on each.
fn cluster() -> Cluster {
    let cluster = Cluster::with_managers(3, 3).with_busybox();
    cluster.ctl_ok("service create --name web --replicas 3 busybox:1 sleep 1000");
    cluster
}

#[test]
fn tasks_are_accessible_through_any_manager() {
    let cluster = cluster();
    an_interactive_run_container_lives_as_long_as_its_session(&cluster);
    files_stats_and_processes_are_read_from_any_node(&cluster);
    a_shell_in_a_task_has_the_operators_terminal(&cluster);
    a_command_runs_in_any_task_through_any_manager(&cluster);
    cluster.finish();
}

fn a_command_runs_in_any_task_through_any_manager(cluster: &Cluster) {
    for manager in 1..=3 {
        for task in cluster.running("web") {
            let shell = ["exec", &task.name, "sh", "-c", "hostname; echo err >&2; exit 7"];
            let output = cluster.ctl_at(manager, &shell);
            let expect = (7, format!("{}\n", &task.id[..12]), "err\n".to_owned());
            assert_eq!((output.code, output.stdout, output.stderr), expect);
        }
    }
    let task = &cluster.running("web")[0];
    let options = ["exec", "-u", "web", "-w", "/bin", "-e", "A=b c", &task.id[..6]];
    let shell = ["sh", "-c", "id -u; pwd; echo $A $HOME"];
    assert_eq!(cluster.ctl_ok(&[&options[..], &shell].concat()), "1000\n/bin\nb c /\n");

    let output = cluster.ctl("exec web true");
    assert!(
        output.code == 1 && output.stderr.contains("\"web\" has 3 tasks; specify one of: web.1 on node-")
    );
    cluster.ctl_fails("exec web.9 true", 1, "task \"web.9\" not found");
    cluster.ctl_fails("exec wbe true", 1, "did you mean web?");
    cluster.ctl_fails("exec web.1 bash", 127, "command not found: \"bash\"");
    cluster.ctl_fails("exec -u nobody web.1 true", 125, "has no user \"nobody\"");
    let failures = cluster.ctl_ok(&["events", "--type", "task", "--filter", "verb=request failed"]);
    assert!(failures.contains("exec: ") && failures.contains("command not found"), "{failures}");
    cluster.ctl_ok("service scale web=1");
    assert_eq!(cluster.ctl_ok("exec web echo -n only"), "only");

    // The input is larger than the amount of data that may be in flight at once, in both directions.
    let input: Vec<u8> = (0..300_000).flat_map(|number: u32| format!("{number}\n").into_bytes()).collect();
    let output = cluster.ctl_with_stdin(2, "exec -i web cat", &input);
    assert!(output.code == 0 && output.stdout.as_bytes() == input, "{} bytes came", output.stdout.len());
    let trail = cluster.ctl_ok("events --type task --filter verb=exec");
    assert!(trail.contains("web.1") && trail.contains("root@node-2"), "{trail}");
}

struct TerminalSession {
    child: Child,
    output: String,
}

impl TerminalSession {
    fn run(cluster: &Cluster, number: u16, arguments: &str) -> Self {
        let line = format!(
            "stty rows 30 cols 100; {} -H unix://{} {arguments}; echo code $?; stty -a",
            binary("swarmctl").display(),
            cluster.socket(number).display()
        );
        let mut script = Command::new("script");
        let script = script.args(["-qfec", &line, "/dev/null"]).env("SHELL", "/bin/sh");
        let child = script.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        Self { child, output: String::new() }
    }

    fn press(&mut self, keys: &str) {
        self.child.stdin.as_mut().unwrap().write_all(keys.as_bytes()).unwrap();
    }

    fn wait_for(&mut self, text: &str) {
        let mut stdout = BoundedReader::new(self.child.stdout.as_mut().unwrap());
        while !self.output.contains(text) {
            let mut bytes = [0; 4096];
            let length = stdout.read(&mut bytes).unwrap();
            assert!(length > 0, "it ended without {text:?}: {}", self.output);
            self.output.push_str(&String::from_utf8_lossy(&bytes[..length]));
        }
        self.output = self.output.split_off(self.output.find(text).unwrap() + text.len());
    }

    /// Waits for the exit code `code`, and checks that the terminal settings were restored.
    fn expect_exit(mut self, code: u8) {
        self.wait_for(&format!("code {code}\r\n"));
        self.wait_for(" icanon ");
        self.wait_for(" echo ");
        self.child.wait_bounded().unwrap();
    }
}

fn a_shell_in_a_task_has_the_operators_terminal(cluster: &Cluster) {
    let mut shell = TerminalSession::run(cluster, 1, "exec -it web.2 sh");
    shell.wait_for("# ");
    shell.press("stty size; echo $TERM\r");
    shell.wait_for("30 100\r\nxterm\r\n");
    // Ctrl-C interrupts the remote command, not `swarmctl`.
    shell.press("sh -c 'echo go; sleep 1000'\r");
    shell.wait_for("go\r\n");
    shell.press("\x03");
    shell.wait_for("^C");
    shell.press("exit 5\r");
    shell.expect_exit(5);

    let mut left = TerminalSession::run(cluster, 3, "exec -it web.2 sh -c 'echo ready; exec sleep 999'");
    left.wait_for("ready");
    left.press("\x10\x11");
    left.wait_for("detached from web.2 on node-");
    left.expect_exit(0);
    assert!(cluster.ctl_ok("exec web.2 ps").contains("sleep 999"));

    cluster.ctl_ok("service create --name term --tty busybox:1 sh");
    let mut attached = TerminalSession::run(cluster, 2, "attach term");
    attached.press("echo $((40 + 2)); stty size\r");
    attached.wait_for("42\r\n30 100\r\n");
    attached.press("\x10\x11");
    attached.expect_exit(0);
    let mut attached = TerminalSession::run(cluster, 2, "attach term.1");
    attached.press("exit 3\r");
    attached.expect_exit(3);
}

fn an_interactive_run_container_lives_as_long_as_its_session(cluster: &Cluster) {
    let mut shell = TerminalSession::run(cluster, 2, "run -it --rm busybox:1 sh");
    // The prompt was written before the client attached.
    shell.wait_for("# ");
    shell.press("stty size\r");
    shell.wait_for("30 100\r\n");
    shell.press("exit 7\r");
    shell.expect_exit(7);
    let piped = cluster.ctl_with_stdin(3, "run -i busybox:1 cat", b"over\nthere\n");
    assert_eq!((piped.code, piped.stdout.as_str()), (0, "over\nthere\n"), "{piped:?}");
    // This container exits before the client can attach.
    let short = cluster.ctl_with_stdin(1, "run -i busybox:1 sh -c 'echo out; exit 4'", b"");
    assert_eq!((short.code, short.stdout.as_str()), (4, "out\n"), "{short:?}");
    assert_eq!(cluster.ctl_ok("service ls --format {{.Name}}"), "web\n", "run leaves no service");

    let mut left = TerminalSession::run(cluster, 1, "run -it --name stays busybox:1 sh");
    left.wait_for("# ");
    left.press("\x10\x11");
    left.wait_for("swarmctl attach stays");
    left.expect_exit(0);
    assert!(cluster.ctl_ok("exec stays ps").contains("sh"));
}

fn files_stats_and_processes_are_read_from_any_node(cluster: &Cluster) {
    let tree = cluster.directory().join("tree");
    std::fs::create_dir_all(tree.join("empty")).unwrap();
    let content: String = (0..100_000).map(|number: u32| format!("{number}\n")).collect();
    std::fs::write(tree.join("file"), &content).unwrap();
    for task in ["web.1", "web.2", "web.3"] {
        cluster.ctl_ok(&format!("exec {task} busybox mkdir /tmp"));
        cluster.ctl_ok(&["cp", &cluster.path("tree"), &format!("{task}:/tmp")]);
        assert_eq!(cluster.ctl_ok(&format!("exec {task} busybox tail -n 1 /tmp/tree/file")), "99999\n");
        cluster.ctl_ok(&["cp", &format!("{task}:/tmp/tree"), &cluster.path(task)]);
        assert!(std::fs::read_to_string(format!("{}/file", cluster.path(task))).unwrap() == content);
        assert!(cluster.directory().join(task).join("empty").is_dir());
    }
    cluster.ctl_ok(&["cp", &format!("{}/file", cluster.path("tree")), "web.1:/tmp/new-name"]);
    let archive = cluster.ctl_ok("cp web.1:/tmp/new-name -");
    assert!(archive.starts_with("new-name\0") && archive.contains("\n99999\n"));
    let destination = cluster.path("x");
    cluster.ctl_fails(&["cp", "web.1:/no/such", &destination], 1, "/no/such: No such file or directory");
    cluster.ctl_fails(&["cp", &cluster.path("tree"), "web.1:/no/such"], 1, "no such directory: /no");
    cluster.ctl_fails(&["cp", &cluster.path("nothing"), "web.1:/tmp"], 1, "No such file or directory");
    cluster.ctl_fails("cp web.1:/tmp web.2:/tmp", 64, "copying between tasks is not supported");

    let stats = cluster.ctl_ok("stats --no-stream --format '{{.Name}} {{.PIDs}}' web");
    let mut lines: Vec<&str> = stats.lines().collect();
    lines.sort_unstable();
    assert_eq!(lines, ["web.1 1", "web.2 1", "web.3 1"]);
    let top = cluster.ctl_ok("top --format '{{.PID}} {{.Command}}' web.2");
    assert_eq!(top, "1 sleep 1000\n");
}

/// The number of containers on the host. Each prints consecutive numbers.
const COUNTER_REPLICAS: usize = 100;

#[test]
fn neither_a_kill_nor_an_upgrade_loses_a_container_or_a_line() {
    assert_counters_survive(5);
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn neither_a_kill_nor_an_upgrade_loses_one_of_many_containers() {
    assert_counters_survive(COUNTER_REPLICAS);
}

fn assert_counters_survive(replicas: usize) {
    let mut cluster = Cluster::start(1).with_busybox();
    let count = "n=0; while :; do n=$((n+1)); echo $n; sleep 0.7; done";
    cluster.ctl_ok(&format!("service create --name count --replicas {replicas} busybox:1 sh -c '{count}'"));
    let tasks = |cluster: &Cluster| -> Vec<String> {
        let mut tasks: Vec<String> =
            cluster.wait_running("count", replicas).into_iter().map(|it| it.id).collect();
        tasks.sort_unstable();
        tasks
    };
    let before = tasks(&cluster);
    for kill in [true, false] {
        let mut command = cluster.ctl_command(1, "exec -i count.1 cat");
        let mut shell =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        assert_echoes(&mut shell, "there\n");
        if kill {
            cluster.kill(1);
        } else {
            cluster.terminate(1);
        }
        let output = shell.output_bounded().unwrap();
        let message = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && message.contains("swarmd"), "{output:?}");
        cluster.restart(1);
        cluster.wait_node(1, "Ready");
        assert_eq!(tasks(&cluster), before);
    }
    let logs = cluster.ctl_ok("service logs count");
    let mut next = std::collections::BTreeMap::new();
    for line in logs.lines() {
        let (task, number) = line.split_once('|').unwrap();
        let next = next.entry(task.trim().to_owned()).or_insert(1);
        assert_eq!(number.trim().parse(), Ok(*next), "{task} lost a line");
        *next += 1;
    }
    assert_eq!(next.len(), replicas);
    cluster.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn access_sessions_open_during_a_leader_change() {
    let mut cluster = cluster();
    let leader = cluster.wait_leader(1);
    let (relay, host) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    let constraint = format!("node.hostname==node-{host}");
    let create = ["service", "create", "--name", "talk", "-t", "--constraint", &constraint, "busybox:1"];
    cluster.ctl_ok(&[&create[..], &["sh", "-c", "while :; do echo here; sleep 0.2; done"]].concat());
    let calls: [(&[&str], &str); 5] = [
        (&["exec", "talk", "echo", "inside"], "inside"),
        (&["attach", "--no-stdin", "talk"], "here"),
        (&["cp", "talk:/etc/passwd", "-"], "root:x"),
        (&["stats", "--no-stream", "talk"], "talk.1"),
        (&["service", "logs", "-f", "talk"], "here"),
    ];
    cluster.kill(leader);
    let sessions = calls.map(|(call, message)| {
        let mut command = cluster.ctl_command(relay, call);
        (command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().unwrap(), call, message)
    });
    for (mut child, call, message) in sessions {
        let mut lines = BufReader::new(BoundedReader::new(child.stdout.take().unwrap())).lines();
        assert!(lines.any(|line| line.unwrap().contains(message)), "{call:?} does not say {message:?}");
        child.kill().unwrap();
        child.wait().unwrap();
    }
    cluster.restart(leader);
    cluster.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_session_reports_a_dead_daemon_and_its_task_keeps_running() {
    let mut cluster = cluster();
    let tasks = cluster.running("web");
    let leader = cluster.wait_leader(1);
    let others: Vec<u16> = (1..=3).filter(|node| *node != leader).collect();
    let (relay, host) = (others[0], others[1]);
    let task = tasks.iter().find(|task| task.node == format!("node-{host}")).unwrap();
    let pid = cluster.pid(&task.id);
    let open_session = |cluster: &Cluster| {
        let mut command = cluster.ctl_command(relay, &["exec", "-i", &task.name, "cat"]);
        let mut child =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        assert_echoes(&mut child, "one\n");
        child
    };
    // The leader is needed only to open the session.
    let mut child = open_session(&cluster);
    cluster.kill(leader);
    assert_echoes(&mut child, "two\n");
    cluster.restart(leader);
    assert_echoes(&mut child, "three\n");
    // Killing the daemon on the task's node ends the command, but not the task.
    cluster.kill(host);
    let output = child.output_bounded().unwrap();
    let message = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(6), "{message}");
    assert!(message.contains(&format!("swarmd on node-{host} was restarted or is unreachable")), "{message}");
    cluster.restart(host);
    cluster.wait_node(host, "Ready");
    let ps = eventually("the task lets somebody in again", || {
        let output = cluster.ctl_at(relay, &["exec", &task.name, "ps"]);
        if output.code == 0 { Ok(output.stdout) } else { Err(format!("{output:?}")) }
    });
    assert!(!ps.contains("cat"), "{ps}");
    assert_eq!(cluster.pid(&task.id), pid);
    // Killing the manager that the client is connected to also ends the command.
    let child = open_session(&cluster);
    cluster.kill(relay);
    let output = child.output_bounded().unwrap();
    assert_ne!(output.status.code(), Some(0));
    cluster.restart(relay);
    cluster.finish();
}

fn assert_echoes(child: &mut Child, line: &str) {
    child.stdin.as_mut().unwrap().write_all(line.as_bytes()).unwrap();
    let mut echoed = vec![0; line.len()];
    child.stdout.as_mut().unwrap().read_exact(&mut echoed).unwrap();
    assert_eq!(echoed, line.as_bytes());
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_task_is_killed_before_its_grace_period_is_over() {
    let cluster = Cluster::start(1).with_busybox();
    // As PID 1 without a signal handler, `sleep` ignores the stop signal.
    let slow_stop = ["--stop-grace-period", "10m", "--restart-delay", "0s", "busybox:1", "sleep", "1000"];
    cluster.ctl_ok(&[&["service", "create", "--name", "web"][..], &slow_stop].concat());
    let first = cluster.running("web")[0].id.clone();
    assert_eq!(cluster.ctl_ok("task kill web.1"), "web.1\n");
    let second = eventually("it is replaced", || match cluster.running("web").pop() {
        Some(task) if task.id != first => Ok(task.id),
        other => Err(format!("{other:?}")),
    });
    cluster.ctl_ok("service rm web");
    cluster.ctl_ok(&["task", "kill", &second]);
    // Without the kill, the cleanup would wait for the ten-minute grace period.
    cluster.finish();
}
