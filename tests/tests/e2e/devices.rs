//! Tests CDI devices and NFS mounts.

use std::fs;

use swarm_test_support::{Missing, skip};
use swarm_tests::e2e::{Cluster, Options};

/// A CDI spec with two devices and shared container edits. The hook finds the container's root as vendor hooks do.
const CDI_SPEC: &str = r#"
cdiVersion: 0.6.0
kind: example.com/gpu
containerEdits:
  env: [VENDOR=here]
  mounts: [{hostPath: /etc/hostname, containerPath: /usr/lib/vendor, options: [ro, rbind]}]
  hooks:
    - hookName: createContainer
      path: /bin/sh
      args:
        - sh
        - -c
        - |
          bundle=$(sed 's/.*"bundle":"\([^"]*\)".*/\1/')
          root=$(sed 's/.*"path":"\([^"]*\)".*/\1/' "$bundle/config.json")
          echo "$VERSION" > "$root/driver"
      env: [PATH=/usr/bin:/bin, VERSION=7]
devices:
  - {name: "0", containerEdits: {deviceNodes: [{path: /dev/card0, hostPath: /dev/zero, fileMode: 432}]}}
  - {name: "1", containerEdits: {deviceNodes: [{path: /dev/card1, hostPath: /dev/full}]}}
  - {name: serial-1, containerEdits: {deviceNodes: [{path: /dev/card1, hostPath: /dev/full}]}}
  - {name: all, containerEdits: {deviceNodes: [{path: /dev/card0, hostPath: /dev/zero}, {path: /dev/card1, hostPath: /dev/full}]}}
"#;

fn cluster(daemon_flags: &[&str]) -> Cluster {
    let daemon_flags = daemon_flags.iter().map(ToString::to_string).collect();
    Cluster::with(Options { nodes: 1, daemon_flags, ..Options::default() }).with_busybox()
}

fn create(cluster: &Cluster, name: &str, options: &str) {
    cluster.ctl_ok(&format!("service create --name {name} {options} busybox:1 sleep 1000"));
}

fn wait_for_task_message(cluster: &Cluster, service: &str, expect: &str) {
    cluster.wait_stdout(&["service", "ps", "--no-trunc", service], |output| output.contains(expect));
}

#[test]
fn a_task_gets_cdi_devices_with_their_container_edits() {
    let vendors = tempfile::tempdir().expect("a directory");
    let directory = vendors.path().display().to_string();
    let cluster = cluster(&["--cdi-spec-dir", &directory]);
    create(&cluster, "train", "--detach --gpus 1");
    wait_for_task_message(&cluster, "train", "no suitable node: 1 without a free gpu");

    // The driver's spec is installed while the daemon runs, next to an invalid spec file.
    fs::write(vendors.path().join("broken.json"), "{").expect("written");
    fs::write(vendors.path().join("vendor.yaml"), CDI_SPEC).expect("written");
    let seen = "ls /dev/card*; head -c 1 /dev/card0 | wc -c; cat /driver; echo $VENDOR $DOCKER_RESOURCE_GPU; ls /usr/lib/vendor";
    cluster.wait_output(1, &format!("exec train sh -c '{seen}'"), |inspected| {
        let expect = "/dev/card0\n1\n7\nhere example.com/gpu=0\n/usr/lib/vendor\n";
        inspected.stdout == expect
    });
    let node = cluster.ctl_ok("node inspect --pretty node-1");
    assert!(node.contains("gpu:             2 (1 reserved): example.com/gpu=0 example.com/gpu=1"), "{node}");
    assert!(node.contains("example.com/gpu=all") && node.contains("example.com/gpu=serial-1"), "{node}");

    create(&cluster, "whole", "--detach --gpus all");
    wait_for_task_message(&cluster, "whole", "1 with 1 gpu free (2 needed)");
    cluster.ctl_ok("service rm train");
    cluster.wait_output(1, "exec whole sh -c 'ls /dev/card*'", |inspected| {
        inspected.stdout == "/dev/card0\n/dev/card1\n"
    });

    // A device that is requested by name is not reserved exclusively.
    create(&cluster, "named", "--device example.com/gpu=serial-1");
    assert_eq!(cluster.ctl_ok("exec named sh -c 'ls /dev/card*'"), "/dev/card1\n");
    create(&cluster, "lost", "--detach --device example.com/gpu=7");
    wait_for_task_message(&cluster, "lost", "no suitable node: 1 without the device example.com/gpu=7");
    cluster.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn an_unusable_nfs_server_fails_only_its_task() {
    let cluster = cluster(&[]);
    create(&cluster, "files", "--detach --mount=type=nfs,source=127.0.0.1:/srv,target=/data");
    create(&cluster, "other", "");
    wait_for_task_message(&cluster, "files", "mount on \"/data\": source 127.0.0.1:/srv");
    let inspected = cluster.ctl_ok("service inspect files");
    assert!(inspected.contains("\"OnNodeLoss\": \"fence\""), "{inspected}");
    let kernel = fs::read_to_string("/proc/filesystems").expect("the kernel's file systems");
    if !kernel.contains("\tnfs") {
        skip(
            Missing::KernelFeature,
            "the kernel has no NFS client, so the mount failed before it reached a server",
        );
    }
    cluster.finish();
}
