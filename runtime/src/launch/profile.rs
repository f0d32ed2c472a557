//! Converts a `ContainerSpec` to a blueprint. Adds the mounts that programs expect, and hides the kernel interfaces
//! that expose or control the host.

use std::path::{Path, PathBuf};

use rustix::fs::FileType;
use rustix::mount::{MountAttrFlags, MountPropagationFlags};

use super::blueprint::{
    Blueprint, CapabilityGrant, DeviceFile, MountContent, MountPoint, Process, Root, UserIdentity,
};
use super::mounts::NOSUID_NOEXEC_NODEV;
use super::seccomp;
use crate::apparmor;
use crate::confidential::ConfidentialData;
use crate::container_directory::LaunchRecord;
use crate::devices::DeviceNode;
use crate::failure::Failure;
use crate::spec::{ContainerSpec, Mount, capabilities};
use crate::sys::MountChange;

/// Paths in `/proc` and `/sys` that expose or control the host. The list is from Docker's default profile.
const MASKED_PATHS: [&str; 12] = [
    "/proc/acpi",
    "/proc/asound",
    "/proc/interrupts",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/sched_debug",
    "/proc/scsi",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/sys/devices/virtual/powercap",
    "/sys/firmware",
];
/// The read-only paths of Docker's default profile.
const READ_ONLY_PATHS: [&str; 5] = ["/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger"];
/// The size of `/dev` and the default size of `/dev/shm`, as in Docker.
const DEV_SIZE: &str = "65536k";
/// A mount must not bring setuid programs or devices into a container.
const NOSUID_NODEV: MountAttrFlags =
    MountAttrFlags::MOUNT_ATTR_NOSUID.union(MountAttrFlags::MOUNT_ATTR_NODEV);
const READ_ONLY_MOUNT: MountAttrFlags = MountAttrFlags::MOUNT_ATTR_RDONLY;

pub fn build_blueprint(launch: &LaunchRecord, confidential: ConfidentialData) -> Result<Blueprint, Failure> {
    let spec = &launch.spec;
    let mut process = main_process(spec)?;
    process.env.extend(confidential.env);
    let (read_only_paths, masked) = if spec.privileged {
        Default::default()
    } else {
        (READ_ONLY_PATHS.map(PathBuf::from).to_vec(), masked_paths())
    };
    Ok(Blueprint {
        hostname: (!spec.host_uts).then_some(spec.hostname.clone()),
        domain_name: spec.domain_name.clone().filter(|_| !spec.host_uts),
        root: Root::Layers(spec.layers.clone()),
        read_only_root: spec.read_only_root,
        root_propagation: MountPropagationFlags::empty(),
        new_cgroup_namespace: true,
        mounts: kernel_mounts(spec)
            .into_iter()
            .chain(etc_mounts(spec))
            .chain(spec.mounts.iter().map(convert_mount))
            .collect(),
        devices: Some(launch.devices.iter().map(device_file).collect()),
        sysctls: sysctls(launch),
        read_only_paths,
        masked_paths: masked,
        injected_files: confidential.files,
        process,
    })
}

/// Builds the container's main process, which is also the template for exec commands.
pub fn main_process(spec: &ContainerSpec) -> Result<Process, Failure> {
    let granted = capabilities::for_spec(spec)
        .map_err(|error| Failure::setup("determine the container's Linux capabilities", &error))?;
    Ok(Process {
        args: spec.args.clone(),
        env: spec.env.clone(),
        cwd: spec.cwd.clone(),
        user: UserIdentity::Named { user: spec.user.clone(), groups: spec.additional_groups.clone() },
        umask: 0o022,
        has_terminal: spec.terminal,
        capabilities: CapabilityGrant::RootOnly(granted),
        limits: spec.ulimits.clone(),
        allows_new_privileges: spec.new_privileges || spec.privileged,
        seccomp_filter: seccomp::build_filter(spec)?,
        is_external_filter: false,
        oom_score_adj: Some(spec.oom_score_adj),
        apparmor_profile: apparmor::profile_for(spec, granted),
        init: spec.init,
        extra_fd_count: 0,
    })
}

/// Returns the masked paths, including each CPU's thermal counters, a side channel that Docker also masks.
fn masked_paths() -> Vec<PathBuf> {
    let cpus = (0..).map(|cpu| PathBuf::from(format!("/sys/devices/system/cpu/cpu{cpu}")));
    let counters = cpus.take_while(|cpu| cpu.exists()).map(|cpu| cpu.join("thermal_throttle"));
    MASKED_PATHS.map(PathBuf::from).into_iter().chain(counters).collect()
}

