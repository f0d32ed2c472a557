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
        let mut stated = BTreeMap::new();
        for (path, value) in node.map().ok_or_else(invalid)? {
            let error = |text: &str| value.error(format!("lists {path:?}, which {text}"));
            let storage = PathStorage::ALL.into_iter().find(|it| it.name() == node.text_of(path));
            let storage = storage.ok_or_else(|| error("must be direct, volume or upload"))?;
            let source = find_source(project, path)
                .ok_or_else(|| error("is not a relative path that a service mounts"))?;
            if stated.insert(source, storage).is_some_and(|other| other != storage) {
                return Err(error("has another storage under a different spelling"));
            }
        }
        Ok::<_, Error>(stated)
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
