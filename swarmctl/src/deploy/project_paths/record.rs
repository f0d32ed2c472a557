//! The stack's record of where each project path is stored.

use std::collections::BTreeSet;
use std::path::Path;

use swarm_compose::Node;
use swarm_compose::cluster::{Note, NoteSubject, ProjectPath, Stack};
use swarm_model::{PathRecord, PathStorage};
use swarm_proto::v1;

use crate::deploy::seed_volumes::Volumes;
use crate::failure::{Failure, Result};

pub fn compose_files(node: &Node) -> BTreeSet<String> {
    let children = node.list().iter().chain(node.map().into_iter().flat_map(|it| it.values()));
    let own = std::path::absolute(&*node.position.file).ok().map(|path| path.display().to_string());
    children.flat_map(compose_files).chain(own).collect()
}

/// Records the storage of each path, and fails if it is not the stated one.
pub fn record_paths(stack: &mut Stack, volumes: &Volumes) -> Result<()> {
    for (source, path) in &stack.project_paths {
        let existing = path.volume.as_ref().and_then(|name| volumes.get(name));
        let is_here = path
            .volume
            .as_ref()
            .and_then(|name| stack.volumes.get(name))
            .is_some_and(|it| it.host_path.is_some());
        let storage = match path.volume {
            None => PathStorage::Upload,
            Some(_) if is_here || existing.is_some_and(|it| it.directory.is_some()) => PathStorage::Direct,
            Some(_) => PathStorage::Volume,
        };
        if let Some(stated) = stack.stated_storage.get(source).filter(|it| **it != storage) {
            return Err(conflict(stack, path, *stated, existing));
        }
        let resolve = |parent: &Path| {
            Some(parent.canonicalize().ok()?.join(Path::new(source).strip_prefix(parent).ok()?))
        };
        let real_path = Path::new(source).ancestors().find_map(resolve).filter(|_| is_here);
        let real_path = real_path.map(|it| it.components().as_path().display().to_string());
        stack.project.paths.insert(path.display_path.clone(), PathRecord { storage, real_path });
    }
    let notes: Vec<Note> =
        stack.project_paths.keys().filter_map(|source| split_note(stack, source)).collect();
    stack.notes.extend(notes);
    Ok(())
}

/// Returns a note if the stated storage separates a writable path from a mounted parent.
fn split_note(stack: &Stack, source: &str) -> Option<Note> {
    let path = stack
        .project_paths
        .get(source)
        .filter(|it| it.is_written && stack.stated_storage.contains_key(source))?;
    let storage = |it: &ProjectPath| stack.project.paths[&it.display_path].storage;
    let is_apart = |it: &ProjectPath| ![storage(path), PathStorage::Upload].contains(&storage(it));
    let (_, parent) = stack
        .project_paths
        .iter()
        .find(|(outer, it)| Path::new(source).starts_with(outer) && is_apart(it))?;
    let text = format!("stored separately, so a mount of {} does not show its data", parent.display_path);
    Some(Note {
        position: path.position.clone(),
        key: path.display_path.clone(),
        text,
        subject: NoteSubject::DataLoss,
    })
}

fn conflict(
    stack: &Stack,
    path: &ProjectPath,
    stated: PathStorage,
    existing: Option<&v1::Volume>,
) -> Failure {
    let failure = Failure::failed(format!(
        "cannot store {} as x-swarm.storage states ({})",
        path.display_path,
        stated.name()
    ));
    let notes = stack.notes.iter().filter(|note| note.key == path.display_path);
    let (cause, hint) = match (stated, existing.map(|it| (&it.name, &it.directory))) {
        (PathStorage::Volume, Some((name, Some(directory)))) => (
            format!("services already mount {} directly", directory.path),
            format!("to copy it, run on its node: swarmctl down && swarmctl volume rm {name} && swarmctl up"),
        ),
        (PathStorage::Direct, Some((name, None))) => (
            format!("its data is already in the volume {name}"),
            format!("run on that node: swarmctl stop && swarmctl volume convert {name} && swarmctl up"),
        ),
        (PathStorage::Upload, _) => (
            "the path holds data of a service, is missing, or exceeds 200 files or 2 MiB".to_owned(),
            "state volume instead, or add :ro if no service writes to it".to_owned(),
        ),
        (PathStorage::Direct | PathStorage::Volume, _) => (
            notes.map(|note| &*note.text).collect::<Vec<_>>().join("; "),
            "direct requires an admin on a node that the services can stay on".to_owned(),
        ),
    };
    failure.cause(cause).hint(hint)
}
