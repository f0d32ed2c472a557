//! Routes, and the certificates that the leader must obtain for them.

use std::collections::BTreeSet;
use std::sync::Arc;

use swarm_model::{
    CertificateSource, EjectionReason, HostCertificate, RequestStats, Route, Service, ServiceId,
};

use super::{Query, QueryInput};
use crate::overview::{FOREIGN_SECRET_FAILURE, auth_failure};
use crate::store::{FOREIGN_SERVICE, Store, stack_of};
use crate::views::ApiError;

/// Lists all routes, sorted by host and path.
#[derive(Debug, Clone)]
pub struct ListRoutes;

#[derive(Debug, Clone)]
pub struct RouteView {
    pub route: Route,
    pub service: ServiceId,
    pub service_name: String,
    pub running_tasks: u32,
    pub is_asleep: bool,
    /// The name of the service that serves the address while this route is on standby.
    pub standby_for: Option<String>,
    /// Why the route's forward authentication fails every request.
    pub auth_failure: Option<String>,
    pub certificate: CertificateView,
}

impl Query for ListRoutes {
    type Response = Vec<RouteView>;

    fn execute(self, input: &QueryInput<'_>) -> Result<Vec<RouteView>, ApiError> {
        let view = input.leader()?;
        let shown_name = |service: &Arc<Service>| {
            if input.store.hides(&service.spec.labels) {
                FOREIGN_SERVICE.to_owned()
            } else {
                service.spec.name.clone()
            }
        };
        let mut routes = Vec::new();
        for service in input.store.services() {
            routes.extend(service.spec.routes.iter().map(|route| {
                RouteView {
                    route: route.clone(),
                    service: service.id,
                    service_name: service.spec.name.clone(),
                    is_asleep: service.is_asleep(),
                    running_tasks: if route.has_backends() {
                        view.observed.serving.running_count(service.id)
                    } else {
                        0
                    },
                    standby_for: input.store.whole().standby_for(service, route).map(shown_name),
                    auth_failure: auth_failure(view, route).map(|failure| failure.to_string()),
                    certificate: CertificateView::served_for(input.store.whole(), &route.host)
                        .without_foreign_secret(input.store),
                }
            }));
        }
        routes.sort_by(|a, b| (&a.route.host, &a.route.path).cmp(&(&b.route.host, &b.route.path)));
        Ok(routes)
    }
}

/// Lists every host that has a route or a stored certificate. The response contains private keys.
#[derive(Debug, Clone)]
pub struct ListCertificates;

#[derive(Debug, Clone)]
pub struct CertificateView {
    /// Where the host's certificate comes from, or `None` if the host needs no certificate of its own.
    pub source: Option<CertificateSource>,
    /// The host's stored certificate state. If nothing is stored yet, only the host name is set.
    pub record: Arc<HostCertificate>,
}

impl CertificateView {
    fn for_host(store: &Store, host: &str) -> Self {
        let empty = || Arc::new(HostCertificate { host: host.to_owned(), ..HostCertificate::default() });
        Self {
            source: store.certificate_source(host).filter(|_| store.covering_wildcard(host).is_none()),
            record: store.certificate(host).cloned().unwrap_or_else(empty),
        }
    }

    /// Returns the certificate that clients of `host` get, which may be that of a wildcard.
    fn served_for(store: &Store, host: &str) -> Self {
        let Some(wildcard) = store.covering_wildcard(host) else { return Self::for_host(store, host) };
        let wildcard = Self::for_host(store, &wildcard);
        let own = store.certificate(host).filter(|it| it.issued.is_some());
        // The proxies prefer a certificate that the host still has. Its renewal is the wildcard's.
        let record = own.map_or_else(
            || Arc::clone(&wildcard.record),
            |own| {
                Arc::new(HostCertificate {
                    issued: own.issued.clone(),
                    ..HostCertificate::clone(&wildcard.record)
                })
            },
        );
        Self { record, ..wildcard }
    }

    /// Removes the name of a secret that `store` hides. The owner of a shared host supplies its certificate.
    fn without_foreign_secret(mut self, store: &Store) -> Self {
        let hide = |source: &mut CertificateSource| match source {
            CertificateSource::Secret { name, .. } if store.hides_secret(name) => {
                "of another stack".clone_into(name);
                true
            }
            CertificateSource::Secret { .. } | CertificateSource::Acme { .. } | CertificateSource::Local => {
                false
            }
        };
        if self.source.as_mut().is_some_and(hide) {
            let record = Arc::make_mut(&mut self.record);
            record.issued.iter_mut().for_each(|issued| _ = hide(&mut issued.source));
            if let Some(failure) = &mut record.failure {
                hide(&mut failure.source);
                FOREIGN_SECRET_FAILURE.clone_into(&mut failure.reason);
            }
        }
        self
    }
}

impl Query for ListCertificates {
    type Response = Vec<CertificateView>;

    fn execute(self, input: &QueryInput<'_>) -> Result<Vec<CertificateView>, ApiError> {
        Ok(certificate_views(input.leader()?.store))
    }
}

/// Lists the requests of every service with routes since this leader was elected.
#[derive(Debug, Clone)]
pub struct ListTraffic;

#[derive(Debug, Clone)]
pub struct TrafficView {
    pub service: ServiceId,
    pub service_name: String,
    /// The name of the service's stack, or an empty string if it has none.
    pub stack: String,
    /// The requests by route address and revision. Revision 0 counts the requests that reached no task.
    pub routes: Vec<(String, u64, RequestStats)>,
    /// The slots of the ejected tasks, and the reasons.
    pub ejected: BTreeSet<(u32, EjectionReason)>,
}

impl Query for ListTraffic {
    type Response = Vec<TrafficView>;

    fn execute(self, input: &QueryInput<'_>) -> Result<Vec<TrafficView>, ApiError> {
        let observed = input.leader()?.observed;
        let totals = observed.traffic.request_totals.iter();
        let views = totals.filter_map(|(id, routes)| {
            let spec = &input.store.service(*id)?.spec;
            let routes = routes.iter().map(|((host, path, revision), requests)| {
                (format!("{host}{}", path.trim_end_matches('/')), *revision, *requests)
            });
            let stack = stack_of(&spec.labels).unwrap_or_default().to_owned();
            let service_name = spec.name.clone();
            let tasks = observed.ejections.tasks(input.store).filter(|(task, _)| task.service == *id);
            let ejected =
                tasks.flat_map(|(task, it)| it.evidence().map(|it| (task.slot, it.reason))).collect();
            Some(TrafficView { service: *id, service_name, stack, routes: routes.collect(), ejected })
        });
        Ok(views.collect())
    }
}

pub fn certificate_views(store: &Store) -> Vec<CertificateView> {
    let hosts: BTreeSet<&String> =
        store.routed_hosts().chain(store.certificates().map(|it| &it.host)).collect();
    let views = hosts.into_iter().map(|host| CertificateView::for_host(store, host));
    views.filter(|it| it.source.is_some() || store.certificate(&it.record.host).is_some()).collect()
}
