//! Tests of exec: a command is isolated like the main command, but has separate stdio and a separate exit status.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use rustix::net::{
    AddressFamily, RecvFlags, SendFlags, SocketAddrUnix, SocketFlags, SocketType, connect, recv, send,
    socket_with,
};
use swarm_runtime::{Container, ExecSpec, SessionError, Signal, WindowSize};
use swarm_test_support::{Deadline, wait_until};

use crate::session_client::{SessionClient, command, exec_rejection, in_terminal, output, shell};
use crate::support::{Host, fork_child};

fn start_sleeping(host: &Host, id: &str) -> Container {
    host.start(host.shell(id, "exec sleep 600"))
}

/// Waits until the host process `pid` no longer exists.
fn wait_for_exit(pid: i32) {
    wait_until(&format!("process {pid} to exit"), || !Path::new(&format!("/proc/{pid}")).exists());
}

#[test]
fn a_command_has_the_same_isolation_as_the_main_command() {
    let host = Host::new();
    let mut spec = host.shell("walls", "exec sleep 600");
    spec.cap_drop = vec!["NET_RAW".to_owned()];
    spec.ulimits = vec![swarm_runtime::Ulimit { name: "nofile".to_owned(), soft: 100, hard: 200 }];
    spec.resources.memory_bytes = Some(64 << 20);
    let container = host.start(spec);
    let fields = "^(Cap|NoNewPrivs|Seccomp|Groups|SigBlk|SigIgn|Umask)";
    let status = |process: &str| {
        output(&container, &command(["grep", "-E", fields, &format!("/proc/{process}/status")]))
    };
    assert_eq!(status("self"), status("1"));
    for file in ["cgroup", "limits", "oom_score_adj", "mountinfo"] {
        let read = |process: &str| output(&container, &command(["cat", &format!("/proc/{process}/{file}")]));
        assert_eq!(read("self"), read("1"), "{file}");
    }
    let namespaces = "cd /proc/$P/ns; for n in cgroup ipc mnt net pid uts; do readlink $n; done";
    let of = |process: &str| output(&container, &shell(&namespaces.replace("$P", process)));
    assert_eq!(of("self"), of("1"));
    for place in ["root", "cwd"] {
        assert_eq!(output(&container, &command(["readlink", &format!("/proc/self/{place}")])), "/\n");
    }
    host.runtime.remove("walls").unwrap();
}

#[test]
fn user_directory_and_environment_default_to_the_containers() {
    let host = Host::new();
    let mut spec = host.shell("given", "exec sleep 600");
    spec.user = "web".to_owned();
    spec.cwd = "/tmp".to_owned();
    spec.env = ["A=1", "B=2"].map(str::to_owned).to_vec();
    let container = host.start(spec);
    let script = shell("id -u; id -g; id -G; pwd; echo $A $B $C $HOME $TERM");
    assert_eq!(output(&container, &script), "33\n44\n44 4\n/tmp\n1 2 /var/www\n");
    let given = ExecSpec {
        user: Some("0:adm".to_owned()),
        cwd: Some("/etc".to_owned()),
        env: ["A", "B=3", "C=4"].map(str::to_owned).to_vec(),
        ..script
    };
    assert_eq!(output(&container, &given), "0\n4\n4\n/etc\n3 4 /root\n");
    host.runtime.remove("given").unwrap();
}

#[test]
fn a_command_has_separate_stdio_and_exit_code() {
    let host = Host::new();
    let container = start_sleeping(&host, "streams");
    let mut client = SessionClient::exec(&container, &shell("echo out; echo err >&2; cat; exit 7")).unwrap();
    assert_eq!(
        (client.wait_exit(), client.stdout.as_str(), client.stderr.as_str()),
        ((7, None), "out\n", "err\n")
    );
    let mut client = SessionClient::exec(&container, &ExecSpec { stdin: true, ..command(["cat"]) }).unwrap();
    client.write("in\n");
    client.wait_for("in\n");
    client.streams.stdin = None;
    assert_eq!(client.wait_exit(), (0, None));
    // The command's output is not in the container's log.
    assert_eq!(host.read_log("streams", swarm_runtime::logs::Stream::Stdout), "");
    host.runtime.remove("streams").unwrap();
}

