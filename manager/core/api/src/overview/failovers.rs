//! Reports what recent failovers have lost, and DNS names that do not follow the healthy nodes.

use std::collections::BTreeMap;
use std::time::Duration;

use swarm_model::{ChangeDetail, EventPayload, LostWrites, Timestamp, Volume};

use super::cluster::{cluster_subject, volume_subject};
use super::view::{Problem, Remedy};
use crate::views::LeaderView;
use crate::views::wording::{join_names, node_name};

/// This outlasts a weekend.
const NOTICE_PERIOD: Duration = Duration::from_hours(72);
const MAX_EXPORT_COMMANDS: usize = 8;

/// A failover of one volume. The nodes are host names, as in events.
struct Loss {
    node: String,
    old_nodes: Vec<String>,
    lost: LostWrites,
}

pub(super) fn failover_notices(view: &LeaderView<'_>, now: Timestamp) -> Vec<Problem> {
    let (store, is_recent) = (view.store, |at: Timestamp| now.since(at) < NOTICE_PERIOD);
    let volumes = store.volumes().filter(|it| !it.removed && it.failover.is_some_and(|it| is_recent(it.at)));
    let volumes: BTreeMap<_, &Volume> = volumes.map(|it| (&it.name, &**it)).collect();
    let latest = volumes.values().filter_map(|it| Some((*it, it.failover?.at, latest_loss(view, it)?)));
    // A volume records only its latest failover.
    let events = store.audit().latest_changes().take_while(|it| !volumes.is_empty() && is_recent(it.time));
    let earlier = events.filter_map(|event| {
        let EventPayload::Change(change) = &event.payload else { return None };
        let volume = *volumes.get(&change.name)?;
        let ChangeDetail::FailedOverWithLoss { node, old_nodes, lost } = change.detail.clone()? else {
            return None;
        };
        (volume.created_at..volume.failover?.at).contains(&event.time).then_some((
            volume,
            event.time,
            Loss { node, old_nodes, lost },
        ))
    });
    let mut groups = BTreeMap::new();
    for (volume, at, loss) in latest.chain(earlier) {
        let name = volume.warm_group.as_ref().map_or(&volume.name, |it| &it.stack);
        groups
            .entry((name, at, loss.node.clone()))
            .or_insert((loss, BTreeMap::new()))
            .1
            .insert(&volume.name, volume);
    }
    let notice = |((_, at, _), (loss, members)): (_, (_, BTreeMap<_, _>))| {
        failover_notice(view, &Vec::from_iter(members.into_values()), at, &loss)
    };
    groups.into_iter().filter_map(notice).collect()
}

fn latest_loss(view: &LeaderView<'_>, volume: &Volume) -> Option<Loss> {
    // The two times are equal after a handover, which loses nothing.
    let failover = volume.failover.filter(|it| it.copied_at != it.lost_at && !volume.is_failing_over())?;
    let (owner, host) = (volume.owner.node?, |node| Some(view.store.node(node)?.engine.hostname.clone()));
    let old_nodes = volume.old_copy_nodes(failover.from, owner).filter_map(host).collect();
    Some(Loss { node: host(owner)?, old_nodes, lost: failover.lost_writes() })
}

/// Whether the volume has failed over to `host` after `since`, which renames the old copy there.
fn has_returned(view: &LeaderView<'_>, volume: &Volume, host: &str, since: Timestamp) -> bool {
    view.store.audit().latest_changes().take_while(|it| it.time > since).any(|event| {
        let EventPayload::Change(change) = &event.payload else { return false };
        change.name == volume.name && matches!(&change.detail, Some(ChangeDetail::FailedOver { node } | ChangeDetail::FailedOverWithLoss { node, .. }) if node == host)
    })
}

fn failover_notice(
    view: &LeaderView<'_>,
    volumes: &[&Volume],
    at: Timestamp,
    loss: &Loss,
) -> Option<Problem> {
    let (first, others) = volumes.split_first()?;
    let names: Vec<String> = volumes.iter().map(|it| it.name.clone()).collect();
    let mut cause = format!(
        "{} failed over to the warm copy on {}; {}",
        join_names(&names, names.len()),
        loss.node,
        loss.lost
    );
    let mut remedies = Vec::new();
    for old in view.store.nodes().filter(|it| loss.old_nodes.contains(&it.engine.hostname)) {
        if first.owner.node == Some(old.id) || has_returned(view, first, &old.engine.hostname, at) {
            cause += &format!(
                "; the data has been on {} again since, so look for the old copy under the name VOLUME.aside-N",
                node_name(old)
            );
            remedies.push(Remedy::on_any_host("swarmctl volume ls"));
            continue;
        } else if !first.nodes.contains(&old.id) {
            continue;
        }
        cause += &format!("; {} has an old copy", node_name(old));
        let node = view.store.node_argument(old);
        let export = |name| {
            Remedy::on_any_host(format!("swarmctl volume export {name} --node {node} > {name}.{node}.tar"))
        };
        remedies.extend(names.iter().take(MAX_EXPORT_COMMANDS).map(export));
    }
    let id = format!("failover {} {}", first.name, at.as_micros());
    let affected = others.iter().map(|it| volume_subject(it)).collect();
    Some(Problem {
        is_warning: true,
        remedies,
        affected,
        ..Problem::new(id, volume_subject(first), "failed over", at, cause)
    })
}

pub(super) fn dns_problem(view: &LeaderView<'_>, now: Timestamp) -> Option<Problem> {
    let settings = (!view.store.is_limited()).then_some(view.store.proxy_settings())?;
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

pub(super) fn pinned_file_notices(view: &LeaderView<'_>, now: Timestamp) -> Vec<Problem> {
    let notice = |volume: &Volume| {
        view.store.services_mounting(&volume.name).next()?;
        let path = &volume.current_host_path()?.path;
        let cause = format!(
            "a change to {path} was rolled back, so services use the earlier files until the next deployment"
        );
        let problem = Problem::new(
            format!("pinned files {}", volume.name),
            volume_subject(volume),
            "edits are not in use",
            now,
            cause,
        );
        Some(Problem { is_warning: true, remedies: vec![Remedy::on_any_host("swarmctl up")], ..problem })
    };
    view.store.volumes().filter(|it| view.store.has_pinned_files(it)).filter_map(|it| notice(it)).collect()
}
