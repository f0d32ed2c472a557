//! Tests that secrets and configs stay in memory, can be replaced in a running container, and are in no runtime file.

use std::fs;
use std::path::Path;

use swarm_runtime::{ConfidentialData, FileAccess, InjectedFile, Signal};

use crate::session_client::{output, shell};
use crate::support::Host;

fn file(target: &str, content: &str) -> InjectedFile {
    InjectedFile {
        target: target.to_owned(),
        uid: 7,
        gid: 8,
        mode: 0o440,
        content: content.into(),
        access: FileAccess::ReadOnly,
    }
}

fn files_containing(directory: &Path, text: &str) -> Vec<String> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).unwrap().map(Result::unwrap) {
        let kind = entry.file_type().unwrap();
        if kind.is_dir() {
            found.extend(files_containing(&entry.path(), text));
        } else if kind.is_file() {
            let bytes = fs::read(entry.path()).unwrap();
            let holds = bytes.windows(text.len()).any(|window| window == text.as_bytes());
            found.extend(holds.then(|| entry.path().display().to_string()));
        }
    }
    found
}

#[test]
fn files_and_variables_are_in_memory_only() {
    let host = Host::new();
    let script = "stat -c '%a %u:%g' /run/secrets/key; cat /run/secrets/key /etc/app/conf; echo $TOKEN; \
                  ! echo x > /run/secrets/key; echo mounts: $(grep -c ' /run/secrets/key .* tmpfs ' /proc/self/mountinfo); read wait";
    for init in [false, true] {
        let id = if init { "with-init" } else { "plain" };
        let mut spec = host.shell(id, script);
        (spec.stdin, spec.init) = (true, init);
        spec.confidential = ConfidentialData {
            env: vec!["TOKEN=canary-1".to_owned()],
            files: vec![file("/run/secrets/key", "canary-2\n"), file("/etc/app/conf", "canary-3\n")],
        };
        let container = host.start_until(spec, "mounts:");
        assert_eq!(output(&container, &shell("echo $TOKEN")), "canary-1\n");
        let lines = host.read_log(id, swarm_runtime::logs::Stream::Stdout);
        assert_eq!(lines, "440 7:8\ncanary-2\ncanary-3\ncanary-1\nmounts: 1\n");
        let written = files_containing(host.home.path(), "canary-");
        assert!(written.iter().all(|path| path.contains("/logs/")), "{written:?}");
        host.runtime.remove(id).unwrap();
    }
}

#[test]
fn files_are_replaced_in_a_running_container() {
    let host = Host::new();
    let script = "trap 'cat /a/one /two; readlink /proc/self/fd/9; cat <&9' HUP; exec 9</two; echo ready; \
                  while :; do sleep 0.01; done";
    let mut spec = host.shell("renewed", script);
    spec.read_only_root = true;
    spec.confidential.files = vec![file("/a/one", "old 1\n"), file("/two", "old 2\n")];
    let container = host.start_until(spec, "ready");
    assert_eq!(container.update_files(&[file("/a/one", "old 1\n")]).unwrap(), [""; 0]);
    for round in 0..3 {
        let new = format!("new {round}\n");
        let changed = container.update_files(&[file("/a/one", "old 1\n"), file("/two", &new)]).unwrap();
        assert_eq!(changed, ["/two"]);
        container.signal(Signal::HUP).unwrap();
        host.wait_for_line("renewed", new.trim());
    }
    let mounts = fs::read_to_string(format!("/proc/{}/mountinfo", container.init_pid())).unwrap();
    // Before Linux 6.5, an atomic replacement can only cover the old mount.
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap();
    let version = release.split(['.', '-']).take(2).map(|number| number.parse::<u32>().unwrap());
    let expected = if version.lt([6, 5]) { 4 } else { 1 };
    assert_eq!(mounts.lines().filter(|line| line.contains(" /two ")).count(), expected, "{mounts}");
    container.kill().unwrap();
    host.finish(&container);
    assert!(container.update_files(&[file("/two", "")]).is_err());
    host.runtime.remove("renewed").unwrap();
}