#[test]
fn a_command_that_cannot_run_is_rejected_with_a_shell_exit_code() {
    let host = Host::new();
    fs::write(host.layer().join("bin/script"), "#!/no/such/interpreter\n").unwrap();
    fs::set_permissions(host.layer().join("bin/script"), fs::Permissions::from_mode(0o755)).unwrap();
    let container = start_sleeping(&host, "refused");
    let check = |command: ExecSpec, code: i32, part: &str| {
        let (found, reason) = exec_rejection(&container, &command);
        assert!(found == code && reason.contains(part), "{found}: {reason}");
    };
    check(command(["bash"]), 127, "command not found: \"bash\" is not in the image's PATH");
    check(command(["script"]), 126, "its interpreter or dynamic loader was not found");
    check(ExecSpec { user: Some("nobody".to_owned()), ..command(["true"]) }, 125, "has no user \"nobody\"");
    let missing_cwd = ExecSpec { cwd: Some("/gone".to_owned()), ..command(["true"]) };
    check(missing_cwd, 125, "working directory \"/gone\"");
    let invalid = container.exec(&ExecSpec { cwd: Some("etc".to_owned()), ..command(["true"]) });
    assert!(invalid.unwrap_err().to_string().contains("cwd: \"etc\" is not an absolute path"));
    let large =
        container.exec(&ExecSpec { env: vec![format!("A={}", "x".repeat(1 << 20))], ..command(["true"]) });
    assert!(
        large
            .unwrap_err()
            .to_string()
            .contains("args and env: the request or response is too large for the container's supervisor process; the limit is 131072 bytes")
    );
    host.runtime.remove("refused").unwrap();
}

#[test]
fn a_terminal_supports_resizing_and_control_keys() {
    let host = Host::new();
    let container = start_sleeping(&host, "terminal");
    let script = "trap 'stty size' WINCH; tty; stty size; echo $TERM; while :; do sleep 0.05; done";
    let mut client = SessionClient::exec(&container, &in_terminal(script)).unwrap();
    client.wait_for("/dev/pts/0\r\n24 80\r\nxterm\r\n");
    client.session.resize(WindowSize { columns: 132, rows: 43 }).unwrap();
    client.wait_for("43 132\r\n");
    client.write("\x03");
    assert_eq!(client.wait_exit(), (130, Some(2)));
    // The command's user owns the terminal, as after a login.
    let user = ExecSpec { user: Some("web".to_owned()), ..in_terminal("echo mine > $(tty)") };
    assert_eq!(output(&container, &user), "mine\r\n");
    host.runtime.remove("terminal").unwrap();
}

#[test]
fn signals_reach_the_command_and_its_children_but_not_the_container() {
    let host = Host::new();
    let container = start_sleeping(&host, "signal");
    let mut client =
        SessionClient::exec(&container, &shell("echo ready; sleep 600; echo not reached")).unwrap();
    client.wait_for("ready");
    client.session.signal(Signal::TERM).unwrap();
    assert_eq!((client.wait_exit(), client.stdout.as_str()), ((143, Some(15)), "ready\n"));
    assert_eq!(output(&container, &shell("ps | grep -c 'sleep 60[0]'")), "1\n");
    assert!(container.exit_status().unwrap().is_none());
    host.runtime.remove("signal").unwrap();
}

