//! The only place that records which state format introduced each replicated field and variant.
//!
//! Everything that a log entry or a stored object can hold is listed here field by field; an omission does not compile.
//! An item added after the first format has its format and the name that operators know it by:
//!
//! ```text
//! Limits { cpu_nanos, memory_bytes, pids, #[since(3, "--limit-disk")] disk_bytes }
//! ```
//!
//! If only some values are new, a third argument names the function that detects them. An action with such a value is
//! omitted entirely. A field with an empty name has no effect on the cluster, so it is dropped without rejecting the
//! request.
//!
//! That is all the gating a feature needs. Until every node supports the format, requests for the feature are rejected,
//! and the leader's own proposals omit it. A new field of a stored type also needs a default, and must not be written
//! while it has that value (`#[serde(default, skip_serializing_if = …)]`). New tables are listed in `Tables::checkpoint_tables`.
//!
//! - 0: up to December 2026.
//! - 1: correction of future timestamps when the clock is corrected; heartbeat timeouts.
//! - 2: data owners of services; node loss policies.
//! - 3: disk limits; the stored format number; health checks and hooks; access sessions; secrets and configs; volumes;
//!   all container options; paths that deployers may mount.
//! - 4: leases for tasks with shared storage; generic resources; anonymous volumes; more mount options; drains that
//!   move data.
//! - 5: CDI devices; requests for all of a node's generic resource; NFS mounts; volume backups.
//! - 6: updates of all slots at once; existing volumes on joining nodes; registry logins; services that follow their
//!   tag.
//! - 7: warm copies of volumes.
//! - 8: overlay networks.
//! - 9: IPv6 addresses of tasks and services; dots in volume names; failed builds; traffic policies of published ports;
//!   session affinity; the health port; stacks; dependencies; global services; jobs.
//! - 10: sidecars; the data port; fixed task addresses; containers without a network; per-network and cluster-wide
//!   encryption.
//! - 11: backups pause when data is abandoned; a volume adopts another node's copy when its owner has no data; tasks
//!   without data get no owner; automatic subnets contain no node address.
//! - 12: the PROXY protocol.
//! - 13: unhealthy containers that keep running; the run time that resets the restart backoff; restarts in place; new
//!   manager addresses; stopped services; primary networks; `host-gateway`; ports at host addresses or from a range;
//!   created bind sources; writable configs; placement groups; privilege profiles; Docker's rule for names; removal of
//!   stale volume copies; restores of per-slot volumes; unverified volume owners after a cluster restore; Docker API
//!   access of tasks; logging drivers; the alert webhook; routes and their certificates; autoscaling; canary updates.
//! - 14: dependencies that wait only for the start of a container; volumes backed by a host path; readiness policies;
//!   alert formats;
//!   inherited ports; permanent start failures; outcomes of stack revisions; host names of slots; addresses of single
//!   replicas; restored and rotated versions of secrets and configs; the last mounts of volumes; typed audit events
//!   and failure causes; route rules; proxy settings; DNS-01, external account binding and renewal information.
//! - 15: holds of volumes; restored previews; backup schedules in stack revisions;
//!   fallback files of host paths; `noexec` and `nosymfollow` for bind mounts; the releases that deployed a
//!   stack's services; the route ports that a finished task served; the trash; the storage of project paths; volumes
//!   and slots that no container has used; service kinds; the limits that a node cannot apply; CPU bursts; retries
//!   of routes; the replacement of outliers; updates that fail by their requests; images in cluster backups; rebuilds;
//!   verifications of backups; nodes whose MTU is too small for IPv6; failed volume operations; empty entrypoints
//!   and unset variables, which clients omit in older formats (`empty_values` in the model).
//! - 16: the conversion of transient mounts; expected ports and second tries; groups of warm volumes; DNS names;
//!   dead disks; restores on the leader; verified volumes; held jobs; the images that a cluster backup lacks;
//!   images with several platforms; the retention of tags; the restarts and clients of finished tasks; released
//!   addresses; the wait for nodes after a restore.

#[macro_use]
mod macros;
mod gate;

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use swarm_model::*;

pub(crate) use self::gate::{FormatGate, FormatGated, GatedFeature, strip_unsupported};
use crate::store::{
    Action, NewContent, NewTask, Payload, ServiceRecord, ServiceUpdate, StackDeployment, VolumeAccessKind,
};

pub fn unsupported_feature(spec: &ServiceSpec, format: u32) -> Option<&'static str> {
    strip_unsupported(&mut spec.clone(), format).first().map(|feature| feature.name)
}

/// Removes the features that the target state format lacks. An action that depends on one is omitted entirely.
impl FormatGated for Payload {
    fn strip_unsupported(&mut self, gate: &mut FormatGate) {
        let Self { at: _, by, actions } = self;
        by.strip_unsupported(gate);
        actions.retain_mut(|action| {
            gate.omit_action = false;
            action.strip_unsupported(gate);
            !gate.omit_action
        });
    }
}

