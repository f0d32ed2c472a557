//! Finds the container options that amount to root access on the node. Docker allows them to every deployer. Here they
//! require the admin role, as does any access to a container that has them.
//!
//! Every pattern here is exhaustive: no `..` and no `_ =>`. The table in `container_options.rs` names these rules.

use std::collections::BTreeMap;
use std::path::{Component, Path};

use crate::{
    Command, ContainerSpec, Device, DockerApiAccess, FileKey, FileTarget, FileUse, HealthCheck, HealthTest,
    Hook, ImageRef, LogDriver, Mount, MountKind, PullSource, StaticAddress, Ulimit,
};

/// Capabilities that give no host access: Docker's defaults, and `IPC_LOCK`, whose memory the cgroup limits.
const SAFE_CAPABILITIES: [&str; 15] = [
    "AUDIT_WRITE",
    "CHOWN",
    "DAC_OVERRIDE",
    "FOWNER",
    "FSETID",
    "IPC_LOCK",
    "KILL",
    "MKNOD",
    "NET_BIND_SERVICE",
    "NET_RAW",
    "SETFCAP",
    "SETGID",
    "SETPCAP",
    "SETUID",
    "SYS_CHROOT",
];

/// A part of a container spec that requires the admin role.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HostAccess {
    /// An option in command-line form, e.g. `--privileged`.
    Option(String),
    /// A bind mount of a host path outside the paths that deployers may mount.
    Bind(String),
}

impl ContainerSpec {
    /// Returns the first option or mount that requires the admin role. Deployers may mount anything under `bind_paths`.
    pub fn host_access(&self, bind_paths: &[String]) -> Option<HostAccess> {
        self.admin_only_option().map(HostAccess::Option).or_else(|| {
            let mut sources =
                self.mounts.iter().filter(|mount| !self.is_cluster_api_mount(mount)).filter_map(host_source);
            sources.find(|source| !is_allowed_bind(source, bind_paths)).cloned().map(HostAccess::Bind)
        })
    }

    /// The first option that requires the admin role, other than a bind mount.
    fn admin_only_option(&self) -> Option<String> {
        self.set_options().into_iter().find_map(|option| option.admin_only)
    }
}

/// Every device requires the admin role, regardless of its permissions.
pub(crate) fn admin_device_option(
    Device { path_on_host, path_in_container: _, permissions: _ }: &Device,
) -> Option<String> {
    Some(format!("--device {path_on_host}"))
}

/// A CDI device can bring mounts and hooks with it.
pub(crate) fn admin_cdi_option(name: &str) -> Option<String> {
    Some(format!("--device {name}"))
}

pub(crate) fn admin_log_option(driver: &LogDriver) -> Option<String> {
    driver.admin_only_option()
}

/// Below 0, the OOM killer prefers the node's own processes to the container.
pub(crate) fn admin_oom_option(score: &i32) -> Option<String> {
    (*score < 0).then(|| format!("--oom-score-adj {score}"))
}

/// A `host-gateway` entry lets the container reach the programs that listen on the node.
pub(crate) fn admin_host_option((name, address): &(String, String)) -> Option<String> {
    (address == ContainerSpec::HOST_GATEWAY).then(|| format!("--add-host {name}:{address}"))
}

pub(crate) fn admin_docker_api_option(access: &DockerApiAccess) -> Option<String> {
    match access {
        // `Restricted` is harmless. `Host` mounts the node's own socket, which the bind mount check covers.
        DockerApiAccess::Restricted | DockerApiAccess::Host => None,
        DockerApiAccess::ReadOnly | DockerApiAccess::Deployer | DockerApiAccess::Admin => {
            Some(format!("--docker-api {}", access.name()))
        }
    }
}

pub(crate) fn admin_capability_option(name: &str) -> Option<String> {
    (!SAFE_CAPABILITIES.contains(&normalize_capability(name).as_str())).then(|| format!("--cap-add {name}"))
}

/// A real-time priority needs the admin role, as cgroup limits do not apply. `hard` bounds the soft limit.
pub(crate) fn admin_ulimit_option(Ulimit { name, soft: _, hard }: &Ulimit) -> Option<String> {
    (name == "rtprio" && *hard > 0).then(|| format!("--ulimit rtprio={hard}"))
}

/// Returns an NFS option that redirects the mount to another server, which would bypass `bind_paths`.
pub(crate) fn nfs_server_option(mount: &Mount) -> Option<String> {
    let MountKind::Nfs { source: _, options } = &mount.kind else { return None };
    let names_server = |option: &&str| {
        option.split_once('=').is_some_and(|(name, _)| ["addr", "mountaddr", "mounthost"].contains(&name))
    };
    options.split(',').find(names_server).map(|option| format!("the NFS option {option}"))
}

