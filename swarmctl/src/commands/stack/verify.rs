//! `stack verify`: restores the backups of a stack into the isolated copy that the managers derive, and starts it.
//!
//! Each volume is restored on the node of its original, which reaches the backup location and meets the constraints.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use swarm_model::Verification;
use swarm_model::restore::plan::Strictness;
use swarm_proto::v1;
use swarm_proto::v1::verify_stack_request::Step;

use crate::cli::{StackVerifyArgs, WaitArgs};
use crate::commands::doctor::hostname;
use crate::commands::overview::backups::is_project_input;
use crate::commands::restore::plan::{self, Source};
use crate::commands::restore::run::Restore;
use crate::commands::stack_restore::volumes::mounts_volume;
use crate::commands::volume::backup;
use crate::connection::client::Client;
use crate::connection::task_stream::copy::VolumeImport;
use crate::deploy::progress::{FollowUntil, Rollout, await_removal, await_rollout};
use crate::display::interrupt::wait_for_ctrl_c;
use crate::display::output::{format_memory, time_ago};
use crate::failure::{Failure, FailureCode, Result};

/// The copy must leave this much of a disk free, and a tenth of the memory.
const SPARE_DISK_BYTES: u64 = 2 << 30;
const SPARE_MEMORY_DIVISOR: u64 = 10;
/// The time after `--timeout` at which the managers remove a copy whose client has died.
const REMOVAL_DELAY: Duration = Duration::from_mins(1);
const REMOVAL_TIMEOUT: Duration = Duration::from_mins(10);

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long the services must keep listening.
const STABLE_PERIOD: Duration = Duration::from_secs(5);
const MAX_STABLE_PERIOD: Duration = Duration::from_secs(60);
/// An application may exit a few times while its database recovers.
const MAX_RESTARTS: u32 = 5;

struct Verifier<'a> {
    client: &'a Client,
    args: &'a StackVerifyArgs,
    identity: String,
    specs: Vec<v1::ServiceSpec>,
    /// The single volumes that the stack's services have used.
    volumes: Vec<v1::Volume>,
}

pub async fn run(client: &Client, args: &StackVerifyArgs) -> Result<()> {
    let (name, verifier) = (&args.name, Verifier::new(client, args).await?);
    verifier.check_capacity().await.map_err(|it| it.with_subject(&format!("cannot verify stack {name}")))?;
    verifier
        .step(Step::CreateVolumes)
        .await?
        .warnings
        .iter()
        .for_each(|warning| eprintln!("warning: {warning}"));
    let outcome = tokio::select! {
        outcome = verifier.restore_and_start() => Some(outcome),
        () = wait_for_ctrl_c() => None,
    };
    let recorded = match &outcome {
        // These failures say nothing about the backups.
        Some(Err(failure)) if matches!(failure.code, FailureCode::NotAllowed | FailureCode::Unreachable) => {
            Ok(())
        }
        Some(outcome) => verifier
            .step(if outcome.is_ok() { Step::RecordSuccess } else { Step::RecordFailure })
            .await
            .map(|it| {
                it.stack.iter().flat_map(|it| &it.verification).for_each(|it| verifier.print_coverage(it))
            }),
        None => Err(Failure::failed("the verification was cancelled")),
    };
    let removed = verifier.remove_copy().await;
    let hint = "the stack itself is unchanged; fix the cause, and repeat this command";
    outcome
        .transpose()
        .map_err(|it| it.with_subject(&format!("the verification of stack {name} failed")).hint(hint))?;
    recorded.and(removed)?;
    println!("stack {name} started from its backups; the copy is removed");
    Ok(())
}

