//! Checks the machine's cgroups, overlayfs support, disk, CA certificates, network interfaces and firewalls.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

use swarm_errors::chain;
use swarm_image::DiskSpace;
use swarm_model::{DataPort, MANAGER_PORT};

use super::{Finding, Host};

const REQUIRED_CONTROLLERS: [&str; 3] = ["cpu", "memory", "pids"];
const LATENCY_SAMPLES: usize = 16;
/// The longest time that a synced write takes on a good disk. Every write of a manager waits for a sync.
const SLOW_SYNC_THRESHOLD: Duration = Duration::from_millis(10);
/// With less free space, unpacking images will soon fail.
const MIN_FREE_BYTES: u64 = 2 << 30;
const MIN_FREE_PERCENT: u64 = 10;
/// A smaller MTU causes a warning, because the tunnel to other nodes takes another 50 bytes of each packet.
const MIN_RECOMMENDED_MTU: u16 = 1450;
/// IPv6 needs 1280 bytes inside the tunnel.
pub const MIN_IPV6_MTU: u16 = 1330;

pub fn check_cgroups() -> Finding {
    const SUBJECT: &str = "cgroups";
    const ADVICE: &str =
        "boot with the kernel parameters systemd.unified_cgroup_hierarchy=1 cgroup_enable=memory";
    let mounts = fs::read("/proc/self/mountinfo").unwrap_or_default();
    let (unified, legacy) = mounted_controllers(&mounts);
    let lacks =
        |have: &[String]| REQUIRED_CONTROLLERS.iter().any(|required| !have.iter().any(|one| one == required));
    let text = REQUIRED_CONTROLLERS.join(", ");
    if !lacks(&unified) {
        Finding::ok(SUBJECT, format!("version 2 with {text}"))
    } else if !lacks(&legacy) {
        Finding::ok(SUBJECT, format!("version 1 with {text}"))
    } else {
        let found = format!(
            "missing cgroup controllers: {text} are required; cgroup v2 has {unified:?}, cgroup v1 \
             has {legacy:?}"
        );
        Finding::failure(SUBJECT, found, ADVICE)
    }
}

/// Returns the cgroup v2 controllers and the cgroup v1 controllers, given the text of `mountinfo`.
fn mounted_controllers(mounts: &[u8]) -> (Vec<String>, Vec<String>) {
    let (mut unified, mut legacy) = (Vec::new(), Vec::new());
    for mount in swarm_runtime::parse_mounts(mounts) {
        match mount.fs_type.as_str() {
            "cgroup2" => {
                let list =
                    fs::read_to_string(mount.mount_point.join("cgroup.controllers")).unwrap_or_default();
                unified.extend(list.split_whitespace().map(str::to_owned));
            }
            "cgroup" => legacy.extend(mount.super_options.into_keys()),
            _ => {}
        }
    }
    (unified, legacy)
}

pub fn check_overlayfs() -> Finding {
    const SUBJECT: &str = "overlayfs";
    // Unlike reading /proc/filesystems, `fsopen` loads the kernel module.
    match rustix::mount::fsopen("overlay", rustix::mount::FsOpenFlags::FSOPEN_CLOEXEC) {
        Ok(_) => Finding::ok(SUBJECT, "available"),
        Err(error) => Finding::failure(
            SUBJECT,
            format!("not available, so containers cannot start: {error}"),
            "modprobe overlay",
        ),
    }
}

/// Only a warning, because a host can work with plain HTTP or a registry's own CA.
pub fn check_root_certificates() -> Finding {
    const SUBJECT: &str = "CA certificates";
    match swarm_image::certificate_verifier("") {
        Ok(_) => Finding::ok(SUBJECT, "installed"),
        Err(_) => Finding::warning(
            SUBJECT,
            "not found, so HTTPS to registries, ACME CAs, webhooks and S3 fails",
            "install the package ca-certificates",
        ),
    }
}

pub fn check_free_space(directory: &Path) -> Finding {
    const SUBJECT: &str = "disk space";
    let path = directory.display();
    let advice = format!("free up space on the file system of {path}; to list images: swarmctl image ls");
    let space = match DiskSpace::for_path(directory) {
        Ok(space) => space,
        Err(error) => return Finding::failure(SUBJECT, format!("{path}: {error}"), advice),
    };
    let percent = space.free_bytes.saturating_mul(100) / space.total_bytes.max(1);
    let found = format!("{:.1} GiB free ({percent} %)", space.free_bytes as f64 / f64::from(1 << 30));
    if space.total_inodes > 0 && space.free_inodes == 0 {
        Finding::failure(SUBJECT, "no free inodes", advice)
    } else if space.free_bytes < MIN_FREE_BYTES || percent < MIN_FREE_PERCENT {
        Finding::warning(SUBJECT, found, advice)
    } else {
        Finding::ok(SUBJECT, found)
    }
}

/// Reports other nearly full file systems. The executor watches the agent's own file system and frees space there.
pub fn check_other_disks(host: &Host) -> Vec<Finding> {
    let device = |path: &Path| path.metadata().ok().map(|metadata| metadata.dev());
    let full = host.other_disks.iter().filter_map(|(path, needed)| {
        let space = DiskSpace::for_path(path).ok()?;
        let is_full = match space.shortage_message() {
            Some(_) => device(path) != device(&host.directory),
            None => space.free_bytes < *needed,
        };
        let (path, free, inodes) = (path.display(), space.free_bytes >> 20, space.free_inodes);
        is_full.then(|| {
            format!("the file system of {path} is nearly full: {free} MiB and {inodes} inodes are free")
        })
    });
    full.map(|found| Finding::failure("disk space", found, "")).collect()
}

