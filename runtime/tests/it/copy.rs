//! Tests of copying files out of and into running and idle containers.

use std::fs;
use std::io::Write;
use std::os::fd::OwnedFd;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use swarm_runtime::{Container, CopySpec, MergedLayers, SessionEvent, read_layer};
use swarm_test_support::Deadline;

use crate::session_client::{output, shell};
use crate::support::{Host, bind};

fn read_all(file: &OwnedFd) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut chunk = [0; 65536];
    let deadline = Deadline::start();
    loop {
        deadline.check("the copy to end");
        match rustix::io::read(file, &mut chunk) {
            Ok(0) => return bytes,
            Ok(length) => bytes.extend_from_slice(&chunk[..length]),
            Err(Errno::AGAIN) => wait(file, PollFlags::IN),
            Err(error) => panic!("{error}"),
        }
    }
}

fn wait(file: &OwnedFd, what: PollFlags) {
    let limit = Timespec { tv_sec: 60, tv_nsec: 0 };
    assert_eq!(poll(&mut [PollFd::new(file, what)], Some(&limit)).unwrap(), 1, "nothing happens");
}

fn wait_for_exit(session: &swarm_runtime::Session) -> i32 {
    let deadline = Deadline::start();
    loop {
        deadline.check("the copy to end");
        match session.next_event() {
            Ok(SessionEvent::Exited { code, .. }) => return code,
            Ok(other) => panic!("{other:?}"),
            Err(_) => {
                let socket = rustix::io::dup(session).unwrap();
                wait(&socket, PollFlags::IN);
            }
        }
    }
}

pub fn copy_out(container: &Container, path: &str, name: &str) -> (i32, Vec<u8>, String) {
    let copy = CopySpec::Out { path: path.to_owned(), name: name.to_owned(), follow: false };
    let (session, streams) = container.copy(&copy).unwrap();
    let archive = read_all(&streams.stdout.unwrap());
    let stderr_text = String::from_utf8(read_all(&streams.stderr.unwrap())).unwrap();
    (wait_for_exit(&session), archive, stderr_text)
}

/// Copies an archive into the container. `pack` builds the archive for the requested top-level name.
pub fn copy_in(container: &Container, path: &str, pack: impl FnOnce(&str) -> Vec<u8>) -> (i32, String) {
    let copy = CopySpec::In { path: path.to_owned(), owners: false };
    let (session, mut streams) = container.copy(&copy).unwrap();
    let stdout = streams.stdout.unwrap();
    wait(&stdout, PollFlags::IN);
    let mut line = [0; 256];
    let length = rustix::io::read(&stdout, &mut line).unwrap();
    if let Some(name) = line[..length].strip_suffix(b"\n") {
        let mut archive = &*pack(std::str::from_utf8(name).unwrap());
        let stdin = streams.stdin.take().unwrap();
        while !archive.is_empty() {
            match rustix::io::write(&stdin, archive) {
                Ok(length) => archive = &archive[length..],
                Err(Errno::AGAIN) => wait(&stdin, PollFlags::OUT),
                Err(_) => break,
            }
        }
    }
    let stderr_text = String::from_utf8(read_all(&streams.stderr.unwrap())).unwrap();
    (wait_for_exit(&session), stderr_text)
}

#[test]
fn a_tree_is_copied_out_and_back_in() {
    let host = Host::new();
    let container = host.start(host.shell("copy", "exec sleep 600"));
    let make = "mkdir -p /data/a; cd /data/a; seq 100000 > numbers; ln -s /etc/passwd link; touch mine; chown web mine";
    output(&container, &shell(&format!("{make}; mknod pipe p")));
    let (code, archive, stderr_text) = copy_out(&container, "/data/a", "b");
    assert_eq!((code, stderr_text.as_str()), (0, ""));
    let (code, stderr_text) = copy_in(&container, "/data", |name| {
        assert_eq!(name, "");
        archive
    });
    assert_eq!((code, stderr_text.as_str()), (0, ""));
    let look = "cd /data/b; echo *; tail -n 1 numbers; readlink link; stat -c %U mine";
    assert_eq!(output(&container, &shell(look)), "link mine numbers\n100000\n/etc/passwd\nroot\n");
    // Copy to a name that does not exist yet.
    let (code, _) = copy_in(&container, "/tmp/new", |name| {
        let mut archive = Vec::new();
        swarm_archive::pack(&host.layer().join("etc/passwd"), name, false, &mut archive).unwrap();
        archive
    });
    assert_eq!(code, 0);
    assert_eq!(output(&container, &shell("head -n 1 /tmp/new")), "root:x:0:0:root:/root:/bin/sh\n");
    let (code, _, stderr_text) = copy_out(&container, "/no/such", "x");
    assert_eq!((code, stderr_text.as_str()), (1, "/no/such: No such file or directory (os error 2)\n"));
    let (code, stderr_text) = copy_in(&container, "/no/such/x", |_| panic!("there is nothing to pack for"));
    assert_eq!((code, stderr_text.as_str()), (1, "no such directory: /no/such\n"));
    host.runtime.remove("copy").unwrap();
}