impl<'a> Verifier<'a> {
    async fn new(client: &'a Client, args: &'a StackVerifyArgs) -> Result<Self> {
        let stack = client.stacks().get(v1::GetStackRequest { name: args.name.clone() }).await?.into_inner();
        let (mut specs, mut volumes) = (client.list_service_specs().await?, client.list_volumes().await?);
        specs.retain(|it| stack.services.contains(&it.name));
        volumes.retain(|it| {
            !it.owner_id.is_empty() && it.services.iter().any(|service| stack.services.contains(service))
        });
        let identity = backup::read_identity(args.identity.as_deref())?;
        let schedules: Vec<_> = volumes.iter().flat_map(|it| &it.backups).collect();
        if schedules.is_empty() {
            return Err(Failure::failed(format!("no volume of stack {} has a backup schedule", stack.name))
                .hint("swarmctl status --backups"));
        }
        if identity.is_empty() && schedules.iter().any(|it| !it.recipients.is_empty()) {
            return Err(Failure::usage("the backups are encrypted")
                .hint("add --identity FILE, with the key from age-keygen"));
        }
        Ok(Self { client, args, identity, specs, volumes })
    }

    async fn step(&self, step: Step) -> Result<v1::DeployStackResponse> {
        let ttl_ms =
            u64::try_from(self.args.timeout.saturating_add(REMOVAL_DELAY).as_millis()).unwrap_or(u64::MAX);
        let request = v1::VerifyStackRequest { name: self.args.name.clone(), step: step.into(), ttl_ms };
        Ok(self.client.stacks().verify(request).await?.into_inner())
    }

    /// Fails if the copy could take disk space or memory that the cluster's services need.
    async fn check_capacity(&self) -> Result<()> {
        let request = v1::GetCapacityRequest { name: self.args.name.clone(), node: String::new() };
        let report = self.client.overview().get_capacity(request).await?.into_inner();
        let (mut nodes, mut free_memory) = (self.client.list_nodes().await?, BTreeMap::new());
        nodes.retain(|it| {
            it.spec.as_ref().is_some_and(|it| it.availability() == v1::NodeAvailability::Active)
        });
        for (node, usage) in nodes.iter().filter_map(|it| Some((it, it.usage.as_ref()?))) {
            let expected = report.nodes.iter().find(|it| it.id == node.id);
            let (total, used) = expected.map_or((usage.memory_total_bytes, usage.memory_used_bytes), |it| {
                (it.total_bytes, it.expected_bytes)
            });
            free_memory.insert(&node.id, (total - total / SPARE_MEMORY_DIVISOR).saturating_sub(used));
            let filled = self.volumes.iter().filter(|it| {
                it.owner_id == node.id && (it.backups.is_some() || is_project_input(it, &self.specs))
            });
            let bytes = filled
                .flat_map(|it| &it.copies)
                .filter(|it| it.node_id == node.id)
                .map(|it| it.bytes.unwrap_or(0))
                .reduce(u64::saturating_add);
            if let Some(needed) =
                bytes.map(|it| it + SPARE_DISK_BYTES).filter(|it| *it > free_volume_bytes(usage))
            {
                return Err(Failure::failed(format!(
                    "the copy needs {} of free disk space on {}, which has {}",
                    format_memory(needed),
                    hostname(node),
                    format_memory(free_volume_bytes(usage))
                )));
            }
        }
        if let Some(volume) = self.volumes.iter().find(|it| !free_memory.contains_key(&it.owner_id)) {
            return Err(Failure::failed(format!(
                "the node of volume {} is not active, or has not reported its free space",
                volume.name
            ))
            .hint("swarmctl node ls"));
        }
        let owner = |service: &String| {
            self.volumes.iter().find(|it| it.services.contains(service)).map(|it| &it.owner_id)
        };
        let mut services = report.services;
        services.sort_by_key(|it| owner(&it.name).is_none());
        for service in services {
            let needed = service.reserved_bytes.max(service.peak_bytes.or(service.used_bytes).unwrap_or(0));
            let eligible =
                free_memory.iter_mut().filter(|(node, _)| owner(&service.name).is_none_or(|it| it == **node));
            match eligible.map(|(_, free)| free).max() {
                Some(free) if *free > needed => *free -= needed,
                _ => {
                    return Err(Failure::failed(format!(
                        "no eligible node has {} of spare memory for a copy of {}",
                        format_memory(needed),
                        service.name
                    ))
                    .hint("swarmctl capacity"));
                }
            }
        }
        Ok(())
    }