fn needs_newer_name_rule(name: &str) -> bool {
    !is_swarm_service_name(name)
}

/// Whether a secret or config name is valid by Docker's naming rule, but not by that of formats before 13.
fn needs_newer_file_rule(name: &str) -> bool {
    swarm_model::check_file_name(name).is_ok() && !is_swarm_file_name(name)
}

fn has_host_gateway(hosts: &[(String, String)]) -> bool {
    hosts.iter().any(|(_, address)| address == ContainerSpec::HOST_GATEWAY)
}

/// Whether a volume name breaks the service name rule that older formats applied. Per-task volume templates are exempt,
/// because they name no cluster object.
fn has_dots(volume: &str) -> bool {
    !volume.contains("{{") && !is_swarm_service_name(volume)
}

enums! {
    Action {
        CreateCluster(cluster),
        SetJoinSecret { role, secret },
        SetCertificateLife { life },
        #[since(1, "cluster update --host-silence, --agent-silence and --mass-silence")] SetNodeLoss { loss },
        #[since(3, "cluster update --bind-path-add and --bind-path-rm")] SetBindPaths { paths },
        #[since(9, "cluster update --health-port")] SetHealthPort { port },
        #[since(15, "cluster update --trash-retention")] SetTrashRetention { retention },
        #[since(16, "cluster update --image-retention")] SetImageRetention { tags },
        #[since(16, "cluster restore --wait-for-nodes")] SetAwaitsNodes { awaits },
        #[since(14, "the proxy settings of cluster update")] SetProxy { settings },
        #[since(14, "these settings of docker swarm")] SetDockerSettings { settings },
        #[since(14, "cluster backup --every")] SetClusterBackups { schedule },
        #[since(14, "cluster backup --every")] RecordClusterBackup { failure, #[since(16, "")] missing_images },
        #[since(13, "cluster update --privileges")] SetPrivileges { profile },
        #[since(13, "cluster update --alert-webhook")] SetAlertWebhook {
            url, #[since(14, "cluster update --alert-format")] format
        },
        #[since(13, "cluster update --alert-webhook")] RecordAlertDelivery {
            url, firing, resolved, failure, #[since(14, "cluster update --alert-format")] format
        },
        #[since(13, "cluster update --acme-directory")] SetAcme { settings },
        #[since(13, "--route")] RecordAcmeAccount { settings, account },
        #[since(13, "--route")] CreateLocalCa { certificate, key },
        #[since(13, "--route")] PutCertificate(record),
        #[since(13, "--route")] RequestCertificate { host },
        #[since(13, "--route")] RemoveCertificate { host },
        #[since(10, "cluster update --renew-network-keys")] RenewTunnelKeys,
        #[since(10, "cluster update --encrypt-networks")] SetEncryption { encryption },
        StartRootRotation { base, rotation },
        FinishRootRotation { root_digest },
        SetAutolock { unlock_key },
        // Older managers cannot decode this action. It is proposed only after all of them were upgraded.
        RaiseFormat { to },
        CreateNode(node),
        UpdateNode { node, base, spec },
        DescribeNode { node, engine },
        #[since(10, "network encryption keys")] SetTunnelKeys { node, keys },
        RegisterManager { node, address, raft_id },
        #[since(13, "a new manager address")] SetManagerAddress { node, address },
        UnregisterManager { node, raft_id },
        RemoveNode { node },
        #[since(3, "node events")] RecordDowntime { node, cause, running },
        #[since(16, "dead disks")] RecordDeadDisk { node, is_dead },
        #[since(16, "reused addresses")] SetOutdatedSince { node, since },
        CreateService(service),
        UpdateService(update),
        #[since(13, "--autoscale")] ScaleService { service, base, replicas, reason },
        SetUpdateStatus { service, revision, update },
        #[since(14, "sleeping services")] SetAsleep { service, is_asleep },
        RemoveService { service },
        ForgetService { service },
        #[since(2, "service relocate")] AbandonData { service, slot, from },
        CreateTask(task),
        PlaceTask { task, node, address },
        SetDesired { task, desired },
        #[since(4, "--on-node-loss fence")] SetUnleased { task, unleased },
        #[since(15, "the first start of a service")] RecordStart { task },
        #[since(15, "holds of volumes")] CreateHold(hold),
        #[since(15, "holds of volumes")] UpdateHold { id, event, volume },
        #[since(15, "holds of volumes")] RemoveHold { id },
        #[since(16, "restores on the leader")] StartRestore(run),
        #[since(16, "restores on the leader")] AdvanceRestore { id, finished_step, state },
        #[since(16, "restores on the leader")] RemoveRestore { id },
        #[since(16, "restores on the leader")] RecordEmptyStart { volume },
        #[since(16, "renewing a volume in a deployment")] RenewVolume { name, trash },
        #[since(16, "starting exited services in a deployment")] StartExited { service },
        #[since(15, "restored previews")] ExpirePreview { stack },
        #[since(15, "stack verify")] RecordVerification { stack, has_passed },
        #[since(15, "cluster rebuild")] SetRebuild { rebuild },
        #[since(16, "swarmctl adopt")] SetAdoption { stack, expected, adoption },
        FinishTask { task, outcome },
        ForgetTask { task },
        #[since(3, "exec, attach and cp")] RecordTaskAccess { task, verb, command },
        InviteOperator(account),
        RegisterOperator { operator, registration },
        RenewOperator { operator, valid_until },
        RemoveOperator { operator, by },
        #[since(14, "scoped operators")] SetOperatorScope { operator, scope },
        #[since(14, "reusable tokens")] RecordTokenUse { operator, job },
        PutImage(image),
        #[since(9, "build failure events")] RecordFailedBuild { names, reason },
        RemoveImage { name },
        #[since(3, "secrets and configs")] CreateFile { file, content },
        #[since(3, "secrets and configs")] UpdateFile { file, base, labels, content },
        #[since(3, "secrets and configs")] RemoveFile { file },
        #[since(3, "volumes")] CreateVolume(volume),
        #[since(3, "volumes")] AccessVolume { volume, node, access },
        #[since(15, "events of failed volume operations")] RecordFailedVolumeAccess { volume, access, reason },
        #[since(5, "volume backup --every")] SetBackups { volume, schedule },
        #[since(5, "volume backup --every")] RecordBackup { volume, failure, #[since(14, "consistent backups")] inconsistency },
        #[since(3, "volumes")] RemoveVolume { name, #[since(15, "")] trash },
        #[since(3, "volumes")] ForgetCopy { volume, node, epoch },
        #[since(6, "existing volumes on joining nodes")] RecordCopy { volume, node },
        #[since(6, "existing volumes on joining nodes")] AdoptVolumes { volumes, node },
        #[since(13, "volume rm --node")] DiscardCopy { volume, node, #[since(15, "")] trash },
        #[since(13, "volume restore of a lost per-replica volume")] RestoreSlot { service, slot, from, to },
        #[since(3, "volumes")] StartMove {
            volumes, to, max_pause, #[since(4, "volume move --max-rate")] max_rate_bytes
        },
        #[since(3, "volumes")] StopForMove { id },
        #[since(3, "volumes")] FinishMove { id },
        #[since(3, "volumes")] AbortMove { id, reason },
        #[since(14, "volumes backed by a host path")] SetVolumeHostPath { volume, directory },
        #[since(16, "transient mounts")] UpdateTransientMount { volume, labels, hold },
        #[since(15, "fallback files")] SetFallbackFiles { volume, files, #[since(16, "pinned fallback files")] is_pinned },
        #[since(7, "--warm-copy")] SetWarmCopies { volume, copies, #[since(16, "x-swarm.warm_copies")] group },
        #[since(7, "--warm-copy")] AddCopy { volume, node },
        #[since(7, "--warm-copy")] DropCopy { volume, node },
        #[since(7, "--warm-copy")] ForgetWarmCopy { volume, node, id },
        #[since(7, "--warm-copy")] FailOverVolume {
            volume, to, lost_at, copied_at, #[since(16, "lost writes in events")] lost
        },
        #[since(8, "network create")] CreateNetwork(network),
        #[since(8, "network create")] RemoveNetwork { network },
        #[since(9, "stack deploy")] DeployStack(deployment),
        #[since(9, "stack deploy")] SetStackStatus { stack, version, status },
        #[since(14, "--preview")] RenewPreview { stack, expires_at },
        #[since(9, "stack deploy")] ForgetStack { stack }
    }
}

