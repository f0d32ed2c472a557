//! Tests of attach: clients receive the main command's output, may write to its stdin, and never block it.

use swarm_runtime::logs::Stream;
use swarm_runtime::{SessionEvent, Signal, WindowSize};

use crate::session_client::SessionClient;
use crate::support::Host;

#[test]
fn an_attached_client_receives_the_output_and_the_exit() {
    let host = Host::new();
    let script = "trap 'echo out; echo err >&2; exit 5' TERM; echo ready; while :; do sleep 0.02; done";
    let container = host.start_until(host.shell("seen", script), "ready");
    let mut client = SessionClient::new(container.attach(true).unwrap());
    // The container was started without stdin.
    assert!(client.streams.stdin.is_none());
    client.session.signal(Signal::TERM).unwrap();
    assert_eq!(
        (client.wait_exit(), client.stdout.as_str(), client.stderr.as_str()),
        ((5, None), "out\n", "err\n")
    );
    assert_eq!(host.finish(&container).stdout, "ready\nout\n");
    host.runtime.remove("seen").unwrap();
}

#[test]
fn an_interactive_container_buffers_output_for_the_first_client() {
    let host = Host::new();
    let script = "echo early; echo too >&2; while read line; do echo got $line; done; echo end; exit 4";
    let mut spec = host.shell("input", script);
    spec.stdin = true;
    let container = host.start_until(spec, "early");
    let mut client = SessionClient::new(container.attach(true).unwrap());
    client.write("1\n");
    client.wait_for("early\ngot 1\n");
    // A later client gets only new output, and no stdin.
    let mut other = SessionClient::new(container.attach(true).unwrap());
    assert!(other.streams.stdin.is_none());
    drop(client.streams.stdin.take());
    assert_eq!((client.wait_exit(), client.stderr.as_str()), ((4, None), "too\n"));
    assert_eq!((other.wait_exit(), other.stdout.as_str()), ((4, None), "end\n"));
    assert_eq!(host.finish(&container).stdout, "early\ngot 1\nend\n");
    host.runtime.remove("input").unwrap();
}

#[test]
fn a_container_with_a_terminal_keeps_it_without_a_client() {
    let host = Host::new();
    let script = "tty; stty size; exec </dev/null >/dev/null 2>&1; exec <>/dev/pts/0 >&0 2>&0; \
                  read line; echo got $line; \
                  while stty size | grep -q '24 80'; do sleep 0.02; done; stty size; read line; exit 6";
    for init in [false, true] {
        let mut spec = host.shell("terminal", script);
        (spec.terminal, spec.init) = (true, init);
        let container = host.start_until(spec, "24 80");
        let mut client = SessionClient::new(container.attach(true).unwrap());
        client.session.resize(WindowSize { columns: 100, rows: 30 }).unwrap();
        client.write("word\n");
        client.wait_for("got word\r\n30 100\r\n");
        client.session.detach().unwrap();
        let mut client = SessionClient::new(container.attach(true).unwrap());
        client.write("\n");
        assert_eq!(client.wait_exit(), (6, None));
        let log = host.finish(&container).stdout;
        assert!(log.starts_with("/dev/pts/0\r\n24 80\r\n") && log.contains("got word\r\n"), "{log:?}");
        host.runtime.remove("terminal").unwrap();
    }
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_slow_client_blocks_nothing_and_is_notified_of_skipped_output() {
    let host = Host::new();
    let script = "read line; seq 500000; read line; echo last; exit 2";
    let mut spec = host.shell("slow", script);
    spec.stdin = true;
    let container = host.start(spec);
    let mut slow = SessionClient::new(container.attach(true).unwrap());
    slow.write("\n");
    // The container writes all of its output although the client does not read.
    host.wait_for_line("slow", "500000");
    slow.wait_for("100000\n");
    slow.write("\n");
    assert_eq!(slow.wait_exit(), (2, None));
    assert!(slow.stdout.ends_with("last\n"), "{}", &slow.stdout[slow.stdout.len() - 100..]);
    assert!(!slow.stdout.contains("\n500000\n"));
    assert_eq!(slow.events.iter().filter(|event| **event == SessionEvent::OutputSkipped).count(), 1);
    assert_eq!(host.read_log("slow", Stream::Stdout).lines().count(), 500_001);
    host.runtime.remove("slow").unwrap();
}

#[test]
fn a_lossless_client_gets_all_output_however_late_it_reads() {
    let host = Host::new();
    let mut spec = host.shell("lossless", "seq 500000; exit 2");
    spec.stdin = true;
    let container = host.start(spec);
    host.wait_for_line("lossless", "20000");
    let mut client = SessionClient::new(container.attach_lossless(true).unwrap());
    // Without backpressure, the container would overflow the client's pipe meanwhile.
    std::thread::sleep(std::time::Duration::from_secs(1));
    assert_eq!(client.wait_exit(), (2, None));
    assert_eq!(client.stdout.lines().count(), 500_000);
    assert!(!client.events.contains(&SessionEvent::OutputSkipped));
    host.runtime.remove("lossless").unwrap();
}
