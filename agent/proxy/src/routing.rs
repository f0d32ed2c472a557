//! Finds the route of a request and chooses a backend. A `RoutingTable` does not change once it is published.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Instant;

use http::StatusCode;
use parking_lot::Mutex;
use swarm_model::ProxyOptions;

use crate::balance::{Balancer, Candidates, Choice, RequestClass, Visitor};
use crate::demand::ServiceDemand;
use crate::endpoint::{Endpoint, Transport};
use crate::rules::Rules;
use crate::traffic::RouteMeter;
use crate::{path, protocol};

#[derive(Default)]
pub struct RoutingTable {
    exact_hosts: HashMap<String, PathRoutes>,
    /// The routes of wildcard hosts, keyed by the name after `*.`.
    wildcard_hosts: HashMap<String, PathRoutes>,
    pub acme_challenges: BTreeMap<String, String>,
    pub endpoints: Vec<Arc<Endpoint>>,
    /// The services of forward authentication. The key is the route's host, `SERVICE:PORT`.
    pub auth_services: HashMap<String, Arc<Route>>,
    pub options: ProxyOptions,
}

#[derive(Default)]
struct PathRoutes {
    /// The routes by path prefix. The key of `/` is the empty string.
    by_prefix: HashMap<String, Arc<Route>>,
    /// The length of the longest key. It bounds the work for a long request path.
    max_prefix_len: usize,
    /// The routes with a rule that a client may want to bypass.
    guarded: Vec<Arc<Route>>,
}

pub struct Route {
    pub spec: protocol::Route,
    /// The endpoint of each backend, in the order of `spec.backends`.
    pub endpoints: Vec<Arc<Endpoint>>,
    pub balancer: Arc<Mutex<Balancer>>,
    pub meter: Arc<RouteMeter>,
    pub rules: Rules,
    pub transport: Arc<Transport>,
    /// Set if the service can sleep.
    pub demand: Option<Arc<ServiceDemand>>,
}

/// The values that keep a client on one version or one task.
#[derive(Clone, Copy, Default)]
pub struct Affinity {
    /// The client's canary bucket.
    pub bucket: Option<u8>,
    /// The [`Route::task_token`] in the client's cookie.
    pub task: Option<u64>,
    /// The hash of the client's address, if that selects the task.
    pub address_hash: Option<u64>,
    /// Set on a sticky route.
    pub visitor: Option<Visitor>,
}