    async fn restore_and_start(&self) -> Result<()> {
        let (scheduled, others): (Vec<_>, Vec<_>) = self.volumes.iter().partition(|it| it.backups.is_some());
        self.restore(&scheduled).await?;
        for volume in others {
            if !is_project_input(volume, &self.specs) {
                eprintln!("warning: volume {} starts empty, because it has no backup schedule", volume.name);
                continue;
            }
            let (name, node) =
                (Verification::copy_of_object(&self.args.name, &volume.name), volume.owner_id.clone());
            let import = VolumeImport::open(
                self.client,
                v1::ImportVolume { name, node: node.clone(), ..Default::default() },
            )
            .await?;
            import
                .fill_from(self.client, v1::ExportVolume { name: volume.name.clone(), node, group: None })
                .await?;
        }
        self.start().await
    }

    async fn restore(&self, volumes: &[&v1::Volume]) -> Result<()> {
        let mut sources = Vec::new();
        for volume in volumes {
            let name = Verification::copy_of_object(&self.args.name, &volume.name);
            let request =
                v1::RestoreStep { name, node: volume.owner_id.clone(), ..plan::scheduled_request(volume) };
            sources.push(Source::list(self.client, request).await?.for_volume(
                volume,
                Some(volume),
                &self.specs,
            ));
        }
        let steps = plan::choose_all(&sources, Strictness::Strict)?;
        for plan::Step { request, backup } in &steps {
            eprintln!(
                "restoring backup {} of {} (taken {})",
                backup.name,
                request.of,
                time_ago(backup.at.as_micros())
            );
        }
        Restore::new(self.client, &steps, None, &self.identity, true).run().await
    }

    async fn start(&self) -> Result<()> {
        let deployed = self.step(Step::StartServices).await?;
        let stack = deployed
            .stack
            .filter(|it| !it.services.is_empty())
            .ok_or_else(|| Failure::failed("none of its services can run in a copy"))?;
        let rollout = Rollout {
            undelivered: &[],
            changes: &deployed.changes,
            supersedes_previous: true,
            until: FollowUntil::MonitoringDone,
        };
        let (names, wait) =
            (stack.services.clone(), WaitArgs { detach: false, quiet: false, timeout: self.args.timeout });
        let started_at = Instant::now();
        let mut services = self.client.list_services().await?;
        services.retain(|it| names.iter().any(|name| name == it.name()));
        let restored: Vec<_> = self
            .volumes
            .iter()
            .filter(|it| it.backups.is_some())
            .map(|it| Verification::copy_of_object(&self.args.name, &it.name))
            .collect();
        let users: Vec<_> = services
            .iter()
            .filter(|it| it.spec.iter().any(|spec| restored.iter().any(|it| mounts_volume(spec, it))))
            .collect();
        let writes = |spec: &v1::ServiceSpec, name: &str| {
            spec.schedule.is_none() && spec.volume_mounts().any(|it| it.1 == name && !it.0.read_only)
        };
        let has_writer = self
            .volumes
            .iter()
            .any(|it| it.backups.is_some() && self.specs.iter().any(|spec| writes(spec, &it.name)));
        let starts_writer =
            users.iter().flat_map(|it| &it.spec).any(|spec| restored.iter().any(|it| writes(spec, it)));
        if users.is_empty() || has_writer && !starts_writer {
            return Err(Failure::failed("none of the services that keep this data can run in a copy"));
        }
        await_rollout(self.client, stack, &rollout, &wait).await?;
        self.await_listeners(&users, started_at).await?;
        for service in &services {
            if let Some(reason) =
                self.client.tasks_of(&service.id).await?.iter().find_map(crate::progress::unhealthy_reason)
            {
                return Err(Failure::failed(reason));
            }
        }
        Ok(())
    }

