//! Reports what recent failovers have lost, and DNS names that do not follow the healthy nodes.

use std::collections::BTreeMap;
use std::time::Duration;

use swarm_model::{Timestamp, Volume};

use super::cluster::{cluster_subject, volume_subject};
use super::view::{Problem, Remedy};
use crate::views::LeaderView;
use crate::views::wording::{join_names, node_name};

/// This outlasts a weekend.
const NOTICE_PERIOD: Duration = Duration::from_hours(72);

pub(super) fn failover_notices(view: &LeaderView<'_>, now: Timestamp) -> Vec<Problem> {
    let mut groups = BTreeMap::<_, Vec<&Volume>>::new();
    for volume in view.store.volumes().filter(|it| !it.removed && !it.is_failing_over()) {
        if let Some(failover) = volume.failover.filter(|it| now.since(it.at) < NOTICE_PERIOD) {
            let name = volume.warm_group.as_ref().map_or(&volume.name, |it| &it.stack);
            groups.entry((name, failover.at, volume.owner.node)).or_default().push(volume);
        }
    }
    groups.values().filter_map(|it| failover_notice(view, it)).collect()
}

fn failover_notice(view: &LeaderView<'_>, volumes: &[&Volume]) -> Option<Problem> {
    let (first, others) = volumes.split_first()?;
    let (failover, owner) = (first.failover?, view.store.node(first.owner.node?)?);
    let names: Vec<String> = volumes.iter().map(|it| it.name.clone()).collect();
    let mut cause = format!(
        "{} failed over to the warm copy on {}; {}",
        join_names(&names, names.len()),
        node_name(owner),
        failover.lost_writes()
    );
    let mut remedies = Vec::new();
    for old in first.old_copy_nodes(failover.from, owner.id).filter_map(|it| view.store.node(it)) {
        cause += &format!("; {} has an old copy", node_name(old));
        remedies.push(Remedy::on_any_host(format!(
            "swarmctl volume export {0} --node {1} > {0}.tar",
            first.name,
            view.store.node_argument(old)
        )));
    }
    let id = format!("failover {} {}", first.name, failover.at.as_micros());
    let affected = others.iter().map(|it| volume_subject(it)).collect();
    Some(Problem {
        is_warning: true,
        remedies,
        affected,
        ..Problem::new(id, volume_subject(first), "failed over", failover.at, cause)
    })
}

pub(super) fn dns_problem(view: &LeaderView<'_>, now: Timestamp) -> Option<Problem> {
    let settings = Some(view.store.proxy_settings()).filter(|_| !view.store.is_limited())?;
    let (cause, remedy) = if settings.is_dns_paused {
        let names = Vec::from_iter(settings.dns_names.iter().map(String::as_str)).join(",");
        let resume = Remedy::on_any_host(format!("swarmctl cluster update --dns-names '{names}'"));
        (
            "DNS records are not updated since the cluster was restored".to_owned(),
            resume.with_caution("points the names at this cluster"),
        )
    } else {
        let (name, reason) =
            view.observed.dns_failures.iter().find(|(name, _)| settings.dns_names.contains(*name))?;
        (
            format!("cannot update the DNS records of {name}: {reason}"),
            Remedy::on_any_host("swarmctl cluster info"),
        )
    };
    let problem =
        Problem::new("dns records".to_owned(), cluster_subject(view), "DNS is not updated", now, cause);
    Some(Problem { is_warning: true, remedies: vec![remedy], ..problem })
}