/// Returns a hash that is the same on all nodes and in all versions: FNV-1a, mixed with the finalizer of SplitMix64.
pub fn stable_hash(seed: u64, bytes: &[u8]) -> u64 {
    let hash = bytes
        .iter()
        .fold(seed ^ 0xcbf2_9ce4_8422_2325, |hash, it| (hash ^ u64::from(*it)).wrapping_mul(0x100_0000_01b3));
    let hash = (hash ^ hash >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let hash = (hash ^ hash >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    hash ^ hash >> 31
}

impl RoutingTable {
    pub fn insert(&mut self, route: Route) {
        let paths = match route.spec.host.strip_prefix("*.") {
            Some(parent) => self.wildcard_hosts.entry(parent.to_owned()).or_default(),
            None => self.exact_hosts.entry(route.spec.host.clone()).or_default(),
        };
        let route = Arc::new(route);
        paths.max_prefix_len = paths.max_prefix_len.max(route.prefix().len());
        paths.guarded.extend(route.rules.is_guard().then(|| route.clone()));
        paths.by_prefix.insert(route.prefix().to_owned(), route);
    }

    /// Finds the route of a request. Fails if a backend could read the path as one that belongs to another route.
    pub fn resolve(&self, host: &str, path: &str) -> Result<&Arc<Route>, StatusCode> {
        let route = self.find(host, path).ok_or(StatusCode::NOT_FOUND)?;
        if let Cow::Owned(normal) = path::normalize_path(path)
            && !self.find(host, &normal).is_some_and(|it| Arc::ptr_eq(it, route))
        {
            return Err(StatusCode::BAD_REQUEST);
        }
        let guarded = || {
            self.exact_hosts
                .get(host)
                .into_iter()
                .chain(self.wildcard_routes(host))
                .flat_map(|it| &it.guarded)
        };
        if guarded().next().is_some() || route.rules.spec.add_prefix.is_some() {
            let readings = path::lenient_readings(path).ok_or(StatusCode::BAD_REQUEST)?;
            let mut preferred = guarded().filter(|it| it.precedence() > route.precedence());
            if preferred.any(|it| readings.iter().any(|path| path::is_under(path, it.prefix()))) {
                return Err(StatusCode::BAD_REQUEST);
            }
        }
        Ok(route)
    }

    /// Finds the route with the longest prefix. Wildcard routes apply only if no route of the exact host matches.
    fn find(&self, host: &str, path: &str) -> Option<&Arc<Route>> {
        self.exact_hosts
            .get(host)
            .and_then(|it| it.find(path))
            .or_else(|| self.wildcard_routes(host)?.find(path))
    }

    fn wildcard_routes(&self, host: &str) -> Option<&PathRoutes> {
        let (_, parent) = host.split_once('.').filter(|(label, _)| !label.is_empty())?;
        self.wildcard_hosts.get(parent)
    }

    /// Finds the route in this table that has the same host and path as `old`, a route of an earlier table. Returns
    /// `None` if its access rules have changed, because a request has passed only those of `old`.
    pub fn current_version(&self, old: &Route) -> Option<&Arc<Route>> {
        let found =
            self.auth_services.get(&old.spec.host).or_else(|| self.find(&old.spec.host, &old.spec.path));
        found.filter(|it| {
            it.spec.host == old.spec.host
                && it.spec.path == old.spec.path
                && it.rules.admits_clients_of(&old.rules)
        })
    }
}

impl PathRoutes {
    fn find(&self, path: &str) -> Option<&Arc<Route>> {
        (0..=path.len().min(self.max_prefix_len))
            .rev()
            .filter(|end| path.as_bytes().get(*end).is_none_or(|it| *it == b'/'))
            .find_map(|end| self.by_prefix.get(&path[..end]))
    }
}

impl Route {
    /// Returns the route's path without a trailing slash.
    pub fn prefix(&self) -> &str {
        self.spec.path.trim_end_matches('/')
    }

    /// Of two routes that match a request, the one with the higher precedence is used.
    fn precedence(&self) -> (bool, usize) {
        (!self.spec.host.starts_with('*'), self.prefix().len())
    }

    pub fn service_hash(&self) -> u64 {
        stable_hash(0, self.spec.service.as_bytes())
    }

    /// Returns the value that identifies a backend's task in the cookie of sticky sessions.
    pub fn task_token(&self, backend: &protocol::Backend) -> u64 {
        stable_hash(self.service_hash(), &backend.address.ip().octets())
    }

    /// Chooses a usable backend: the client's own task, else one of the version (canary or stable) that its bucket
    /// selects, else one of the other version. `avoid` is chosen only if its version has no other usable backend.
    pub fn choose_backend(
        &self,
        affinity: Affinity,
        class: RequestClass,
        avoid: Option<&Arc<Endpoint>>,
        thread: usize,
        now: Instant,
    ) -> Option<Choice> {
        let backends = &self.spec.backends;
        let wants_canary =
            self.spec.canary.zip(affinity.bucket).is_some_and(|(canary, bucket)| bucket < canary.percent);
        let is_usable = |index: usize| self.endpoints[index].is_usable();
        let in_group = |index: usize| self.is_canary(index) == wants_canary && is_usable(index);
        let is_other = |index: usize| avoid.is_none_or(|it| !Arc::ptr_eq(it, &self.endpoints[index]));
        let own = affinity.task.and_then(|token| backends.iter().position(|it| self.task_token(it) == token));
        let mut balancer = self.balancer.lock();
        let own = own
            .filter(|it| is_usable(*it) && is_other(*it))
            .and_then(|it| balancer.choose_own(it, class, now));
        let mut choose = |is_eligible: &dyn Fn(usize) -> bool| {
            // With rendezvous hashing, a change of the tasks moves only the clients that must move.
            let hashed = affinity.address_hash.and_then(|hash| {
                let mut ranked: Vec<usize> = (0..backends.len()).filter(|it| is_eligible(*it)).collect();
                ranked.sort_by_cached_key(|it| stable_hash(hash, &backends[*it].address.ip().octets()));
                ranked.into_iter().rev().find_map(|it| balancer.choose_own(it, class, now))
            });
            let candidates =
                Candidates { is_eligible, in_flight: &|it| self.endpoints[it].in_flight(thread) };
            hashed.or_else(|| balancer.choose(candidates, class, now, &mut rand::rng()))
        };
        let mut choice = own
            .or_else(|| choose(&|it| in_group(it) && is_other(it)))
            .or_else(|| choose(&in_group))
            .or_else(|| choose(&is_usable))?;
        choice.visitor = affinity.visitor;
        Some(choice)
    }

    /// Whether a retry could go to a good backend of the same version (canary or stable) as the one at `index`.
    pub fn has_alternative(&self, index: usize) -> bool {
        let balancer = self.balancer.lock();
        (0..self.endpoints.len()).any(|it| {
            it != index
                && self.is_canary(it) == self.is_canary(index)
                && self.endpoints[it].is_usable()
                && !balancer.is_ejected(it)
        })
    }

    fn is_canary(&self, index: usize) -> bool {
        self.spec.canary.is_some_and(|it| it.revision == self.spec.backends[index].revision)
    }
}
