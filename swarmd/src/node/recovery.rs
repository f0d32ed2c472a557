//! Restores a cluster with this node as its only manager, from a backup or from the state on this node's disk.

use std::time::Duration;

use anyhow::Context;
use swarm_backup::{BackupOperation, Credentials, Destination, Job, Worker};
use swarm_image::{ContentStore, Digest};
use swarm_manager::LocalManagerState;
use swarm_manager::backup::{self, BackupReader};
use swarm_manager::keys::UnlockKey;
use swarm_model::{BackupLocation, MANAGER_PORT};
use swarm_proto::v1;
use tonic::{Status, Streaming};
use tracing::{info, warn};

use super::data_dir::{DataDir, MembershipRecord, wildcard_address};
use super::membership::{ClusterSource, Membership};
use super::{Node, address};

const UPLOAD_CHUNK_TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum number of volumes and services that `recover` lists as having data on dropped managers.
const MAX_STRANDED_LISTED: usize = 100;
/// How long `recover` waits for the other managers to respond.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// A backup that was completely uploaded and verified, with its restore options.
pub struct UploadedBackup {
    options: v1::RestoreBegin,
    backup: backup::Backup,
}

impl UploadedBackup {
    /// Receives and verifies a backup. An interrupted upload or an incomplete backup is an error and changes nothing.
    pub async fn receive(
        mut messages: Streaming<v1::RestoreRequest>,
        data_dir: &DataDir,
    ) -> anyhow::Result<Self> {
        let mut next = async || {
            let message = tokio::time::timeout(UPLOAD_CHUNK_TIMEOUT, messages.message()).await;
            Ok::<_, anyhow::Error>(message.context("timed out waiting for backup upload data")??)
        };
        let first = next().await?.context("the backup upload is empty")?;
        let options = first
            .begin
            .context("invalid backup upload: the first message must contain the restore options")?;
        let unlock = match options.unlock_key.as_str() {
            "" => None,
            text => Some(text.parse::<UnlockKey>()?),
        };
        let mut reader = BackupReader::new(unlock).with_images(&data_dir.manager_dir());
        reader.push(&first.data)?;
        while let Some(message) = next().await? {
            reader =
                tokio::task::spawn_blocking(move || reader.push(&message.data).map(|()| reader)).await??;
        }
        let backup = tokio::task::spawn_blocking(|| reader.finish()).await??;
        Ok(Self { options, backup })
    }
}

/// Downloads a layer into the image store of the manager that this node is about to become.
pub async fn restore_layer(request: v1::RestoreLayerRequest, data_dir: &DataDir) -> anyhow::Result<()> {
    let v1::RestoreLayerRequest { place, directory: name, file, digest, identity } = request;
    let (digest, place): (Digest, _) = (digest.parse()?, place.unwrap_or_default());
    let store = ContentStore::open(data_dir.manager_dir().join("images"))?;
    if store.contains(&digest) {
        return Ok(());
    }
    let destination = match BackupLocation::try_from(&place)? {
        BackupLocation::Directory { path } => {
            Destination::Directory { path: path.into(), shared: Vec::new(), protected_path: "/".into() }
        }
        BackupLocation::Bucket { bucket, prefix, endpoint, region, secret: _ } => {
            let credentials = Credentials::parse(&place.credentials).map_err(anyhow::Error::msg)?;
            Destination::Bucket { endpoint, region, bucket, prefix, credentials }
        }
    };
    let mut worker =
        Worker::start(&Job { destination, name, task: BackupOperation::GetLayer { file, identity } }).await?;
    let mut writer = store.writer()?;
    while let Some(chunk) = worker.next_chunk().await? {
        writer = tokio::task::spawn_blocking(move || writer.write(&chunk).map(|()| writer)).await??;
    }
    let blob = writer.finish();
    anyhow::ensure!(*blob.digest() == digest, "the backup of layer {digest} is corrupt");
    tokio::task::spawn_blocking(|| blob.commit()).await??;
    Ok(())
}