#[test]
fn a_command_gets_sighup_when_its_client_disconnects() {
    let host = Host::new();
    let container = start_sleeping(&host, "gone");
    for spec in [shell("echo ready; sleep 600"), in_terminal("echo ready; sleep 600")] {
        let mut client = SessionClient::exec(&container, &spec).unwrap();
        client.wait_for("ready");
        let pid = client.session.pid();
        drop(client);
        wait_for_exit(pid);
    }
    host.runtime.remove("gone").unwrap();
}

#[test]
fn a_detached_command_keeps_running_and_its_terminal_is_drained() {
    let host = Host::new();
    let container = start_sleeping(&host, "detached");
    // The script writes more than a terminal can buffer.
    let script = "echo ready; sleep 0.1; seq 100000; echo done > /tmp/done; sleep 600";
    let mut client = SessionClient::exec(&container, &in_terminal(script)).unwrap();
    client.wait_for("ready");
    let SessionClient { session, streams, .. } = client;
    session.detach().unwrap();
    drop(streams);
    output(&container, &shell("while ! [ -e /tmp/done ]; do sleep 0.02; done"));
    host.runtime.remove("detached").unwrap();
}

#[test]
fn background_children_do_not_delay_the_exit() {
    let host = Host::new();
    let container = start_sleeping(&host, "behind");
    for spec in
        [shell("sleep 600 & echo last words"), in_terminal("trap '' HUP; sleep 600 & echo last words")]
    {
        let mut client = SessionClient::exec(&container, &spec).unwrap();
        assert_eq!(client.wait_exit(), (0, None));
        assert_eq!(client.stdout.trim_end(), "last words");
    }
    let init = container.init_pid();
    host.runtime.remove("behind").unwrap();
    wait_for_exit(init);
}

#[test]
fn an_exited_container_accepts_no_sessions() {
    let host = Host::new();
    let container = host.start(host.shell("ended", "exec sleep 600"));
    let mut client = SessionClient::exec(&container, &shell("echo ready; sleep 600")).unwrap();
    client.wait_for("ready");
    container.kill().unwrap();
    // The kernel kills the command together with the container.
    assert_eq!(client.wait_exit(), (137, Some(9)));
    host.finish(&container);
    let error = container.exec(&command(["true"])).unwrap_err();
    assert!(matches!(error, SessionError::NotRunning { .. }), "{error}");
    assert_eq!(error.to_string(), "container ended is not running");
    host.runtime.remove("ended").unwrap();
}

#[test]
fn exec_during_the_containers_exit_fails_with_not_running() {
    let host = Host::new();
    for round in 0..8 {
        let id = format!("race-{round}");
        let container = host.start(host.shell(&id, "sleep 0.02"));
        let deadline = Deadline::start();
        let error = loop {
            deadline.check("the container to exit");
            match SessionClient::exec(&container, &command(["true"])) {
                Ok(mut client) => drop(client.wait_exit()),
                Err(error @ SessionError::Shim { .. }) => panic!("{error:?}"),
                Err(error) => break error,
            }
        };
        let text = error.to_string();
        assert!(text.contains("is not running") || text.contains("is exiting"), "{text}");
        host.finish(&container);
        host.runtime.remove(&id).unwrap();
    }
}

#[test]
fn a_container_of_an_older_version_is_reported_as_such() {
    let host = Host::new();
    let container = start_sleeping(&host, "old");
    let directory = host.home.path().join("run/old");
    fs::remove_file(directory.join("control")).unwrap();
    let error = container.exec(&command(["true"])).unwrap_err();
    assert!(error.to_string().contains("started by an older version"), "{error}");
    // The launch record of an older version also lacks the newer fields.
    let record = fs::read_to_string(directory.join("container.json")).unwrap();
    let mut record: serde_json::Value = serde_json::from_str(&record).unwrap();
    let spec = record["spec"].as_object_mut().unwrap();
    assert!(spec.remove("terminal").is_some() && spec.remove("stdin").is_some());
    fs::write(directory.join("container.json"), record.to_string()).unwrap();
    assert!(host.runtime.layers_in_use().unwrap().contains(&host.layer()));
    host.runtime.remove("old").unwrap();
}

