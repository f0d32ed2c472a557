//! Log forwarding to syslog and journald.

mod receivers;

use std::fs;
use std::os::unix::net::UnixListener;
use std::process::Command;

use receivers::Receiver;
use swarm_test_support::{require_program, run_bounded, wait_until};
use swarm_tests::e2e::{Cluster, eventually};

const TCP: &str = "syslog-address=tcp://127.0.0.1 syslog-format=rfc5424micro";

/// Creates a service whose log tag is its name. `DIR` in the options is replaced with the test's directory.
fn create(cluster: &Cluster, name: &str, driver: &str, options: &str, script: &str) {
    let options =
        options.replace("DIR", &cluster.directory().display().to_string()).replace(' ', " --log-opt ");
    let line = format!("service create --init --name {name} --log-driver {driver} --log-opt {options}");
    let tag = r#"--log-opt=tag={{index .ContainerLabels "com.docker.swarm.service.name"}}"#;
    let script = format!("{script}; exec sleep 1000");
    let rest = "'--container-label=my.team=a]\nb' -eSTAGE=prod -eUNIT=x busybox:1 sh -c";
    cluster.ctl_ok(&format!("{line} '{tag}' {rest} {}", shlex::try_quote(&script).expect("no NUL byte")));
}

/// Waits until `read` returns a text that contains `expected`, and returns that text.
fn wait_for(expected: &str, read: impl Fn() -> String) -> String {
    eventually(expected, || {
        let text = read();
        if text.contains(expected) { Ok(text) } else { Err(text) }
    })
}

fn wait_for_file(cluster: &Cluster, file: &str, expected: &str) -> String {
    wait_for(expected, || fs::read_to_string(cluster.directory().join(file)).unwrap_or_default())
}

fn status(cluster: &Cluster) -> String {
    cluster.ctl("status --format json").stdout
}

fn wait_for_no_forwarders(cluster: &Cluster) {
    let directory = cluster.data(1).join("agent/forwarding");
    wait_until("the forwarders' files are removed", || {
        fs::read_dir(&directory).expect("a directory").count() == 0
    });
}

