//! The table that the leader sends to the proxies.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::Arc;

use super::{ProxyOptions, Route};
use crate::{HostCertificate, Secret, ServiceId, TableVersion};

/// A change of the proxies' configuration. `None` removes an entry.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RoutesDelta {
    /// The version that the delta applies to. With `None`, the delta is the full table.
    pub base: Option<TableVersion>,
    pub version: TableVersion,
    pub services: BTreeMap<ServiceId, Option<Arc<RoutedService>>>,
    pub hosts: BTreeMap<String, Option<Arc<HostKeys>>>,
    /// Every delta has the current options.
    pub options: ProxyOptions,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RoutedService {
    /// The service's name, for the access log. Empty from managers before state format 14.
    pub name: String,
    /// The service's routes, each with the tasks that get its requests.
    pub routes: Vec<(Route, Vec<RouteBackend>)>,
    pub canary: Option<crate::CanaryWeight>,
    /// The content of the secrets that the routes use for basic authentication, by name.
    pub password_files: BTreeMap<String, Secret>,
    /// This service's tasks for the forward authentication of any route, by [`super::ForwardAuth::target`].
    pub auth_backends: BTreeMap<String, Vec<RouteBackend>>,
    /// Whether the service sleeps while idle, so that the proxies must report [`crate::AgentMessage::Demand`].
    pub can_sleep: bool,
    /// Whether the requests stay out of the access log, as those of a preview do.
    pub is_unlogged: bool,
    pub lifecycle: crate::Lifecycle,
    /// Requests wait while the data behind the routes fails over, at most until this time.
    pub held_until: Option<crate::Timestamp>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RouteBackend {
    pub address: SocketAddrV4,
    pub revision: u64,
}

/// The part of a [`HostCertificate`] that the proxies need.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HostKeys {
    /// The chain and its private key, as PEM.
    pub certificate: Option<(String, Secret)>,
    /// The key authorization of a pending HTTP-01 challenge: the token, a dot and the account's thumbprint.
    pub challenge: Option<String>,
}

impl From<&HostCertificate> for HostKeys {
    fn from(record: &HostCertificate) -> Self {
        Self {
            certificate: record.issued.as_ref().map(|issued| (issued.chain.clone(), issued.key.clone())),
            challenge: record.order.as_ref().and_then(|order| order.challenge.clone()),
        }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RoutesApplied {
    /// The version of the route table that the proxy uses for new requests.
    pub version: TableVersion,
    /// The removed backends that still have a request in flight.
    pub draining_backends: BTreeSet<Ipv4Addr>,
}