// Services.
structs! {
    ServiceSpec {
        #[since(13, "a name that Docker Swarm does not accept", needs_newer_name_rule)] name,
        labels, mode, task, ports, update, rollback,
        #[since(2, "--on-node-loss")] on_node_loss,
        #[since(6, "--follow-tag")] follow_tag,
        #[since(8, "--endpoint-mode")] endpoint_mode,
        #[since(9, "--session-affinity")] session_affinity,
        #[since(9, "--depends-on")] depends_on,
        #[since(9, "--schedule")] schedule,
        #[since(13, "swarmctl stop")] stopped,
        #[since(13, "--route")] routes,
        #[since(13, "--autoscale")] autoscale,
        #[since(13, "--canary")] canary,
        #[since(14, "--sleep-after")] sleep,
        #[since(14, "--ready-timeout and --ready-ports")] readiness,
        #[since(15, "--replace-outliers")] replace_outliers,
        #[since(14, "")] exposed_ports,
        #[since(14, "")] docker_as_sent
    }
    ReadinessPolicy { timeout, skips_ports, #[since(15, "--ready-requests")] ignores_requests }
    Dependency { condition, restart, required }
    Autoscale { min, max, cpu_nanos, concurrency, scale_down_after }
    CanaryPolicy { steps, interval, is_manual }
    CanaryStep { percent, since, waits_for }
    SleepPolicy { after, whole_stack }
    SleepState { is_asleep, since }
    Schedule { cron, time_zone, overlap }
    TaskSpec { container, limits, reservations, restart, placement, force_update }
    ContainerSpec {
        image, entrypoint, args, env, workdir, user, groups, hostname, labels, mounts, read_only, init, tty,
        cap_add, cap_drop, sysctls, ulimits, stop_signal, stop_grace_period,
        #[since(3, "--health-…")] health,
        #[since(3, "--post-start")] post_start,
        #[since(3, "--pre-stop")] pre_stop,
        #[since(3, "--secret and --config")] files,
        #[since(3, "--privileged")] privileged,
        #[since(3, "--device")] devices,
        #[since(3, "--network host")] host_network,
        #[since(3, "--pid host")] host_pid,
        #[since(4, "--userns private")] private_users,
        #[since(3, "--security-opt no-new-privileges=false")] new_privileges,
        #[since(3, "--security-opt seccomp=unconfined")] seccomp_unconfined,
        #[since(3, "--shm-size")] shm_bytes,
        #[since(3, "--dns")] dns,
        #[since(3, "--dns-search")] dns_search,
        #[since(3, "--dns-option")] dns_options,
        #[since(3, "--oom-score-adj")] oom_score_adj,
        #[since(3, "--cpu-shares")] cpu_shares,
        #[since(3, "--cpuset-cpus")] cpuset_cpus,
        #[since(3, "--cpuset-mems")] cpuset_mems,
        #[since(3, "--memory-swap")] memory_swap_bytes,
        #[since(3, "--blkio-weight")] blkio_weight,
        #[since(3, "run --interactive")] open_stdin,
        #[since(4, "--generic-resource")] generic_resources,
        #[since(5, "--device with a CDI name")] named_devices,
        #[since(8, "--network NAME")] networks,
        #[since(10, "--network service:NAME")] network_of,
        #[since(10, "--network ip=…")] chosen_addresses,
        #[since(10, "--network none")] no_network,
        #[since(13, "host-gateway", has_host_gateway)] hosts,
        #[since(13, "--keep-unhealthy")] keep_unhealthy,
        #[since(13, "--primary-network")] primary_network,
        #[since(13, "--security-opt no-new-privileges")] no_new_privileges,
        // Earlier versions accepted these four options without applying them.
        #[since(14, "")] domain_name,
        #[since(14, "")] mac_address,
        #[since(14, "")] cpu_period,
        #[since(14, "")] memory_swappiness,
        #[since(14, "--uts host")] host_uts,
        #[since(14, "--ipc host")] host_ipc,
        #[since(14, "--device-cgroup-rule")] device_cgroup_rules,
        #[since(14, "--link")] links,
        #[since(15, "--cpu-burst")] cpu_burst,
        #[since(13, "--docker-api")] docker_api,
        #[since(14, "--docker-api-scope")] docker_api_node_scope,
        #[since(14, "`docker run` with {{ in a value")] literal_text,
        #[since(13, "--log-driver")] log_driver
    }
    LogDriver { name, options }
    StaticAddress { ipv4, ipv6 }
    Device { path_on_host, path_in_container, permissions }
    HealthCheck { test, interval, timeout, retries, start_period, start_interval }
    Hook { command, timeout }
    ImageRef { name, digest, source }
    Mount { kind, target, read_only }
    BindFlags { no_exec, no_symfollow }
    Ulimit { name, soft, hard }
    Limits { cpu_nanos, memory_bytes, pids, #[since(3, "--limit-disk")] disk_bytes }
    Resources { cpu_nanos, memory_bytes }
    RestartPolicy {
        condition, delay, max_attempts, window,
        #[since(13, "--restart-backoff-reset")] backoff_reset,
        #[since(13, "--restart-in-place")] in_place
    }
    Placement {
        constraints, preferences, max_replicas_per_node, platforms,
        #[since(5, "--device with a CDI name")] devices,
        #[since(13, "--placement-group")] group
    }
    Constraint { key, operator, value }
    Platform { os, arch }
    PortSpec {
        protocol, mode, target, published,
        #[since(9, "--publish traffic=…")] traffic,
        #[since(12, "--publish proxy-protocol=v2")] proxy_protocol,
        #[since(13, "a port published at a host address")] host_ips,
        #[since(13, "a published port range with one target port")] published_range
    }
    UpdatePolicy { parallelism, delay, failure_action, monitor, max_failure_ratio_millionths, order }
    Service {
        id, version, created_at, updated_at, spec, revision, revisions, ports, update,
        #[since(2, "recording which node holds each replica's data")] data,
        #[since(8, "overlay network addresses")] addresses,
        #[since(14, "the addresses of a single replica")] replica_addresses,
        #[since(14, "--sleep-after")] sleep_state,
        #[since(15, "")] kind,
        #[since(15, "")] suspension,
        #[since(14, "")] replaced_spec,
        #[since(16, "")] overwritten_job_spec,
        #[since(15, "")] is_unwritten
    }
    ServiceRecord { service, removed }
    ServiceUpdate { service, base, spec, revision, ports, update }
    UpdateStatus {
        state, started_at, completed_at, message, from_revision, to_revision, #[since(6, "image build --deploy")] at_once,
        #[since(13, "--canary")] canary,
        #[since(15, "")] failed_revision,
        #[since(16, "")] second_try
    }
    DataOwner { node, epoch }
}
enums! {
    ServiceMode {
        Replicated { replicas },
        #[since(9, "--mode global")] Global,
        #[since(9, "--mode replicated-job")] ReplicatedJob { completions, max_concurrent },
        #[since(9, "--mode global-job")] GlobalJob
    }
    DependencyCondition { Started, Healthy, Completed, #[since(14, "--depends-on SERVICE=launched")] Launched }
    ServiceKind { Container { auto_remove }, OneOff, OneShot, Server }
    OverlapPolicy { Skip, Queue }
    CanaryWait { Interval, Traffic, Promotion }
    EndpointMode { Vip, Dnsrr }
    HealthTest { Off, Command(command), Http { port, path }, Tcp { port } }
    Command { Exec(arguments), Shell(line) }
    PullSource { Registry, Cluster }
    MountKind {
        Bind { source, #[since(13, "bind-create-src")] create, #[since(15, "noexec and nosymfollow for a bind volume")] flags },
        Volume {
            #[since(9, "a dot in a volume's name", has_dots)] name,
            #[since(4, "volume-nocopy")] no_copy,
            #[since(3, "volume-subpath")] subpath
        },
        #[since(4, "an anonymous volume")] Anonymous { no_copy },
        #[since(5, "type=nfs")] Nfs { source, options },
        Tmpfs {
            size_bytes,
            #[since(4, "tmpfs-mode")] mode,
            #[since(14, "the tmpfs option exec")] exec,
            #[since(14, "the tmpfs option uid")] uid,
            #[since(14, "the tmpfs option gid")] gid
        }
    }
    RestartCondition { Any, OnFailure, None }
    SpreadBy {
        NodeLabel(label), EngineLabel(label), #[since(14, "a placement preference without a label")] Other(text)
    }
    ConstraintKey {
        NodeId, NodeHostname, NodeIp, NodeRole, PlatformOs, PlatformArch, NodeLabel(label), EngineLabel(label)
    }
    ConstraintOperator { Equal, NotEqual }
    Protocol { Tcp, Udp }
    PortMode { Ingress, Host }
    TrafficPolicy { Cluster, PreferLocal, LocalOnly }
    SessionAffinity { None, ClientIp }
    FailureAction { Pause, Continue, Rollback }
    UpdateOrder { StopFirst, StartFirst }
    SecondTry { Allowed, Started }
    UpdateState { Updating, Paused, Completed, RollbackStarted, RollbackPaused, RollbackCompleted }
    OnNodeLoss { Replace, Wait, #[since(4, "--on-node-loss fence")] Fence, #[since(7, "--on-node-loss warm")] Warm }
}

// Tasks.
structs! {
    Task {
        id, service, slot, revision, version, created_at, desired_since, desired, node, address, not_before, restarts,
        #[since(4, "leases")] lease_revoked,
        outcome,
        #[since(4, "--generic-resource")] named_resources,
        #[since(8, "overlay network addresses")] networks,
        #[since(10, "--network service:NAME")] network_of,
        #[since(14, "the ports of a task's predecessor")] inherited_ports,
        #[since(16, "")] expected_ports,
        #[since(14, "a host-mode port without a published port")] host_ports,
        #[since(14, "the host name of a slot")] hostname
    }
    NewTask {
        id, service, slot, revision, desired, place, not_before, restarts,
        #[since(14, "the ports of a task's predecessor")] inherited_ports,
        #[since(16, "")] expected_ports
    }
    Outcome {
        state, exit_code, oom_killed, reason, at, ran_since,
        #[since(14, "permanent start failures")] is_unstartable,
        #[since(14, "typed failure causes")] cause,
        #[since(15, "served ports")] served_ports,
        #[since(16, "")] client_ports,
        #[since(16, "")] restarts
    }
    ContainerRestarts { count, short_runs, is_waiting, last_exit_code, last_oom_killed }
}
enums! {
    DesiredState { Ready, Running, Shutdown, Remove }
    FailureCause {
        Failed { exit_code, oom_killed, error }, Rejected { denied_registry, error }, Stopped { error },
        NodeDown, NodeRemoved, PrimaryStopped, Evicted
    }
    TaskState {
        New, Pending, Assigned, Accepted, Preparing, Ready, Starting, Running, Complete, Shutdown, Failed, Rejected,
        Orphaned
    }
}

// The cluster, its nodes, operators and images.
structs! {
    Cluster {
        id, version, created_at, updated_at, root_certificate, root_key, join, gateway_pool, heartbeat_ms,
        certificate_life, rotation, autolock,
        #[since(14, "")] former_roots,
        #[since(1, "node heartbeat timeouts")] node_loss,
        #[since(1, "version numbers for the on-disk cluster state")] format,
        #[since(3, "paths that deployers may mount")] bind_paths,
        #[since(9, "cluster update --health-port")] health_port,
        #[since(15, "cluster update --trash-retention")] trash_retention,
        #[since(16, "cluster update --image-retention")] image_retention,
        #[since(16, "cluster restore --wait-for-nodes")] awaits_nodes,
        #[since(10, "cluster init --data-path-port")] data_port,
        #[since(10, "cluster update --renew-network-keys")] tunnel_keys_since,
        #[since(10, "cluster update --encrypt-networks")] encryption,
        #[since(13, "cluster update --privileges")] privileges,
        #[since(13, "cluster update --alert-webhook")] alert_webhook,
        #[since(14, "cluster update --alert-format")] alert_format,
        #[since(13, "cluster update --alert-webhook")] announced_problems,
        #[since(14, "the bind mounts of removed services")] removed_binds,
        #[since(15, "")] memory_placement_since,
        #[since(16, "")] adoptions,
        #[since(15, "cluster rebuild")] rebuild,
        #[since(13, "cluster update --alert-webhook")] alert_failure,
        #[since(13, "--route")] issuers,
        #[since(14, "cluster backup --every")] backups,
        #[since(14, "these settings of docker swarm")] docker_settings,
        #[since(14, "the proxy settings of cluster update")] proxy
    }
    Rebuild { started_at, backup_at, former_nodes, replacements, #[since(16, "--hold-jobs")] holds_jobs }
    DockerSettings { subnet_pools, subnet_size, docker_as_sent }
    ProxySettings {
        options, constraints, #[since(16, "--dns-names")] dns_names, #[since(16, "--dns-names")] is_dns_paused
    }
    ProxyOptions { trusted_proxies, proxy_protocol, http_port, https_port }
    AnnouncedProblem { title, is_warning, #[since(14, "cluster update --alert-format")] labels }
    JoinSecrets { worker, manager }
    RootRotation { started_at, root_certificate, root_key, cross_signed, root_digest, join }
    Autolock { unlock_key, version }
    NodeLossTimeouts { host, agent, mass_outage }
    RemovedNode { at, until }
    Node {
        id, version, created_at, updated_at, spec, engine, index, next_address, manager_address, raft_id,
        #[since(3, "recording why a node is down")] downtime,
        #[since(10, "network encryption keys")] tunnel_keys,
        #[since(16, "dead disks")] has_dead_disk,
        #[since(16, "reused addresses")] outdated_since
    }
    Downtime { since, cause, running }
    NodeSpec { role, availability, labels }
    EngineDescription {
        hostname, platform, resources, labels, data_address, version,
        #[since(4, "swarmd --node-generic-resource")] generic_resources,
        #[since(5, "CDI devices on nodes")] devices,
        #[since(15, "")] unsupported_limits,
        #[since(15, "")] memory_limit_bytes,
        #[since(15, "")] lacks_ipv6_mtu
    }
    UnsupportedLimits { memory, swap, cpu_quota, cpu_shares, cpuset, pids }
    Actor { name, role }
    OperatorAccount {
        id, name, role, created_at, created_by, invitation, registration,
        #[since(14, "scoped operators")] scope,
        #[since(14, "reusable tokens")] token
    }
    ReusableToken { proof, expires_at, last_used_at }
    OidcRule { provider, issuer, issuer_ca, audience, repository_id, claims }
    CiJob { repository, run, git_ref, user }
    Scope { stacks, hosts, images }
    RemovedOperator { name, at, by, until }
    Invitation { secret, expires_at }
    OperatorRegistration { secret, key, at, valid_until }
    Image {
        name, version, created_at, digest, manifest_bytes, total_bytes, platform,
        #[since(14, "")] stack,
        #[since(14, "scoped operators")] is_private,
        #[since(16, "")] other_platforms
    }
    Volume {
        #[since(9, "a dot in a volume's name", has_dots)] name,
        version, created_at, labels, scope, owner, nodes, removed, moving, stale_copies, move_failure,
        #[since(5, "volume backup --every")] backups,
        #[since(7, "--warm-copy")] warm_copies,
        #[since(7, "--warm-copy")] copies,
        #[since(7, "--warm-copy")] failover,
        #[since(16, "x-swarm.warm_copies")] warm_group,
        #[since(16, "")] emptied_at,
        #[since(16, "")] renewed_from,
        #[since(14, "volumes backed by a host path")] host_path,
        #[since(15, "fallback files")] fallback_files,
        #[since(16, "")] file_rollback,
        #[since(13, "cluster restore with warm (standby) volume copies")] owner_unverified,
        #[since(14, "the last mounts of volumes")] unmounts,
        #[since(14, "a volume with driver options")] driver_options,
        #[since(15, "")] host_path_since,
        #[since(15, "")] pending_trash,
        #[since(15, "")] is_unwritten
    }
    TrashTerms { id, at, retention, stack, accounts }
    RemovedBinds { service, sources, slot_nodes }
    Unmount { service, stack, mount, at, is_service_removed, slot_nodes }
    VolumeHostPath { node, path, is_file }
    FallbackFiles { version, files, #[since(16, "")] is_pinned }
    FallbackFile { content, uid, gid, mode }
    WarmCopy { id, dropped }
    WarmGroup { stack, max_lag }
    LostWrites { since, until }
    Failover { from, at, lost_at, copied_at }
    BackupSchedule {
        location, every, keep, pre_command, by, last_success_at, failure,
        #[since(11, "paused backup schedules")] is_paused,
        #[since(14, "--keep-daily")] keep_daily,
        #[since(14, "--keep-weekly")] keep_weekly,
        #[since(14, "--encrypt-to")] recipients,
        #[since(14, "consistent backups")] inconsistency,
        #[since(14, "x-swarm.backup")] declared_by,
        #[since(14, "x-swarm.backup")] first_backup,
        #[since(15, "")] has_images
    }
    BackupCommand { command, service }
    BackupFailure { at, reason }
    VolumeMove { id, to, stage, max_pause, #[since(4, "volume move --max-rate")] max_rate_bytes }
}
enums! {
    DockerApiAccess { Restricted, ReadOnly, Deployer, Admin, Host }
    PrivilegeProfile { Strict, Docker }
    AlertFormat { Json, Discord, GoogleChat, Teams, Ntfy, Alertmanager }
    ClusterEncryption { Off, Starting, On }
    GenericSupply { Count(count), Names(names) }
    NodeRole { Worker, Manager }
    Availability { Active, Pause, Drain, #[since(4, "--move-data")] DrainWithData }
    DowntimeCause { ShutdownNotice(departure), Left, HostUnresponsive, AgentUnresponsive }
    ShutdownNotice { Restart, Shutdown, Leave }
    OperatorRole { ReadOnly, Deployer, Admin }
    TokenProof { Secret(hash), Oidc(rule) }
    OidcProvider { GitHub, GitLab }
    VolumeScope { Single, PerNode }
    VolumeAccessKind {
        Export, Import, #[since(5, "volume backup")] BackUp, #[since(5, "volume restore")] Restore
    }
    FirstBackup { UnlessReplacing, Unconditional }
    BackupLocation { Directory { path }, Bucket { bucket, prefix, endpoint, region, secret } }
    MoveStage { Copying, Stopping, #[since(7, "--warm-copy")] FailingOver }
}

// Networks.
structs! {
    Network {
        id, number, version, created_at, spec, subnet, gateway, next_address,
        #[since(9, "network create --ipv6")] ipv6_subnet,
        #[since(16, "")] releases
    }
    AddressRelease { service, at, earlier_at }
    NetworkSpec {
        #[since(13, "a name that Docker Swarm does not accept", needs_newer_name_rule)] name,
        labels, subnet, gateway, mtu, internal, attachable,
        #[since(9, "network create --ipv6")] ipv6,
        #[since(9, "IPv6 networks")] ipv6_subnet,
        #[since(10, "network create --opt encrypted")] encrypted,
        #[since(14, "")] docker_as_sent
    }
    TunnelKey { index, key }
}

// Stacks.
structs! {
    Stack {
        name, version, created_at, updated_at, revision, revisions, proven, status,
        #[since(14, "--preview")] preview,
        #[since(15, "stack verify")] verification
    }
    Verification { at, has_passed, #[since(16, "")] volumes }
    Preview { of, name, expires_at, #[since(15, "")] restored }
    Suspension { cause, since }
    VolumeHold { id, operation, volumes, holder, since, renewal }
    RestoreRun { id, steps, target, undo_id, purge, by, scope, since, outcomes, state }
    RestoreStep { volume, node, location, source, backup, is_encrypted, replaces, together }
    NewOwner { node, volume, epoch, empty_volumes }
    OldDataOutcome { existed, is_kept, retention_ms }
    RestoreFailure { kind, reason }
    StackRevision {
        #[since(15, "")] backups,
        at, by, summary, rollback_to, services, networks, volumes, files,
        #[since(14, "outcomes in stack history")] outcome,
        #[since(14, "typed changes in stack history")] changes,
        #[since(15, "")] client_formats,
        #[since(15, "")] project
    }
    ProjectRecord {
        paths, files, is_from_ci, #[since(16, "")] deliveries, #[since(16, "")] home_node, #[since(16, "")] path_nodes
    }
    PathNodes { nodes }
    Adoption {
        plan, phase, request, since, failure, obstacle, copies_back, stopped_services, has_docker_failed, replaced
    }
    ReplacedObjects { by, removed_at, trash_id, volumes, stack }
    AdoptionPlan { engines, running, timeout }
    AdoptedEngine { node, containers, services, volumes, writers, task_paths, task_ports }
    AdoptedContainer { name, restart_policy, max_retries, was_running, was_failing, depth, is_awaited }
    AdoptedService { name, was_running, data_node, anonymous_volumes }
    Delivery { before, after, rollback }
    FullUpload { newest_micros, bytes, digest }
    PathRecord { storage, real_path }
    StackChange { action, kind, name, fields, tasks }
    FieldChange { field, before, after }
    StackStatus { state, since, keep_failed, message, #[since(16, "")] second_try }
    StackDeployment {
        #[since(13, "a name that Docker Swarm does not accept", needs_newer_name_rule)] stack,
        base, revision, status, parts, #[since(14, "--preview")] preview
    }
    VolumeSpec {
        name, labels, scope, warm_copies,
        #[since(14, "volumes backed by a host path")] host_path,
        #[since(16, "x-swarm.warm_copies")] max_lag
    }
}
enums! {
    StackState { Deploying, Done, Failed, RollingBack, RolledBack, Removing }
    AdoptionPhase {
        Copying, StoppingDocker, Deploying, AwaitingTasks, Adopted, CopyingBack, StoppingTasks, ResumingTasks,
        StartingDocker, CheckingDocker, Cleaning, Returned, Replacing, RestoringReplaced
    }
    PathStorage { Direct, Volume, Upload }
    RestoredPreview { Live, Expired }
    SuspensionCause { Restore, Import, MixedData, Expired, #[since(16, "--hold-jobs")] Rebuild }
    VolumeOperation { Restore, Import, Undo }
    Holder { Stream(node), Client { arguments, is_scoped, undone_ids } }
    HeldData { Old, Unknown, New }
    RestoreTarget { Held { stop_timeout }, Unused, OtherNode(owner) }
    RestoreState { Running, AwaitsKey, Done, Failed(failure) }
    RestoreFailureKind { Rejected, Denied, Interrupted, TimedOut }
    HoldEvent { Renew, Replacing, Replaced, StreamEnded, Finish }
    ChangeAction { Create, Update, Remove }
    FieldValue { Unset, Hidden, Enabled, Bytes(bytes), Text(text) }
    ObjectKind { Cluster, Operator, Node, Service, Image, Task, Secret, Config, Volume, Registry, Network, Stack }
    RevisionOutcome { Succeeded, Failed { reason }, Superseded { during_canary } }
}

// Routes and their certificates.
structs! {
    Route { host, path, port, tls, strip_path, h2c, timeout, max_body_bytes, #[since(14, "route rules")] rules }
    RouteRules {
        allow, basic_auth, forward_auth, rate_limit, request_headers, response_headers, hsts, cors, redirect,
        redirect_paths, redirect_status, trailing_slash, add_prefix, compress, sticky, backend_tls, share_with,
        #[since(15, "the route option retry")] retry
    }
    ForwardAuth { service, port, path, copy_headers }
    RateLimit { requests, period, burst }
    Hsts { max_age, include_subdomains, preload }
    Cors { origins, methods, headers, expose_headers, credentials, max_age }
    Issuers { acme, account, local_ca }
    AcmeSettings {
        directory, email, roots, #[since(14, "--acme-eab-kid")] external_account, #[since(14, "--acme-dns")] dns
    }
    HostCertificate {
        host, issued, order, failure, is_requested, #[since(14, "renewal information")] suggested_renewal
    }
    IssuedCertificate { source, chain, key, valid_from, valid_until }
    AcmeOrder { account, url, key, challenge, #[since(14, "--acme-dns")] txt_record }
    CertificateFailure { source, reason, count, retry_at }
}
enums! {
    RouteTls { Auto, Off, Secret(name) }
    Sticky { Cookie, ClientIp }
    CertificateSource { Acme { directory }, Local, Secret { name, version } }
}

// Secrets and configs.
structs! {
    FileObject {
        #[since(13, "a name that Docker Swarm does not accept", needs_newer_file_rule)] name,
        id, kind, version, created_at, updated_at, labels, versions,
        #[since(14, "rollbacks of secrets and configs")] restored,
        #[since(14, "rollbacks of secrets and configs")] is_rotated
    }
    FileVersion { content, signal, created_at, is_template }
    NewContent { content, signal, is_template }
    FileUse { file, target }
    FileKey { kind, name, version }
}
enums! {
    FileKind { Secret, Config, #[since(6, "registry login")] Registry }
    FileTarget { Path { path, uid, gid, mode, #[since(13, "a writable config")] writable }, Env { name } }
}

plain!(
    bool, i32, u16, u32, u64, String, [u8; 32], Duration, Timestamp, IpAddr, Ipv4Addr, Ipv6Addr, Ipv4Net,
    Ipv6Net, IpNet, Secret
);
plain!(FileContent, ClusterId, DataPort, FileId, NetworkId, NodeId, OperatorId, ServiceId, TaskId);
plain!(BTreeSet<u16>, BTreeSet<String>, BTreeSet<NodeId>, BTreeSet<TaskId>);

impl FormatGated for GenericDemand {
    fn strip_unsupported(&mut self, gate: &mut FormatGate) {
        if *self == Self::ALL {
            gate.check_variant(5, "--gpus all");
        }
    }
}

#[cfg(test)]
mod tests;
