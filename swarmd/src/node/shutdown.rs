//! Handles a daemon restart, a host shutdown, and leaving the cluster.
//!
//! The managers are notified first, so that tasks move before they stop. A leaving manager is then demoted and removed
//! from Raft by the other managers, which preserves their quorum.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use swarm_agent::ShutdownHandle;
use swarm_manager::Manager;
use swarm_model::{NodeId, ShutdownNotice, ShutdownResponse, Timestamp};
use swarm_proto::v1;
use swarm_proto::v1::nodes_client::NodesClient;
use tokio::sync::{oneshot, watch};
use tonic::Status;
use tracing::warn;

use super::Node;
use super::data_dir::DataDir;
use super::membership::{self, Membership};
use crate::systemd;

/// How long the other managers may take to remove this manager, which needs two log entries and a leader change.
const DEMOTION_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long to wait for a response from the leader, including the time to find it.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// The agent needs two probes of its disk, and perhaps a new leader, to report the disk.
const DISK_REPORT_TIME: Duration = Duration::from_secs(15);

impl Node {
    /// Returns whether the data directory's disk is dead, after the agent had time to report that. Such a daemon must not
    /// announce a restart, which would keep its tasks here for minutes.
    pub async fn report_dead_disk(&self) -> bool {
        let directory = self.config.data_dir.clone();
        let probe = tokio::task::spawn_blocking(move || swarm_agent::is_disk_dead(&directory));
        let is_dead = !matches!(tokio::time::timeout(DISK_REPORT_TIME, probe).await, Ok(Ok(false)));
        if is_dead {
            tokio::time::sleep(DISK_REPORT_TIME).await;
        }
        is_dead
    }

    /// Announces that the daemon will exit, and returns when exiting is safe. On a host shutdown, all containers have
    /// stopped by then; the agent limits this wait to their grace periods plus 30 seconds.
    pub async fn prepare_shutdown(&self) {
        // An ephemeral node's containers are removed immediately when it stops.
        if self.config.ephemeral {
            return;
        }
        let notice = systemd::shutdown_kind().await;
        let member =
            self.membership.lock().await.as_ref().map(|it| (it.shutdown_handle(), it.manager().cloned()));
        if let Some((shutdown, manager)) = member {
            if let (ShutdownNotice::Shutdown, Some(manager)) = (notice, manager) {
                // Transfers leadership first, so that the other managers do not depend on this host's shutdown.
                manager.transfer_leadership().await;
            }
            shutdown.announce(Some(notice));
            shutdown.wait_until_ready(notice).await;
        } else if notice == ShutdownNotice::Shutdown
            && (self.locked_key.lock().await.is_some()
                || self.suspension.lock().await.as_ref().is_some_and(|it| it.record.has_run_in_this_boot()))
            && let Err(error) = self.stop_containers().await
        {
            warn!(
                error = format!("{error:#}"),
                "cannot stop containers before shutdown; the operating system will stop them"
            );
        }
    }

    /// Stops the containers of a locked or suspended node, which has no running agent.
    async fn stop_containers(&self) -> anyhow::Result<()> {
        let data_dir = DataDir::new(&self.config);
        let Some(record) = data_dir.read_record()? else { return Ok(()) };
        let engine = self.engine_description(record.data_address);
        membership::stop_containers(&self.config, &record, engine, &data_dir.identity()?).await
    }
}

/// Waits until the node's tasks have moved and, on a manager, until it is removed from Raft. If the caller disconnects
/// while tasks move, which closes `caller`, the node stays in the cluster. Fails if the node holds service data, the
/// quorum needs this manager, or no manager responds.
pub async fn leave(member: LeavingMember, caller: oneshot::Receiver<Infallible>) -> Result<(), Status> {
    let LeavingMember { node, shutdown, manager, mut removed_at } = member;
    if let Some(manager) = &manager {
        check_remaining_quorum(node, manager).await?;
    }
    shutdown.announce(Some(ShutdownNotice::Leave));
    let mut guard = NoticeGuard(Some(shutdown.clone()));
    let response = tokio::time::timeout(RESPONSE_TIMEOUT, shutdown.first_response()).await.ok().flatten();
    let Some(ShutdownResponse { data_slots, .. }) = response else {
        return Err(Status::unavailable(
            "cannot move this node's tasks: the managers are unreachable; to leave anyway: swarmctl cluster leave --force",
        ));
    };
    if !data_slots.is_empty() {
        return Err(holds_data_error(&data_slots));
    }
    tokio::select! {
        may_go = shutdown.wait_until_ready(ShutdownNotice::Leave) => if !may_go { return Err(interrupted_error()) },
        // An operator removed the node in the meantime, so no response will arrive.
        _ = removed_at.wait_for(Option::is_some) => {}
        _ = caller => return Err(Status::cancelled("leave cancelled because the client disconnected: the node stays in the cluster")),
    }
    if let Some(manager) = manager.filter(|_| removed_at.borrow().is_none()) {
        demote_self(node, &manager).await?;
    }
    guard.0 = None;
    Ok(())
}

