//! Converts routes, the proxies' table and their traffic reports.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::Arc;

use swarm_model as model;
use swarm_model::{RouteTls, ServiceId};

use super::field::{Entry, named, or, or_empty, read};
use super::{ConvertError, WireField, check_limit, invalid};
use crate::v1 as wire;

const MAX_DRAINING_BACKENDS: usize = 1 << 16;

messages! {
    Route |it| {
        host: normalized_host,
        path: normalized_path,
        port: named("route port"),
        strip_path,
        h2c,
        timeout: or(Self::DEFAULT_TIMEOUT),
        max_body_bytes,
        rules: or_empty;
        from_wire { tls: tls(it.no_tls, it.tls_secret)? }
        to_wire {
            no_tls: it.tls == RouteTls::Off,
            tls_secret: match &it.tls {
                RouteTls::Secret(name) => name.clone(),
                RouteTls::Auto | RouteTls::Off => String::new(),
            },
        }
    }
    RouteRules {
        allow: named("allowed network"), basic_auth, forward_auth, rate_limit, request_headers, response_headers, hsts,
        cors, redirect, redirect_paths, redirect_status, trailing_slash, add_prefix, compress, sticky, backend_tls,
        share_with, retry
    }
    ForwardAuth { service, port: named("forward auth port"), path, copy_headers }
    RateLimit { requests, period, burst }
    Hsts { max_age, include_subdomains, preload }
    Cors { origins, methods, headers, expose_headers, credentials, max_age }
    ProxyOptions { trusted_proxies: named("trusted proxy"), proxy_protocol, http_port: or(80), https_port: or(443) }
    RoutesDelta { base, version, services, hosts, options: or_empty }
    RouteBackend |it| {
        revision;
        from_wire { address: SocketAddrV4::new(it.address.into(), named(it.port, "route port")?) }
        to_wire { address: it.address.ip().to_bits(), port: it.address.port().into() }
    }
    RoutesApplied { draining_backends as draining: draining, version }
    RouteTraffic |it| {
        service as service_id, host, path, revision, concurrency_millis, ejections;
        from_wire { requests: read(it.clone())? }
        to_wire { ..Self::from(&it.requests) }
    }
    Ejection { address, reason, requests, bad_requests, peer_requests, bad_peer_requests }
    RequestStats as RouteTraffic {
        responses, latency, latency_sum_micros, proxy_errors, unavailable, answered, retried, late, unanswered,
        refused_connections as refused, stalled_requests as stalled, waiting_requests as held;
        to_wire { ..Self::default() }
    }
}

pairs! {
    AuthBackends(String, Vec<model::RouteBackend>) { target, backends }
}

enums! {
    Sticky as route_rules::Sticky: "sticky mode" { Cookie, ClientIp };
    EjectionReason as ejection::Reason: "ejection reason" { Errors, Slow, Hung };
}

impl Entry<model::Route, Vec<model::RouteBackend>> for wire::RouteBackends {
    fn into_entry(self) -> Result<(model::Route, Vec<model::RouteBackend>), ConvertError> {
        Ok((named(self.route, "route")?, read([self.backends, self.protected_backends].concat())?))
    }

    fn from_entry(route: &model::Route, backends: &Vec<model::RouteBackend>) -> Self {
        let mut entry = Self { route: Some(route.into()), ..Self::default() };
        let is_protected = route.rules.is_unsafe_to_ignore();
        *if is_protected { &mut entry.protected_backends } else { &mut entry.backends } = backends.to_wire();
        entry
    }
}

fn normalized_host(host: String) -> Result<String, ConvertError> {
    Ok(host.strip_suffix('.').unwrap_or(&host).to_ascii_lowercase())
}

fn normalized_path(path: String) -> Result<String, ConvertError> {
    or(path.strip_suffix('/').unwrap_or(&path).to_owned(), "/".to_owned())
}

