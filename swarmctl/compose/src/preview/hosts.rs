//! Chooses a preview's route hosts. Each is one label below one domain, so one wildcard certificate covers all previews.

use std::collections::{BTreeMap, BTreeSet};

use swarm_model::{Preview, Route};

use super::{PLACEHOLDER, dns_label};
use crate::error::Error;
use crate::route_syntax::mapping::parse_entry;
use crate::route_syntax::normalize_host;
use crate::yaml_node::Node;

const MAX_LABEL_BYTES: usize = 63;
/// The limit for the part of a label that names a further host, e.g. `api` in `pr-42--api`.
const MAX_SUFFIX_BYTES: usize = 20;

#[derive(Debug, Clone, Default)]
pub struct PreviewHosts {
    /// The preview's host for each host of the original.
    derived: BTreeMap<String, String>,
    /// The hosts that the files themselves derive from the preview's name.
    chosen: BTreeSet<String>,
}

impl PreviewHosts {
    /// `application` has [`PLACEHOLDER`] for the preview's name. Also returns the route of the preview's URL.
    pub fn new(
        application: &Node,
        of: &str,
        name: &str,
        domain: Option<&str>,
    ) -> Result<(Self, Option<Route>), Error> {
        let routes = routes_by_prominence(application);
        let (chosen, originals): (Vec<&Route>, Vec<&Route>) =
            routes.iter().partition(|route| route.host.contains(PLACEHOLDER));
        let chosen = chosen.iter().map(|route| route.host.replace(PLACEHOLDER, name)).collect();
        let stack = Preview::stack_name(of, name);
        let derived = match (domain, originals.first()) {
            (Some(domain), _) => derive(&originals, &stack, &parse_domain(domain)?),
            (None, Some(main)) => {
                let domain = main.host.trim_start_matches("*.");
                let short = derive(&originals, name, domain);
                // A preview named `api` must not take requests from the original's `api.HOST` or `*.HOST`.
                let is_served = |host: &String| originals.iter().any(|route| route.may_match_host(host));
                if short.values().any(is_served) { derive(&originals, &stack, domain) } else { short }
            }
            (None, None) => BTreeMap::new(),
        };
        let hosts = Self { derived, chosen };
        if let Some(host) =
            hosts.derived.values().chain(&hosts.chosen).find(|it| hosts.derived.contains_key(*it))
        {
            return Err(Error::new(format!("the preview's host {host} is also a host of stack {of}"))
                .advice("choose another name for the preview"));
        }
        let main = routes.into_iter().next().map(|route| {
            let host = hosts.derived.get(&route.host).cloned();
            Route { host: host.unwrap_or_else(|| route.host.replace(PLACEHOLDER, name)), ..route }
        });
        Ok((hosts, main))
    }

    pub fn replacement(&self, original: &str) -> Option<&String> {
        self.derived.get(original)
    }

    pub fn is_chosen(&self, host: &str) -> bool {
        self.chosen.contains(host)
    }

    /// Whether `host` is a host of the preview, or a name below one.
    pub fn is_own(&self, host: &str) -> bool {
        let is_within = |own: &String| host == own || host.ends_with(&format!(".{own}"));
        self.derived.values().chain(&self.chosen).any(is_within)
    }
}

/// Returns the routes of all services. The first is the likeliest entry point of the application.
fn routes_by_prominence(application: &Node) -> Vec<Route> {
    let mut ranked = Vec::new();
    for (_, service) in application.entries_of("services") {
        let entries = service.get("x-swarm").and_then(|it| it.get("routes")).map_or(&[][..], Node::list);
        // The translation reports the invalid entries.
        for (entry, route) in entries.iter().filter_map(|it| Some((it, parse_entry(it, Some(1)).ok()?))) {
            let is_optional = service.texts_of("profiles").next().is_some();
            let drawbacks =
                [!route.has_backends(), is_optional, route.host.starts_with('*'), route.path != "/"];
            ranked.push(((drawbacks, route.host.matches('.').count(), entry.position.line), route));
        }
    }
    ranked.sort_by_key(|(rank, _)| *rank);
    ranked.into_iter().map(|(_, route)| route).collect()
}

/// Maps the first route's host to `PREFIX.DOMAIN`, and each other host to `PREFIX--WORD.DOMAIN`. No prefix contains two
/// dashes in a row, so the hosts of different previews differ.
fn derive(routes: &[&Route], prefix: &str, domain: &str) -> BTreeMap<String, String> {
    let hosts: BTreeSet<&str> = routes.iter().map(|route| route.host.as_str()).collect();
    let word = |host: &str| host.split('.').next().unwrap_or(host).replace('*', "any");
    let mut counts: BTreeMap<String, usize> = BTreeMap::new();
    hosts.iter().for_each(|host| *counts.entry(word(host)).or_default() += 1);
    let label = |host: &str| {
        if routes.first().is_some_and(|main| main.host == host) {
            return dns_label(prefix, MAX_LABEL_BYTES);
        }
        let word = Some(word(host)).filter(|word| counts[word] == 1);
        let suffix = dns_label(word.as_deref().unwrap_or(host), MAX_SUFFIX_BYTES);
        format!("{}--{suffix}", dns_label(prefix, MAX_LABEL_BYTES - "--".len() - suffix.len()))
    };
    hosts.iter().map(|host| ((*host).to_owned(), format!("{}.{domain}", label(host)))).collect()
}

fn parse_domain(text: &str) -> Result<String, Error> {
    let domain = normalize_host(text.strip_prefix("*.").unwrap_or(text));
    match Route::new(&format!("preview.{domain}"), "/", 1).validate() {
        Ok(()) => Ok(domain),
        Err(_) => Err(Error::new(format!("invalid preview domain {text:?}"))
            .advice("use a DNS name, e.g. preview.example.com")),
    }
}