pub fn leave_response(volumes: &std::path::Path) -> swarm_proto::v1::LeaveResponse {
    let names = swarm_agent::volume_names(volumes).unwrap_or_default();
    swarm_proto::v1::LeaveResponse {
        kept_volumes: names.iter().map(|it| volumes.join(it).display().to_string()).collect(),
    }
}

pub struct LeavingMember {
    node: NodeId,
    shutdown: ShutdownHandle,
    manager: Option<Arc<Manager>>,
    removed_at: watch::Receiver<Option<Timestamp>>,
}

impl LeavingMember {
    pub fn new(member: &Membership) -> Self {
        let node = member.credentials().identity().node;
        let (shutdown, removed_at) = (member.shutdown_handle(), member.managers().removed_at());
        Self { node, shutdown, manager: member.manager().cloned(), removed_at }
    }
}

/// When dropped, notifies the managers that the node is no longer leaving.
struct NoticeGuard(Option<ShutdownHandle>);

impl Drop for NoticeGuard {
    fn drop(&mut self) {
        if let Some(shutdown) = &self.0 {
            shutdown.announce(None);
        }
    }
}

fn interrupted_error() -> Status {
    Status::unavailable(
        "swarmd is shutting down before the node's tasks have moved: the node stays in the cluster; \
         retry after swarmd restarts",
    )
}

fn holds_data_error(slots: &[String]) -> Status {
    let service = slots[0].rsplit_once('.').map_or(slots[0].as_str(), |(service, _)| service);
    Status::failed_precondition(format!(
        "cannot leave: this node holds the data of {}; without this node, those tasks would stay \
         pending indefinitely. To move the volumes, run on a manager: \
         swarmctl node update --availability drain --move-data \
         NODE. To start the tasks elsewhere without their data: swarmctl node update --availability \
         drain NODE, then swarmctl service relocate {service}; to leave anyway: swarmctl cluster \
         leave --force",
        slots.join(", ")
    ))
}

/// Checks, before any task moves, that the other managers would have a quorum. The leader checks again at the demotion.
async fn check_remaining_quorum(node: NodeId, manager: &Manager) -> Result<(), Status> {
    use v1::ManagerStatus::{Leader, Reachable, Unreachable};
    let mut nodes = NodesClient::new(manager.local_routes());
    let nodes = nodes.list(v1::ListNodesRequest {}).await.map_err(with_force_advice)?.into_inner().nodes;
    let others = nodes.iter().filter(|other| other.id != node.to_string()).map(v1::Node::manager_status);
    let others: Vec<_> = others.filter(|it| matches!(it, Leader | Reachable | Unreachable)).collect();
    let reachable = others.iter().filter(|status| **status != Unreachable).count();
    if others.is_empty() {
        return Err(Status::failed_precondition(
            "this node is the last manager: leaving deletes the cluster and all its state; to leave \
             anyway: swarmctl cluster leave --force",
        ));
    }
    if reachable * 2 > others.len() {
        return Ok(());
    }
    Err(with_force_advice(Status::failed_precondition(format!(
        "the cluster would have no quorum, with only {reachable} of {} remaining managers reachable",
        others.len()
    ))))
}

/// Demotes this node and waits until it is no longer a manager. Fails if the other managers would lose their quorum.
async fn demote_self(node: NodeId, manager: &Manager) -> Result<(), Status> {
    let mut nodes = NodesClient::new(manager.local_routes());
    let get = || v1::GetNodeRequest { node: node.to_string() };
    let this_node = nodes.get(get()).await.map_err(with_force_advice)?.into_inner();
    let mut spec = this_node.spec.unwrap_or_default();
    spec.role = v1::NodeRole::Worker as i32;
    let version = this_node.meta.map_or(0, |meta| meta.version);
    let update = v1::UpdateNodeRequest { node_id: this_node.id, version, spec: Some(spec) };
    nodes.update(update).await.map_err(with_force_advice)?;
    let left = async {
        loop {
            match nodes.get(get()).await {
                Ok(this_node) if this_node.get_ref().manager_status() == v1::ManagerStatus::Unspecified => {
                    return;
                }
                // Requests may fail during a leader change.
                Ok(_) | Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    };
    tokio::time::timeout(DEMOTION_TIMEOUT, left).await.map_err(|_| {
        Status::deadline_exceeded(
            "this node was demoted, but the other managers have not removed it from the Raft group \
             yet; retry, or if they are permanently down: swarmctl cluster leave --force",
        )
    })
}

fn with_force_advice(status: Status) -> Status {
    let message = format!(
        "this node is a manager and cannot leave gracefully: {}; to leave anyway: swarmctl cluster \
         leave --force",
        status.message()
    );
    Status::new(status.code(), message)
}
