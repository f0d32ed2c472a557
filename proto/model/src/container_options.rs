//! The options of a container, and the table that states the rules of each option.

#[macro_use]
mod table;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

pub use self::table::{AuditValue, Reach, SetOption};
use crate::{
    Device, DockerApiAccess, FileUse, GenericDemand, HealthCheck, Hook, ImageRef, LogDriver, Mount,
    StaticAddress, Ulimit,
};

/// One container. An empty list or `None` selects the image's value, or else Docker's default.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ContainerSpec {
    pub image: ImageRef,
    /// Replaces the image's entrypoint if not empty. [`crate::empty_values`] has the values that remove it.
    pub entrypoint: Vec<String>,
    /// Replaces the image's command if not empty.
    pub args: Vec<String>,
    /// `KEY=VALUE` entries that override the image's environment. A `KEY` without `=` removes that variable.
    pub env: Vec<String>,
    pub workdir: Option<String>,
    /// `uid[:gid]` or `name[:group]`.
    pub user: Option<String>,
    pub groups: Vec<String>,
    /// May contain template placeholders, e.g. `{{.Node.Hostname}}` or `{{.Task.Slot}}`.
    pub hostname: Option<String>,
    /// Extra lines of `/etc/hosts`, as (name, address).
    pub hosts: Vec<(String, String)>,
    pub labels: BTreeMap<String, String>,
    pub mounts: Vec<Mount>,
    pub read_only: bool,
    pub init: bool,
    pub tty: bool,
    pub cap_add: Vec<String>,
    pub cap_drop: Vec<String>,
    pub sysctls: BTreeMap<String, String>,
    pub ulimits: Vec<Ulimit>,
    /// A signal name or number. `None` selects the image's stop signal, or else SIGTERM.
    pub stop_signal: Option<String>,
    /// The time between the stop signal and SIGKILL.
    pub stop_grace_period: Duration,
    /// `None` selects the image's health check, if it has one.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub health: Option<HealthCheck>,
    /// Runs after the container has started. The task counts as running only after this hook.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub post_start: Option<Hook>,
    /// Runs before the stop signal is sent.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub pre_stop: Option<Hook>,
    /// Grants all capabilities and devices, and hides no kernel interfaces.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub privileged: bool,
    #[serde(skip_serializing_if = "crate::is_default")]
    pub devices: Vec<Device>,
    /// CDI devices, e.g. `nvidia.com/gpu=0`, with everything that their vendors' specs add to the container.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub named_devices: Vec<String>,
    #[serde(skip_serializing_if = "crate::is_default")]
    pub host_network: bool,
    #[serde(skip_serializing_if = "crate::is_default")]
    pub host_pid: bool,
    /// Whether a user namespace maps the container's users, including root, to unprivileged host UIDs.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub private_users: bool,
    /// Whether setuid programs such as `sudo` may gain privileges.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub new_privileges: bool,
    #[serde(skip_serializing_if = "crate::is_default")]
    pub seccomp_unconfined: bool,
    /// The size of `/dev/shm`. `None` selects 64 MiB.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub shm_bytes: Option<u64>,
    /// The name servers, search domains and options for `/etc/resolv.conf`. An empty list selects the node's values.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub dns: Vec<String>,
    #[serde(skip_serializing_if = "crate::is_default")]
    pub dns_search: Vec<String>,
    #[serde(skip_serializing_if = "crate::is_default")]
    pub dns_options: Vec<String>,
    /// From -1000 to 1000. The OOM killer prefers containers with a higher value.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub oom_score_adj: i32,
    /// The weight on a contended CPU, where 1024 equals one CPU. `None` derives it from the CPU reservation.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub cpu_shares: Option<u64>,
    /// The CPUs and memory nodes that the container may use, e.g. `0-3,5`.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub cpuset_cpus: Option<String>,
    #[serde(skip_serializing_if = "crate::is_default")]
    pub cpuset_mems: Option<String>,
    /// The limit for memory plus swap, or [`ContainerSpec::UNLIMITED_SWAP`]. `None` allows no swap beyond the memory limit.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub memory_swap_bytes: Option<u64>,
    /// The weight on a contended disk, from 10 to 1000.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub blkio_weight: Option<u32>,
    /// Whether stdin is connected to the first client that attaches. It closes when that client's input ends.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub open_stdin: bool,
    #[serde(skip_serializing_if = "crate::is_default")]
    pub files: Vec<FileUse>,
    /// The generic resources to reserve on the node, by kind. The task receives its units in environment variables.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub generic_resources: BTreeMap<String, GenericDemand>,
    /// The overlay networks to attach to, by name, each with the service's aliases on it.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub networks: BTreeMap<String, BTreeSet<String>>,
    /// Makes the task a sidecar, which shares the node and the network namespace of a task of the named service.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub network_of: Option<String>,
    /// The static addresses of the service's only task, by network name.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub chosen_addresses: BTreeMap<String, StaticAddress>,
    #[serde(skip_serializing_if = "crate::is_default")]
    pub no_network: bool,
    /// If set, a failing health check is reported but never stops the container. While the service has no running task,
    /// peers on its networks can reach the container before it is healthy.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub keep_unhealthy: bool,
    /// The network in `networks` that is `eth0`. Its address is that of the host name, of the default route and of published
    /// ports. `None`: the gateway interface has the default route and receives published traffic.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub primary_network: Option<String>,
    /// Setuid programs gain no privileges, whatever the cluster's [`crate::PrivilegeProfile`] is.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub no_new_privileges: bool,
    /// The API behind a mount of the Docker socket. `None` mounts the node's own socket, as before state format 13.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub docker_api: Option<DockerApiAccess>,
    /// Whether that API shows only the containers of the task's own node.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub docker_api_node_scope: bool,
    /// If set, the environment, host name and mounts are not templates, as in `docker run`.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub literal_text: bool,
    /// With `None`, output is only stored on the node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub log_driver: Option<LogDriver>,
    /// The NIS domain name.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub domain_name: Option<String>,
    /// The MAC address of the gateway interface. It has no effect with a primary network.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub mac_address: Option<String>,
    /// The period over which the CPU limit is enforced. `None` selects 100 ms.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub cpu_period: Option<Duration>,
    /// From 0 to 100. Only cgroup v1 has this setting.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub memory_swappiness: Option<u32>,
    #[serde(skip_serializing_if = "crate::is_default")]
    pub host_uts: bool,
    #[serde(skip_serializing_if = "crate::is_default")]
    pub host_ipc: bool,
    /// The devices that the container may open besides `devices`, in the syntax of [`crate::DeviceCgroupRule`].
    #[serde(skip_serializing_if = "crate::is_default")]
    pub device_cgroup_rules: Vec<String>,
    /// DNS aliases that only this container resolves, each with the name that it stands for.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub links: BTreeMap<String, String>,
    /// The unused CPU time that the container may save up and then spend above its CPU limit.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub cpu_burst: Option<Duration>,
}

