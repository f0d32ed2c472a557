//! The only place that records which state format introduced each replicated field and variant.
//!
//! Everything that a log entry or a stored object can hold is listed here field by field; an omission does not compile.
//! An unmarked item exists in [`PREVIOUS_FORMAT`]. A newer item has its format and the name that operators know it by:
//!
//! ```text
//! Limits { cpu_nanos, memory_bytes, #[since(17, "--limit-example")] example }
//! ```
//!
//! If only some values are new, a third argument names the function that detects them. An action with such a value is
//! omitted entirely. A field with an empty name has no effect on the cluster, so it is dropped without rejecting the
//! request.
//!
//! That is all the gating a feature needs. Until every node supports the format, requests for the feature are rejected,
//! and the leader's own proposals omit it. A new field of a stored type also needs a default, and must not be written
//! while it has that value (`#[serde(default, skip_serializing_if = …)]`). New tables are listed in
//! `Tables::checkpoint_tables`, and changes to existing data in `apply/migrations.rs`.

#[macro_use]
mod macros;
mod gate;

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use swarm_model::*;

pub(crate) use self::gate::{FormatGate, FormatGated};
pub use self::gate::{GatedFeature, strip_unsupported};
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
        actions.retain_mut(|action| gate.retains(action));
    }
}

enums! {
    Action {
        CreateCluster(cluster),
        SetJoinSecret { role, secret },
        SetCertificateLife { life },
        SetNodeLoss { loss },
        SetBindPaths { paths },
        SetHealthPort { port },
        SetTrashRetention { retention },
        SetImageRetention { tags },
        SetAwaitsNodes { awaits },
        SetProxy { settings },
        SetDockerSettings { settings },
        SetClusterBackups { schedule },
        RecordClusterBackup { failure, missing_images },
        SetPrivileges { profile },
        SetAlertWebhook { url, format },
        RecordAlertDelivery { url, firing, resolved, failure, format },
        SetAcme { settings },
        RecordAcmeAccount { settings, account },
        CreateLocalCa { certificate, key },
        PutCertificate(record),
        RequestCertificate { host },
        RemoveCertificate { host },
        RenewTunnelKeys,
        SetEncryption { encryption },
        StartRootRotation { base, rotation },
        FinishRootRotation { root_digest },
        SetAutolock { unlock_key },
        RaiseFormat { to },
        CreateNode(node),
        UpdateNode { node, base, spec },
        DescribeNode { node, engine },
        SetTunnelKeys { node, keys },
        RegisterManager { node, address, raft_id },
        SetManagerAddress { node, address },
        UnregisterManager { node, raft_id },
        RemoveNode { node },
        RecordDowntime { node, cause, running },
        RecordDeadDisk { node, is_dead },
        SetOutdatedSince { node, since },
        CreateService(service),
        UpdateService(update),
        ScaleService { service, base, replicas, reason },
        SetUpdateStatus { service, revision, update },
        SetAsleep { service, is_asleep },
        RemoveService { service },
        ForgetService { service },
        AbandonData { service, slot, from },
        CreateTask(task),
        PlaceTask { task, node, address },
        SetDesired { task, desired },
        SetUnleased { task, unleased },
        RecordStart { task },
        CreateHold(hold),
        UpdateHold { id, event, volume },
        RemoveHold { id },
        StartRestore(run),
        AdvanceRestore { id, finished_step, state },
        RemoveRestore { id },
        RecordEmptyStart { volume },
        RenewVolume { name, trash },
        StartExited { service },
        ExpirePreview { stack },
        RecordVerification { stack, has_passed },
        SetRebuild { rebuild },
        SetAdoption { stack, expected, adoption },
        FinishTask { task, outcome },
        ForgetTask { task },
        RecordTaskAccess { task, verb, command },
        InviteOperator(account),
        RegisterOperator { operator, registration },
        RenewOperator { operator, valid_until },
        RemoveOperator { operator, by },
        SetOperatorScope { operator, scope },
        RecordTokenUse { operator, job },
        PutImage(image),
        RecordFailedBuild { names, reason },
        RemoveImage { name },
        CreateFile { file, content },
        UpdateFile { file, base, labels, content },
        RemoveFile { file },
        CreateVolume(volume),
        AccessVolume { volume, node, access },
        RecordFailedVolumeAccess { volume, access, reason },
        SetBackups { volume, schedule },
        RecordBackup { volume, failure, inconsistency },
        RemoveVolume { name, trash },
        ForgetCopy { volume, node, epoch },
        RecordCopy { volume, node },
        AdoptVolumes { volumes, node },
        DiscardCopy { volume, node, trash },
        RestoreSlot { service, slot, from, to },
        StartMove { volumes, to, max_pause, max_rate_bytes },
        StopForMove { id },
        FinishMove { id },
        AbortMove { id, reason },
        SetVolumeHostPath { volume, directory },
        UpdateTransientMount { volume, labels, hold },
        SetFallbackFiles { volume, files, is_pinned },
        SetWarmCopies { volume, copies, group },
        AddCopy { volume, node },
        DropCopy { volume, node },
        ForgetWarmCopy { volume, node, id },
        FailOverVolume { volume, to, lost_at, copied_at, lost },
        CreateNetwork(network),
        RemoveNetwork { network },
        DeployStack(deployment),
        SetStackStatus { stack, version, status },
        RenewPreview { stack, expires_at },
        ForgetStack { stack }
    }
}

