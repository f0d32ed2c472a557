//! Predicts what the sudden loss of a node would mean for each site: how long it stops, what is lost, and the fix.

use std::collections::{BTreeMap, BTreeSet};

use swarm_model::{NodeId, NodeState, OnNodeLoss, Service, ServiceKind};

use super::shortfalls::describe;
use crate::observed::failovers::FailoverObstacle;
use crate::placement::{Shortfall, ShortfallCause};
use crate::store::{CopyGroup, stack_of};
use crate::views::LeaderView;
use crate::views::wording::short_service_name;

/// The outages with default timeouts, for services that start within seconds. `swarm-bench visitors` checks them.
const REPLACEMENT_SECONDS: u32 = 10;
const FAILOVER_SECONDS: u32 = 35;
/// The usual interval between two snapshots of a warm copy, rounded up.
const COPY_SECONDS: u64 = 6;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SiteOutage {
    pub service: String,
    pub hosts: Vec<String>,
    /// `None` means until the node returns or a person acts.
    pub seconds: Option<u32>,
    pub cause: String,
    pub loss: String,
    pub fix: String,
}

/// Each service that visitors reach, followed by the services behind it. Other services with data stand alone.
pub(super) fn sites<'a>(view: &LeaderView<'a>) -> Vec<Vec<&'a Service>> {
    let store = view.store;
    let servers = store.services().map(|it| &**it).filter(|it| is_serving(view, it));
    let (fronts, others): (Vec<_>, Vec<_>) =
        servers.partition(|it| it.spec.has_route_backends() || !it.ports.is_empty());
    let mut sites: Vec<_> = fronts.into_iter().map(|it| view.observed.services_behind(it, store)).collect();
    let covered: BTreeSet<_> = sites.iter().flatten().map(|it| it.id).collect();
    sites.extend(
        others
            .into_iter()
            .filter(|it| it.spec.has_local_data() && !covered.contains(&it.id))
            .map(|it| vec![it]),
    );
    sites.sort_by_key(|it| &it[0].spec.name);
    sites
}

fn is_serving(view: &LeaderView<'_>, service: &Service) -> bool {
    view.store.kind_of(service) == ServiceKind::Server
        && !service.lifecycle().is_off()
        && service.spec.mode.slot_count() != Some(0)
}

pub(super) struct NodeLoss<'a> {
    pub view: &'a LeaderView<'a>,
    pub node: NodeId,
    pub shortfalls: &'a [Shortfall],
}

impl<'a> NodeLoss<'a> {
    pub fn outages(&self, sites: &[Vec<&'a Service>]) -> Vec<SiteOutage> {
        let (has_quorum, mut known) = (self.leaves_quorum(), BTreeMap::new());
        let of_site = |site: &Vec<&'a Service>| {
            let outages = site
                .iter()
                .filter_map(|it| known.entry(it.id).or_insert_with(|| self.outage(it, has_quorum)).clone());
            let worst = outages.max_by_key(|it| (it.seconds.unwrap_or(u32::MAX), !it.loss.is_empty()))?;
            let hosts: BTreeSet<_> = site[0].spec.routes.iter().map(|it| it.host.clone()).collect();
            Some(SiteOutage {
                service: site[0].spec.name.clone(),
                hosts: hosts.into_iter().collect(),
                ..worst
            })
        };
        sites.iter().filter_map(of_site).collect()
    }

    fn survives(&self, node: NodeId) -> bool {
        node != self.node && self.view.observed.fleet.state(node) != NodeState::Down
    }

    fn leaves_quorum(&self) -> bool {
        let managers = || self.view.store.managers();
        managers().filter(|it| self.survives(it.id)).count() * 2 > managers().count()
    }