// Columns: role, reach, change, audit name. `table.rs` explains them. An error names the first admin-only option.
options! {
    privileged: admin("--privileged"), Privileged, NewTask, Flag("privileged");
    devices: admin_if(admin_device_option), NodeDevices, NewTask, Custom;
    named_devices: admin_if(admin_cdi_option), Container, NewTask, Custom;
    host_network: admin("--network host"), NodeNetwork, NewTask, Flag("host-network");
    host_pid: admin("--pid host"), NodeNamespace, NewTask, Flag("host-pid");
    host_uts: admin("--uts host"), NodeNamespace, NewTask, Flag("host-uts");
    host_ipc: admin("--ipc host"), NodeNamespace, NewTask, Flag("host-ipc");
    device_cgroup_rules: admin("--device-cgroup-rule"), NodeDevices, NewTask, List("device-cgroup-rule");
    seccomp_unconfined: admin("--security-opt seccomp=unconfined"), Container, NewTask, Flag("seccomp-unconfined");
    cap_add: admin_if(admin_capability_option), Container, NewTask, List("cap-add");
    ulimits: admin_if(admin_ulimit_option), Container, NewTask, Custom;
    mounts: admin_if(nfs_server_option), Mounts, NewTask, Custom;
    hosts: admin_if(admin_host_option), Container, NewTask, Custom;
    docker_api: admin_if(admin_docker_api_option), Mounts, NewTask, Plain("docker-api");
    log_driver: admin_if(admin_log_option), Container, NewTask, Custom;
    oom_score_adj: admin_for(admin_oom_option), Container, NewTask, Plain("oom-score-adj");

    // These only choose the container's processes. Templates can read only the task's own fields and `files`.
    image: vetted(vet_image), Image, NewTask, Custom;
    entrypoint: deployer, Container, NewTask, Words("entrypoint");
    args: deployer, Container, NewTask, Words("args");
    env: deployer, Container, NewTask, Custom;
    workdir: deployer, Container, NewTask, Plain("workdir");
    user: deployer, Container, NewTask, Plain("user");
    groups: deployer, Container, NewTask, List("group");
    init: deployer, Container, NewTask, Flag("init");
    tty: deployer, Container, NewTask, Flag("tty");
    open_stdin: deployer, Container, NewTask, Flag("interactive");
    stop_signal: deployer, Container, NewTask, Plain("stop-signal");
    stop_grace_period: deployer, Container, NewTask, Custom;
    health: vetted(vet_health_check), Container, NewTask, Custom;
    keep_unhealthy: deployer, Container, NewTask, Flag("keep-unhealthy");
    post_start: vetted(vet_hook), Container, NewTask, Plain("post-start");
    pre_stop: vetted(vet_hook), Container, NewTask, Plain("pre-stop");
    // A setuid program gains no capability beyond the container's bounding set.
    new_privileges: deployer, Container, NewTask, Flag("new-privileges");

    // These only remove privileges.
    read_only: deployer, Container, NewTask, Flag("read-only");
    no_new_privileges: deployer, Container, NewTask, Flag("no-new-privileges");
    cap_drop: deployer, Container, NewTask, List("cap-drop");
    docker_api_node_scope: deployer, Mounts, NewTask, Custom;
    literal_text: deployer, Container, NewTask, Unnamed;
    private_users: deployer, Container, NewTask, Flag("private-users");
    no_network: deployer, Container, NewTask, Flag("no-network");

    // These are metadata, or files in the container's own file system.
    labels: deployer, Identity, NewTask, Entries("container-label");
    hostname: deployer, Identity, NewTask, Plain("hostname");
    domain_name: deployer, Container, NewTask, Plain("domainname");
    dns: deployer, Container, NewTask, List("dns");
    dns_search: deployer, Container, NewTask, List("dns-search");
    dns_options: deployer, Container, NewTask, List("dns-option");
    files: vetted(vet_files), Files, NewTask, Custom;
    // Validation accepts only namespaced sysctls, and no `net.*` with the host's network.
    sysctls: deployer, Container, NewTask, Entries("sysctl");

    // These are shares of a node's resources, which a scope does not limit.
    shm_bytes: deployer, Container, NewTask, Bytes("shm-size");
    cpu_shares: deployer, Container, Live, Plain("cpu-shares");
    cpu_period: deployer, Container, Live, Plain("cpu-period");
    cpu_burst: deployer, Container, NewTask, Plain("cpu-burst"), cgroup("cpu.cfs_burst_us", "cpu.max.burst", Duration::as_micros);
    cpuset_cpus: deployer, Container, Live, Plain("cpuset-cpus");
    cpuset_mems: deployer, Container, Live, Plain("cpuset-mems");
    memory_swap_bytes: deployer, Container, Live, Bytes("memory-swap");
    memory_swappiness: deployer, Container, NewTask, Plain("memory-swappiness");
    blkio_weight: deployer, Container, Live, Plain("blkio-weight");
    // Every deployer may use the generic resources that a node's configuration offers.
    generic_resources: deployer, Container, NewTask, Custom;

    // Overlay networks are not the host's network.
    networks: deployer, Networks, LiveNetwork, Custom;
    primary_network: deployer, Networks, LiveNetwork, Plain("primary-network");
    links: deployer, Networks, LiveNetwork, Entries("link");
    chosen_addresses: vetted(vet_addresses), Identity, LiveNetwork, Custom;
    // The gateway interface is a link of its own, which no other container shares.
    mac_address: deployer, Container, NewTask, Plain("mac-address");
    // A sidecar's access to the service whose network it joins is checked when the manager admits the spec.
    network_of: deployer, PrimaryService, NewTask, Plain("network-of");
}
