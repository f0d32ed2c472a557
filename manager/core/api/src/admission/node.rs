//! Commands that admit, update and remove nodes.

use swarm_model::{
    Availability, Cluster, DowntimeCause, EngineDescription, Node, NodeId, NodeRole, NodeSpec, NodeState,
    SpecError, Timestamp,
};

use super::{
    Admission, AdmissionDecision, AdmittedCommand, Claims, Command, CommandSubject, MAX_NODE_LABEL_BYTES,
    MAX_NODE_LABELS,
};
use crate::observed::raft_membership::{MAX_MANAGERS, desired_members, has_quorum, without_voter};
use crate::store::{Action, addresses, first_raft_id};
use crate::views::{ApiError, NodeView, ResourceKind, lookup};

#[derive(Debug, Clone)]
pub struct NewNode {
    /// Derived from the node's public key by [`NewNode::id_of_key`], so that a repeated join finds the node's record.
    pub id: NodeId,
    pub role: NodeRole,
    pub engine: EngineDescription,
    /// The `host:port` of a manager.
    pub manager_address: Option<String>,
}

impl NewNode {
    /// The node id that belongs to a public key: the first 128 bits of its SHA-256 digest.
    pub fn id_of_key(sha256: &[u8; 32]) -> NodeId {
        let (head, _) = sha256.split_first_chunk::<16>().expect("32 bytes hold 16");
        NodeId::from_u128(u128::from_be_bytes(*head))
    }
}

/// Adds a node whose join token the API layer has verified. Repeating the command returns the same node.
#[derive(Debug, Clone)]
pub struct AdmitNode(pub NewNode);

impl Command for AdmitNode {
    type Response = NodeView;

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        let Self(new) = self;
        let pool = admission.require_cluster()?.gateway_pool;
        if let Some(existing) = admission.store.node(new.id) {
            return if existing.spec.role == new.role {
                Ok(AdmissionDecision::AlreadyDone(CommandSubject::Node(new.id)))
            } else {
                Err(ApiError::FailedPrecondition(format!(
                    "node {} is already a member with a different role; run `swarmctl cluster \
                     leave` on it before joining again",
                    new.id
                )))
            };
        }
        if admission.store.removed_nodes().get(new.id).is_some() {
            return Err(ApiError::FailedPrecondition(format!(
                "node {} was removed from this cluster; it can rejoin only as a new node with a new key",
                new.id
            )));
        }
        if new.role == NodeRole::Manager {
            admission.check_manager_count()?;
        }
        let index = admission.free_node_index(addresses::max_node_count(pool))?;
        let subject = CommandSubject::Node(new.id);
        let mut node = new_node(new, index, admission.now);
        if admission.store.rebuild().is_some_and(swarm_model::Rebuild::awaits_nodes) {
            node.spec.availability = Availability::Pause;
        }
        Ok(AdmissionDecision::Propose(AdmittedCommand {
            actions: vec![Action::CreateNode(Box::new(node))],
            claims: Claims { node_index: Some(index), ..Claims::default() },
            subject,
        }))
    }
}

pub fn new_node(new: NewNode, index: u16, now: Timestamp) -> Node {
    Node {
        id: new.id,
        version: 0,
        created_at: now,
        updated_at: now,
        spec: NodeSpec {
            role: new.role,
            availability: Availability::Active,
            labels: std::collections::BTreeMap::new(),
        },
        engine: new.engine,
        index,
        next_address: Cluster::FIRST_TASK_OFFSET,
        manager_address: new.manager_address,
        raft_id: None,
        downtime: None,
        tunnel_keys: Vec::new(),
        has_dead_disk: false,
        outdated_since: None,
    }
}

/// Replaces a node's spec, if the node is still at `version`.
#[derive(Debug, Clone)]
pub struct UpdateNode {
    pub node: String,
    pub version: u64,
    pub spec: NodeSpec,
}

