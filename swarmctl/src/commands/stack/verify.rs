//! `stack verify`: restores the backups of a stack into the isolated copy that the managers derive, and starts it.
//!
//! Each volume is restored on the node of its original, which reaches the backup location and meets the constraints.

use std::collections::BTreeMap;
use std::time::Duration;

use swarm_model::Verification;
use swarm_proto::v1;
use swarm_proto::v1::verify_stack_request::Step;

use crate::cli::{StackVerifyArgs, WaitArgs};
use crate::client::Client;
use crate::commands::doctor::hostname;
use crate::commands::overview::backups::is_project_input;
use crate::commands::stack_restore::volumes::{VolumePair, mounted_together};
use crate::commands::volume::backup::{self, instants};
use crate::deploy::progress::{FollowUntil, Rollout, await_removal, await_rollout, tasks_of};
use crate::failure::{Failure, FailureCode, Result};
use crate::interrupt::wait_for_ctrl_c;
use crate::output::{format_memory, time_ago};
use crate::task_stream::copy::VolumeImport;

/// The copy must leave this much of a disk free, and a tenth of the memory.
const SPARE_DISK_BYTES: u64 = 2 << 30;
const SPARE_MEMORY_DIVISOR: u64 = 10;
/// The time after `--timeout` at which the managers remove a copy whose client has died.
const REMOVAL_DELAY: Duration = Duration::from_mins(1);
const REMOVAL_TIMEOUT: Duration = Duration::from_mins(10);

struct Verifier<'a> {
    client: &'a Client,
    args: &'a StackVerifyArgs,
    identity: String,
    specs: Vec<v1::ServiceSpec>,
    /// The single volumes that the stack's services have used.
    volumes: Vec<v1::Volume>,
}

pub async fn run(client: &Client, args: &StackVerifyArgs) -> Result<()> {
    crate::older_managers::require_format(client, Verification::FORMAT, "stack verify").await?;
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
            .map(drop),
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
        let pairs = scheduled.into_iter().map(|it| VolumePair {
            target: it,
            source_name: it.name.clone(),
            source: Some(it),
        });
        for group in mounted_together(pairs.collect()) {
            self.restore_group(&group.iter().map(|it| it.target).collect::<Vec<_>>()).await?;
        }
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

    async fn restore_group(&self, volumes: &[&v1::Volume]) -> Result<()> {
        let place = |volume: &v1::Volume| volume.backups.as_ref().and_then(|it| it.place.clone());
        let mut lists = Vec::new();
        for volume in volumes {
            let request = v1::ListBackups {
                name: volume.name.clone(),
                place: place(volume),
                may_be_empty: true,
                ..Default::default()
            };
            lists.push(backup::fetch_backups(self.client, request).await?);
        }
        let lists: Vec<_> =
            volumes.iter().zip(&lists).map(|(volume, all)| (&*volume.name, &all[..])).collect();
        let choice = instants::choose(
            &lists,
            None,
            volumes.iter().map(|it| instants::max_lag(it)).max().unwrap_or(0),
        )?;
        choice.warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));
        for (volume, chosen) in volumes.iter().zip(choice.backups) {
            eprintln!("restoring backup {} of {} (taken {})", chosen.name, volume.name, time_ago(chosen.at));
            let request = v1::RestoreVolume {
                name: Verification::copy_of_object(&self.args.name, &volume.name),
                of: volume.name.clone(),
                node: volume.owner_id.clone(),
                place: place(volume),
                backup: chosen.name,
                identity: self.identity.clone(),
                ..Default::default()
            };
            backup::download(self.client, request).await?;
        }
        Ok(())
    }

    async fn start(&self) -> Result<()> {
        let deployed = self.step(Step::StartServices).await?;
        let stack = deployed
            .stack
            .filter(|it| !it.services.is_empty())
            .ok_or_else(|| Failure::failed("none of its services can run in a copy"))?;
        let rollout = Rollout {
            changes: &deployed.changes,
            supersedes_previous: true,
            until: FollowUntil::MonitoringDone,
        };
        let (names, wait) =
            (stack.services.clone(), WaitArgs { detach: false, quiet: false, timeout: self.args.timeout });
        await_rollout(self.client, stack, &rollout, &wait).await?;
        for service in
            self.client.list_services().await?.iter().filter(|it| names.iter().any(|name| name == it.name()))
        {
            if let Some(reason) =
                tasks_of(self.client, service).await?.iter().find_map(crate::progress::unhealthy_reason)
            {
                return Err(Failure::failed(reason));
            }
        }
        Ok(())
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