    fn quorum_fix(&self) -> &'static str {
        if self.view.store.managers().count() < 3 {
            "run three managers; see swarmctl node promote"
        } else {
            "start or replace the managers that are down"
        }
    }

    /// Returns the nodes of the service's tasks, or that of its data while it sleeps.
    fn nodes_of(&self, service: &Service) -> Vec<NodeId> {
        let store = self.view.store;
        let asleep = service.is_asleep().then(|| store.data_node(service, service.revision, 1)).flatten();
        store
            .tasks_of_service(service.id)
            .filter(|it| it.is_live())
            .filter_map(|it| it.node)
            .chain(asleep)
            .collect()
    }

    /// The members of a replicated database need a majority. Other replicas need one survivor.
    fn stops(&self, service: &Service) -> bool {
        let mut nodes = self.nodes_of(service);
        if !nodes.contains(&self.node) {
            return false;
        }
        let has_own_volumes = service.spec.task.container.templated_volumes().next().is_some();
        let is_member = has_own_volumes || service.spec.keeps_data() && nodes.len() == 1;
        nodes.extend(
            self.view.store.fellow_members(service).filter(|_| is_member).flat_map(|it| self.nodes_of(it)),
        );
        let survivors = nodes.iter().filter(|it| self.survives(**it)).count();
        survivors == 0 || is_member && survivors * 2 <= nodes.len()
    }

    fn outage(&self, service: &'a Service, has_quorum: bool) -> Option<SiteOutage> {
        let (store, spec, name) = (self.view.store, &service.spec, &service.spec.name);
        let lasting = |cause: String, fix: &str| {
            Some(SiteOutage { cause, fix: fix.to_owned(), ..SiteOutage::default() })
        };
        let has_proxy = || store.proxy_placement().nodes().any(|it| self.survives(it.id));
        if !is_serving(self.view, service) || !(self.stops(service) || spec.is_fenced() && !has_quorum) {
            return lasting(
                "no other node runs the proxy".to_owned(),
                "swarmctl cluster update --proxy-constraint ''",
            )
            .filter(|_| spec.has_route_backends() && !has_proxy());
        }
        let shortfall = self
            .shortfalls
            .iter()
            .find(|it| it.service == service.id)
            .filter(|it| it.task_count >= service.replicas());
        let has_volume =
            store.single_node_volumes(spec).next().is_some() && store.fallback_home(spec).is_none();
        let group = store.copy_group_of(service).filter(|_| spec.on_node_loss() == OnNodeLoss::Warm);
        if group.is_none()
            && (has_volume
                || self
                    .shortfalls
                    .iter()
                    .any(|it| it.service == service.id && it.cause == ShortfallCause::Data))
        {
            Some(self.data_outage(service))
        } else if !has_quorum {
            lasting(format!("the managers lose their quorum, which {name} needs"), self.quorum_fix())
        } else if spec.mode.is_global() || spec.has_route_backends() && !has_proxy() {
            lasting(
                format!("no other node may serve {name}"),
                "relax the constraints of the service or the proxy",
            )
        } else if let Some(shortfall) =
            shortfall.filter(|it| !matches!(it.cause, ShortfallCause::Overload { .. }))
        {
            lasting(
                describe(shortfall, store)?,
                "add a node, or relax the service's reservations and constraints",
            )
        } else if let Some(group) = group {
            Some(self.warm_outage(service, &group))
        } else if spec.is_fenced() {
            Some(SiteOutage {
                seconds: self.after(FAILOVER_SECONDS),
                cause: format!("{name} starts elsewhere after its lease has ended"),
                ..SiteOutage::default()
            })
        } else {
            let fix = match (service.replicas(), stack_of(&spec.labels)) {
                (2.., _) => format!("swarmctl service update --force {name}"),
                (_, Some(_)) => format!(
                    "`deploy: {{replicas: 2}}` under {}, if it may run twice",
                    short_service_name(spec)
                ),
                (_, None) => format!("swarmctl service scale {name}=2, if it may run twice"),
            };
            Some(SiteOutage {
                seconds: self.after(REPLACEMENT_SECONDS),
                cause: format!("{name} starts on another node"),
                fix,
                ..SiteOutage::default()
            })
        }
    }

    /// Adds the part of the cluster's host timeout that exceeds the default.
    fn after(&self, seconds: u32) -> Option<u32> {
        let extra = self
            .view
            .store
            .cluster()?
            .node_loss
            .host
            .saturating_sub(swarm_model::NodeLossTimeouts::default().host);
        seconds.checked_add(u32::try_from(extra.as_secs()).ok()?)
    }

    fn warm_outage(&self, service: &'a Service, group: &CopyGroup<'a>) -> SiteOutage {
        match self.view.observed.automatic_standby(group, self.view.store.whole()) {
            Ok(standby) => SiteOutage {
                seconds: self.after(FAILOVER_SECONDS),
                cause: format!("{} fails over to its warm copy", service.spec.name),
                loss: format!("about the last {} s of writes", standby.lag.as_secs().max(COPY_SECONDS)),
                ..SiteOutage::default()
            },
            Err(obstacle) => SiteOutage {
                cause: format!(
                    "{} cannot fail over, because {}",
                    service.spec.name,
                    self.view.describe_obstacle(obstacle)
                ),
                fix: match obstacle {
                    FailoverObstacle::Unfenced(_) => {
                        "deploy the whole stack, or stop that service".to_owned()
                    }
                    FailoverObstacle::NoCopy | FailoverObstacle::Lag { .. } => {
                        format!("see swarmctl volume inspect {}", group.first().name)
                    }
                },
                ..self.data_outage(service)
            },
        }
    }

    fn data_outage(&self, service: &'a Service) -> SiteOutage {
        let (store, spec) = (self.view.store, &service.spec);
        let volumes: Vec<_> = store.single_node_volumes(spec).collect();
        let other =
            spec.task.container.mounts.iter().find(|it| it.holds_data() && !store.is_single_node_volume(it));
        let has_copy = store
            .copy_group_of(service)
            .is_some_and(|it| self.view.observed.newest_standby(&it, store).is_some());
        let loss = if other.is_none() && volumes.is_empty() {
            ""
        } else if other.is_none() && has_copy {
            "if the disk is gone, the writes since the warm copy"
        } else if other.is_none()
            && volumes.iter().all(|it| it.backups.as_ref().is_some_and(|it| it.first_backup.is_none()))
        {
            "if the disk is gone, the writes since the last backup"
        } else {
            "if the disk is gone, all of that data"
        };
        let is_written_path = |it: &&&std::sync::Arc<swarm_model::Volume>| {
            it.current_host_path().is_some() && it.current_fallback_files().is_none()
        };
        let line = "`x-swarm: {warm_copies: 1}` at the top level of the Compose file";
        let fix = match (other, volumes.iter().find(is_written_path), volumes.first()) {
            (Some(mount), ..) => format!("store {} in a named volume, and add {line}", mount.target),
            (_, Some(volume), _) => {
                format!(
                    "mount the host path with :ro or run `swarmctl volume move {} OTHER_NODE`, then deploy with {line}",
                    volume.name
                )
            }
            (_, _, None) => format!(
                "`x-swarm: {{on_node_loss: replace}}` under {}, if every node has its host paths",
                short_service_name(spec)
            ),
            _ if stack_of(&spec.labels).is_some() => line.to_owned(),
            (_, _, Some(volume)) => format!(
                "swarmctl volume update --warm-copy 1 {}; swarmctl service update --on-node-loss warm {}",
                volume.name, spec.name
            ),
        };
        SiteOutage {
            cause: format!("{} waits for its data", spec.name),
            loss: loss.to_owned(),
            fix,
            ..SiteOutage::default()
        }
    }
}