/// The path outside the cluster's own storage that a mount exposes. A read-only mount exposes it too.
fn host_source(Mount { kind, target: _, read_only: _ }: &Mount) -> Option<&String> {
    match kind {
        // NFS servers often trust every node. The runtime ignores the options `suid` and `dev`.
        MountKind::Bind { source, create: _, flags: _ } | MountKind::Nfs { source, options: _ } => {
            Some(source)
        }
        // The agent creates this storage itself, so it exposes no host path. A subpath cannot leave its volume.
        MountKind::Volume { name: _, no_copy: _, subpath: _ }
        | MountKind::Anonymous { no_copy: _ }
        | MountKind::Tmpfs { size_bytes: _, mode: _, exec: _, uid: _, gid: _ } => None,
    }
}

fn is_allowed_bind(source: &str, bind_paths: &[String]) -> bool {
    let source = Path::new(static_prefix(source));
    is_normalized_source(source) && bind_paths.iter().any(|allowed| source.starts_with(allowed))
}

/// Needs no admin role: a health check runs in the container or connects to one of the container's ports.
pub(crate) fn vet_health_check(check: &Option<HealthCheck>) {
    let Some(check) = check else { return };
    let HealthCheck { test, interval: _, timeout: _, retries: _, start_period: _, start_interval: _ } = check;
    match test {
        Some(HealthTest::Command(command)) => vet_command(command),
        None
        | Some(HealthTest::Off | HealthTest::Http { port: _, path: _ } | HealthTest::Tcp { port: _ }) => {}
    }
}

/// Needs no admin role: a command runs in the container, with the container's privileges.
fn vet_command(command: &Command) {
    let (Command::Exec(_) | Command::Shell(_)) = command;
}

/// Needs no admin role: a secret or config is visible only in the container.
pub(crate) fn vet_files(files: &[FileUse]) {
    for FileUse { file: FileKey { kind: _, name: _, version: _ }, target } in files {
        let (FileTarget::Path { path: _, uid: _, gid: _, mode: _, writable: _ }
        | FileTarget::Env { name: _ }) = target;
    }
}

pub(crate) fn vet_hook(hook: &Option<Hook>) {
    hook.iter().for_each(|Hook { command, timeout: _ }| vet_command(command));
}

pub(crate) fn vet_image(image: &ImageRef) {
    let ImageRef { name: _, digest: _, source: PullSource::Registry | PullSource::Cluster } = image;
}

pub(crate) fn vet_addresses(addresses: &BTreeMap<String, StaticAddress>) {
    addresses.values().for_each(|StaticAddress { ipv4: _, ipv6: _ }| {});
}

/// Converts e.g. `cap_net_admin` to `NET_ADMIN`.
pub(crate) fn normalize_capability(capability: &str) -> String {
    let upper = capability.to_ascii_uppercase();
    upper.strip_prefix("CAP_").map_or(upper.clone(), str::to_owned)
}

/// Returns the directory before the path's first template placeholder, or the whole path if it has none.
pub(crate) fn static_prefix(path: &str) -> &str {
    match path.split_once("{{") {
        None => path,
        Some((before, _)) => &before[..before.rfind('/').map_or(0, |slash| slash + 1)],
    }
}

/// Whether `source` passes [`is_normalized_path`], or is `SERVER:/PATH` with a path that does.
pub fn is_normalized_source(source: &Path) -> bool {
    let nfs_parts = || source.to_str().and_then(split_nfs_source);
    is_normalized_path(source) || nfs_parts().is_some_and(|(_, path)| is_normalized_path(Path::new(path)))
}

/// Splits `SERVER:/PATH`. An IPv6 server address is written in brackets.
pub fn split_nfs_source(source: &str) -> Option<(&str, &str)> {
    let (server, path) = source.split_at(source.find(":/")?);
    let server = server.strip_prefix('[').and_then(|it| it.strip_suffix(']')).unwrap_or(server);
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || b".:-_%".contains(&byte);
    (!server.is_empty() && server.bytes().all(plain)).then_some((server, &path[1..]))
}

