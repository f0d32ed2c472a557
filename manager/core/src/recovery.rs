//! Recovers a cluster with a single manager, from that manager's disk after a quorum loss or from a backup.
//!
//! In both cases, all other managers are removed, and the Raft index and term jump far above any that the cluster may
//! have reached since. Agents then obey only the new manager, no object version is assigned twice, and the dropped
//! managers are rejected as removed nodes if they return. Entries that may be uncommitted are kept, because they may
//! have been acknowledged.

use std::sync::Arc;

use bytes::Bytes;
use prost011::Message as _;
use raft::eraftpb::{ConfState, Entry, HardState};
use swarm_model::{
    Availability, BackupSchedule, Cluster, DesiredState, Node, NodeId, NodeRole, Rebuild, STATE_FORMAT, Task,
    TaskId, Timestamp,
};

use crate::admission::node::{NewNode, new_node};
use crate::interface::{CheckpointState, LogEntry, RecoveredState, StoredObject};
use crate::store::{
    Action, ApplyError, DecodeError, MIN_RAFT_JUMP, Payload, PayloadError, StateCapture, Store, addresses,
    checkpoint_time,
};

/// The cluster state that was read from one manager's log or from a backup.
#[derive(Debug)]
pub struct SalvagedState {
    store: Store,
    term: u64,
    /// The number of entries that are not known to be committed.
    pub uncommitted_entries: u64,
    awaits_nodes: bool,
}

/// The node that becomes the only manager of the recovered cluster.
#[derive(Debug, Clone)]
pub enum SoleManager {
    Existing(NodeId),
    /// A node that is not in the recovered state.
    New(Box<NewNode>),
    /// A new node that is the first of a set which replaces all nodes.
    Rebuild {
        node: Box<NewNode>,
        backup_at: Timestamp,
    },
}

/// The Raft state from which the only manager of a recovered cluster starts.
#[derive(Debug)]
pub struct SingleManagerState {
    pub state: CheckpointState,
    /// The encoded Raft hard state that belongs to `state`. It replaces any existing hard state.
    pub hard_state: Bytes,
    pub raft_id: u64,
}

