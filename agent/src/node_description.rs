//! The description of this machine that the node reports to the managers.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::OnceLock;

use swarm_model::{EngineDescription, Platform, Resources, UnsupportedLimits};
use swarm_runtime::{CgroupLayout, Limit};

const NANOS_PER_CPU: u64 = 1_000_000_000;

pub fn describe_node(
    hostname: Option<String>,
    labels: BTreeMap<String, String>,
    data_address: Ipv4Addr,
    version: String,
) -> EngineDescription {
    let system = rustix::system::uname();
    let system_hostname = || system.nodename().to_string_lossy().into_owned();
    EngineDescription {
        hostname: hostname.unwrap_or_else(system_hostname),
        platform: Platform { os: "linux".to_owned(), arch: Platform::canonical_arch(std::env::consts::ARCH) },
        resources: Resources { cpu_nanos: cpu_count() * NANOS_PER_CPU, memory_bytes: memory_bytes() },
        labels,
        data_address,
        version,
        generic_resources: [].into(),
        devices: [].into(),
        unsupported_limits: unsupported_limits(),
        memory_limit_bytes: None,
        lacks_ipv6_mtu: false,
    }
}

/// Returns the number of CPUs that this process's affinity mask and cgroup quota allow.
fn cpu_count() -> u64 {
    std::thread::available_parallelism().map_or(1, |cpus| cpus.get() as u64)
}

pub(crate) fn memory_bytes() -> u64 {
    let info = rustix::system::sysinfo();
    (info.totalram as u64).saturating_mul(info.mem_unit.into())
}

/// Probes the host's cgroups once, because their controllers are chosen at boot.
pub fn unsupported_limits() -> UnsupportedLimits {
    static PROBED: OnceLock<UnsupportedLimits> = OnceLock::new();
    *PROBED.get_or_init(|| {
        let layout = CgroupLayout::detect();
        let lacks = |limit| !layout.as_ref().is_ok_and(|it| it.supports(limit));
        UnsupportedLimits {
            memory: lacks(Limit::Memory),
            swap: lacks(Limit::Swap),
            cpu_quota: lacks(Limit::CpuQuota),
            cpu_shares: lacks(Limit::CpuShares),
            cpuset: lacks(Limit::Cpuset),
            pids: lacks(Limit::Pids),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_machine_has_a_name_cpus_and_memory() {
        let engine = describe_node(None, BTreeMap::new(), Ipv4Addr::LOCALHOST, "1".to_owned());
        assert!(!engine.hostname.is_empty());
        assert!(engine.resources.cpu_nanos >= NANOS_PER_CPU && engine.resources.memory_bytes > 64 << 20);
        assert!(["amd64", "arm64"].contains(&engine.platform.arch.as_str()), "{:?}", engine.platform);
    }
}
