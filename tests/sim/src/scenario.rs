//! The parameters of a run: the size of the cluster, and the kinds and rates of faults.

use std::time::Duration;

use swarm_manager_core::interface::LogRetention;
use swarm_model::NodeLossTimeouts;

use super::rng::SimRng;

/// With these, a loss of half of the nodes is handled within a run, but a restarting agent does not time out.
const SHORT_NODE_LOSS: NodeLossTimeouts = NodeLossTimeouts {
    host: Duration::from_millis(1_500),
    agent: Duration::from_secs(15),
    mass_outage: Duration::from_secs(4),
};

#[derive(Debug, Clone, Default)]
pub struct Scenario {
    pub managers: usize,
    pub workers: usize,
    pub fault_duration: Duration,
    /// The mean time between two faults. The next field is the same for the operator's actions.
    pub fault_interval: Duration,
    pub operator_interval: Duration,
    /// The maximum clock offset. The next field is the maximum drift, in parts per million.
    pub max_skew_micros: i64,
    pub max_drift_ppm: i64,
    /// The share of disk syncs that take up to three seconds. This rate and the next four are per mille.
    pub slow_syncs: u64,
    pub loss: u64,
    pub duplication: u64,
    pub spikes: u64,
    pub network_failures: u64,
    pub log: LogRetention,
    /// The interval of the leader's full reconciliation. Most runs never reach it, because nothing may depend on it.
    pub sweep_interval: Duration,
    /// How long nodes may be unresponsive. `None` uses the defaults of a new cluster.
    pub node_loss: Option<NodeLossTimeouts>,
    /// How often a disk is damaged, per thousand other faults.
    pub damage_per_mille: u32,
    /// Whether daemons restart, hosts reboot and nodes leave with a shutdown notice.
    pub maintenance: bool,
    /// Whether services keep data on storage that all hosts share, and hosts are isolated for long.
    pub shared_storage: bool,
    /// Whether the disks of hosts fill up and operations hang.
    pub host_faults: bool,
    /// Whether clocks start hours off and are corrected one by one.
    pub wrong_clocks: bool,
    /// Whether managers are restored from snapshots of their hosts. Only the scenarios in `restores.rs` set it.
    pub restores: bool,
}

impl Scenario {
    pub fn without_faults(managers: usize, nodes: usize) -> Self {
        Self {
            managers,
            workers: nodes - managers,
            max_drift_ppm: 0,
            slow_syncs: 0,
            loss: 0,
            spikes: 0,
            network_failures: 0,
            node_loss: None,
            wrong_clocks: false,
            ..Self::new(1)
        }
    }

    /// A cluster without hosts or random faults, whose managers have the production settings.
    pub fn scripted() -> Self {
        Self { sweep_interval: Duration::from_secs(60), ..Self::default() }
    }

    pub fn new(seed: u64) -> Self {
        let streams = SimRng::new(seed, "scenario");
        let rng = |name| streams.substream(name);
        let managers = [1, 3, 3, 3, 5][rng("managers").below(5)];
        let small_log = LogRetention {
            entries_per_checkpoint: rng("checkpoints").in_range(8..60),
            retained_entries: rng("retained entries").below(12),
        };
        let scenario = Self {
            managers,
            workers: 1 + rng("workers").below(4),
            fault_duration: rng("fault duration").millis(4_000..14_000),
            fault_interval: rng("fault interval").millis(60..900),
            operator_interval: rng("operator interval").millis(15..250),
            max_skew_micros: [0, 20_000, 400_000][rng("max skew micros").below(3)],
            max_drift_ppm: [0, 50, 200][rng("max drift ppm").below(3)],
            slow_syncs: [0, 0, 5][rng("slow syncs").below(3)],
            loss: [0, 0, 10, 50][rng("loss").below(4)],
            duplication: [0, 20][rng("duplication").below(2)],
            spikes: [0, 5, 60][rng("spikes").below(3)],
            network_failures: [0, 100][rng("network failures").below(2)],
            log: if rng("log").per_mille(700) { small_log } else { LogRetention::default() },
            sweep_interval: Duration::from_secs(if rng("sweep interval").per_mille(800) {
                24 * 3600
            } else {
                60
            }),
            damage_per_mille: [0, 0, 0, 200][rng("damage per mille").below(4)],
            node_loss: rng("node loss").per_mille(300).then_some(SHORT_NODE_LOSS),
            maintenance: rng("maintenance").per_mille(400),
            shared_storage: rng("shared storage").per_mille(100),
            host_faults: rng("host faults").per_mille(250),
            wrong_clocks: rng("wrong clocks").per_mille(150),
            restores: false,
        };
        if scenario.shared_storage {
            // Services must live longer than it takes for the leases of a lost host to expire.
            let (fault_duration, operator_interval) =
                (scenario.fault_duration + Duration::from_secs(60), scenario.operator_interval * 20);
            // One worker has the data, one has its warm copy, and one more is needed to continue after a failover.
            let workers = scenario.workers.max(3);
            return Self { fault_duration, operator_interval, workers, maintenance: false, ..scenario };
        }
        if !scenario.maintenance {
            return scenario;
        }
        // The run must be long enough for a planned restart to exceed the agent timeout. Half of these runs have few
        // other faults, so that hosts stay healthy and the leader stays the same.
        let fault_duration = scenario.fault_duration + Duration::from_secs(15);
        let fault_interval = scenario.fault_interval * [1, 20][rng("calm maintenance").below(2)];
        let node_loss = Some(NodeLossTimeouts { agent: Duration::from_secs(12), ..SHORT_NODE_LOSS });
        Self { fault_duration, node_loss, fault_interval, ..scenario }
    }
}