#[derive(Debug, thiserror::Error)]
pub enum SalvageError {
    #[error("cannot read the cluster state")]
    State(#[from] DecodeError),
    #[error("cannot read Raft log entry {index}")]
    Payload {
        index: u64,
        #[source]
        source: PayloadError,
    },
    #[error("cannot decode Raft log entry {index} or the Raft hard state")]
    Raft {
        index: u64,
        #[source]
        source: prost011::DecodeError,
    },
    #[error("Raft log entries are missing between index {last} and index {found}")]
    LogGap { last: u64, found: u64 },
    #[error("cannot recover the cluster: this manager's saved data contains no cluster state")]
    NoCluster,
    #[error("cannot recover the cluster on node {0}: the saved cluster state does not list it as a manager")]
    NotAManager(NodeId),
    #[error("the cluster has reached its maximum number of nodes")]
    NoFreeNodeIndex,
    #[error("cannot remove the other managers from the Raft membership")]
    Apply(#[source] Box<dyn std::error::Error + Send + Sync>),
}

impl RecoveredState {
    /// Returns the latest timestamp in the log or the checkpoint.
    pub fn latest_timestamp(&self) -> Option<Timestamp> {
        let of_entry = |record: &LogEntry| {
            let entry = Entry::decode(&*record.data).ok()?;
            Payload::decode(&entry.data).ok().map(|payload| payload.at)
        };
        let logged = self.entries.iter().rev().find_map(of_entry);
        logged.max(self.checkpoint.as_ref().and_then(|state| checkpoint_time(&state.objects)))
    }
}

impl SalvagedState {
    /// Reads the state from a manager's checkpoint and log. Fails if they are unreadable or contain no cluster.
    pub fn from_disk(recovered: &RecoveredState) -> Result<Self, SalvageError> {
        let undecodable = |index| move |source| SalvageError::Raft { index, source };
        let hard_state = recovered.hard_state.as_deref().unwrap_or_default();
        let hard_state = HardState::decode(hard_state).map_err(undecodable(0))?;
        let (mut store, mut term) = match &recovered.checkpoint {
            Some(checkpoint) => (Store::restore(checkpoint.index, &checkpoint.objects)?, checkpoint.term),
            None => (Store::default(), 0),
        };
        term = term.max(hard_state.term);
        let committed = hard_state.commit.max(store.applied_index());
        for record in &recovered.entries {
            term = term.max(record.term);
            if record.index <= store.applied_index() {
                continue;
            }
            if record.index != store.applied_index() + 1 {
                return Err(SalvageError::LogGap { last: store.applied_index(), found: record.index });
            }
            let entry = Entry::decode(&*record.data).map_err(undecodable(record.index))?;
            let is_change = entry.entry_type != raft::eraftpb::EntryType::EntryNormal as i32;
            if is_change || entry.data.is_empty() {
                store.skip_to(record.index);
                continue;
            }
            let payload = Payload::decode(&entry.data)
                .map_err(|source| SalvageError::Payload { index: record.index, source })?;
            store.apply(record.index, payload);
        }
        let uncommitted = store.applied_index() - committed.min(store.applied_index());
        Self::new(store, term, uncommitted)
    }

    /// Reads the state from a backup that was taken at `index` in `term`. Fails like [`Self::from_disk`].
    pub fn from_backup(index: u64, term: u64, objects: &[StoredObject]) -> Result<Self, SalvageError> {
        Self::new(Store::restore(index, objects)?, term, 0)
    }

    fn new(store: Store, term: u64, uncommitted_entries: u64) -> Result<Self, SalvageError> {
        match store.cluster() {
            Some(_) => Ok(Self { store, term, uncommitted_entries, awaits_nodes: false }),
            None => Err(SalvageError::NoCluster),
        }
    }

    pub fn cluster(&self) -> &Cluster {
        self.store.cluster().expect("looked at when it was made")
    }

    /// Returns a snapshot of the state that was read from the disk or backup, before recovery changes it.
    pub fn capture(&self) -> StateCapture {
        self.store.capture(self.term)
    }

    pub fn nodes(&self) -> impl Iterator<Item = &Arc<Node>> {
        self.store.nodes()
    }

    pub fn tasks(&self) -> impl Iterator<Item = &Arc<Task>> {
        self.store.tasks()
    }

    pub fn managers(&self) -> impl Iterator<Item = &Node> {
        self.store.managers().filter(|node| node.raft_id.is_some()).map(|node| &**node)
    }

    /// Makes the recovered cluster [wait for its nodes](Cluster::awaits_nodes).
    pub fn await_nodes(&mut self) {
        self.awaits_nodes = true;
    }

    /// Makes `survivor` the only manager. Fails if it exists but is not a manager, or is new and the cluster is full.
    pub fn force_new_cluster(
        mut self,
        survivor: &SoleManager,
        now: Timestamp,
    ) -> Result<SingleManagerState, SalvageError> {
        // Add elapsed time to the index and term, so that they exceed those of any earlier restore that nodes saw.
        let age = now.as_micros().saturating_sub(self.store.clock().as_micros());
        let jump = |from: u64| (from + MIN_RAFT_JUMP + age).max(now.as_micros());
        let mut index = jump(self.store.applied_index());
        if let Some(migration) = self.store.pending_migration() {
            self.store.apply(index, Payload { at: now, by: None, actions: vec![migration] });
            index += 1;
        }
        let (id, mut actions) = self.takeover_actions(survivor, now)?;
        // These adoptions may have finished since, and their reversal would then remove live data.
        let outdated = self
            .store
            .adoptions()
            .filter(|it| !it.1.phase.is_finished() || matches!(survivor, SoleManager::Rebuild { .. }));
        actions.extend(outdated.map(|(name, it)| Action::SetAdoption {
            stack: name.clone(),
            expected: it.token(),
            adoption: None,
        }));
        let applied = self.store.apply(index, Payload { at: now, by: None, actions });
        if let Some((_, error)) = applied.errors.into_iter().next() {
            return Err(match error {
                // The survivor is not a manager, so all managers would have been removed.
                ApplyError::LastManager => SalvageError::NotAManager(id),
                error => SalvageError::Apply(Box::new(error)),
            });
        }
        self.store.cancel_volume_deletions();
        // These restores may have finished since, and would then overwrite newer data.
        self.store.remove_restores(|_| true);
        self.store.extend_previews(now);
        self.store.mark_all_written();
        let own = self.store.node(id).filter(|node| node.spec.role == NodeRole::Manager);
        let raft_id = own.and_then(|node| node.raft_id).ok_or(SalvageError::NotAManager(id))?;
        let term = jump(self.term);
        let conf_state = ConfState { voters: vec![raft_id], ..ConfState::default() };
        let hard_state = HardState { term, vote: 0, commit: index };
        Ok(SingleManagerState {
            state: CheckpointState {
                index,
                term,
                conf_state: conf_state.encode_to_vec().into(),
                objects: self.store.export(),
            },
            hard_state: hard_state.encode_to_vec().into(),
            raft_id,
        })
    }

    fn takeover_actions(
        &mut self,
        survivor: &SoleManager,
        now: Timestamp,
    ) -> Result<(NodeId, Vec<Action>), SalvageError> {
        let (id, mut actions) = match survivor {
            SoleManager::Existing(id) => (*id, Vec::new()),
            SoleManager::New(new) => {
                let mut actions = vec![Action::CreateNode(Box::new(self.new_manager_node(new, now)?))];
                self.store.pause_dns_updates();
                let mut writers = self.store.mark_owners_unverified();
                if self.awaits_nodes {
                    actions.push(Action::SetAwaitsNodes { awaits: true });
                    writers.extend(self.volume_writers());
                }
                let writers = writers.into_iter();
                actions
                    .extend(writers.map(|task| Action::SetDesired { task, desired: DesiredState::Shutdown }));
                // The original cluster may still run, and its backups are stored under the same cluster ID.
                if let Some(schedule) = self.cluster().backups.as_deref() {
                    let paused = BackupSchedule { is_paused: true, ..schedule.clone() };
                    actions.push(Action::SetClusterBackups { schedule: Some(Box::new(paused)) });
                }
                (new.id, actions)
            }
            SoleManager::Rebuild { node, backup_at } => {
                self.store.pause_dns_updates();
                return Ok((node.id, self.rebuild_actions(node, *backup_at, now)?));
            }
        };
        let others = self.managers().filter(|node| node.id != id).map(|node| node.id);
        actions.extend(others.map(|node| Action::RemoveNode { node }));
        Ok((id, actions))
    }

    fn volume_writers(&self) -> impl Iterator<Item = TaskId> {
        let writes = |task: &&Arc<Task>| {
            let known = self.store.service(task.service).zip(self.store.spec_of(task));
            task.is_live()
                && task.node.is_some()
                && known.is_some_and(|(service, spec)| self.store.has_owned_volume(service, spec))
        };
        self.store.tasks().filter(writes).map(|it| it.id)
    }

    fn rebuild_actions(
        &self,
        new: &NewNode,
        backup_at: Timestamp,
        now: Timestamp,
    ) -> Result<Vec<Action>, SalvageError> {
        let mut node = self.new_manager_node(new, now)?;
        node.spec.availability = Availability::Pause;
        let former_nodes = self.nodes().map(|node| Node::clone(node)).collect();
        let rebuild =
            Rebuild { started_at: now, backup_at, former_nodes, replacements: [].into(), holds_jobs: false };
        // No older node remains, so the format can be raised at once.
        let mut actions = vec![
            Action::RaiseFormat { to: STATE_FORMAT },
            Action::SetRebuild { rebuild: Some(Box::new(rebuild)) },
            Action::CreateNode(Box::new(node)),
        ];
        actions.extend(self.nodes().map(|node| Action::RemoveNode { node: node.id }));
        Ok(actions)
    }

    fn new_manager_node(&self, new: &NewNode, now: Timestamp) -> Result<Node, SalvageError> {
        let capacity = addresses::max_node_count(self.cluster().gateway_pool);
        let highest = self.store.nodes().map(|node| node.index).max().unwrap_or(0);
        let mut indexes = (highest.saturating_add(1)..=capacity).chain(1..=capacity);
        let index = indexes
            .find(|index| !self.store.node_index_taken(*index))
            .ok_or(SalvageError::NoFreeNodeIndex)?;
        Ok(new_node(NewNode { role: NodeRole::Manager, ..new.clone() }, index, now))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use swarm_model::{Volume, VolumeScope};

    use super::*;
    use crate::ManagerCore;
    use crate::interface::{self, Config, Effect, LogEntry};
    use crate::store::first_raft_id;
    use swarm_fixtures::{cluster, node};

    const NOW: Timestamp = Timestamp::from_micros(5_000_000);

    fn manager(number: u16) -> Node {
        let mut node = node(number);
        node.spec.role = NodeRole::Manager;
        node.manager_address = Some(format!("10.0.0.{number}:2377"));
        node
    }

    fn entry(index: u64, term: u64, actions: Vec<Action>) -> LogEntry {
        let data = Payload { at: Timestamp::from_micros(index), by: None, actions }.encode();
        let entry = Entry { index, term, data, ..Entry::default() };
        LogEntry { index, term, data: entry.encode_to_vec().into() }
    }

    /// Returns a log with managers 1 to 3 and worker 4. The last two entries are not known to be committed.
    fn disk() -> RecoveredState {
        let nodes = [1, 2, 3].map(manager).into_iter().chain([node(4)]);
        let mut entries = vec![entry(1, 1, vec![Action::CreateCluster(Box::new(cluster()))])];
        let made = nodes.zip(2..).map(|(node, at)| entry(at, 1, vec![Action::CreateNode(Box::new(node))]));
        entries.extend(made);
        let secret =
            |secret: &str| Action::SetJoinSecret { role: NodeRole::Worker, secret: secret.to_owned() };
        entries.extend([entry(6, 1, vec![secret("one")]), entry(7, 2, vec![secret("two")])]);
        let hard_state = HardState { term: 3, vote: 9, commit: 5 };
        RecoveredState { checkpoint: None, hard_state: Some(hard_state.encode_to_vec().into()), entries }
    }

    fn start(recovered_state: SingleManagerState, node_id: NodeId) -> (ManagerCore, Vec<Effect>) {
        let recovered = RecoveredState {
            checkpoint: Some(recovered_state.state),
            hard_state: Some(recovered_state.hard_state),
            entries: Vec::new(),
        };
        let config = Config::new(node_id, recovered_state.raft_id, [1; 32]);
        let mut effects = Vec::new();
        let core = ManagerCore::new(config, recovered, NOW, &mut effects).expect("it starts");
        (core, effects)
    }

    fn members(effects: &[Effect]) -> Vec<NodeId> {
        let notified = effects.iter().rev().find_map(|effect| match effect {
            Effect::Members(members) => Some(members.clone()),
            _ => None,
        });
        notified.unwrap_or_default().into_iter().map(|member: interface::RaftMember| member.node).collect()
    }

    #[test]
    fn a_surviving_manager_continues_alone_with_its_whole_log() {
        let salvage = SalvagedState::from_disk(&disk()).expect("readable");
        assert_eq!((salvage.uncommitted_entries, salvage.cluster().join.worker.as_str()), (2, "two"));
        assert_eq!(salvage.managers().count(), 3);
        let own = NodeId::from_u128(2);
        let recovered_state =
            salvage.force_new_cluster(&SoleManager::Existing(own), NOW).expect("it is a manager");
        assert!(recovered_state.state.index > MIN_RAFT_JUMP && recovered_state.state.term > MIN_RAFT_JUMP);
        assert_eq!(recovered_state.raft_id, first_raft_id(own));
        let store =
            Store::restore(recovered_state.state.index, &recovered_state.state.objects).expect("readable");
        assert!(store.removed_nodes().get(NodeId::from_u128(1)).is_some());
        assert!(store.node(NodeId::from_u128(4)).is_some(), "workers stay");
        let (core, effects) = start(recovered_state, own);
        assert_eq!(members(&effects), [own]);
        assert!(core.state_fingerprint().0 > MIN_RAFT_JUMP);
    }

    #[test]
    fn a_second_restore_of_a_backup_gets_a_higher_index_and_term() {
        let [first, second] = [NOW, NOW + Duration::from_secs(60)].map(|now| {
            let salvage = SalvagedState::from_disk(&disk()).expect("readable");
            salvage
                .force_new_cluster(&SoleManager::Existing(NodeId::from_u128(2)), now)
                .expect("it is a manager")
                .state
        });
        assert!(second.index > first.index + 1_000_000 && second.term > first.term + 1_000_000);
    }

    /// The move may have finished since, in which case the destination has the only copy.
    #[test]
    fn restoring_a_state_from_during_a_move_deletes_no_data() {
        let mut disk = disk();
        let (from, to) = (NodeId::from_u128(1), NodeId::from_u128(4));
        let mut volume = Volume::new("data".to_owned(), VolumeScope::Single);
        (volume.owner.node, volume.nodes) = (Some(from), [from].into());
        let volumes = vec!["data".to_owned()];
        let begin = Action::StartMove { volumes, to, max_pause: Duration::ZERO, max_rate_bytes: None };
        disk.entries.push(entry(8, 2, vec![Action::CreateVolume(Box::new(volume)), begin]));
        let salvage = SalvagedState::from_disk(&disk).expect("readable");
        assert!(salvage.store.volume("data").is_some_and(|volume| volume.moving.is_some()));
        let recovered_state = salvage
            .force_new_cluster(&SoleManager::Existing(NodeId::from_u128(2)), NOW)
            .expect("it is a manager");
        let store =
            Store::restore(recovered_state.state.index, &recovered_state.state.objects).expect("readable");
        let volume = store.volume("data").expect("it is kept");
        assert!(volume.moving.is_none() && volume.nodes.contains(&to) && !volume.has_stale_copy_on(to));
    }

    #[test]
    fn a_new_node_recovers_the_cluster_from_a_backup() {
        let salvage = SalvagedState::from_disk(&disk()).expect("readable");
        let capture = salvage.capture();
        let objects: Vec<StoredObject> = capture.objects().collect();
        let salvage =
            SalvagedState::from_backup(capture.index(), capture.term(), &objects).expect("readable");
        let id = NodeId::from_u128(77);
        let new = NewNode {
            id,
            role: NodeRole::Manager,
            engine: node(1).engine,
            manager_address: Some("10.0.0.9:2377".to_owned()),
        };
        let recovered_state =
            salvage.force_new_cluster(&SoleManager::New(Box::new(new)), NOW).expect("there is room");
        let (_, effects) = start(recovered_state, id);
        assert_eq!(members(&effects), [id]);
    }

    #[test]
    fn only_a_surviving_manager_continues_to_update_dns() {
        let (mut cluster, mut disk, old) = (cluster(), disk(), manager(1));
        cluster.proxy.dns_names.insert("shop.test".to_owned());
        disk.entries[0] = entry(1, 1, vec![Action::CreateCluster(Box::new(cluster))]);
        let Node { id, engine, manager_address, .. } = manager(9);
        let node = Box::new(NewNode { id, role: NodeRole::Manager, engine, manager_address });
        for (survivor, is_paused) in [
            (SoleManager::Existing(old.id), false),
            (SoleManager::New(node.clone()), true),
            (SoleManager::Rebuild { node, backup_at: NOW }, true),
        ] {
            let state =
                SalvagedState::from_disk(&disk).unwrap().force_new_cluster(&survivor, NOW).unwrap().state;
            let store = Store::restore(state.index, &state.objects).unwrap();
            assert_eq!(store.proxy_settings().is_dns_paused, is_paused, "{survivor:?}");
        }
    }

    #[test]
    fn recovery_fails_without_a_manager_or_a_valid_state() {
        let recovery_error = |id| {
            let salvage = SalvagedState::from_disk(&disk()).expect("readable");
            salvage
                .force_new_cluster(&SoleManager::Existing(NodeId::from_u128(id)), NOW)
                .expect_err("no manager")
        };
        assert!(matches!(recovery_error(4), SalvageError::NotAManager(_)));
        assert!(matches!(recovery_error(99), SalvageError::NotAManager(_)));
        let empty = SalvagedState::from_disk(&RecoveredState::default());
        assert!(matches!(empty, Err(SalvageError::NoCluster)));
        let mut torn = disk();
        torn.entries.remove(3);
        assert!(matches!(SalvagedState::from_disk(&torn), Err(SalvageError::LogGap { last: 3, found: 5 })));
    }
}
