//! The smallest changes that would let a rejected task fit, and the commands that make them.

use swarm_model::{Constraint, ConstraintKey, ConstraintOperator, Resources, shell_quote};

use super::nodes::NodeEntry;
use super::rejection::ExclusionCause;
use super::task_locations::TaskCounts;
use super::wording::{CpuAmount, GIB, MIB, NANOS_PER_CPU, display_name};

/// Changes that together let one more task fit. [`PlacementFix::command`] returns their command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlacementFix(pub Vec<SettingChange>);

/// One change to the service or to a node. `node` is a hostname, or an ID if the node has none.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SettingChange {
    LowerReservedCpu { to_nanos: u64 },
    LowerReservedMemory { to_bytes: u64 },
    LowerGeneric { kind: String, to: u64 },
    AddLabel { node: String, key: String, value: String },
    RemoveLabel { node: String, key: String },
    Activate { node: String },
    RaiseMaxReplicas { to: u32 },
}

impl PlacementFix {
    /// Returns the changes that remove all `causes` on `host`, or `None` if none helps or `constraints` forbid them.
    pub(super) fn for_causes(
        (host, on_node): (&NodeEntry, TaskCounts),
        need: Resources,
        causes: &[ExclusionCause],
        constraints: &[Constraint],
    ) -> Option<Self> {
        let contradicted = |cause: &ExclusionCause| match cause {
            ExclusionCause::Constraint(broken) => {
                constraints.iter().any(|other| are_contradictory(broken, other))
            }
            _ => false,
        };
        if causes.iter().any(contradicted) {
            return None;
        }
        let mut changes = Vec::new();
        for cause in causes {
            changes.extend(changes_for_cause(host, on_node, need, cause)?);
        }
        Some(Self(changes))
    }

    /// Names the fix's node by its ID if another node has the same hostname.
    pub(super) fn with_unique_name(
        mut self,
        id: swarm_model::NodeId,
        nodes: &super::nodes::NodeTable,
    ) -> Self {
        for change in &mut self.0 {
            if let SettingChange::AddLabel { node, .. }
            | SettingChange::RemoveLabel { node, .. }
            | SettingChange::Activate { node } = change
                && nodes.members().any(|(_, other)| {
                    other.id != id && other.node.as_ref().is_some_and(|it| it.engine.hostname == *node)
                })
            {
                *node = id.to_string();
            }
        }
        self
    }
}

/// Whether two constraints on the same key can never both be met.
fn are_contradictory(one: &Constraint, other: &Constraint) -> bool {
    let is_same = one.value.eq_ignore_ascii_case(&other.value);
    one.key == other.key
        && match (one.operator, other.operator) {
            (ConstraintOperator::Equal, ConstraintOperator::Equal) => !is_same,
            (ConstraintOperator::Equal, ConstraintOperator::NotEqual)
            | (ConstraintOperator::NotEqual, ConstraintOperator::Equal) => is_same,
            (ConstraintOperator::NotEqual, ConstraintOperator::NotEqual) => false,
        }
}

fn changes_for_cause(
    host: &NodeEntry,
    on_node: TaskCounts,
    need: Resources,
    cause: &ExclusionCause,
) -> Option<Vec<SettingChange>> {
    match cause {
        ExclusionCause::ResourceShortage { .. } => lower_reservations(need, host.free_resources()),
        ExclusionCause::GenericShortage { free: 0, .. } => None,
        ExclusionCause::GenericShortage { kind, free, .. } => {
            Some(vec![SettingChange::LowerGeneric { kind: kind.clone(), to: *free }])
        }
        ExclusionCause::Constraint(constraint) => {
            let (node, value) = (display_name(host), constraint.value.clone());
            match (&constraint.key, constraint.operator) {
                (ConstraintKey::NodeLabel(key), ConstraintOperator::Equal) => {
                    Some(vec![SettingChange::AddLabel { node, key: key.clone(), value }])
                }
                (ConstraintKey::NodeLabel(key), ConstraintOperator::NotEqual) => {
                    Some(vec![SettingChange::RemoveLabel { node, key: key.clone() }])
                }
                // These constraints test properties of the node that no command can change, so there is no fix.
                (
                    ConstraintKey::NodeId
                    | ConstraintKey::NodeHostname
                    | ConstraintKey::NodeIp
                    | ConstraintKey::NodeRole
                    | ConstraintKey::PlatformOs
                    | ConstraintKey::PlatformArch
                    | ConstraintKey::EngineLabel(_),
                    _,
                ) => None,
            }
        }
        ExclusionCause::Paused => Some(vec![SettingChange::Activate { node: display_name(host) }]),
        // Use the task count plus one, not the limit plus one: the node may already exceed a lowered limit.
        ExclusionCause::MaxReplicas(_) => {
            Some(vec![SettingChange::RaiseMaxReplicas { to: on_node.tasks.saturating_add(1) }])
        }
        // No setting fixes these, and a drain is deliberate, so undoing it is not suggested.
        ExclusionCause::Removed
        | ExclusionCause::Down
        | ExclusionCause::Unknown
        | ExclusionCause::Draining
        | ExclusionCause::Platform(_)
        | ExclusionCause::Device(_)
        | ExclusionCause::Pressure(_)
        | ExclusionCause::HostPort(_)
        | ExclusionCause::OutOfAddresses
        | ExclusionCause::BusyStarting => None,
    }
}