fn tls(is_off: bool, secret: String) -> Result<RouteTls, ConvertError> {
    match (is_off, secret.is_empty()) {
        (false, true) => Ok(RouteTls::Auto),
        (false, false) => Ok(RouteTls::Secret(secret)),
        (true, true) => Ok(RouteTls::Off),
        (true, false) => Err(invalid("certificate secret for a route with TLS off", secret)),
    }
}

fn draining(addresses: Vec<u32>) -> Result<BTreeSet<Ipv4Addr>, ConvertError> {
    check_limit("number of tasks with unfinished requests", addresses.len(), MAX_DRAINING_BACKENDS)?;
    read(addresses)
}

/// Converts a histogram's bucket counts, and rejects a list with the wrong number of buckets.
impl<const N: usize> WireField<Vec<u64>> for [u64; N] {
    fn from_wire(counts: Vec<u64>, _: &'static str) -> Result<Self, ConvertError> {
        counts[..].try_into().map_err(|_| invalid("number of buckets in a traffic report", counts.len()))
    }

    fn to_wire(&self) -> Vec<u64> {
        self.to_vec()
    }
}

/// An entry without routes and auth backends means that the service is removed from the proxies' route table.
impl Entry<ServiceId, Option<Arc<model::RoutedService>>> for wire::RoutedService {
    fn into_entry(self) -> Result<(ServiceId, Option<Arc<model::RoutedService>>), ConvertError> {
        let (revision, percent) = (self.canary_revision, self.canary_percent);
        let password_files = self.password_files.into_iter();
        let row = model::RoutedService {
            routes: read(self.routes)?,
            canary: (revision != 0).then_some(model::CanaryWeight { revision, percent }),
            password_files: password_files.map(|(name, text)| (name, model::Secret::new(text))).collect(),
            auth_backends: read(self.auth_backends)?,
            name: self.service_name,
            can_sleep: self.can_sleep,
            lifecycle: super::lifecycle::read(self.lifecycle),
            is_unlogged: self.is_unlogged,
            held_until: read(self.held_until)?,
        };
        let is_present = !(row.routes.is_empty() && row.auth_backends.is_empty());
        Ok((read(self.service_id)?, is_present.then(|| Arc::new(row))))
    }

    fn from_entry(id: &ServiceId, row: &Option<Arc<model::RoutedService>>) -> Self {
        let row = row.clone().unwrap_or_default();
        let (canary_revision, canary_percent) = row.canary.map_or((0, 0), |it| (it.revision, it.percent));
        let password_files = row.password_files.iter();
        Self {
            service_id: id.to_wire(),
            routes: row.routes.to_wire(),
            canary_revision,
            canary_percent,
            password_files: password_files.map(|(name, it)| (name.clone(), it.reveal().to_owned())).collect(),
            auth_backends: row.auth_backends.to_wire(),
            service_name: row.name.clone(),
            can_sleep: row.can_sleep,
            lifecycle: row.lifecycle.to_wire(),
            is_unlogged: row.is_unlogged,
            held_until: row.held_until.to_wire(),
        }
    }
}

/// An entry without a certificate or challenge means that the host is removed from the proxies' route table.
impl Entry<String, Option<Arc<model::HostKeys>>> for wire::HostKeys {
    fn into_entry(self) -> Result<(String, Option<Arc<model::HostKeys>>), ConvertError> {
        let Self { host, chain, key, challenge } = self;
        let certificate = (!chain.is_empty()).then(|| (chain, model::Secret::new(key)));
        let keys = model::HostKeys { certificate, challenge: read(challenge)? };
        Ok((host, (keys != model::HostKeys::default()).then(|| Arc::new(keys))))
    }

    fn from_entry(host: &String, keys: &Option<Arc<model::HostKeys>>) -> Self {
        let model::HostKeys { certificate, challenge } = keys.as_deref().cloned().unwrap_or_default();
        let (chain, key) =
            certificate.map(|(chain, key)| (chain, key.reveal().to_owned())).unwrap_or_default();
        Self { host: host.clone(), chain, key, challenge: challenge.unwrap_or_default() }
    }
}
