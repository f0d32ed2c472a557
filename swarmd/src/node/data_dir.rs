//! The node's data directory, which stores its cluster membership.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;

use anyhow::Context;
use serde::{Deserialize, Serialize};
use swarm_errors::ignore_not_found;
use swarm_manager::keys::{Keyring, OpenedKeyFile};
use swarm_model::{FORMER_MANAGER_PORT, Machine, NodeRole};
use swarm_pki::{Credentials, NodeIdentity};
use swarm_remove::remove_tree;

use super::address::{NodeAddresses, is_usable};
use super::machine::BootRecord;
use crate::config::Config;

/// The membership data that is stored next to the credentials. Its file is written last and removed first, so the node
/// is a member exactly while the file exists.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MembershipRecord {
    /// The address at which other nodes reach this node's manager.
    pub advertise: SocketAddrV4,
    /// The manager's listen address, unless the configuration overrides it.
    #[serde(default = "legacy_listen_address")]
    pub listen: SocketAddrV4,
    /// The node's address for container traffic between nodes.
    pub data_address: Ipv4Addr,
    /// The initial manager addresses. The agent stores a more recent list separately.
    pub managers: Vec<String>,
    /// The Raft membership of a manager that joined an existing cluster.
    #[serde(rename = "seat", default)]
    pub raft_member: Option<RaftMembership>,
    /// When the managers removed the node, in microseconds since the Unix epoch. A removed node only retains its files.
    #[serde(default)]
    pub removed_at: Option<u64>,
    /// The interface that last had the advertised address. `None` behind NAT.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub advertise_interface: Option<String>,
    /// The interface that last had the data address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data_interface: Option<String>,
    /// Whether the advertised address has changed since the node joined.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub moved: bool,
    /// Identifies the host and the boot in which the node last ran.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub boot: Option<BootRecord>,
    /// Whether this machine was found to be a clone of another one's node. Only the operator clears this flag.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_duplicate: bool,
    /// Whether the node is starting for the first time since the host booted.
    #[serde(skip)]
    pub is_first_start_in_boot: bool,
}

/// Returns the listen address for records from versions that did not store it.
fn legacy_listen_address() -> SocketAddrV4 {
    wildcard_address(FORMER_MANAGER_PORT)
}

pub fn wildcard_address(port: u16) -> SocketAddrV4 {
    SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, port)
}

impl MembershipRecord {
    /// Returns a record that lists this node as the only manager.
    pub fn for_first_manager(addresses: NodeAddresses, listen: SocketAddrV4) -> Self {
        let advertise = addresses.advertised_socket(listen);
        let managers = vec![advertise.to_string()];
        let mut record = Self {
            advertise,
            listen,
            data_address: addresses.data_address,
            managers,
            raft_member: None,
            removed_at: None,
            advertise_interface: None,
            data_interface: None,
            moved: false,
            boot: None,
            is_duplicate: false,
            is_first_start_in_boot: false,
        };
        record.record_boot();
        record.record_interfaces(&swarm_network::host_addresses().unwrap_or_default());
        record
    }

    /// Records that the node runs on this machine, with its current data address.
    pub fn record_boot(&mut self) {
        let mut boot = BootRecord::resume(self.boot.as_ref());
        if is_usable(self.data_address) {
            boot.add_address(self.data_address);
        }
        self.boot = Some(boot);
    }

    /// Whether the node has run on this machine since the machine booted.
    pub fn has_run_in_this_boot(&self) -> bool {
        self.boot.as_ref().is_some_and(BootRecord::is_current)
    }

    /// Returns the boot ID hash and addresses by which the leader distinguishes this host from a clone.
    pub fn machine_identity(&self) -> Machine {
        let BootRecord { machine, addresses } = BootRecord::resume(self.boot.as_ref());
        Machine {
            id: machine,
            address: self.data_address,
            addresses_since_boot: addresses,
            is_duplicate: self.is_duplicate,
        }
    }

    /// Records which interfaces have the node's addresses.
    pub fn record_interfaces(&mut self, host_addresses: &[(String, Ipv4Addr)]) {
        let interface_of = |address| {
            host_addresses.iter().find(|(_, assigned)| *assigned == address).map(|(name, _)| name.clone())
        };
        self.advertise_interface = interface_of(*self.advertise.ip()).or(self.advertise_interface.take());
        self.data_interface = interface_of(self.data_address).or(self.data_interface.take());
    }