// Services.
structs! {
    ServiceSpec {
        name, labels, mode, task, ports, update, rollback, on_node_loss, follow_tag, endpoint_mode,
        session_affinity, depends_on, schedule, stopped, routes, autoscale, canary, sleep, readiness,
        replace_outliers, exposed_ports, docker_as_sent
    }
    ReadinessPolicy { timeout, skips_ports, ignores_requests }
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
        cap_add, cap_drop, sysctls, ulimits, stop_signal, stop_grace_period, health, post_start, pre_stop,
        files, privileged, devices, host_network, host_pid, private_users, new_privileges, seccomp_unconfined,
        shm_bytes, dns, dns_search, dns_options, oom_score_adj, cpu_shares, cpuset_cpus, cpuset_mems,
        memory_swap_bytes, blkio_weight, open_stdin, generic_resources, named_devices, networks, network_of,
        chosen_addresses, no_network, hosts, keep_unhealthy, primary_network, no_new_privileges, domain_name,
        mac_address, cpu_period, memory_swappiness, host_uts, host_ipc, device_cgroup_rules, links, cpu_burst,
        docker_api, docker_api_node_scope, literal_text, log_driver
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
    Limits { cpu_nanos, memory_bytes, pids, disk_bytes }
    Resources { cpu_nanos, memory_bytes }
    RestartPolicy { condition, delay, max_attempts, window, backoff_reset, in_place }
    Placement { constraints, preferences, max_replicas_per_node, platforms, devices, group }
    Constraint { key, operator, value }
    Platform { os, arch }
    PortSpec { protocol, mode, target, published, traffic, proxy_protocol, host_ips, published_range }
    UpdatePolicy { parallelism, delay, failure_action, monitor, max_failure_ratio_millionths, order }
    Service {
        id, version, created_at, updated_at, spec, revision, revisions, ports, update, data, addresses,
        replica_addresses, sleep_state, kind, suspension, replaced_spec, overwritten_job_spec, is_unwritten
    }
    ServiceRecord { service, removed }
    ServiceUpdate { service, base, spec, revision, ports, update }
    UpdateStatus {
        state, started_at, completed_at, message, from_revision, to_revision, at_once, canary,
        failed_revision, second_try
    }
    DataOwner { node, epoch }
}
enums! {
    ServiceMode {
        Replicated { replicas },
        Global,
        ReplicatedJob { completions, max_concurrent },
        GlobalJob
    }
    DependencyCondition { Started, Healthy, Completed, Launched }
    ServiceKind { Container { auto_remove }, OneOff, OneShot, Server }
    OverlapPolicy { Skip, Queue }
    CanaryWait { Interval, Traffic, Promotion }
    EndpointMode { Vip, Dnsrr }
    HealthTest { Off, Command(command), Http { port, path }, Tcp { port } }
    Command { Exec(arguments), Shell(line) }
    PullSource { Registry, Cluster }
    MountKind {
        Bind { source, create, flags },
        Volume {
            name,
            no_copy,
            subpath
        },
        Anonymous { no_copy },
        Nfs { source, options },
        Tmpfs {
            size_bytes,
            mode,
            exec,
            uid,
            gid
        }
    }
    RestartCondition { Any, OnFailure, None }
    SpreadBy {
        NodeLabel(label), EngineLabel(label), Other(text)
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
    OnNodeLoss { Replace, Wait, Fence, Warm }
}

// Tasks.
structs! {
    Task {
        id, service, slot, revision, version, created_at, desired_since, desired, node, address, not_before,
        restarts, lease_revoked, outcome, named_resources, networks, network_of, inherited_ports,
        expected_ports, host_ports, hostname
    }
    NewTask {
        id, service, slot, revision, desired, place, not_before, restarts, inherited_ports, expected_ports
    }
    Outcome {
        state, exit_code, oom_killed, reason, at, ran_since, is_unstartable, cause, served_ports,
        client_ports, restarts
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
        New, Pending, Assigned, Accepted, Preparing, Ready, Starting, Running, Complete, Shutdown, Failed,
        Rejected, Orphaned
    }
}

// The cluster, its nodes, operators and images.
structs! {
    Cluster {
        id, version, created_at, updated_at, root_certificate, root_key, join, gateway_pool, heartbeat_ms,
        certificate_life, rotation, autolock, former_roots, node_loss, format, bind_paths, health_port,
        trash_retention, image_retention, awaits_nodes, data_port, tunnel_keys_since, encryption, privileges,
        alert_webhook, alert_format, announced_problems, removed_binds, memory_placement_since, adoptions,
        rebuild, alert_failure, issuers, backups, docker_settings, proxy
    }
    Rebuild { started_at, backup_at, former_nodes, replacements, holds_jobs }
    DockerSettings { subnet_pools, subnet_size, docker_as_sent }
    ProxySettings { options, constraints, dns_names, is_dns_paused }
    ProxyOptions { trusted_proxies, proxy_protocol, http_port, https_port }
    AnnouncedProblem { title, is_warning, labels }
    JoinSecrets { worker, manager }
    RootRotation { started_at, root_certificate, root_key, cross_signed, root_digest, join }
    Autolock { unlock_key, version }
    NodeLossTimeouts { host, agent, mass_outage }
    RemovedNode { at, until }
    Node {
        id, version, created_at, updated_at, spec, engine, index, next_address, manager_address, raft_id,
        downtime, tunnel_keys, has_dead_disk, outdated_since
    }
    Downtime { since, cause, running }
    NodeSpec { role, availability, labels }
    EngineDescription {
        hostname, platform, resources, labels, data_address, version, generic_resources, devices,
        unsupported_limits, memory_limit_bytes, lacks_ipv6_mtu
    }
    UnsupportedLimits { memory, swap, cpu_quota, cpu_shares, cpuset, pids }
    Actor { name, role }
    OperatorAccount { id, name, role, created_at, created_by, invitation, registration, scope, token }
    ReusableToken { proof, expires_at, last_used_at }
    OidcRule { provider, issuer, issuer_ca, audience, repository_id, claims }
    CiJob { repository, run, git_ref, user }
    Scope { stacks, hosts, images }
    RemovedOperator { name, at, by, until }
    Invitation { secret, expires_at }
    OperatorRegistration { secret, key, at, valid_until }
    Image {
        name, version, created_at, digest, manifest_bytes, total_bytes, platform, stack, is_private,
        other_platforms
    }
    Volume {
        name, version, created_at, labels, scope, owner, nodes, removed, moving, stale_copies, move_failure,
        backups, warm_copies, copies, failover, warm_group, emptied_at, renewed_from, host_path,
        fallback_files, file_rollback, owner_unverified, unmounts, driver_options, host_path_since,
        pending_trash, is_unwritten
    }
    TrashTerms { id, at, retention, stack, accounts }
    RemovedBinds { service, sources, slot_nodes }
    Unmount { service, stack, mount, at, is_service_removed, slot_nodes }
    VolumeHostPath { node, path, is_file }
    FallbackFiles { version, files, is_pinned }
    FallbackFile { content, uid, gid, mode }
    WarmCopy { id, dropped }
    WarmGroup { stack, max_lag }
    LostWrites { since, until }
    Failover { from, at, lost_at, copied_at }
    BackupSchedule {
        location, every, keep, pre_command, by, last_success_at, failure, is_paused, keep_daily, keep_weekly,
        recipients, inconsistency, declared_by, first_backup, has_images
    }
    BackupCommand { command, service }
    BackupFailure { at, reason }
    VolumeMove { id, to, stage, max_pause, max_rate_bytes }
}
enums! {
    DockerApiAccess { Restricted, ReadOnly, Deployer, Admin, Host }
    PrivilegeProfile { Strict, Docker }
    AlertFormat { Json, Discord, GoogleChat, Teams, Ntfy, Alertmanager }
    ClusterEncryption { Off, Starting, On }
    GenericSupply { Count(count), Names(names) }
    NodeRole { Worker, Manager }
    Availability { Active, Pause, Drain, DrainWithData }
    DowntimeCause { ShutdownNotice(departure), Left, HostUnresponsive, AgentUnresponsive }
    ShutdownNotice { Restart, Shutdown, Leave }
    OperatorRole { ReadOnly, Deployer, Admin }
    TokenProof { Secret(hash), Oidc(rule) }
    OidcProvider { GitHub, GitLab }
    VolumeScope { Single, PerNode }
    VolumeAccessKind { Export, Import, BackUp, Restore }
    FirstBackup { UnlessReplacing, Unconditional }
    BackupLocation { Directory { path }, Bucket { bucket, prefix, endpoint, region, secret } }
    MoveStage { Copying, Stopping, FailingOver }
}

// Networks.
structs! {
    Network { id, number, version, created_at, spec, subnet, gateway, next_address, ipv6_subnet, releases }
    AddressRelease { service, at, earlier_at }
    NetworkSpec {
        name, labels, subnet, gateway, mtu, internal, attachable, ipv6, ipv6_subnet, encrypted, docker_as_sent
    }
    TunnelKey { index, key }
}

// Stacks.
structs! {
    Stack {
        name, version, created_at, updated_at, revision, revisions, proven, status, preview, verification
    }
    Verification { at, has_passed, volumes }
    Preview { of, name, expires_at, restored }
    Suspension { cause, since }
    VolumeHold { id, operation, volumes, holder, since, renewal }
    RestoreRun { id, steps, target, undo_id, purge, by, scope, since, outcomes, state }
    RestoreStep { volume, node, location, source, backup, is_encrypted, replaces, together }
    NewOwner { node, volume, epoch, empty_volumes }
    OldDataOutcome { existed, is_kept, retention_ms }
    RestoreFailure { kind, reason }
    StackRevision {
        backups, at, by, summary, rollback_to, services, networks, volumes, files, outcome, changes,
        client_formats, project
    }
    ProjectRecord { paths, files, is_from_ci, deliveries, home_node, path_nodes }
    PathNodes { nodes }
    Adoption {
        plan, phase, request, since, failure, obstacle, copies_back, stopped_services, has_docker_failed,
        replaced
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
    StackStatus { state, since, keep_failed, message, second_try }
    StackDeployment { stack, base, revision, status, parts, preview }
    VolumeSpec { name, labels, scope, warm_copies, host_path, max_lag }
}
enums! {
    StackState { Deploying, Done, Failed, RollingBack, RolledBack, Removing }
    AdoptionPhase {
        Copying, StoppingDocker, Deploying, AwaitingTasks, Adopted, CopyingBack, StoppingTasks, ResumingTasks,
        StartingDocker, CheckingDocker, Cleaning, Returned, Replacing, RestoringReplaced
    }
    PathStorage { Direct, Volume, Upload }
    RestoredPreview { Live, Expired }
    SuspensionCause { Restore, Import, MixedData, Expired, Rebuild }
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
    Route { host, path, port, tls, strip_path, h2c, timeout, max_body_bytes, rules }
    RouteRules {
        allow, basic_auth, forward_auth, rate_limit, request_headers, response_headers, hsts, cors, redirect,
        redirect_paths, redirect_status, trailing_slash, add_prefix, compress, sticky, backend_tls,
        share_with, retry
    }
    ForwardAuth { service, port, path, copy_headers }
    RateLimit { requests, period, burst }
    Hsts { max_age, include_subdomains, preload }
    Cors { origins, methods, headers, expose_headers, credentials, max_age }
    Issuers { acme, account, local_ca }
    AcmeSettings { directory, email, roots, external_account, dns }
    HostCertificate { host, issued, order, failure, is_requested, suggested_renewal }
    IssuedCertificate { source, chain, key, valid_from, valid_until }
    AcmeOrder { account, url, key, challenge, txt_record }
    CertificateFailure { source, reason, count, retry_at }
}
enums! {
    RouteTls { Auto, Off, Secret(name) }
    Sticky { Cookie, ClientIp }
    CertificateSource { Acme { directory }, Local, Secret { name, version } }
}

// Secrets and configs.
structs! {
    FileObject { name, id, kind, version, created_at, updated_at, labels, versions, restored, is_rotated }
    FileVersion { content, signal, created_at, is_template }
    NewContent { content, signal, is_template }
    FileUse { file, target }
    FileKey { kind, name, version }
}
enums! {
    FileKind { Secret, Config, Registry }
    FileTarget { Path { path, uid, gid, mode, writable }, Env { name } }
}

plain!(
    bool, i32, u16, u32, u64, String, [u8; 32], Duration, Timestamp, IpAddr, Ipv4Addr, Ipv6Addr, Ipv4Net,
    Ipv6Net, IpNet, Secret
);
plain!(
    GenericDemand,
    FileContent,
    ClusterId,
    DataPort,
    FileId,
    NetworkId,
    NodeId,
    OperatorId,
    ServiceId,
    TaskId
);
plain!(BTreeSet<u16>, BTreeSet<String>, BTreeSet<NodeId>, BTreeSet<TaskId>);

#[cfg(test)]
mod tests;
