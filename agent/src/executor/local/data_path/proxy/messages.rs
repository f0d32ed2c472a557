//! Converts between the cluster's types and the proxy's protocol.

use std::collections::BTreeSet;

use swarm_agent_core::RouteTable;
use swarm_model::{RequestStats, RouteBackend, RouteTls, RouteTraffic, ServiceId};
use swarm_proxy::protocol;

pub(super) fn to_proxy_table(id: u64, routes: &RouteTable) -> protocol::Table {
    let mut table = protocol::Table { id, options: routes.options.clone(), ..protocol::Table::default() };
    for (service, row) in &routes.services {
        table.routes.extend(row.routes.iter().map(|(route, backends)| {
            protocol::Route {
                host: route.host.clone(),
                path: route.path.clone(),
                service: service.to_string(),
                service_name: row.name.clone(),
                https: route.tls != RouteTls::Off,
                strip_path: route.strip_path,
                h2c: route.h2c,
                can_sleep: row.can_sleep && !row.lifecycle.is_off(),
                is_off: row.lifecycle.is_off(),
                is_unlogged: row.is_unlogged,
                held_until_micros: row.held_until.map(swarm_model::Timestamp::as_micros),
                timeout_ms: u64::try_from(route.timeout.as_millis()).unwrap_or(u64::MAX),
                max_body_bytes: route.max_body_bytes,
                backends: to_proxy_backends(backends),
                canary: row
                    .canary
                    .map(|it| protocol::Canary { revision: it.revision, percent: it.percent.min(100) as u8 }),
                ..protocol::Route::default()
            }
            .with_rules(&route.rules)
        }));
        let password_files = row.password_files.iter();
        table.password_files.extend(password_files.map(|(name, it)| (name.clone(), it.reveal().to_owned())));
        let auth_backends = row.auth_backends.iter();
        table.auth_backends.extend(auth_backends.map(|(target, it)| (target.clone(), to_proxy_backends(it))));
        let sleeping = row.auth_backends.keys().filter(|_| row.can_sleep);
        table.auth_services_that_sleep.extend(sleeping.map(|target| (target.clone(), service.to_string())));
    }
    for (host, keys) in &routes.hosts {
        if let Some((chain, key)) = &keys.certificate {
            table.certificates.insert(
                host.clone(),
                protocol::Certificate { chain: chain.clone(), key: key.reveal().to_owned() },
            );
        }
        if let Some((authorization, (token, _))) =
            keys.challenge.as_ref().and_then(|it| Some((it, it.split_once('.')?)))
        {
            table.challenges.insert(token.to_owned(), authorization.clone());
            table.challenged_hosts.insert(host.clone());
        }
    }
    table
}

fn to_proxy_backends(backends: &[RouteBackend]) -> Vec<protocol::Backend> {
    backends.iter().map(|it| protocol::Backend { address: it.address, revision: it.revision }).collect()
}

pub(super) fn to_service_ids(services: &BTreeSet<String>) -> BTreeSet<ServiceId> {
    services.iter().filter_map(|it| it.parse().ok()).take(RouteTraffic::MAX_ENTRIES).collect()
}

pub(super) fn to_route_traffic(routes: Vec<protocol::Traffic>) -> Vec<RouteTraffic> {
    let entry = |it: protocol::Traffic| {
        Some(RouteTraffic {
            service: it.service.parse().ok()?,
            host: it.host,
            path: it.path,
            revision: it.revision,
            requests: RequestStats {
                responses: it.responses,
                latency: it.latency,
                latency_sum_micros: it.latency_sum_micros,
                refused_connections: it.refused,
                stalled_requests: it.stalled,
                proxy_errors: it.proxy_errors,
                unavailable: it.unavailable,
                waiting_requests: it.held,
                answered: it.answered,
                retried: it.retried,
                late: it.late,
                unanswered: it.unanswered,
            },
            concurrency_millis: it.concurrency_millis,
            ejections: it.ejections,
        })
    };
    routes.into_iter().filter_map(entry).take(RouteTraffic::MAX_ENTRIES).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_proxy_and_the_managers_use_the_same_latency_buckets() {
        assert_eq!(protocol::LATENCY_BOUNDS_MS, RequestStats::LATENCY_BOUNDS_MS);
    }
}