impl Node {
    /// Restores a cluster from a backup. The node must not be in a cluster. Fails if an address is unusable, the port
    /// is in use, or a disk write fails; the node then stays outside any cluster.
    pub async fn restore(&self, upload: UploadedBackup) -> anyhow::Result<v1::RestoreResponse> {
        let UploadedBackup { options, mut backup } = upload;
        backup.is_rebuild = options.rebuild;
        // A rebuild removes every node of the backup.
        let waits_for_nodes = options.wait_for_nodes && !options.rebuild;
        if waits_for_nodes {
            backup.await_nodes();
        }
        let addresses = address::resolve_addresses(&options.advertise_address, &options.data_address)?;
        if let Some([pool, used]) = backup.pool_conflict(&swarm_network::host_networks()?) {
            anyhow::bail!(
                "this host uses {used}, which is inside the backup's gateway pool {pool}; remove that address or route, or use another host"
            );
        }
        let state = backup.state.clone();
        // Listens on the former managers' port, because the other nodes will connect to that port.
        let port = state.managers.first().and_then(|manager| swarm_pki::port_of(&manager.address));
        let listen = self.config.listen.unwrap_or(wildcard_address(port.unwrap_or(MANAGER_PORT)));
        let record = MembershipRecord::for_first_manager(addresses, listen);
        let (advertise, engine) = (record.advertise, self.engine_description(addresses.data_address));
        let source = ClusterSource::Restore(Box::new(backup));
        let membership =
            Membership::create_cluster(&self.config, record, engine, source, &self.router).await?;
        info!(node.id = %membership.credentials().identity().node, "cluster restored");
        self.set_membership(membership).await;
        Ok(v1::RestoreResponse {
            state: Some(state),
            status: None,
            address: advertise.to_string(),
            waits_for_nodes,
        })
    }

    /// Returns the plan for continuing with this node as the only manager, and carries it out if `confirmed`. Fails,
    /// changing nothing, if a leader exists, a quorum is reachable, this node is not a manager, or its disk is
    /// unusable.
    pub async fn recover(&self, confirmed: bool) -> Result<v1::RecoverResponse, Status> {
        let mut membership = self.membership.lock().await;
        let no_manager = || {
            Status::failed_precondition("this node is not a manager; only a manager can recover the cluster")
        };
        let member = membership.as_ref().ok_or_else(no_manager)?;
        let manager = member.manager().cloned().ok_or_else(no_manager)?;
        let node = member.credentials().identity().node;
        let state = manager.local_state().await.map_err(|error| Status::unavailable(error.to_string()))?;
        let plan = recovery_plan(&state, node)?;
        if let Some(objection) = manager.survey_peers(&state, PROBE_TIMEOUT).await.recovery_blocker() {
            return Err(Status::failed_precondition(format!(
                "refusing to recover, because recovery could split the cluster in two: {objection}"
            )));
        }
        if !confirmed {
            return Ok(plan);
        }
        warn!(
            raft.index = state.capture.index(),
            dropped = plan.dropped.len(),
            "recovering the cluster with this node as its only manager, as requested by the operator"
        );
        let Some(member) = membership.take() else { return Err(no_manager()) };
        drop(membership);
        let keyring = manager.keyring().clone();
        drop(manager);
        let record = MembershipRecord {
            managers: vec![member.record().advertise.to_string()],
            ..member.record().clone()
        };
        member.stop(&self.router, false).await;
        let (directory, key) = (DataDir::new(&self.config).manager_dir(), keyring.key().clone());
        let recover = move || swarm_manager::recover(&directory, &key, node);
        let recovered = tokio::task::spawn_blocking(recover).await;
        // The manager restarts in either case: alone if the recovery succeeded, and otherwise with its former peers.
        let resumed = self.resume(record, Some(keyring)).await;
        let to_status = |error: anyhow::Error| Status::failed_precondition(format!("{error:#}"));
        recovered.map_err(|error| to_status(error.into()))?.map_err(|error| to_status(error.into()))?;
        if let Err(error) = resumed {
            let reason = format!("cannot start the manager after recovery: {error:#}");
            let _ = self.failure.send(Some(reason));
            return Err(to_status(error));
        }
        Ok(plan)
    }
}

fn recovery_plan(
    state: &LocalManagerState,
    node: swarm_model::NodeId,
) -> Result<v1::RecoverResponse, Status> {
    if state.leader.is_some() {
        return Err(Status::failed_precondition(
            "the cluster has a leader and does not need recovery; if managers have only just \
             failed, retry in a few seconds. To remove a failed manager: swarmctl node rm --force \
             NODE",
        ));
    }
    let raft_members = state.capture.nodes().filter(|other| other.raft_id.is_some());
    let dropped: Vec<_> = raft_members.filter(|other| other.id != node).collect();
    let stranded = dropped.iter().flat_map(|other| state.capture.data_on_node(other.id));
    Ok(v1::RecoverResponse {
        kept: Some(backup::summarize_state(&state.capture)),
        uncommitted: state.uncommitted_entries,
        stranded_data: stranded.take(MAX_STRANDED_LISTED).collect(),
        dropped: dropped.iter().map(|other| backup::manager_summary(other)).collect(),
    })
}