    /// Returns the manager's listen address. The configured address wins unless the host has lost it.
    pub fn listen_address(&self, configured: Option<SocketAddrV4>) -> SocketAddrV4 {
        match configured {
            Some(lost) if !self.listen.ip().is_unspecified() && !is_usable(*lost.ip()) => {
                SocketAddrV4::new(*self.listen.ip(), lost.port())
            }
            Some(configured) => configured,
            None => self.listen,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaftMembership {
    pub raft_id: u64,
    /// Whether the manager has joined the Raft group. From then on, it needs its Raft log to start.
    pub joined: bool,
}

pub struct DataDir(PathBuf);

impl DataDir {
    pub fn new(config: &Config) -> Self {
        Self(config.data_dir.clone())
    }

    pub fn create(&self) -> anyhow::Result<()> {
        let created = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.0);
        created.with_context(|| format!("cannot create {}", self.0.display()))
    }

    pub fn credentials_file(&self) -> PathBuf {
        self.0.join("node.pem")
    }

    fn record_file(&self) -> PathBuf {
        self.0.join("node.json")
    }

    pub fn manager_dir(&self) -> PathBuf {
        self.0.join("manager")
    }

    pub(super) fn agent_dir(&self) -> PathBuf {
        self.0.join("agent")
    }

    /// Returns the volume directory. It is outside the agent's directory, which is deleted when the node leaves.
    pub(super) fn volumes_dir(&self) -> PathBuf {
        self.0.join("volumes")
    }

    /// Reads the membership record, or returns `None` if the node is in no cluster.
    pub fn read_record(&self) -> anyhow::Result<Option<MembershipRecord>> {
        let path = self.record_file();
        match std::fs::read(&path) {
            Ok(bytes) => {
                let record = serde_json::from_slice(&bytes)
                    .with_context(|| format!("{} is corrupt", path.display()))?;
                Ok(Some(record))
            }
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error).with_context(|| format!("cannot read {}", path.display())),
        }
    }

    pub(super) fn save_membership(
        &self,
        record: &MembershipRecord,
        credentials: &Credentials,
        keyring: Option<&Keyring>,
    ) -> anyhow::Result<()> {
        self.save_credentials(credentials, keyring)?;
        self.save_record(record)
    }

    /// Saves the credentials. A manager's private key is encrypted with its data key.
    pub(super) fn save_credentials(
        &self,
        credentials: &Credentials,
        keyring: Option<&Keyring>,
    ) -> anyhow::Result<()> {
        let path = self.credentials_file();
        match keyring {
            Some(keyring) => credentials.save_encrypted(&path, |pem| keyring.wrap_private_key(pem))?,
            None => credentials.save(&path)?,
        }
        Ok(())
    }

    /// Loads the node's credentials. A manager needs `keyring` to decrypt its private key.
    pub fn load_credentials(&self, keyring: Option<&Keyring>) -> anyhow::Result<Credentials> {
        let path = self.credentials_file();
        let unwrap = |wrapped: &str| keyring.and_then(|keyring| keyring.unwrap_private_key(wrapped));
        Credentials::load_encrypted(&path, unwrap)?.with_context(|| format!("{} is missing", path.display()))
    }

    /// Reads the node's identity, which is possible even while the manager is locked.
    pub fn identity(&self) -> anyhow::Result<NodeIdentity> {
        let path = self.credentials_file();
        Credentials::load_identity(&path)?.with_context(|| format!("{} is missing", path.display()))
    }

    pub fn open_keyring(&self) -> anyhow::Result<OpenedKeyFile> {
        Ok(Keyring::open(&self.manager_dir())?)
    }

    /// Creates the keyring of a new manager, whose directory has no earlier state. Returns `None` for a worker.
    pub(super) fn new_keyring(&self, role: NodeRole) -> anyhow::Result<Option<Keyring>> {
        Ok(match role {
            NodeRole::Manager => Some(Keyring::create(&self.manager_dir())?),
            NodeRole::Worker => None,
        })
    }

    pub fn save_record(&self, record: &MembershipRecord) -> anyhow::Result<()> {
        let path = self.record_file();
        let written = || {
            let mut file = atomic_write_file::AtomicWriteFile::open(&path)?;
            serde_json::to_writer_pretty(&mut file, record)?;
            file.commit()
        };
        written().with_context(|| format!("cannot write {}", path.display()))
    }

    /// Deletes the membership, starting with the record. Volumes are kept, because they belong to the operator.
    pub fn delete_membership(&self) -> anyhow::Result<()> {
        for path in [self.record_file(), self.credentials_file()] {
            ignore_not_found(std::fs::remove_file(&path))
                .with_context(|| format!("cannot remove {}", path.display()))?;
        }
        self.delete_manager_state()?;
        let path = self.agent_dir();
        remove_tree(&path).with_context(|| format!("cannot remove {}", path.display()))
    }

    /// Deletes the manager's state, which is useless once the manager was removed from the Raft group.
    pub(super) fn delete_manager_state(&self) -> anyhow::Result<()> {
        let path = self.manager_dir();
        remove_tree(&path).with_context(|| format!("cannot remove {}", path.display()))
    }
}

#[cfg(test)]
mod stored_tests {
    use swarm_stored::{Encoding, assert_json_kept, check_samples, recordings};

    use super::*;

    #[test]
    fn stored_membership_records_load_without_losing_fields() {
        check_samples::<MembershipRecord>("node-membership", Encoding::Json);
        for recording in recordings() {
            for (node, joined) in [("manager", None), ("worker", None), ("promoted", Some(true))] {
                let record = DataDir(recording.path(node)).read_record().unwrap().unwrap();
                assert_json_kept(&recording.path(node).join("node.json"), &record);
                assert_eq!(record.raft_member.map(|seat| seat.joined), joined, "{node}");
            }
        }
    }

    #[test]
    fn recorded_directories_and_credentials_are_found() {
        for recording in recordings() {
            let [manager, worker] = ["manager", "worker"].map(|node| DataDir(recording.path(node)));
            assert!(worker.agent_dir().join("state").is_dir() && worker.volumes_dir().join("data").is_dir());
            let OpenedKeyFile::Locked(locked) = manager.open_keyring().unwrap() else { panic!("not locked") };
            let keyring = locked.unlock(&recording.text("unlock-key").parse().unwrap()).unwrap();
            let manager = *manager.load_credentials(Some(&keyring)).unwrap().identity();
            let worker = *worker.load_credentials(None).unwrap().identity();
            assert_eq!((manager.role, worker.role), (NodeRole::Manager, NodeRole::Worker));
            assert_eq!(manager.cluster, worker.cluster);
        }
    }
}
