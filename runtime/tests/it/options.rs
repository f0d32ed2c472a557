//! Tests of container options, each observed from inside the container.

use std::path::Path;

use swarm_runtime::{ContainerSpec, Device};

use crate::support::Host;

/// Runs `script`, which must succeed, in a container whose spec `change` has modified, and returns its stdout.
fn output_with(change: impl FnOnce(&mut ContainerSpec), script: &str) -> String {
    let host = Host::new();
    let mut spec = host.shell("seen", script);
    change(&mut spec);
    let run = host.run(spec);
    assert_eq!(run.exit.code, 0, "{run:?}");
    run.stdout
}

fn device(source: &str, target: &str, access: &str) -> Device {
    Device { source: source.into(), target: target.into(), access: access.to_owned(), ..Device::default() }
}

#[test]
fn a_device_can_be_opened_only_with_the_granted_access() {
    assert!(Path::new("/dev/kmsg").exists(), "every host has one");
    let script = "(: >/dev/own/log) && echo writes; (: </dev/own/log) 2>/dev/null || echo refused";
    let add_device = |spec: &mut ContainerSpec| {
        spec.devices = vec![device("/dev/kmsg", "/dev/own/log", "w")];
        // Reading `/dev/kmsg` also requires this capability.
        spec.cap_add = vec!["SYSLOG".to_owned()];
    };
    assert_eq!(output_with(add_device, script), "writes\nrefused\n");
    let host = Host::new();
    let mut spec = host.shell("missing", "true");
    spec.devices = vec![device("/dev/no-such", "/dev/x", "rw")];
    assert!(host.start_error(spec).contains("devices"));
    let mut spec = host.shell("outside", "true");
    spec.devices = vec![device("/dev/../etc/passwd", "/dev/x", "rw")];
    assert!(host.start_error(spec).contains("under /dev"));
}

#[test]
fn a_privileged_container_has_the_privileges_of_host_root() {
    let script = "mount -t tmpfs x /tmp && echo mounts; [ -w /proc/sys/kernel/core_pattern ] && echo writes; \
                  (: </dev/kmsg) && echo opens; grep -q 'Seccomp:.0' /proc/self/status && echo calls";
    let privileged = |spec: &mut ContainerSpec| spec.privileged = true;
    assert_eq!(output_with(privileged, script), "mounts\nwrites\nopens\ncalls\n");
}

#[test]
fn no_new_privs_and_seccomp_follow_the_spec() {
    let script = "grep -E 'NoNewPrivs|Seccomp:' /proc/self/status | tr -d '\t\n'";
    let web = |spec: &mut ContainerSpec| spec.user = "web".to_owned();
    assert_eq!(output_with(web, script), "NoNewPrivs:1Seccomp:2");
    let with_new = |spec: &mut ContainerSpec| {
        web(spec);
        spec.new_privileges = true;
    };
    assert_eq!(output_with(with_new, script), "NoNewPrivs:0Seccomp:2");
    assert_eq!(output_with(|spec| spec.seccomp_unconfined = true, script), "NoNewPrivs:1Seccomp:0");
}

#[test]
fn host_pid_shares_the_namespace_and_leaves_no_process_behind() {
    let host = Host::new();
    let mut spec = host.shell("pids", "sleep 600 & readlink /proc/self/ns/pid; exit 3");
    spec.host_pid = true;
    let run = host.run(spec);
    let own = std::fs::read_link("/proc/self/ns/pid").unwrap();
    assert_eq!((run.exit.code, run.stdout.trim()), (3, own.to_str().unwrap()));
    // Dropping `host` checks that no process or cgroup is left.
}

#[test]
fn memory_oom_score_and_cpuset_options_are_applied() {
    let shm = |spec: &mut ContainerSpec| spec.shm_bytes = Some(8 << 20);
    assert!(output_with(shm, "grep ' /dev/shm ' /proc/self/mounts").contains("size=8192k"));
    assert_eq!(output_with(|spec| spec.oom_score_adj = 300, "cat /proc/self/oom_score_adj"), "300\n");
    let first = |spec: &mut ContainerSpec| spec.resources.cpuset_cpus = Some("0".to_owned());
    assert_eq!(
        output_with(first, "grep Cpus_allowed_list /proc/self/status | tr -d '\t'"),
        "Cpus_allowed_list:0\n"
    );
    let swap = |spec: &mut ContainerSpec| {
        spec.resources.memory_bytes = Some(32 << 20);
        spec.resources.memory_swap_bytes = Some(64 << 20);
    };
    let limits = "cat /sys/fs/cgroup/memory/memory.memsw.limit_in_bytes /sys/fs/cgroup/memory.swap.max 2>/dev/null; true";
    let limit = output_with(swap, limits);
    // Not every kernel has swap accounting.
    assert!(["", "67108864\n", "33554432\n"].contains(&limit.as_str()), "{limit}");
}

#[test]
fn cpu_shares_and_block_io_weight_are_applied() {
    let shares = |spec: &mut ContainerSpec| {
        spec.resources.cpu_shares = Some(512);
        spec.resources.cpuset_mems = Some("0".to_owned());
    };
    let script = "cat /sys/fs/cgroup/cpu/cpu.shares /sys/fs/cgroup/cpu.weight 2>/dev/null; \
                  grep Mems_allowed_list /proc/self/status | tr -d '\t'";
    let printed = output_with(shares, script);
    assert!(
        ["512\nMems_allowed_list:0\n", "50\nMems_allowed_list:0\n"].contains(&printed.as_str()),
        "{printed}"
    );
    let host = Host::new();
    let mut spec =
        host.shell("disk", "cat /sys/fs/cgroup/io.weight /sys/fs/cgroup/io.bfq.weight 2>/dev/null; true");
    spec.resources.blkio_weight = Some(1_000);
    // Not every disk scheduler supports weights. The start should then fail instead of ignoring the weight.
    match host.runtime.start(spec) {
        Ok(container) => {
            let printed = host.finish(&container).stdout;
            assert!(printed.is_empty() || printed.contains("1000"), "{printed}");
            host.runtime.remove("disk").unwrap();
        }
        Err(error) => {
            let cause = std::error::Error::source(&error).map(ToString::to_string).unwrap_or_default();
            assert!(cause.contains("set the block I/O weight of"), "{error}: {cause}");
        }
    }
}

#[test]
fn a_cpu_burst_is_written_to_the_cgroup() {
    let burst = |spec: &mut ContainerSpec| {
        let [legacy, unified, value] = ["cpu.cfs_burst_us", "cpu.max.burst", "20000"].map(str::to_owned);
        spec.resources.files = vec![swarm_runtime::CgroupFile { legacy, unified, value }];
        spec.resources.cpu_nanos = Some(500_000_000);
    };
    let script = "cat /sys/fs/cgroup/cpu/cpu.cfs_burst_us /sys/fs/cgroup/cpu.max.burst 2>/dev/null; true";
    assert_eq!(output_with(burst, script), "20000\n");
}
