//! Resolves an operator's query to an object by ID, name or unique ID prefix. Errors suggest similar names.

use std::fmt::Display;
use std::sync::Arc;

use swarm_model::{
    FileId, FileKind, FileObject, Id, Network, NetworkId, Node, NodeId, OperatorAccount, Service, ServiceId,
    ServiceSpec, Stack, Task, TaskId, Volume,
};

use crate::store::Store;
use crate::views::{ApiError, ResourceKind};

pub(crate) const MAX_IMAGE_NAME_BYTES: usize = 512;
const MAX_LISTED_CANDIDATES: usize = 5;
/// The maximum edit distance for a "did you mean" suggestion.
const MAX_EDIT_DISTANCE: usize = 2;
/// The maximum number of names that are compared for suggestions, which bounds the cost.
const MAX_COMPARED_NAMES: usize = 1_000;
/// The maximum number of characters of a query that an error repeats.
const MAX_ECHOED_CHARS: usize = 128;
/// Queries longer than this get no "did you mean" suggestions, as no ID, name or `service.slot.id` is this long.
const MAX_QUERY_BYTES: usize = 256;

pub fn node<'a>(store: &'a Store, query: &str) -> Result<&'a Arc<Node>, ApiError> {
    if let Some(node) = query.parse().ok().and_then(|id| store.node(id)) {
        return Ok(node);
    }
    let named: Vec<_> = store.nodes_by_hostname(query).take(MAX_LISTED_CANDIDATES).collect();
    let candidates = if named.is_empty() {
        find_by_id_prefix(query, |from| store.nodes_from_id(NodeId(from)), |node| node.id.0)
    } else {
        named
    };
    unique_match(
        ResourceKind::Node,
        query,
        candidates,
        |node| format!("{} ({})", node.id, node.engine.hostname),
        || similar_names(query, store.nodes().map(|node| node.engine.hostname.as_str())),
    )
}

pub fn service<'a>(store: &'a Store, query: &str) -> Result<&'a Arc<Service>, ApiError> {
    if let Some(service) = query.parse().ok().and_then(|id| store.service(id)) {
        return Ok(service);
    }
    if let Some(service) = store.service_by_name(query) {
        return Ok(service);
    }
    let candidates =
        find_by_id_prefix(query, |from| store.services_from_id(ServiceId(from)), |service| service.id.0);
    unique_match(
        ResourceKind::Service,
        query,
        candidates,
        |service| format!("{} ({})", service.id, service.spec.name),
        || similar_names(query, store.service_names()),
    )
}

/// Finds a secret, config or registry login. There are few enough to scan all IDs for a prefix.
pub fn file<'a>(store: &'a Store, kind: FileKind, query: &str) -> Result<&'a Arc<FileObject>, ApiError> {
    let by_id = |id: FileId| store.file(id).filter(|file| file.kind == kind);
    if let Some(file) = query.parse().ok().and_then(by_id).or_else(|| store.file_by_name(kind, query)) {
        return Ok(file);
    }
    let files = || store.files().filter(|file| file.kind == kind);
    let is_prefix = |file: &&Arc<FileObject>| !query.is_empty() && file.id.to_string().starts_with(query);
    unique_match(
        kind.into(),
        query,
        files().filter(is_prefix).take(MAX_LISTED_CANDIDATES).collect(),
        |file| format!("{} ({})", file.id, file.name),
        || similar_names(query, files().map(|file| file.name.as_str())),
    )
}

pub fn operator<'a>(store: &'a Store, query: &str) -> Result<&'a Arc<OperatorAccount>, ApiError> {
    let operators = store.operators();
    let found = query.parse().ok().and_then(|id| operators.account(id)).or_else(|| operators.by_name(query));
    found.ok_or_else(|| ApiError::NotFound {
        kind: ResourceKind::Operator,
        query: query.chars().take(MAX_ECHOED_CHARS).collect(),
        candidates: similar_names(query, operators.accounts().map(|account| account.name.as_str())),
    })
}

/// Finds a network. There are few enough to scan all IDs for a prefix.
pub fn network<'a>(store: &'a Store, query: &str) -> Result<&'a Arc<Network>, ApiError> {
    let by_id = |id: NetworkId| store.network(id);
    if let Some(network) = query.parse().ok().and_then(by_id).or_else(|| store.network_by_name(query)) {
        return Ok(network);
    }
    let is_prefix = |network: &&Arc<Network>| !query.is_empty() && network.id.to_string().starts_with(query);
    unique_match(
        ResourceKind::Network,
        query,
        store.networks().filter(is_prefix).take(MAX_LISTED_CANDIDATES).collect(),
        |network| format!("{} ({})", network.id, network.spec.name),
        || similar_names(query, store.networks().map(|network| network.spec.name.as_str())),
    )
}

pub fn volume<'a>(store: &'a Store, query: &str) -> Result<&'a Arc<Volume>, ApiError> {
    store.volume(query).ok_or_else(|| ApiError::NotFound {
        kind: ResourceKind::Volume,
        query: truncate_query(query),
        candidates: similar_names(query, store.volumes().map(|volume| volume.name.as_str())),
    })
}

pub fn stack<'a>(store: &'a Store, query: &str) -> Result<&'a Arc<Stack>, ApiError> {
    store.stack(query).ok_or_else(|| ApiError::NotFound {
        kind: ResourceKind::Stack,
        query: truncate_query(query),
        candidates: similar_names(query, store.stacks().map(|stack| stack.name.as_str())),
    })
}