/// Suggests lower, rounded reservations. Returns `None` if almost nothing is free.
fn lower_reservations(need: Resources, free: Resources) -> Option<Vec<SettingChange>> {
    let mut changes = Vec::new();
    if need.cpu_nanos > free.cpu_nanos {
        let to_nanos = round_down(free.cpu_nanos, NANOS_PER_CPU, NANOS_PER_CPU / 100);
        changes.push(
            (to_nanos >= Resources::MIN_CPU_NANOS).then_some(SettingChange::LowerReservedCpu { to_nanos })?,
        );
    }
    if need.memory_bytes > free.memory_bytes {
        let to_bytes = round_down(free.memory_bytes, GIB, MIB);
        changes.push(
            (to_bytes >= Resources::MIN_MEMORY_BYTES)
                .then_some(SettingChange::LowerReservedMemory { to_bytes })?,
        );
    }
    Some(changes)
}

/// Rounds down to a multiple of `coarse` if that loses at most an eighth, and otherwise to a multiple of `fine`.
fn round_down(amount: u64, coarse: u64, fine: u64) -> u64 {
    if amount % coarse <= amount / 8 { amount - amount % coarse } else { amount - amount % fine }
}

impl PlacementFix {
    /// Returns the quoted command for `service`. Changes to both the service and a node are joined by `&&`.
    pub fn command(&self, service: &str) -> String {
        let flags = |of_node: Option<&str>| {
            let changes = self.0.iter().filter(|change| change.node() == of_node);
            changes.map(SettingChange::flag).collect::<Vec<_>>().join(" ")
        };
        let of_service = Some(flags(None)).filter(|flags| !flags.is_empty());
        let of_service = of_service.map(|flags| format!("swarmctl service update {flags} {service}"));
        // All node changes of a fix concern the same node.
        let node = self.0.iter().find_map(SettingChange::node);
        let of_node = node.map(|node| format!("swarmctl node update {} {node}", flags(Some(node))));
        of_service.into_iter().chain(of_node).collect::<Vec<_>>().join(" && ")
    }
}

impl SettingChange {
    fn node(&self) -> Option<&str> {
        match self {
            Self::AddLabel { node, .. } | Self::RemoveLabel { node, .. } | Self::Activate { node } => {
                Some(node)
            }
            Self::LowerReservedCpu { .. }
            | Self::LowerReservedMemory { .. }
            | Self::LowerGeneric { .. }
            | Self::RaiseMaxReplicas { .. } => None,
        }
    }

    fn flag(&self) -> String {
        match self {
            Self::LowerReservedCpu { to_nanos } => format!("--reserve-cpu {}", CpuAmount::floor(*to_nanos)),
            Self::LowerReservedMemory { to_bytes } => {
                format!("--reserve-memory {}", size_argument(*to_bytes))
            }
            Self::LowerGeneric { kind, to } => format!("--generic-resource-add {kind}={to}"),
            Self::AddLabel { key, value, .. } => {
                format!("--label-add {}", shell_quote(&format!("{key}={value}")))
            }
            Self::RemoveLabel { key, .. } => format!("--label-rm {}", shell_quote(key)),
            Self::Activate { .. } => "--availability active".to_owned(),
            Self::RaiseMaxReplicas { to } => format!("--replicas-max-per-node {to}"),
        }
    }
}

/// Formats bytes as a command-line value, rounded down to whole MiB.
pub fn size_argument(bytes: u64) -> String {
    if bytes.is_multiple_of(GIB) { format!("{}G", bytes / GIB) } else { format!("{}M", bytes / MIB) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suggested_reservations_are_easy_to_type_and_fit() {
        let check = |free: u64, expect: &str| {
            let need = Resources { memory_bytes: u64::MAX, ..Resources::default() };
            let fix = lower_reservations(need, Resources { memory_bytes: free, ..Resources::default() });
            assert_eq!(fix.map(|changes| PlacementFix(changes).command("web")).unwrap_or_default(), expect);
        };
        check(7 * GIB + 100 * MIB, "swarmctl service update --reserve-memory 7G web");
        check(GIB + 900 * MIB + 5, "swarmctl service update --reserve-memory 1924M web");
        check(4 * MIB, "swarmctl service update --reserve-memory 4M web");
        check(4 * MIB - 1, "");
    }
}
