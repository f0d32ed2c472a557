//! The sites' visitors and proxies. If a visitor gets no response, `status` must fail, or the site must be off on purpose.

use std::time::Duration;

use swarm_manager_core::api::{ClusterOverview, Problem};
use swarm_model::{AgentMessage, ObjectKind, RequestStats, RouteTraffic, RoutedService, Service, ServiceId};

use super::sites::{SITES, host_of};
use crate::Mutation;
use crate::streams::ToManager;
use crate::world::World;

/// `status` reports a slow wake after a minute.
const REPORT_LIMIT: Duration = Duration::from_secs(80);

impl World {
    fn proxy_rows(&self, service: ServiceId) -> impl Iterator<Item = &RoutedService> {
        let is_member = |node| self.committed.nodes.contains_key(node);
        let hosts = self.hosts.iter().filter(move |host| {
            host.agent.as_ref().is_some_and(|it| it.stream.is_some()) && is_member(&host.node)
        });
        hosts.filter_map(move |host| host.runtime.routes.services.get(&service).map(|it| &**it))
    }

    /// Whether a proxy has a backend whose container accepts connections.
    fn responds(&self, service: ServiceId) -> bool {
        let mut backends =
            self.proxy_rows(service).flat_map(|row| &row.routes).flat_map(|(_, backends)| backends);
        backends.any(|backend| {
            self.hosts.iter().any(|host| {
                host.runtime.running().any(|it| {
                    it.assignment.address == *backend.address.ip()
                        && host
                            .runtime
                            .listeners(self.now, it.assignment.task)
                            .reachable_ports
                            .contains(&backend.address.port())
                })
            })
        })
    }

    /// Sends the reports that the proxies send every second.
    pub(super) fn run_proxies(&mut self) {
        let (state, mut traffic, mut demand) =
            (self.committed.clone(), Vec::new(), std::collections::BTreeSet::new());
        for (site, web) in
            SITES.iter().filter_map(|site| Some((site, state.service_named(&format!("{site}_web"))?)))
        {
            if self.faults_enabled && self.rngs.get("visitors").per_mille(150) {
                let until = self.now + self.rngs.get("visitors").millis(1..3_000);
                self.workload.demand.insert(web.id, until);
            }
            let responds = self.responds(web.id);
            self.workload.served.extend(responds.then_some(web.id));
            let is_blocked = self.mutator.is_active(Mutation::AwaitStoppedDependency)
                && state.service_named(&format!("{site}_db")).is_some_and(|it| it.spec.stopped);
            if self.workload.demand.get(&web.id).is_some_and(|until| *until > self.now) && !is_blocked {
                demand.insert(web.id);
                let mut requests = RequestStats::default();
                // While there are faults, every third revision fails its requests, and every other backend is ejected.
                let is_broken = self.faults_enabled && web.revision % 3 == 2;
                (requests.responses[if is_broken { 4 } else { 1 }], requests.latency[0]) = (100, 100);
                let backends =
                    self.proxy_rows(web.id).take(1).flat_map(|row| &row.routes).flat_map(|(_, it)| it);
                let ejections =
                    backends.step_by(2).filter(|_| self.faults_enabled).map(crate::specs::ejection).collect();
                traffic.extend(responds.then(|| RouteTraffic {
                    service: web.id,
                    host: host_of(site),
                    path: "/".to_owned(),
                    revision: web.revision,
                    requests,
                    concurrency_millis: 3_000,
                    ejections,
                }));
            }
        }
        for host in 0..self.hosts.len() {
            let (it, mut demand) = (&self.hosts[host], demand.clone());
            let is_up = it.agent.as_ref().is_some_and(|it| {
                matches!(it.core.connection().link, swarm_agent_core::LinkState::Up { .. })
            });
            if is_up && it.paused_until <= self.now && !it.runtime.routes.services.is_empty() {
                demand.retain(|id| it.runtime.routes.services.get(id).is_some_and(|row| row.can_sleep));
                let demand = (!demand.is_empty()).then_some(AgentMessage::Demand(demand));
                for message in [AgentMessage::Traffic(traffic.clone())].into_iter().chain(demand) {
                    self.send_to_manager(host, ToManager::Message(message));
                }
            }
        }
    }

    fn reports_site(&self, overview: &ClusterOverview, site: &str) -> bool {
        let is_hidden = |problem: &Problem| match self.mutator.mutation() {
            Some(Mutation::OverlookBlockedWake) => problem.state == "cannot wake",
            Some(Mutation::OverlookSlowRestart) => self.hosts.iter().any(|it| it.runtime.is_slow),
            _ => false,
        };
        let problems = overview.problems.iter().filter(|it| !it.is_warning && !is_hidden(it));
        problems.flat_map(|it| it.affected.iter().chain([&it.subject])).any(|subject| {
            matches!(subject.kind, ObjectKind::Node | ObjectKind::Cluster)
                || subject.name == site
                || subject.name.rsplit_once('_').is_some_and(|(stack, _)| stack == site)
        })
    }

    /// Requests every site that has served before. The cluster must have no passing faults.
    pub(super) fn check_visitors(&mut self) {
        for site in SITES {
            let Some(web) = self.committed.service_named(&format!("{site}_web")).cloned() else { continue };
            if self.workload.served.contains(&web.id)
                && let Some(text) = self.request_site(site, &web)
            {
                let tasks = self.waiting_task_messages();
                return self
                    .fail_check("visitors", format!("{site} ({:?}) {text}; {tasks}", web.lifecycle()));
            }
        }
    }

    fn request_site(&mut self, site: &str, before: &Service) -> Option<&'static str> {
        let (id, end) = (before.id, self.now + REPORT_LIMIT);
        let overview = self.query_overview()?;
        let was_reported = self.reports_site(&overview, site);
        self.workload.demand.insert(id, end);
        let mut failure = None;
        while self.now < end && self.violation.is_none() {
            let spec = self.committed.services.get(&id)?.spec.clone();
            let hangs = self.mutator.is_active(Mutation::HoldStoppedSite)
                || self.proxy_rows(id).any(|row| !row.lifecycle.is_off());
            failure = if spec.stopped || spec.mode.slot_count() == Some(0) {
                hangs.then_some("is stopped, but its requests wait")
            } else if was_reported || self.responds(id) {
                None
            } else if before.is_asleep() {
                Some("cannot wake, but status did not report that beforehand")
            } else {
                let overview = self.query_overview()?;
                (!self.reports_site(&overview, site))
                    .then_some("does not respond, but status does not report that")
            };
            if failure.is_none() {
                break;
            }
            self.run_for(Duration::from_secs(1));
        }
        self.workload.demand.remove(&id);
        failure
    }
}