/// Finds a task by ID, ID prefix, host name, `service.slot` (the slot's newest task) or `service.slot.id`.
pub fn task<'a>(store: &'a Store, query: &str) -> Result<&'a Arc<Task>, ApiError> {
    if let Some(task) = query.parse().ok().and_then(|id| store.task(id)) {
        return Ok(task);
    }
    if let Some(task) = task_by_name(store, query) {
        return Ok(task);
    }
    if let Some(task) = task_with_hostname(store, query) {
        return Ok(task);
    }
    let mut candidates = find_by_id_prefix(query, |from| store.tasks_from_id(TaskId(from)), |task| task.id.0);
    // The query `db` means the service of that name, not an unrelated task whose ID starts with "db".
    if store.service_by_name(query).is_some() {
        candidates.clear();
    }
    unique_match(ResourceKind::Task, query, candidates, |task| task.id.to_string(), Vec::new)
}

/// Finds a task by host name, which programs use as the container's short ID and later tasks may inherit.
fn task_with_hostname<'a>(store: &'a Store, query: &str) -> Option<&'a Arc<Task>> {
    const HOSTNAME_LENGTH: usize = 12;
    if query.len() != HOSTNAME_LENGTH || store.service_by_name(query).is_some() {
        return None;
    }
    let named = store.tasks().filter(|task| task.hostname.as_deref() == Some(query));
    named.max_by_key(|task| {
        (task.is_live() && task.desired == swarm_model::DesiredState::Running, task.created_at)
    })
}

fn task_by_name<'a>(store: &'a Store, query: &str) -> Option<&'a Arc<Task>> {
    // A service name may contain dots, so the longest name wins.
    let (service, rest) = swarm_model::service_prefixes(query)
        .find_map(|name| Some((store.service_by_name(name)?, &query[name.len()..])))?;
    let mut parts = rest.strip_prefix('.')?.splitn(2, '.');
    let slot: u32 = parts.next()?.parse().ok()?;
    let of_slot = || store.tasks_of_slot(service.id, slot);
    match parts.next() {
        Some(id) => of_slot().find(|task| !id.is_empty() && task.id.to_string().starts_with(id)),
        None => of_slot().max_by_key(|task| (task.created_at, task.version, task.id)),
    }
}

/// Returns up to `MAX_LISTED_CANDIDATES` objects whose ID starts with `query`.
fn find_by_id_prefix<'a, T: 'a, I: Iterator<Item = &'a Arc<T>>>(
    query: &str,
    from: impl Fn(Id) -> I,
    id_of: impl Fn(&T) -> Id,
) -> Vec<&'a Arc<T>> {
    let is_prefix = (1..25).contains(&query.len())
        && query.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit());
    // The lowest ID with this prefix. Parsing fails if it would exceed the highest possible ID.
    let least: Option<Id> = is_prefix.then(|| format!("{query:0<25}")).and_then(|text| text.parse().ok());
    let Some(least) = least else { return Vec::new() };
    from(least)
        .take_while(|object| id_of(object).to_string().starts_with(query))
        .take(MAX_LISTED_CANDIDATES)
        .collect()
}

fn unique_match<'a, T>(
    kind: ResourceKind,
    query: &str,
    candidates: Vec<&'a Arc<T>>,
    shown: impl Fn(&T) -> String,
    similar: impl FnOnce() -> Vec<String>,
) -> Result<&'a Arc<T>, ApiError> {
    match candidates.as_slice() {
        [only] => Ok(only),
        [] => Err(ApiError::NotFound { kind, query: truncate_query(query), candidates: similar() }),
        several => Err(ApiError::Ambiguous {
            kind,
            query: truncate_query(query),
            matches: several.iter().map(|object| shown(object)).collect(),
        }),
    }
}

pub(crate) fn truncate_query(query: &str) -> String {
    query.chars().take(MAX_ECHOED_CHARS).collect()
}

/// Returns the names that `query` may be a misspelling of, closest first.
pub(crate) fn similar_names<'a>(
    query: &str,
    names: impl Iterator<Item = impl AsRef<str> + Display + 'a>,
) -> Vec<String> {
    if query.len() > MAX_QUERY_BYTES {
        return Vec::new();
    }
    let mut found: Vec<(usize, String)> = names
        .take(MAX_COMPARED_NAMES)
        .map(|name| (strsim::damerau_levenshtein(query, name.as_ref()), name.to_string()))
        .filter(|(distance, name)| *distance <= MAX_EDIT_DISTANCE && *distance < name.len())
        .collect();
    found.sort();
    found.into_iter().take(MAX_LISTED_CANDIDATES).map(|(_, name)| name).collect()
}

pub fn no_cluster_error() -> ApiError {
    ApiError::FailedPrecondition(
        "this node is not part of a cluster; run `swarmctl cluster init` to create one, or \
         `swarmctl cluster join` to join one"
            .to_owned(),
    )
}

pub(crate) fn image_not_found(store: &Store, name: &str) -> ApiError {
    let candidates = similar_names(name, store.images().map(|image| image.name.as_str()));
    let query = name.chars().take(MAX_IMAGE_NAME_BYTES).collect();
    ApiError::NotFound { kind: ResourceKind::Image, query, candidates }
}

pub(crate) fn uses_file(spec: &ServiceSpec, kind: FileKind, name: &str) -> bool {
    spec.task.container.files.iter().any(|usage| usage.file.kind == kind && usage.file.name == name)
}

pub(crate) fn is_route_secret(spec: &ServiceSpec, kind: FileKind, name: &str) -> bool {
    kind == FileKind::Secret && spec.route_secrets().any(|secret| secret == name)
}