pub fn check_disk_latency(directory: &Path) -> Finding {
    const SUBJECT: &str = "disk latency";
    match time_synced_writes(&directory.join("doctor.tmp")) {
        Err(error) => Finding::failure(
            SUBJECT,
            format!("cannot write to {}: {error}", directory.display()),
            "free up disk space or replace the disk",
        ),
        Ok(mut times) => {
            times.sort_unstable();
            let (median, worst) = (times[LATENCY_SAMPLES / 2], times[LATENCY_SAMPLES - 1]);
            let found = format!(
                "a write with fsync takes {:.1} ms (median), {:.1} ms at worst",
                median.as_secs_f64() * 1e3,
                worst.as_secs_f64() * 1e3
            );
            if median > SLOW_SYNC_THRESHOLD {
                Finding::warning(SUBJECT, found, "on a manager, move the data directory to a faster disk")
            } else {
                Finding::ok(SUBJECT, found)
            }
        }
    }
}

fn time_synced_writes(path: &Path) -> io::Result<Vec<Duration>> {
    let mut file = OpenOptions::new().write(true).create(true).truncate(true).open(path)?;
    let times = (0..LATENCY_SAMPLES).map(|_| time_synced_write(&mut file)).collect();
    fs::remove_file(path)?;
    times
}

fn time_synced_write(file: &mut File) -> io::Result<Duration> {
    let started = Instant::now();
    file.write_all(&[0; 4096])?;
    file.sync_data()?;
    Ok(started.elapsed())
}

/// Checks a cluster member's network settings, and the interface that carries its tunnel traffic.
pub fn check_data_path(host: &Host) -> Vec<Finding> {
    const SUBJECT: &str = "data path";
    let Some(data_address) = host.data_address else { return Vec::new() };
    let examined = match swarm_network::examine_host_network(data_address) {
        Ok(examined) => examined,
        Err(error) => {
            let advice = "use a kernel that supports the missing networking feature";
            return vec![Finding::failure(SUBJECT, chain(&error), advice)];
        }
    };
    let interface = match examined.mtu {
        None => Finding::failure(
            SUBJECT,
            format!("no network interface has the address {data_address}"),
            "assign the address to this machine again, or leave and rejoin with a different \
             --data-path-addr",
        ),
        Some(mtu) if mtu < MIN_IPV6_MTU => Finding::warning(
            SUBJECT,
            format!("{data_address}, MTU {mtu}: published ports and outbound connections use only IPv4"),
            format!("for IPv6, raise the MTU of the network interface to at least {MIN_IPV6_MTU}"),
        ),
        Some(mtu) if mtu < MIN_RECOMMENDED_MTU => Finding::warning(
            SUBJECT,
            format!("{data_address}, MTU {mtu}: the MTU in containers is only {}", mtu.saturating_sub(50)),
            "raise the MTU of the network interface",
        ),
        Some(mtu) => Finding::ok(SUBJECT, format!("{data_address}, MTU {mtu}")),
    };
    let mut findings = vec![interface];
    findings.extend(examined.missing_parts.into_iter().map(|text| {
        Finding::failure(
            SUBJECT,
            text,
            "restart swarmd; its log shows which network settings could not be restored: journalctl \
             -u swarmd",
        )
    }));
    let undersized = examined.undersized_tables.into_iter();
    findings.extend(undersized.map(|(found, advice)| Finding::warning(SUBJECT, found, advice)));
    findings
}

/// Finds the firewall chains that drop the cluster's packets. Input chains are checked only before the host joins,
/// because a member tests its ports with real connections.
pub fn check_firewalls(host: &Host) -> Vec<Finding> {
    const SUBJECT: &str = "firewall";
    let is_member = host.data_address.is_some();
    let inputs = if is_member { Ok(Vec::new()) } else { swarm_network::default_deny_inputs() };
    let (dropping, inputs) = match (swarm_network::find_blocking_firewalls(), inputs) {
        (Ok(dropping), Ok(inputs)) => (dropping, inputs),
        // `check_data_path` reports this error.
        _ if is_member => return Vec::new(),
        (Err(error), _) | (_, Err(error)) => {
            return vec![Finding::warning(SUBJECT, chain(&error), "check the rules with: nft list ruleset")];
        }
    };
    let passed = dropping.is_empty().then(|| Finding::ok(SUBJECT, "no firewall drops forwarded packets"));
    let failed = dropping.into_iter().map(|chain| Finding::failure(SUBJECT, chain.problem, chain.advice));
    let (vxlan, wireguard) = (DataPort::FOR_NEW_CLUSTERS.0, DataPort::FOR_NEW_CLUSTERS.0 + 1);
    let advice =
        format!("check that other nodes can reach TCP {MANAGER_PORT}, UDP {vxlan} and UDP {wireguard}");
    let closed = inputs.into_iter().map(|name| {
        let found = format!("nftables chain {name} denies incoming packets by default");
        Finding::warning(SUBJECT, found, &advice)
    });
    passed.into_iter().chain(failed).chain(closed).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn controllers_of_version_1_are_read_from_the_mounts() {
        let mounts = "30 25 0:26 / /sys/fs/cgroup/memory rw shared:9 - cgroup cgroup rw,memory\n\
                      31 25 0:27 / /sys/fs/cgroup/cpu rw shared:10 - cgroup cgroup rw,cpu,cpuacct\n\
                      32 25 0:28 / /nowhere rw - cgroup2 cgroup2 rw\n";
        let (unified, legacy) = mounted_controllers(mounts.as_bytes());
        assert!(unified.is_empty());
        assert!(["memory", "cpu", "cpuacct"].iter().all(|name| legacy.iter().any(|one| one == name)));
    }
}
