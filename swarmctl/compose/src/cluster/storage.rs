//! Reads `x-swarm.storage`, with which a project states where its mounted paths are stored.

use std::collections::BTreeMap;
use std::path::{Component, Path};

use swarm_model::PathStorage;

use super::local_files::portable_path;
use crate::error::Error;
use crate::project::Project;
use crate::yaml_node::Node;

/// Returns the stated storage by absolute path.
pub fn stated_storage(project: &Project) -> Result<BTreeMap<String, PathStorage>, Error> {
    let Some(node) = project.application.get("x-swarm").and_then(|it| it.get("storage")) else {
        return Ok(BTreeMap::new());
    };
    let read = || {
        let invalid = || {
            node.error("must be a mapping of mounted paths").advice("write e.g. `storage: {./data: volume}`")
        };
        let entry = |(path, value): (&String, &Node)| {
            let storage = PathStorage::ALL.into_iter().find(|it| it.name() == node.text_of(path));
            let storage =
                storage.ok_or_else(|| value.error("must be direct, volume or upload").under_key(path))?;
            let unknown = || value.error("is not a relative path that a service mounts").under_key(path);
            Ok((find_source(project, path).ok_or_else(unknown)?, storage))
        };
        node.map().ok_or_else(invalid)?.iter().map(entry).collect::<Result<_, Error>>()
    };
    read().map_err(|error| error.under_key("storage").under_key("x-swarm"))
}

fn find_source(project: &Project, path: &str) -> Option<String> {
    let services =
        project.entries("services").chain(&project.disabled_services).chain(&project.unselected_services);
    let mounts = services.filter_map(|(_, service)| service.get("volumes")).flat_map(Node::list);
    let is_named = |mount: &&Node| {
        let mounted = portable_path(project, mount.text_of("source"), mount.is_true("#home"));
        Path::new(path)
            .components()
            .filter(|it| *it != Component::CurDir)
            .eq(Path::new(&mounted).components())
    };
    Some(mounts.filter(|mount| mount.is_true("#local")).find(is_named)?.text_of("source").to_owned())
}
