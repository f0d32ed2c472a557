//! Collects the facts for the rule for CI jobs, whose checkout may be deleted after the command, and explains the result.

use std::collections::{BTreeMap, BTreeSet};

use swarm_compose::cluster::{ProjectPath, Stack};
use swarm_model::{PathStorage, SystemFields};
use swarm_proto::v1;

use super::choice::{CheckoutDirectory, CheckoutUse, checkout_use, overlaps};
use super::facts::Facts;
use crate::connection::client::Client;
use crate::deploy::local_files::transient_directory;
use crate::deploy::seed_volumes::Volumes;
use crate::failure::Result;

pub fn is_ci_job() -> bool {
    std::env::var("CI").is_ok_and(|value| !["", "0", "false"].contains(&value.to_lowercase().as_str()))
}

/// Returns whether a CI job created the stack, or `None` for a new stack.
pub async fn is_from_ci(
    client: &Client,
    name: &str,
    draft: &Stack,
    volumes: &Volumes,
) -> Result<Option<bool>> {
    let stacks = client.list_stacks().await?;
    let stack = stacks.into_iter().find(|it| it.name == name && it.state() != v1::stack::State::Removing);
    let mut written = draft
        .project_paths
        .values()
        .filter(|it| it.is_written)
        .filter_map(|it| volumes.get(&it.dedicated_volume))
        .filter(|it| transient_directory(it).is_none());
    let has_direct_data = written.any(|it| it.directory.as_ref().is_some_and(|it| !it.is_file));
    Ok(stack.map(|it| it.project.is_some_and(|it| it.is_from_ci)).or(has_direct_data.then_some(false)))
}

/// How a deployment uses the paths of its checkout. All paths are absolute.
pub struct Checkout {
    /// The directories whose storage is not stated.
    pub uses: BTreeMap<String, CheckoutUse>,
    /// The paths that a lasting service mounts.
    lasting: BTreeSet<String>,
}

impl Checkout {
    pub fn new(facts: &Facts) -> Self {
        let Facts { outline: draft, cluster, volumes, transient, .. } = facts;
        let paths = || draft.project_paths.iter();
        // A service that still runs on the checkout of an earlier job has outlived that job.
        let has_outlived = |source: &str, volume: &v1::Volume| {
            transient_directory(volume).is_some()
                && facts.mounted.get(source).is_some_and(|it| it.has_files_elsewhere)
                && volume.services.iter().any(|it| cluster.is_started(it))
        };
        let lasting = paths().filter(|(source, path)| {
            path.mounts.iter().any(|(service, _)| !transient.contains(service))
                || volumes.get(&path.dedicated_volume).is_some_and(|it| has_outlived(source, it))
        });
        let lasting: BTreeSet<String> = lasting.map(|(source, _)| source.clone()).collect();
        let is_stored = |path: &ProjectPath| {
            path.volume.as_ref().and_then(|name| volumes.get(name)).is_some_and(|it| it.directory.is_none())
        };
        let directories: Vec<_> = paths()
            .filter(|(source, _)| !facts.local[*source].is_file)
            .filter(|(source, _)| !draft.stated_storage.contains_key(*source))
            .map(|(source, path)| {
                let is_lasting = lasting.contains(source) || is_stored(path);
                // `run -v` asks for the real path, so such a mount is never the reason for a copy.
                let is_written = path.is_written && !(is_lasting && facts.run_paths.contains(source));
                CheckoutDirectory { path: source, is_written, is_lasting }
            })
            .collect();
        let uses =
            directories.iter().map(|it| (it.path.to_owned(), checkout_use(it, &directories))).collect();
        Self { uses, lasting }
    }

    pub fn has(&self, source: &str, usage: CheckoutUse) -> bool {
        self.uses.get(source) == Some(&usage)
    }

    /// Whether a deployment from `node` needs other storage in place of the transient mount `volume`.
    pub fn ends(&self, volume: &v1::Volume, draft: &Stack, node: Option<&v1::Node>) -> bool {
        let is_here = node.is_some_and(|node| node.id == volume.owner_id);
        draft.project_paths.iter().any(|(source, path)| {
            if path.dedicated_volume == volume.name {
                let is_kept = self.uses.get(source).is_some_and(|it| *it != CheckoutUse::Copy);
                return !is_here || !is_kept || self.lasting.contains(source);
            }
            let is_copied = !is_here
                || self.has(source, CheckoutUse::Copy)
                || draft.stated_storage.get(source) == Some(&PathStorage::Volume);
            is_copied && shares_files(path, volume)
        })
    }

    /// Explains the storage of the paths. `--quiet` does not hide this.
    pub fn print_notes(&self, stack: &Stack, volumes: &Volumes) {
        for (source, ProjectPath { display_path: path, volume, is_written, .. }) in &stack.project_paths {
            let Some(volume) = volume else { continue };
            let (is_new, is_lasting) = (!volumes.contains_key(volume), self.lasting.contains(source));
            if stack.project.paths[path].storage == PathStorage::Direct {
                if is_new && is_lasting {
                    eprintln!(
                        "warning: {path} is lost with this checkout; if the checkout is temporary, deploy with \
                         --project-files upload, and list written files in x-swarm.storage as volume"
                    );
                }
            } else if *is_written && is_new && self.has(source, CheckoutUse::Copy) {
                eprintln!(
                    "note: CI is set, so {path} is stored in a volume and not in this checkout; for a permanent \
                     checkout, set SWARMCTL_PROJECT_FILES=auto before the first deployment"
                );
            } else if *is_written && !is_lasting && self.uses.contains_key(source) {
                eprintln!(
                    "note: output in {path} goes to a volume and not to this checkout; to fetch it: swarmctl volume \
                     export {volume} > {volume}.tar"
                );
            }
        }
    }
}

/// Whether a copy of `path`, which may be part of a copy of its parent, overlaps the project path of `volume`.
pub fn shares_files(path: &ProjectPath, volume: &v1::Volume) -> bool {
    volume.labels.project_path().is_some_and(|it| overlaps(it, &path.root))
}

pub fn transient_mounts(stack: &str, volumes: &Volumes) -> Vec<v1::Volume> {
    let own =
        volumes.values().filter(|it| it.labels.get(swarm_model::Stack::LABEL).is_some_and(|it| it == stack));
    own.filter(|it| transient_directory(it).is_some()).cloned().collect()
}