#[test]
fn a_kept_layer_has_files_before_between_and_after_its_containers() {
    let host = Host::new();
    let spec = |id: &str, script: &str| {
        let mut spec = host.shell(id, script);
        spec.mounts = vec![bind("private", "/volume", false)];
        spec
    };
    let start = |spec: swarm_runtime::ContainerSpec| {
        host.runtime.use_kept_layer(&spec.id, "kept").unwrap();
        host.runtime.restart(spec)
    };
    let idle = host.runtime.start_idle(spec("idle", "touch /ran"), "kept").unwrap();
    for path in ["/early", "/volume/early"] {
        let copied = copy_in(&idle, path, |name| {
            let mut archive = Vec::new();
            swarm_archive::pack(&host.layer().join("etc/passwd"), name, false, &mut archive).unwrap();
            archive
        });
        assert_eq!(copied, (0, String::new()));
    }
    host.runtime.remove("idle").unwrap();
    // Neither a failed start nor the clean-up after it deletes the files.
    let mut broken = spec("broken", "");
    broken.args = vec!["missing".to_owned()];
    assert!(start(broken).is_err());
    host.runtime.discard_writable_layer("broken").unwrap();
    host.runtime.remove("broken").unwrap();

    let container = start(spec("real", "exec sleep 600")).unwrap();
    let script = "cmp /early /volume/early && test ! -e /ran && rm /etc/passwd && echo late | tee /late";
    assert_eq!(output(&container, &shell(script)), "late\n");
    assert!(host.runtime.layer_usage("real", u64::MAX).unwrap().files >= 3);
    let layer = host.runtime.kept_layer("kept").unwrap();
    let exist = || Ok(["/late", "/bin/sh", "/etc/passwd"].map(|path| fs::symlink_metadata(path).is_ok()));
    // In the layer itself, a deleted file is a whiteout.
    assert_eq!(read_layer(&layer, exist).unwrap(), [true, false, true]);
    let merged =
        MergedLayers::mount(&[host.layer(), layer.clone()], &host.home.path().join("scratch")).unwrap();
    assert_eq!(merged.read(exist).unwrap(), [true, true, false]);
    drop(merged);
    host.runtime.remove("real").unwrap();
    assert_eq!(fs::read_to_string(layer.join("late")).unwrap(), "late\n");
    host.runtime.remove_kept_layer("kept").unwrap();
    assert!(!layer.exists());
}

#[test]
fn container_symlinks_never_redirect_a_copy_to_the_host() {
    let host = Host::new();
    let canary = host.home.path().join("canary");
    fs::create_dir(&canary).unwrap();
    fs::File::create(canary.join("secret")).unwrap().write_all(b"secret").unwrap();
    // The container keeps swapping a directory with a symlink to the host path.
    let script = format!(
        "mkdir -p /swap/real; ln -s {} /swap/link; ln -s /proc/self/root /swap/root; echo ready; \
         while :; do mv /swap/real /swap/x; mv /swap/link /swap/real; mv /swap/real /swap/link; mv /swap/x /swap/real; done",
        canary.display()
    );
    let container = host.start_until(host.shell("links", &script), "ready");
    for _ in 0..50 {
        let (_, archive, _) = copy_out(&container, "/swap/real/secret", "x");
        assert!(!contains_secret(&archive));
        copy_in(&container, "/swap/real", |name| {
            let mut archive = Vec::new();
            let name = if name.is_empty() { "written" } else { name };
            swarm_archive::pack(&host.layer().join("etc/passwd"), name, false, &mut archive).unwrap();
            archive
        });
    }
    let (_, archive, _) = copy_out(&container, &format!("/swap/root{}", canary.display()), "x");
    assert!(!contains_secret(&archive));
    assert_eq!(fs::read_dir(&canary).unwrap().count(), 1);
    host.runtime.remove("links").unwrap();
}

fn contains_secret(archive: &[u8]) -> bool {
    archive.windows(7).any(|bytes| bytes == b"secret\0")
}
