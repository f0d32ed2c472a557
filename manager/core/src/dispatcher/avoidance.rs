//! Takes doubtful backends out of a list: ejected tasks, and tasks whose health check has only started to fail.

use std::collections::BTreeMap;

/// Stands for all ports in a set of avoided ports.
pub(crate) const ALL_PORTS: u16 = 0;
/// If the remaining backends would get more than this multiple of their load, the fault is probably shared.
const MAX_LOAD_FACTOR: usize = 3;

pub(crate) fn may_avoid(avoided: usize, total: usize) -> bool {
    (total - avoided) * MAX_LOAD_FACTOR >= total
}

/// Removes the avoided backends of each group that can spare them.
pub(super) fn remove_avoided<T, G: Ord>(
    backends: &mut Vec<T>,
    group_of: impl Fn(&T) -> G,
    is_avoided: impl Fn(&T) -> bool,
) {
    if !backends.iter().any(&is_avoided) {
        return;
    }
    let mut counts: BTreeMap<G, (usize, usize)> = BTreeMap::new();
    for backend in backends.iter() {
        let (avoided, total) = counts.entry(group_of(backend)).or_default();
        (*avoided, *total) = (*avoided + usize::from(is_avoided(backend)), *total + 1);
    }
    backends.retain(|it| {
        !is_avoided(it)
            || counts.get(&group_of(it)).is_some_and(|(avoided, total)| !may_avoid(*avoided, *total))
    });
}
