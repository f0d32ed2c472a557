//! Patches and reboots one node, and waits until the node and the services are healthy again.

use std::time::Duration;

use swarm_proto::v1;
use tokio::time::Instant;

use super::plan::{self, Baseline, Preparation, Snapshot};
use super::{Member, read_snapshot_with, tasks_around};
use crate::cli::{MaintainArgs, RebootPolicy};
use crate::commands::node_drain::format_names;
use crate::commands::provision::health::{self, HealthGoal};
use crate::connection::client::Client;
use crate::failure::{Failure, FailureCode, Result};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The limit of one attempt. It covers the time that SSH needs to detect a dead connection and log in elsewhere.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(120);
const WAITING_NOTICE_DELAY: Duration = Duration::from_secs(10);
/// The time between two checks that must agree. A new task lacks a node for a moment, and may crash after its start.
const SETTLE_PERIOD: Duration = Duration::from_secs(3);
/// The members of a database are only guessed, so maintenance continues after this time.
const MEMBER_WAIT: Duration = Duration::from_secs(120);

pub struct Turn<'a> {
    member: &'a Member,
    /// A connection to any manager. It moves to another manager when its host reboots.
    manager: &'a Client,
    baseline: &'a Baseline,
    args: &'a MaintainArgs,
    /// Whether this command has drained the node and not yet restored its availability.
    is_drained: bool,
    /// The state of the host, for the message after a failure.
    host_state: &'static str,
    /// Whether the host has been patched and rebooted, so that only the checks remain.
    pub is_host_done: bool,
}

impl<'a> Turn<'a> {
    pub fn new(
        member: &'a Member,
        manager: &'a Client,
        baseline: &'a Baseline,
        args: &'a MaintainArgs,
    ) -> Self {
        Self {
            member,
            manager,
            baseline,
            args,
            is_drained: false,
            host_state: "is unchanged",
            is_host_done: false,
        }
    }

    /// Describes the node's state, e.g. `root@a was rebooted, and has its earlier availability`.
    pub fn describe_state(&self) -> String {
        let Member { host, node_id } = self.member;
        let availability = if self.is_drained {
            format!(
                "stays drained until the next run, or until: swarmctl node update --availability active {node_id}"
            )
        } else {
            "has its earlier availability".to_owned()
        };
        format!("{} {}, and {availability}", host.destination, self.host_state)
    }

    pub async fn run(&mut self, snapshot: &Snapshot) -> Result<()> {
        let (Member { host, node_id }, manager) = (self.member, self.manager);
        let node =
            snapshot.node(node_id).ok_or_else(|| host.failure(Failure::failed("the node was removed")))?;
        self.is_drained = plan::availability_to_restore(node).is_some();
        self.check_quorum().await?;
        // The key is read first, because a locked manager may be needed for the quorum.
        let unlock_key = self.poll("the unlock key", async || health::read_unlock_key(manager).await).await?;
        self.wait_for_daemon(&unlock_key).await?;
        if self.args.patches() || self.wants_reboot().await? {
            self.await_members().await;
            self.prepare(snapshot.preparation(node)).await?;
            self.await_dns_expiry().await?;
        }
        if self.args.patches() {
            self.host_state = "may be partly patched";
            host.patch(self.args.patch_command.as_deref(), self.args.patch_timeout).await?;
            self.host_state = "was patched but not rebooted";
            // An updated library may have made the package manager restart swarmd.
            self.wait_for_daemon(&unlock_key).await?;
        }
        if self.wants_reboot().await? {
            self.reboot().await?;
            self.wait_for_daemon(&unlock_key).await?;
        } else if self.args.reboot.is_some() {
            host.report("no reboot is required");
        } else if host.needs_reboot().await? {
            host.report("a reboot is required; run this command with --reboot=if-required");
        }
        let daemon = host.connect_daemon("swarmctl").await?;
        health::wait(host, &daemon, manager, HealthGoal::Healthy, self.args.timeout).await?;
        self.set_drained(false).await?;
        self.is_host_done = true;
        self.poll("healthy services", async || {
            self.check_services().await?;
            tokio::time::sleep(SETTLE_PERIOD).await;
            self.check_services().await
        })
        .await?;
        host.report("done");
        Ok(())
    }

    /// A drain takes the node out of the DNS records, but visitors keep its address for their TTL.
    async fn await_dns_expiry(&self) -> Result<()> {
        let cluster = self
            .manager
            .retry(|| async { self.manager.clusters().get(v1::GetClusterRequest {}).await })
            .await?;
        if self.is_drained && !cluster.get_ref().dns_names.is_empty() {
            self.member.host.report("waiting for its DNS records to expire");
            tokio::time::sleep(
                Duration::from_secs(swarm_model::ProxySettings::DNS_TTL_SECONDS.into()) + SETTLE_PERIOD,
            )
            .await;
        }
        Ok(())
    }

    async fn wants_reboot(&self) -> Result<bool> {
        match self.args.reboot {
            None => Ok(false),
            Some(RebootPolicy::Always) => Ok(true),
            Some(RebootPolicy::IfRequired) => self.member.host.needs_reboot().await,
        }
    }

    async fn check_quorum(&self) -> Result<()> {
        self.poll("the other managers", async || {
            let nodes = health::list_nodes(self.manager).await?;
            let risk = Snapshot { nodes, ..Snapshot::default() }.quorum_risk(&self.member.node_id);
            risk.map_or(Ok(()), |risk| Err(Failure::failed(risk)))
        })
        .await
    }

