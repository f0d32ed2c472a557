//! Warnings about autoscalers that are stuck at their maximum.

use swarm_model::Timestamp;

use super::view::{Problem, Remedy, Subject};
use crate::views::LeaderView;

pub(super) fn autoscale_warnings<'a>(
    view: &'a LeaderView<'_>,
    now: Timestamp,
) -> impl Iterator<Item = Problem> + 'a {
    view.observed.autoscale_limits.sustained_overloads(now).filter_map(|(id, overload)| {
        let service = view.store.service(id)?;
        let (name, needed) = (&service.spec.name, overload.needed_replicas);
        let max = service.spec.autoscale.as_ref().map(|policy| policy.max).filter(|max| *max < needed)?;
        Some(Problem {
            is_warning: true,
            remedies: vec![Remedy::on_any_host(format!(
                "swarmctl service update --autoscale max={needed} {name}"
            ))],
            ..Problem::new(
                format!("autoscale {id}"),
                Subject::service(id, name),
                "autoscaler at max",
                overload.since,
                format!(
                    "the load needs {needed} replicas, but the autoscaler's max is {max}: {}",
                    overload.reason
                ),
            )
        })
    })
}