/// Returns the mounts under `/dev`, `/proc` and `/sys`. Only a privileged container may write to `/sys`.
fn kernel_mounts(spec: &ContainerSpec) -> Vec<MountPoint> {
    let new = |target: &str, filesystem: &str, options: &[(&str, &str)], attributes| {
        let options = options.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        let content = MountContent::Filesystem { filesystem: filesystem.to_owned(), options };
        mount_point(target, content, attributes)
    };
    let nosuid_noexec = MountAttrFlags::MOUNT_ATTR_NOSUID | MountAttrFlags::MOUNT_ATTR_NOEXEC;
    let shared_memory = spec.shm_bytes.map(|bytes| bytes.to_string());
    let shared_memory = shared_memory.as_deref().unwrap_or(DEV_SIZE);
    let sys_attributes =
        if spec.privileged { NOSUID_NOEXEC_NODEV } else { NOSUID_NOEXEC_NODEV | READ_ONLY_MOUNT };
    // GID 5 is `tty` in all distributions. `max` is low, because all containers share the host's 3,000 or so PTYs.
    let terminals = [("ptmxmode", "0666"), ("mode", "0620"), ("gid", "5"), ("max", "256")];
    vec![
        new("/dev", "tmpfs", &[("mode", "755"), ("size", DEV_SIZE)], MountAttrFlags::MOUNT_ATTR_NOSUID),
        new("/dev/pts", "devpts", &terminals, nosuid_noexec),
        new("/dev/shm", "tmpfs", &[("mode", "1777"), ("size", shared_memory)], NOSUID_NOEXEC_NODEV),
        new("/dev/mqueue", "mqueue", &[], NOSUID_NOEXEC_NODEV),
        new("/proc", "proc", &[], NOSUID_NOEXEC_NODEV),
        new("/sys", "sysfs", &[], sys_attributes),
        mount_point("/sys/fs/cgroup", MountContent::Cgroup, sys_attributes),
    ]
}

fn etc_mounts(spec: &ContainerSpec) -> impl Iterator<Item = MountPoint> {
    let attributes = read_only_if(spec.read_only_root);
    let files = [
        ("/etc/hosts", &spec.etc_files.hosts),
        ("/etc/resolv.conf", &spec.etc_files.resolv_conf),
        ("/etc/hostname", &spec.etc_files.hostname),
    ];
    files.into_iter().filter_map(move |(target, text)| {
        Some(mount_point(target, MountContent::Text(text.clone()?), attributes))
    })
}

fn convert_mount(mount: &Mount) -> MountPoint {
    match mount {
        Mount::Bind { target, readonly, from_image, flags, .. } => {
            let mut attributes = read_only_if(*readonly);
            attributes.set(MountAttrFlags::MOUNT_ATTR_NOEXEC, flags.no_exec);
            attributes.set(MountAttrFlags::MOUNT_ATTR_NOSYMFOLLOW, flags.no_symfollow);
            let point = mount_point(target, MountContent::Bind, attributes);
            MountPoint { fill_from_image: *from_image, ..point }
        }
        Mount::Nfs { target, readonly, .. } => {
            mount_point(target, MountContent::Bind, read_only_if(*readonly))
        }
        Mount::Layers { layers, path, target, readonly } => {
            let content = MountContent::Layers { layers: layers.clone(), path: path.clone() };
            mount_point(target, content, read_only_if(*readonly))
        }
        Mount::Tmpfs { target, size_bytes, mode, readonly, exec, owner } => {
            let mut options = vec![("mode".to_owned(), format!("{mode:o}"))];
            if let Some((uid, gid)) = owner {
                options.extend([("uid".to_owned(), uid.to_string()), ("gid".to_owned(), gid.to_string())]);
            }
            // The kernel treats a size of 0 as unlimited.
            if *size_bytes > 0 {
                options.push(("size".to_owned(), size_bytes.to_string()));
            }
            let content = MountContent::Filesystem { filesystem: "tmpfs".to_owned(), options };
            let point = mount_point(target, content, if *exec { NOSUID_NODEV } else { NOSUID_NOEXEC_NODEV });
            MountPoint { deferred_read_only: *readonly, ..point }
        }
    }
}

fn mount_point(target: &str, content: MountContent, attributes: MountAttrFlags) -> MountPoint {
    let changes = vec![MountChange::private_tree(attributes)];
    let target = target.to_owned();
    MountPoint { target, content, changes, fill_from_image: false, deferred_read_only: false }
}

fn read_only_if(read_only: bool) -> MountAttrFlags {
    if read_only { NOSUID_NODEV | READ_ONLY_MOUNT } else { NOSUID_NODEV }
}

fn device_file(node: &DeviceNode) -> DeviceFile {
    DeviceFile {
        path: Path::new("/dev").join(&node.path),
        kind: if node.block { FileType::BlockDevice } else { FileType::CharacterDevice },
        major: node.major,
        minor: node.minor,
        mode: node.mode,
        owner: (node.uid, node.gid),
    }
}

/// Returns Docker's default sysctls followed by those of the spec. In a private network namespace, all users can safely
/// bind low ports and use `ping`.
fn sysctls(launch: &LaunchRecord) -> Vec<(String, String)> {
    const PRIVATE_NETWORK_SYSCTLS: [(&str, &str); 2] =
        [("net.ipv4.ip_unprivileged_port_start", "0"), ("net.ipv4.ping_group_range", "0 2147483647")];
    let defaults = PRIVATE_NETWORK_SYSCTLS.into_iter().filter(|_| launch.private_network);
    let defaults = defaults.map(|(name, value)| (name.to_owned(), value.to_owned()));
    defaults.chain(launch.spec.sysctls.clone()).collect()
}
