//! The list of host checks. `cluster doctor`, `network doctor` and node health each run a subset of them.
//!
//! The checks keep no state, work on a host that is in no cluster, and block.

mod kernel;
mod machine;

use std::net::Ipv4Addr;
use std::path::PathBuf;

use swarm_model::{FaultScope, NodeCheck, NodeFault};
use swarm_proto::v1;
use swarm_proto::v1::FindingSeverity::{self, Failure, Fine, Warning};

use ReportKind::{ClusterDoctor, NetworkDoctor, NodeHealth};
pub use kernel::check_features as check_kernel;
pub use machine::MIN_IPV6_MTU;

type Check = fn(&Host) -> Vec<Finding>;

/// Each check with the reports that include it, in the order of the output.
const CHECKS: &[(Check, &[ReportKind])] = &[
    (|_| vec![check_kernel()], &[ClusterDoctor]),
    (|_| vec![machine::check_cgroups()], &[ClusterDoctor]),
    (|_| vec![machine::check_overlayfs()], &[ClusterDoctor]),
    (kernel::check_security_modules, &[ClusterDoctor]),
    (|host| vec![machine::check_free_space(&host.directory)], &[ClusterDoctor]),
    (|host| vec![machine::check_disk_latency(&host.directory)], &[ClusterDoctor]),
    (|_| vec![machine::check_root_certificates()], &[ClusterDoctor]),
    (machine::check_data_path, &[ClusterDoctor]),
    (machine::check_firewalls, &[ClusterDoctor, NetworkDoctor, NodeHealth(NodeCheck::Network)]),
    (machine::check_other_disks, &[NodeHealth(NodeCheck::Disk)]),
];

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum ReportKind {
    ClusterDoctor,
    NetworkDoctor,
    NodeHealth(NodeCheck),
}

pub struct Host {
    pub directory: PathBuf,
    /// The node's address for tunnel traffic between nodes. `None` if the host is in no cluster.
    pub data_address: Option<Ipv4Addr>,
    /// Directories that may be on other file systems, each with the free bytes that it needs.
    pub other_disks: Vec<(PathBuf, u64)>,
}

impl Host {
    pub fn findings(&self, report: ReportKind) -> impl Iterator<Item = Finding> {
        CHECKS.iter().filter(move |(_, reports)| reports.contains(&report)).flat_map(|(check, _)| check(self))
    }

    pub(crate) fn failures(&self, report: ReportKind) -> impl Iterator<Item = Finding> {
        self.findings(report).filter(|finding| finding.severity == Failure)
    }

    pub(crate) fn faults(&self) -> impl Iterator<Item = NodeFault> {
        NodeCheck::ALL.into_iter().flat_map(|check| {
            self.failures(NodeHealth(check)).map(move |Finding { description, advice, .. }| {
                let detail = if advice.is_empty() { description } else { format!("{description}; {advice}") };
                NodeFault { check, scope: FaultScope::Node, detail }
            })
        })
    }
}

pub struct Finding {
    pub subject: &'static str,
    pub severity: FindingSeverity,
    pub description: String,
    pub advice: String,
}

impl Finding {
    pub fn ok(subject: &'static str, description: impl Into<String>) -> Self {
        Self { subject, severity: Fine, description: description.into(), advice: String::new() }
    }

    pub fn warning(subject: &'static str, description: impl Into<String>, advice: impl Into<String>) -> Self {
        Self { subject, severity: Warning, description: description.into(), advice: advice.into() }
    }

    pub fn failure(subject: &'static str, description: impl Into<String>, advice: impl Into<String>) -> Self {
        Self { subject, severity: Failure, description: description.into(), advice: advice.into() }
    }
}

impl From<Finding> for v1::Finding {
    fn from(finding: Finding) -> Self {
        let Finding { subject, severity, description: found, advice } = finding;
        Self { subject: subject.to_owned(), severity: severity as i32, found, advice, ..Self::default() }
    }
}