#[test]
fn the_number_of_sessions_is_limited() {
    let host = Host::new();
    let container = start_sleeping(&host, "many");
    let open: Vec<_> =
        (0..56).map(|_| SessionClient::exec(&container, &command(["sleep", "600"])).unwrap()).collect();
    assert_eq!(
        exec_rejection(&container, &command(["true"])),
        (125, "the container has reached its limit of exec and attach sessions".to_owned())
    );
    let check = ExecSpec { is_probe: true, ..command(["true"]) };
    assert_eq!(output(&container, &check), "", "health checks have places of their own");
    drop(open);
    wait_until("a free session", || container.exec(&command(["true"])).is_ok());
    host.runtime.remove("many").unwrap();
}

#[test]
fn the_pid_limit_is_named_in_the_error() {
    let host = Host::new();
    let mut spec = host.shell("full", "for i in 1 2 3; do sleep 600 & done; echo ready; wait");
    spec.resources.pids = Some(4);
    let container = host.start_until(spec, "ready");
    let (_, reason) = exec_rejection(&container, &command(["true"]));
    assert!(reason.contains("the container has reached its PID limit"), "{reason}");
    host.runtime.remove("full").unwrap();
}

#[test]
fn a_command_inherits_only_stdio() {
    let host = Host::new();
    let container = start_sleeping(&host, "files");
    // Open another session, so that the shim has descriptors that could leak.
    let other = SessionClient::exec(&container, &in_terminal("sleep 600")).unwrap();
    for spec in [shell("cd /proc/self/fd && echo *"), in_terminal("cd /proc/self/fd && echo *")] {
        // Descriptor 3 is the directory that the shell reads.
        assert_eq!(output(&container, &spec).trim_end(), "0 1 2 3");
    }
    for number in 3..32 {
        let leaked = ExecSpec { cwd: Some(format!("/proc/self/fd/{number}")), ..command(["pwd"]) };
        let (_, reason) = exec_rejection(&container, &leaked);
        assert!(reason.contains("working directory \"/proc/self/fd/"), "{reason}");
    }
    drop(other);
    host.runtime.remove("files").unwrap();
}

#[test]
fn a_process_with_host_privileges_is_never_visible_in_the_container() {
    let host = Host::new();
    // With `SYS_PTRACE`, seeing a privileged process even once would be enough for an attack.
    let script = "echo ready; while :; do grep -H CapEff /proc/[0-9]*/status 2>/dev/null | grep -v 00000000800c05fb; done";
    let mut spec = host.shell("seen", script);
    spec.cap_add = vec!["SYS_PTRACE".to_owned()];
    let container = host.start_until(spec, "ready");
    for _ in 0..200 {
        output(&container, &command(["true"]));
    }
    let seen = host.read_log("seen", swarm_runtime::logs::Stream::Stdout);
    assert_eq!(seen, "ready\n");
    // Check that the script does detect other processes.
    let user = ExecSpec { user: Some("web".to_owned()), ..command(["sleep", "600"]) };
    let _other = SessionClient::exec(&container, &user).unwrap();
    host.wait_for_line("seen", "0000000000000000");
    host.runtime.remove("seen").unwrap();
}