impl Command for UpdateNode {
    type Response = NodeView;

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        let Self { node, version, spec } = self;
        let node = lookup::node(admission.store, &node)?;
        if node.version != version {
            return Err(ApiError::VersionMismatch {
                kind: ResourceKind::Node,
                base_version: version,
                current: node.version,
            });
        }
        match (node.spec.role, spec.role) {
            (NodeRole::Worker, NodeRole::Manager) => {
                admission.check_manager_count()?;
                admission.check_node_version(node)?;
            }
            (NodeRole::Manager, NodeRole::Worker) => admission.check_quorum_without(node)?,
            (NodeRole::Worker, NodeRole::Worker) | (NodeRole::Manager, NodeRole::Manager) => {}
        }
        check_labels(&spec)?;
        // A node that already has such a label must remain drainable.
        if spec.labels.contains_key("") && !node.spec.labels.contains_key("") {
            let reason = "the key is empty".to_owned();
            return Err(ApiError::Invalid(SpecError::Invalid { field: "label", reason }));
        }
        let subject = CommandSubject::Node(node.id);
        // An unchanged `DrainWithData` is still written, so that volumes that could not be moved are retried.
        if spec == node.spec && spec.availability != Availability::DrainWithData {
            return Ok(AdmissionDecision::AlreadyDone(subject));
        }
        Ok(AdmissionDecision::propose_one(Action::UpdateNode { node: node.id, base: version, spec }, subject))
    }
}

/// Removes a node. Without `force`, the node must be down and must not be a manager.
#[derive(Debug, Clone)]
pub struct RemoveNode {
    pub node: String,
    pub force: bool,
}

const MAX_LISTED_ITEMS: usize = 10;

impl Command for RemoveNode {
    type Response = ();
    const NEEDS_DISK_SPACE: bool = false;

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        let node = lookup::node(admission.store, &self.node)?;
        let name = admission.store.node_argument(node);
        if node.spec.role == NodeRole::Manager {
            admission.check_quorum_without(node)?;
            let reachable = node.raft_id.is_some_and(|id| admission.raft_status.reachable.contains(&id));
            if reachable || !self.force {
                return Err(ApiError::FailedPrecondition(match reachable {
                    true => format!(
                        "cannot remove node {name}: it is a reachable manager; run `swarmctl node \
                         demote {name}` first, then retry"
                    ),
                    false => format!(
                        "node {name} is a manager; if it is permanently lost, run `swarmctl node rm \
                         --force {name}`"
                    ),
                }));
            }
        }
        if !self.force && (admission.node_state)(node.id) != NodeState::Down {
            return Err(ApiError::FailedPrecondition(format!(
                "node {name} is not down; run `swarmctl cluster leave` on it first, or remove it with --force"
            )));
        }
        // A node that has left cannot return anyway, so its data does not block the removal.
        let has_left = node.downtime.as_ref().is_some_and(|downtime| downtime.cause == DowntimeCause::Left);
        let data =
            admission.store.data_by_node().filter(|(owner, _)| *owner == node.id && !self.force && !has_left);
        let data: Vec<String> = data.map(|(_, what)| what).take(MAX_LISTED_ITEMS).collect();
        if !data.is_empty() {
            return Err(ApiError::FailedPrecondition(format!(
                "node {name} has data ({}) that becomes available again when the node returns, and \
                 a removed node cannot rejoin. If the node is permanently lost, run `swarmctl node \
                 rm --force {name}`",
                data.join(", ")
            )));
        }
        Ok(AdmissionDecision::Propose(AdmittedCommand {
            actions: vec![Action::RemoveNode { node: node.id }],
            claims: Claims { removes_node: true, ..Claims::default() },
            subject: CommandSubject::Nothing,
        }))
    }
}

/// Assigns a Raft ID to a promoted node, once it has its manager certificate and listens at `address`.
#[derive(Debug, Clone)]
pub struct RegisterManager {
    pub node: NodeId,
    pub address: String,
}

impl Command for RegisterManager {
    type Response = NodeView;

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        let Self { node: id, address } = self;
        let node = lookup::node(admission.store, &id.to_string())?;
        if node.spec.role != NodeRole::Manager {
            return Err(ApiError::FailedPrecondition(format!(
                "node {} does not have the manager role; run `swarmctl node promote` first",
                node.engine.hostname
            )));
        }
        if node.raft_id.is_some() {
            return Ok(AdmissionDecision::AlreadyDone(CommandSubject::Node(id)));
        }
        let raft_id = first_raft_id(NodeId((admission.random_id)()));
        Ok(AdmissionDecision::propose_one(
            Action::RegisterManager { node: id, address, raft_id },
            CommandSubject::Node(id),
        ))
    }
}

