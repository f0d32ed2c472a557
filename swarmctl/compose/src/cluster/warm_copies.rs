//! `x-swarm.warm_copies` of a stack or a volume, and the stack's `x-swarm.max_lag`. The managers derive the rest.

use std::collections::BTreeMap;
use std::time::Duration;

use swarm_model::{ServiceSpec, WarmGroup};

use super::Stack;
use super::backups::invalid_value;
use crate::error::Error;
use crate::load_policy_syntax::duration;
use crate::project::Project;
use crate::yaml_node::Node;

#[derive(Debug, Clone, Default)]
pub struct DeclaredCopies {
    default: Option<u32>,
    /// By the volumes' names in the cluster.
    overrides: BTreeMap<String, u32>,
    max_lag: Option<Duration>,
}

impl Stack {
    /// Returns the volume's number of warm copies and their lag limit, if the Compose files state the number.
    pub fn warm_copies(&self, volume: &str) -> Option<(u32, Duration)> {
        let DeclaredCopies { default, overrides, max_lag } = &self.warm_copies;
        let count = overrides.get(volume).copied().or(default.filter(|_| !self.is_per_node(volume)))?;
        Some((count, max_lag.unwrap_or(WarmGroup::DEFAULT_MAX_LAG)))
    }

    /// Whether the Compose files ask for warm copies of whatever data the service has.
    pub fn follows_data(&self, spec: &ServiceSpec) -> bool {
        let stated =
            spec.task.container.volumes().filter_map(|it| self.warm_copies.overrides.get(it).copied());
        stated.min().or(self.warm_copies.default) > Some(0)
    }
}

/// The services of `stack` must already be translated.
pub fn read(project: &Project, stack: &Stack) -> Result<DeclaredCopies, Error> {
    let mut overrides = BTreeMap::new();
    for (key, volume) in project.entries("volumes") {
        let name = volume.text_of("name");
        let own = setting(volume, "warm_copies", |node| match parse_count(node)? {
            1.. if !stack.volumes.contains_key(name) || stack.is_per_node(name) => Err(node
                .error("is not supported for an external, NFS, bind, per-node or per-slot volume")
                .advice("remove `warm_copies`")),
            count => Ok(count),
        });
        overrides.extend(
            own.map_err(|it| it.under_key(key).under_key("volumes"))?.map(|it| (name.to_owned(), it)),
        );
    }
    let default = setting(&project.application, "warm_copies", parse_count)?;
    Ok(DeclaredCopies { default, overrides, max_lag: setting(&project.application, "max_lag", parse_lag)? })
}

fn setting<T>(
    parent: &Node,
    key: &str,
    parse: impl FnOnce(&Node) -> Result<T, Error>,
) -> Result<Option<T>, Error> {
    parent
        .get("x-swarm")
        .and_then(|it| it.get(key))
        .map(parse)
        .transpose()
        .map_err(|it| it.under_key(key).under_key("x-swarm"))
}

fn parse_count(node: &Node) -> Result<u32, Error> {
    let count = node.scalar_text().and_then(|it| it.parse().ok()).filter(|it| *it <= WarmGroup::MAX_COPIES);
    count.ok_or_else(|| invalid_value(node, format!("use a number between 0 and {}", WarmGroup::MAX_COPIES)))
}

fn parse_lag(node: &Node) -> Result<Duration, Error> {
    let lag = node.text().and_then(|it| duration(it).ok()).filter(|it| WarmGroup::MAX_LAG_RANGE.contains(it));
    lag.ok_or_else(|| invalid_value(node, "use a duration between 15s and 24h"))
}