    /// Waits until the services with restored data listen, e.g. after a database's recovery, and then stay up.
    async fn await_listeners(&self, services: &[&v1::Service], started_at: Instant) -> Result<()> {
        let (mut stable_since, mut exits, mut restarts) =
            (Instant::now(), self.count_exits(services).await?, 0);
        // A service that has exited must outlast its last run, which began after the previous exit.
        let period_after = |start: Instant| (2 * start.elapsed()).clamp(STABLE_PERIOD, MAX_STABLE_PERIOD);
        let mut period =
            if exits.iter().any(|it| it.1 > 0) { period_after(started_at) } else { STABLE_PERIOD };
        let mut last_exit = started_at;
        while stable_since.elapsed() < period {
            tokio::time::sleep(POLL_INTERVAL).await;
            let mut obstacles = self.step(Step::CheckListeners).await?.warnings;
            let before = std::mem::replace(&mut exits, self.count_exits(services).await?);
            if let Some((name, _)) = exits.iter().find(|it| !before.contains(it)) {
                obstacles.push(format!("{name} has exited"));
                (restarts, period, last_exit) =
                    (restarts + 1, period.max(period_after(last_exit)), Instant::now());
            }
            if !obstacles.is_empty() {
                if restarts > MAX_RESTARTS
                    || !self.args.timeout.is_zero() && started_at.elapsed() > self.args.timeout
                {
                    return Err(Failure::failed(obstacles.join("; ")));
                }
                stable_since = Instant::now();
            }
        }
        Ok(())
    }

    async fn count_exits<'s>(&self, services: &[&'s v1::Service]) -> Result<Vec<(&'s str, u32)>> {
        let mut counts = Vec::new();
        for service in services {
            let tasks = self.client.tasks_of(&service.id).await?;
            if let Some(failed) = tasks
                .iter()
                .find(|it| it.state() == v1::TaskState::Failed)
                .filter(|_| tasks.iter().all(|it| it.state() == v1::TaskState::Failed))
            {
                return Err(Failure::failed(format!("{} has failed", failed.name())));
            }
            counts.push((
                service.name(),
                tasks
                    .iter()
                    .map(|it| it.container_restarts().count + u32::from(it.state() == v1::TaskState::Failed))
                    .sum(),
            ));
        }
        Ok(counts)
    }

    fn print_coverage(&self, verification: &v1::Verification) {
        for v1::Volume { name, .. } in self.volumes.iter().filter(|it| it.backups.is_some()) {
            match verification.volumes.contains(name) {
                true => eprintln!("verified: volume {name}"),
                false => eprintln!(
                    "warning: volume {name} is NOT verified, because a service that uses it was not started"
                ),
            }
        }
    }

    async fn remove_copy(&self) -> Result<()> {
        let name = Verification::copy_of_stack(&self.args.name);
        self.client
            .stacks()
            .remove(v1::RemoveStackRequest { name: name.clone(), volumes: true, undo: None })
            .await?;
        let wait = WaitArgs { detach: false, quiet: true, timeout: REMOVAL_TIMEOUT };
        await_removal(self.client, v1::Stack { name, ..Default::default() }, Vec::new(), &wait).await
    }
}

fn free_volume_bytes(usage: &v1::NodeUsage) -> u64 {
    let has_volumes = |disk: &v1::FileSystemUsage| {
        disk.parts.iter().any(|it| it.kind() == v1::file_system_usage::Kind::Volumes)
    };
    usage
        .disks
        .iter()
        .min_by_key(|it| (!has_volumes(it), it.available_bytes))
        .map_or(0, |it| it.available_bytes)
}