#[test]
fn a_hostile_container_cannot_escape_through_exec() {
    let host = Host::new();
    let program = Path::new(env!("CARGO_BIN_EXE_swarm-shim"));
    let before = fs::read(program).unwrap();
    let pattern = fs::read_to_string("/proc/sys/kernel/core_pattern").unwrap();
    let script = "rm /bin/ls /dev/null /dev/ptmx; printf '#!/proc/self/exe\\n' > /bin/ls; chmod +x /bin/ls; \
                  ln -s /proc/sys/kernel/core_pattern /dev/null; rm /etc/passwd; mknod /etc/passwd p; echo ready; sleep 600";
    let container = host.start_until(host.shell("hostile", script), "ready");
    // `/proc/self/exe` leads to the shim executable, which runs unprivileged from a read-only mount.
    if let Ok(mut client) = SessionClient::exec(&container, &command(["ls"])) {
        assert_ne!(client.wait_exit().0, 0, "{}", client.stdout);
    }
    let (_, reason) = exec_rejection(&container, &command(["true"]));
    assert!(reason.contains("/etc/passwd in the image is not a regular file"), "{reason}");
    assert!(before == fs::read(program).unwrap(), "the shim's program was changed");
    assert_eq!(fs::read_to_string("/proc/sys/kernel/core_pattern").unwrap(), pattern);
    host.runtime.remove("hostile").unwrap();
}

#[test]
fn a_container_that_kills_its_process_group_does_not_kill_its_shim() {
    let host = Host::new();
    let run = host.run(host.shell("group", "kill -9 0; echo alive; exit 3"));
    assert_eq!((run.exit.code, run.stdout.as_str()), (3, "alive\n"));
    let container = start_sleeping(&host, "group");
    let mut client = SessionClient::exec(&container, &shell("kill -9 0")).unwrap();
    assert_eq!(client.wait_exit(), (137, Some(9)));
    assert!(container.exit_status().unwrap().is_none());
    host.runtime.remove("group").unwrap();
}

#[test]
fn root_of_another_container_cannot_use_the_control_socket() {
    let host = Host::new();
    start_sleeping(&host, "private");
    let directory = host.home.path().join("run/private");
    let mode = fs::metadata(directory.join("control")).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
    let socket = directory.join("control");
    assert!(exits_successfully(fork_child(|| exit_with(gets_response(&socket)))));
    // This client is in another PID namespace, like a container that has the socket bind-mounted.
    let inside = fork_child(|| {
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWPID).unwrap();
        exit_with(exits_successfully(fork_child(|| exit_with(gets_response(&socket)))))
    });
    assert!(!exits_successfully(inside));
    host.runtime.remove("private").unwrap();
}

fn exit_with(success: bool) {
    std::process::exit(i32::from(!success))
}

fn exits_successfully(process: i32) -> bool {
    let process = nix::unistd::Pid::from_raw(process);
    nix::sys::wait::waitpid(process, None).unwrap() == nix::sys::wait::WaitStatus::Exited(process, 0)
}

fn gets_response(socket: &Path) -> bool {
    send_request(socket, "\"state\"").starts_with("{\"state\":{\"version\":")
}

/// Sends a request to the shim and returns the response, or an empty string if there is none.
fn send_request(socket: &Path, request: &str) -> String {
    let client = socket_with(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None).unwrap();
    connect(&client, &SocketAddrUnix::new(socket).unwrap()).unwrap();
    // The shim may disconnect a rejected client before this send.
    let _ = send(&client, request.as_bytes(), SendFlags::NOSIGNAL);
    let mut response = [0; 512];
    let length = recv(&client, &mut response, RecvFlags::empty()).map_or(0, |(length, _)| length);
    String::from_utf8_lossy(&response[..length]).into_owned()
}

#[test]
fn an_unknown_request_is_rejected_with_a_reason() {
    let host = Host::new();
    start_sleeping(&host, "unknown");
    let socket = host.home.path().join("run/unknown/control");
    for request in ["{\"lease\":{\"seconds\":5}}", "torn {", "\"detach\"", "{\"exec\":{\"args\":[]}}"] {
        let response = send_request(&socket, request);
        assert!(response.starts_with("{\"refused\":{\"code\":125,\"reason\":\""), "{request}: {response}");
    }
    // Unknown fields in a known request are ignored.
    assert!(send_request(&socket, "{\"attach\":{\"stdin\":true,\"newer\":1}}").starts_with("{\"open\":{"));
    host.runtime.remove("unknown").unwrap();
}