    /// Waits a limited time while the node has a member of a database that lacks another member.
    async fn await_members(&self) {
        let Member { host, node_id } = self.member;
        let mut has_reported = false;
        let wait = async {
            let request = || v1::GetCapacityRequest { node: node_id.clone(), name: String::new() };
            while let Ok(report) =
                self.manager.retry(|| async { self.manager.overview().get_capacity(request()).await }).await
                && let Some(node) = report.get_ref().nodes.iter().find(|it| it.has_member_down)
            {
                if !std::mem::replace(&mut has_reported, true) {
                    host.report(format_args!("waiting, because {}", node.quorum_risks.join("; ")));
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        if tokio::time::timeout(MEMBER_WAIT.min(self.args.timeout), wait).await.is_err() {
            host.report("warning: continuing, although that replica is still down");
        }
    }

    async fn prepare(&mut self, preparation: Preparation) -> Result<()> {
        if preparation != Preparation::Drain {
            return self.set_drained(false).await;
        }
        self.member.host.report("draining");
        self.set_drained(true).await?;
        let immovable = match self.wait_for_drain().await {
            Ok(immovable) => immovable,
            Err(failure) => {
                // The host is unchanged, so it can take its tasks back. The caller reports whether that worked.
                let _ = self.set_drained(false).await;
                return Err(failure);
            }
        };
        if !immovable.is_empty() {
            let names = format_names(&immovable);
            self.member
                .host
                .report(format_args!("no other node accepts {names}; a reboot stops these tasks"));
            // On a drained node, the managers would stop them during a long patch.
            self.set_drained(false).await?;
        }
        Ok(())
    }

    /// Waits until the tasks have left the node, and returns those that cannot.
    async fn wait_for_drain(&self) -> Result<Vec<String>> {
        let node_id = &self.member.node_id;
        let remaining = async || {
            let tasks = tasks_around(self.manager, node_id).await?;
            match (Snapshot { tasks, ..Snapshot::default() }).remaining_tasks(node_id) {
                (moving, immovable) if moving.is_empty() => Ok(immovable),
                (moving, _) => Err(Failure::failed(format!("still running: {}", format_names(&moving)))),
            }
        };
        self.poll("the drain", async || {
            if remaining().await?.is_empty() {
                return Ok(Vec::new());
            }
            tokio::time::sleep(SETTLE_PERIOD).await;
            remaining().await
        })
        .await
    }

    async fn reboot(&mut self) -> Result<()> {
        let host = &self.member.host;
        // The cluster may have changed during the patch. A node that is not drained may have a service's last replica.
        if !self.is_drained {
            self.poll("healthy services", async || self.check_services().await).await?;
        }
        if self.args.patches() {
            self.await_members().await;
        }
        self.check_quorum().await?;
        let before = host.boot_id().await?;
        host.reboot().await?;
        self.host_state = "has not returned from its reboot";
        self.poll("the reboot", async || match host.boot_id().await? {
            now if now == before => Err(Failure::failed("the boot ID has not changed")),
            _ => Ok(()),
        })
        .await?;
        self.host_state = "was rebooted";
        Ok(())
    }

    /// Waits until swarmd responds, and unlocks the manager if the cluster uses autolock.
    async fn wait_for_daemon(&self, unlock_key: &str) -> Result<()> {
        self.poll("swarmd", async || {
            self.member.host.connect_unlocked("swarmctl", unlock_key).await.map(drop)
        })
        .await
    }

    async fn check_services(&self) -> Result<()> {
        match &read_snapshot_with(self.manager, async { Ok(Vec::new()) })
            .await?
            .unhealthy_services(self.baseline)[..]
        {
            [] => Ok(()),
            unhealthy => Err(Failure::failed(format_names(unhealthy))),
        }
    }

    /// Drains the node, or restores its earlier availability.
    async fn set_drained(&mut self, is_drained: bool) -> Result<()> {
        // An update whose response is lost may still have been applied.
        self.is_drained |= is_drained;
        let (manager, node_id) = (self.manager, &self.member.node_id);
        self.poll("the change of availability", async || {
            let node = manager.nodes().get(v1::GetNodeRequest { node: node_id.clone() }).await?.into_inner();
            let (spec, version) =
                (Some(plan::spec_with(&node, is_drained)), node.meta.map_or(0, |it| it.version));
            if spec != node.spec {
                manager.nodes().update(v1::UpdateNodeRequest { node_id: node.id, version, spec }).await?;
            }
            Ok(())
        })
        .await?;
        self.is_drained = is_drained;
        Ok(())
    }

    /// Repeats `attempt` until it succeeds, or fails with its last error after `--timeout`.
    async fn poll<T>(&self, awaited: &str, attempt: impl AsyncFn() -> Result<T>) -> Result<T> {
        let (host, start, mut has_reported) = (&self.member.host, Instant::now(), false);
        loop {
            let cause = match tokio::time::timeout(ATTEMPT_TIMEOUT, attempt()).await {
                Ok(Ok(value)) => return Ok(value),
                Ok(Err(failure)) => failure.to_one_line(),
                Err(_) => "no response".to_owned(),
            };
            if start.elapsed() >= self.args.timeout {
                let message =
                    format!("timed out after {} s waiting for {awaited}", self.args.timeout.as_secs());
                return Err(host.failure(Failure::new(FailureCode::Timeout, message)).cause(cause));
            }
            if start.elapsed() >= WAITING_NOTICE_DELAY && !std::mem::replace(&mut has_reported, true) {
                host.report(format_args!("still waiting for {awaited}: {cause}"));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