/// Whether the path is absolute and has no `..` component.
pub fn is_normalized_path(path: &Path) -> bool {
    path.is_absolute()
        && path.components().all(|part| matches!(part, Component::RootDir | Component::Normal(_)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::GenericDemand;

    fn check(change: impl FnOnce(&mut ContainerSpec), expect: &str) {
        let mut spec = ContainerSpec::default();
        change(&mut spec);
        let found = match spec.host_access(&["/srv", "/mnt/data/", "nas:/shop"].map(str::to_owned)) {
            None => String::new(),
            Some(HostAccess::Option(option)) => option,
            Some(HostAccess::Bind(path)) => format!("bind {path}"),
        };
        assert_eq!(found, expect);
    }

    #[test]
    fn options_with_host_access_are_reported_by_name() {
        check(|_| {}, "");
        check(|spec| spec.privileged = true, "--privileged");
        check(|spec| spec.host_pid = true, "--pid host");
        check(|spec| spec.host_uts = true, "--uts host");
        check(|spec| spec.host_ipc = true, "--ipc host");
        check(|spec| spec.device_cgroup_rules = vec!["b 8:* r".to_owned()], "--device-cgroup-rule");
        check(|spec| spec.host_network = true, "--network host");
        check(|spec| spec.seccomp_unconfined = true, "--security-opt seccomp=unconfined");
        let [path_on_host, path_in_container, permissions] = ["/dev/sda", "/dev/a", "r"].map(str::to_owned);
        check(
            |spec| spec.devices = vec![Device { path_on_host, path_in_container, permissions }],
            "--device /dev/sda",
        );
        let ulimit = |name: &str, hard| vec![Ulimit { name: name.to_owned(), soft: 0, hard }];
        check(|spec| spec.ulimits = ulimit("rtprio", 5), "--ulimit rtprio=5");
        check(|spec| spec.ulimits = ulimit("rtprio", 0), "");
        check(|spec| spec.ulimits = ulimit("nofile", 5), "");
        check(|spec| spec.named_devices = vec!["a.com/gpu=0".to_owned()], "--device a.com/gpu=0");
        check(|spec| spec.generic_resources = [("gpu".to_owned(), GenericDemand::ALL)].into(), "");
        check(|spec| spec.cap_add = vec!["cap_net_raw".to_owned(), "CHOWN".to_owned()], "");
        check(
            |spec| spec.cap_add = vec!["NET_RAW".to_owned(), "sys_admin".to_owned()],
            "--cap-add sys_admin",
        );
        check(|spec| spec.cap_add = vec!["ALL".to_owned()], "--cap-add ALL");
        check(|spec| spec.oom_score_adj = 500, "");
        check(|spec| spec.oom_score_adj = -1, "--oom-score-adj -1");
    }

    #[test]
    fn deployers_get_only_the_restricted_docker_api() {
        use DockerApiAccess::{Admin, Host, ReadOnly, Restricted};
        for (source, access, expect) in [
            ("/run/docker.sock", Some(Restricted), ""),
            ("//var/run/docker.sock", Some(Restricted), ""),
            ("/run/docker.sock/..", Some(Restricted), "bind /run/docker.sock/.."),
            ("/run/docker.sock", Some(ReadOnly), "--docker-api read-only"),
            ("/run/docker.sock", Some(Admin), "--docker-api admin"),
            ("/run/docker.sock", Some(Host), "bind /run/docker.sock"),
            ("/run/docker.sock", None, "bind /run/docker.sock"),
        ] {
            let kind = MountKind::bind(source.to_owned());
            let mounts = vec![Mount { kind, target: "/s".to_owned(), read_only: false }];
            check(|spec| (spec.mounts, spec.docker_api) = (mounts, access), expect);
        }
    }

    #[test]
    fn an_nfs_source_has_a_server_and_a_path() {
        assert_eq!(split_nfs_source("nas.lan:/srv/a"), Some(("nas.lan", "/srv/a")));
        assert_eq!(split_nfs_source("[fe80::1%eth0]:/"), Some(("fe80::1%eth0", "/")));
        for wrong in ["", "/srv", "nas", "nas:srv", ":/srv", "{{.Task.Slot}}:/srv"] {
            assert_eq!(split_nfs_source(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn nfs_options_cannot_redirect_an_allowed_export() {
        let nfs = |options: &str| {
            let kind = MountKind::Nfs { source: "nas:/shop".to_owned(), options: options.to_owned() };
            let mount = Mount { kind, target: "/data".to_owned(), read_only: true };
            move |spec: &mut ContainerSpec| spec.mounts = vec![mount]
        };
        check(nfs("vers=4.1,port=2050,clientaddr=192.0.2.1"), "");
        for option in ["addr=192.0.2.9", "mountaddr=192.0.2.9", "mounthost=other"] {
            check(nfs(&format!("vers=3,{option}")), &format!("the NFS option {option}"));
        }
    }

    #[test]
    fn deployers_can_mount_only_under_allowed_paths() {
        let bind = |source: &str| {
            let kind = MountKind::bind(source.to_owned());
            let mount = Mount { kind, target: "/data".to_owned(), read_only: true };
            move |spec: &mut ContainerSpec| spec.mounts = vec![mount]
        };
        let nfs = |source: &str| {
            let kind = MountKind::Nfs { source: source.to_owned(), options: String::new() };
            let mount = Mount { kind, target: "/data".to_owned(), read_only: true };
            move |spec: &mut ContainerSpec| spec.mounts = vec![mount]
        };
        check(nfs("nas:/shop/{{.Service.Name}}"), "");
        check(nfs("nas:/shop2"), "bind nas:/shop2");
        check(nfs("nas:/shop/../etc"), "bind nas:/shop/../etc");
        for allowed in ["/srv", "/srv/web", "/srv/{{.Service.Name}}/x", "/mnt/data/a"] {
            check(bind(allowed), "");
        }
        for refused in
            ["/", "/etc", "/srv2", "/srv/../etc", "/srv{{.Task.Slot}}", "/{{.Service.Name}}", "/mnt/data2"]
        {
            check(bind(refused), &format!("bind {refused}"));
        }
    }
}