#[test]
fn syslog_gets_every_line_after_an_outage_and_a_daemon_restart() {
    if !require_program("rsyslogd") || !require_program("openssl") {
        return;
    }
    let mut cluster = Cluster::start(1).with_busybox();
    let invalid = ["service", "create", "--name=bad", "--log-driver=gelf", "busybox:1"];
    assert!(cluster.ctl(&invalid).stderr.contains("\"gelf\" is not supported"));

    // The task is removed and the daemon is killed before the receiver starts.
    create(&cluster, "gone", "syslog", TCP, "printf 'first\\nlast'");
    wait_for("cannot forward logs to tcp://127.0.0.1", || status(&cluster));
    cluster.ctl_ok("service rm gone");
    wait_until("the forwarder takes the log files", || {
        let forwarders = fs::read_dir(cluster.data(1).join("agent/forwarding")).expect("a directory");
        forwarders.flatten().any(|forwarder| forwarder.path().join("logs").exists())
    });
    cluster.kill_and_restart(1);
    let rsyslog = Receiver::rsyslog(&cluster);
    wait_for_file(&cluster, "syslog.txt", "imtcp|daemon.info|gone|-|first\n");
    wait_for_file(&cluster, "syslog.txt", "imtcp|daemon.info|gone|-|last\n");
    wait_for_no_forwarders(&cluster);

    create(
        &cluster,
        "web",
        "syslog",
        &format!("{TCP} labels=my.team env=STAGE"),
        "echo one > /dev/shm/lines; busybox tail -f /dev/shm/lines",
    );
    wait_for_file(&cluster, "syslog.txt", r#"|web|[attrs@32473 STAGE="prod" my.team="a\] b"]|one"#);
    let print = |cluster: &Cluster, line| {
        cluster.ctl_ok(&["exec", "web", "sh", "-c", &format!("echo {line} >> /dev/shm/lines")])
    };
    // The arrival of a second batch shows that the position after the first one is stored.
    print(&cluster, "two");
    wait_for_file(&cluster, "syslog.txt", "|two\n");
    drop(rsyslog);
    print(&cluster, "three");
    wait_for("cannot forward logs", || status(&cluster));
    cluster.kill_and_restart(1);
    let rsyslog = Receiver::rsyslog(&cluster);
    assert_eq!(wait_for_file(&cluster, "syslog.txt", "|three\n").matches("|one\n").count(), 1);
    wait_for("three", || cluster.ctl("service logs web").stdout);
    print(&cluster, "four");
    wait_for_file(&cluster, "syslog.txt", "|four\n");

    let udp = "syslog-address=udp://127.0.0.1:514 syslog-format=rfc3164 syslog-facility=local3";
    create(&cluster, "udp", "syslog", udp, "echo failed >&2");
    wait_for_file(&cluster, "syslog.txt", "imudp|local3.err|udp|-| failed\n");
    create(&cluster, "unix", "syslog", "syslog-address=unixgram://DIR/syslog.sock", "echo hello");
    wait_for_file(&cluster, "syslog.txt", "imuxsock|daemon.info|unix|-| hello\n");
    check_tls(&cluster);
    cluster.ctl_ok("service rm web udp unix");
    drop(rsyslog);
    cluster.finish();
}

fn check_tls(cluster: &Cluster) {
    let _server = Receiver::tls(cluster);
    let tls = "syslog-address=tcp+tls://127.0.0.1:6514 syslog-format=rfc5424 \
               syslog-tls-cert=DIR/cert.pem syslog-tls-key=DIR/key.pem";
    for (name, trust) in [("ca", "syslog-tls-ca-cert=DIR/cert.pem"), ("any", "syslog-tls-skip-verify=true")] {
        create(cluster, name, "syslog", &format!("{tls} {trust}"), "echo hello");
        for line in wait_for_file(cluster, "tls.txt", &format!(" {name} - hello\n")).split_inclusive('\n') {
            let (length, record) = line.split_once(' ').expect("a length prefix");
            assert_eq!(length, record.len().to_string());
        }
        // The server accepts one connection at a time.
        cluster.ctl_ok(&["service", "rm", name]);
    }
    create(cluster, "untrusted", "syslog", tls, "echo hello");
    wait_for("invalid peer certificate", || status(cluster));
    cluster.ctl_ok("service rm untrusted");

    let _old_server = Receiver::tls_with_version_1(cluster);
    let old = "syslog-address=tcp+tls://127.0.0.1:6515";
    create(cluster, "verified", "syslog", old, "echo hello");
    wait_for("only X.509 version 3 is supported", || status(cluster));
    create(cluster, "skipped", "syslog", &format!("{old} syslog-tls-skip-verify=true"), "echo hello");
    wait_for_file(cluster, "old.txt", "hello\n");
    cluster.ctl_ok("service rm verified skipped");
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn journald_gets_dockers_fields_while_another_receiver_never_reads() {
    if !require_program("journalctl") {
        return;
    }
    let mut cluster = Cluster::start(1).with_busybox();
    let journald = Receiver::journald(&mut cluster);

    // The output is many times the size of the socket's and the pipe's buffers.
    let _stuck = UnixListener::bind(cluster.directory().join("stuck.sock")).unwrap();
    let script = "busybox seq 200000; echo finished";
    create(&cluster, "noisy", "syslog", "syslog-address=unix://DIR/stuck.sock", script);
    wait_for("finished", || cluster.ctl("service logs --tail=1 noisy").stdout);
    wait_for("stuck.sock: the receiver is slow or not responding", || status(&cluster));

    create(&cluster, "web", "journald", "labels=my.team env=STAGE,UNIT", "echo hello >&2");
    let record = wait_for("hello", || {
        let mut command = Command::new("journalctl");
        command.args(["-ojson", "CONTAINER_TAG=web", "-D"]).arg(cluster.directory().join("run/log/journal"));
        String::from_utf8(run_bounded(&mut command).unwrap().stdout).unwrap()
    });
    let record: serde_json::Value = serde_json::from_str(&record).unwrap();
    let id = record["CONTAINER_ID_FULL"].as_str().unwrap();
    assert!(id.starts_with(&cluster.running("web")[0].id));
    for (field, expected) in [
        ("MESSAGE", "hello"),
        ("PRIORITY", "3"),
        ("SYSLOG_IDENTIFIER", "web"),
        ("CONTAINER_ID", &id[..12]),
        ("CONTAINER_NAME", &format!("web.1.{id}")),
        ("IMAGE_NAME", "busybox:1"),
        ("MY_TEAM", "a]\nb"),
        ("STAGE", "prod"),
    ] {
        assert_eq!(record[field], expected, "{record}");
    }
    assert!(record.get("UNIT").is_none(), "{record}");
    cluster.ctl_ok("service rm web noisy");
    wait_until("the problem disappears", || !status(&cluster).contains("cannot forward logs"));
    drop(journald);
    cluster.finish();
}