/// Stores the new `host:port` that a manager reported about itself.
#[derive(Debug, Clone)]
pub struct SetManagerAddress {
    pub node: NodeId,
    pub address: String,
}

impl Command for SetManagerAddress {
    type Response = NodeView;
    const NEEDS_DISK_SPACE: bool = false;

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        let Self { node, address } = self;
        Ok(if lookup::node(admission.store, &node.to_string())?.manager_address.as_ref() == Some(&address) {
            AdmissionDecision::AlreadyDone(CommandSubject::Node(node))
        } else {
            AdmissionDecision::propose_one(
                Action::SetManagerAddress { node, address },
                CommandSubject::Node(node),
            )
        })
    }
}

impl Admission<'_> {
    /// Returns a free node index, preferably above the highest, so that a removed node's addresses are reused late.
    fn free_node_index(&self, capacity: u16) -> Result<u16, ApiError> {
        let highest = self.store.highest_node_index();
        (highest.saturating_add(1)..=capacity)
            .chain(1..=capacity)
            .find(|index| !self.store.node_index_taken(*index) && !self.claims.has_node_index(*index))
            .ok_or(ApiError::TooLarge {
                subject: "the number of nodes",
                size: u64::from(capacity) + 1,
                limit: u64::from(capacity),
            })
    }

    /// Rejects an outdated node as a manager, because it would stop at the first state that it cannot read.
    fn check_node_version(&self, node: &Node) -> Result<(), ApiError> {
        if !(self.is_outdated)(node.id) {
            return Ok(());
        }
        Err(ApiError::FailedPrecondition(format!(
            "node {} runs an older swarmd that cannot read the cluster state; upgrade it first",
            node.engine.hostname
        )))
    }

    fn check_manager_count(&self) -> Result<(), ApiError> {
        let managers = self.store.managers().filter(|node| node.spec.role == NodeRole::Manager).count();
        if managers < MAX_MANAGERS {
            return Ok(());
        }
        let (size, limit) = (managers as u64 + 1, MAX_MANAGERS as u64);
        Err(ApiError::TooLarge { subject: "the number of managers", size, limit })
    }

    /// Rejects a demotion or removal that would leave no reachable quorum, which would block all changes.
    fn check_quorum_without(&self, node: &Node) -> Result<(), ApiError> {
        let name = &node.engine.hostname;
        let managers = self.store.managers().filter(|other| other.spec.role == NodeRole::Manager);
        let others = managers.filter(|other| other.id != node.id && other.raft_id.is_some()).count();
        if others == 0 && node.raft_id.is_some() {
            return Err(ApiError::FailedPrecondition(format!(
                "node {name} is the last manager, and a cluster needs at least one. Add another \
                 manager first; `swarmctl cluster join-token manager` prints the join command"
            )));
        }
        let Some(leaving) = node.raft_id.filter(|id| self.raft_status.membership.voters.contains(id)) else {
            return Ok(());
        };
        let staying =
            self.raft_status.membership.voters.intersection(&desired_members(self.store)).copied().collect();
        let staying = without_voter(&staying, leaving);
        if has_quorum(&staying, &self.raft_status.reachable) {
            return Ok(());
        }
        let reachable = staying.intersection(&self.raft_status.reachable).count();
        Err(ApiError::FailedPrecondition(format!(
            "without node {name}, the cluster would have no quorum: only {reachable} of {} voting \
             managers would be reachable. Bring the unreachable managers back (see `swarmctl node \
             ls`), or add a manager first",
            staying.len()
        )))
    }
}

fn check_labels(spec: &NodeSpec) -> Result<(), ApiError> {
    let count = spec.labels.len();
    if count > MAX_NODE_LABELS {
        return Err(ApiError::Invalid(SpecError::TooMany { field: "label", count, limit: MAX_NODE_LABELS }));
    }
    let size = spec.labels.iter().map(|(key, value)| (key.len() + value.len()) as u64).sum();
    if size > MAX_NODE_LABEL_BYTES {
        return Err(ApiError::TooLarge {
            subject: "the total size in bytes of the node's labels",
            size,
            limit: MAX_NODE_LABEL_BYTES,
        });
    }
    Ok(())
}
