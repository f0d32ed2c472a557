//! Describes the results of trial placements. Only services that the caller may see are named.

use swarm_model::{Node, Resources, Timestamp};

use crate::observed::ObservedState;
use crate::placement::{PlanState, Shortfall, ShortfallCause, TrialPlacement};
use crate::scheduler::MemoryAmount;
use crate::store::{Store, stack_of};
use crate::views::wording::{count_with_noun, join_names, node_name};

const MAX_DESCRIBED_NODES: usize = 3;

/// Returns `None` if `store` does not have the service.
pub(super) fn describe(shortfall: &Shortfall, store: &Store) -> Option<String> {
    let name = &store.service(shortfall.service)?.spec.name;
    let tasks = format!("{} of {name}", count_with_noun(shortfall.task_count as usize, "task"));
    Some(match &shortfall.cause {
        ShortfallCause::Capacity(rejection) | ShortfallCause::Rules(rejection) => {
            format!("{tasks} would not fit: {rejection}")
        }
        ShortfallCause::Overload { node, expected_bytes } => {
            let node = store.node(*node)?;
            let (expected, capacity) = (
                MemoryAmount::ceil(*expected_bytes),
                MemoryAmount::floor(node.engine.capacity().memory_bytes),
            );
            format!(
                "{tasks} would start, but not fit in memory: {} would need {expected}, and has {capacity}",
                node_name(node)
            )
        }
        ShortfallCause::Data => format!("{tasks} would wait for the data on the node"),
    })
}

/// Names the services that would not fit without each node, e.g. `without n1, shop would not fit`.
pub(super) fn describe_losses(
    losses: &[(&Node, Vec<Shortfall>)],
    name_of: impl Fn(&Shortfall) -> Option<String>,
) -> Option<String> {
    let sentences = losses.iter().filter_map(|(node, shortfalls)| {
        let mut names: Vec<String> = shortfalls.iter().filter_map(&name_of).collect();
        names.sort();
        (!names.is_empty()).then(|| {
            format!("without {}, {} would not fit", node_name(node), join_names(&names, names.len()))
        })
    });
    let mut sentences: Vec<String> = sentences.collect();
    sentences.sort();
    if sentences.len() > MAX_DESCRIBED_NODES {
        let more = sentences.split_off(MAX_DESCRIBED_NODES).len();
        sentences.push(format!("and likewise for {}", count_with_noun(more, "more node")));
    }
    (!sentences.is_empty())
        .then(|| format!("the cluster lacks the capacity to lose a node: {}", sentences.join("; ")))
}

/// Returns the warnings for a deployment of `stack`, which `store` already contains.
pub fn deployment_warnings(
    stack: &str,
    is_scoped: bool,
    store: &Store,
    (observed, state): (&ObservedState, &PlanState),
    now: Timestamp,
) -> Vec<String> {
    if !TrialPlacement::is_affordable(store, state) || !TrialPlacement::is_reliable(store, observed) {
        let mut services = store.services().filter(|it| stack_of(&it.spec.labels) == Some(stack));
        let reserves = services.any(|it| it.spec.task.reservations != Resources::default());
        return Vec::from_iter(reserves.then(|| "the reservations were not checked, because a node is not responding or the cluster is too large".to_owned()));
    }
    let mut trial = TrialPlacement::new(store, observed, state, now);
    let mut warnings: Vec<String> = trial.deploy(stack).iter().filter_map(|it| describe(it, store)).collect();
    warnings.sort();
    warnings.extend(describe_losses(&trial.critical_nodes(), |shortfall| {
        let spec = &store.service(shortfall.service)?.spec;
        (!is_scoped || stack_of(&spec.labels) == Some(stack)).then(|| spec.name.clone())
    }));
    warnings
}
