//! Tests of containers with a private user namespace.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};

use swarm_runtime::{ConfidentialData, FileAccess, InjectedFile, Mount, SessionEvent};

use crate::session_client::{output, shell};
use crate::support::Host;

/// Returns a line of `/proc/PID/status`, as seen from the host.
fn status(pid: i32, field: &str) -> String {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    status.lines().find(|line| line.starts_with(field)).unwrap().to_owned()
}

#[test]
fn container_root_is_unprivileged_on_the_host() {
    let host = Host::new();
    let data = host.home.path().join("data");
    fs::create_dir(&data).unwrap();
    fs::write(data.join("secret"), "of number 0").unwrap();
    fs::set_permissions(data.join("secret"), fs::Permissions::from_mode(0o600)).unwrap();
    // The container's root can read and write its image, volume and devices, but has no privileges over the host.
    let script = "id -u; cat /data/secret; echo; touch /data/made /made; chown 33:44 /data/made /made; \
                  stat -c '%u:%g' /made /data/made /bin/busybox /dev/null /run/key; echo x > /dev/null && echo null; \
                  hostname evil 2>/dev/null || echo no name; mount -t tmpfs none /tmp 2>/dev/null || echo no mount; \
                  mknod /node c 1 1 2>/dev/null || echo no node; kill -0 1 && echo ready; read wait";
    let mut spec = host.shell("private", script);
    (spec.private_users, spec.stdin) = (true, true);
    let source = data.clone();
    spec.mounts = vec![Mount::Bind {
        source,
        target: "/data".to_owned(),
        readonly: false,
        from_image: false,
        flags: Default::default(),
    }];
    let key = InjectedFile {
        target: "/run/key".to_owned(),
        uid: 7,
        gid: 8,
        mode: 0o400,
        content: b"k".to_vec(),
        access: FileAccess::ReadOnly,
    };
    spec.confidential = ConfidentialData { env: Vec::new(), files: vec![key] };
    // Without the user namespace, these capabilities would allow everything that the script tries.
    spec.cap_add = ["SYS_ADMIN", "MKNOD"].map(str::to_owned).to_vec();
    let container = host.start_until(spec, "ready");
    let lines = host.read_log("private", swarm_runtime::logs::Stream::Stdout);
    let expect = "0\nof number 0\n33:44\n33:44\n0:0\n0:0\n7:8\nnull\nno name\nno mount\nno node\nready\n";
    assert_eq!(lines, expect);

    let outside = status(container.init_pid(), "Uid:");
    let uid: u32 = outside.split_ascii_whitespace().nth(1).unwrap().parse().unwrap();
    assert!(uid >= 524_288, "{outside}");
    // On disk, the volume's files have the same UID and GID as inside the container.
    let made = fs::metadata(data.join("made")).unwrap();
    assert_eq!((made.uid(), made.gid()), (33, 44));

    // A later exec command has no more privileges.
    let command =
        shell("id -u; cat /data/secret; ! hostname evil 2>/dev/null && grep -c . /proc/self/uid_map");
    assert_eq!(output(&container, &command), "0\nof number 01\n");
    let (session, _streams) = container.exec(&shell("sleep 100")).unwrap();
    assert!(status(session.pid(), "Uid:").contains(&uid.to_string()));
    assert!(!matches!(session.next_event(), Ok(SessionEvent::Exited { .. })));
    drop(session);
    host.runtime.remove("private").unwrap();
}
