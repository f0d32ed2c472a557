//! The one decision about the storage of a project's paths. It does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use swarm_compose::cluster::{LocalPathKind, Note, NoteSubject, ProjectPath};
use swarm_model::{PathStorage, VolumeHostPath};
use swarm_proto::v1;

use super::PathActions;
use super::checkout::{self, Checkout};
use super::choice::{self, CheckoutUse, CurrentStorage, MountChoice, PathFacts};
use super::facts::Facts;
use super::fallback::DirectPath;
use super::local_paths::check_readable;
use super::placement::is_inactive;
use super::remote::RemotePath;
use crate::cli::ProjectFiles;
use crate::deploy::local_files;
use crate::deploy::seed_volumes::Volumes;
use crate::failure::{Failure, Result};

pub struct PathPlan<'a> {
    facts: &'a Facts,
    /// The cluster's volumes, without the host paths that get other storage.
    pub volumes: Volumes,
    pub checkout: Checkout,
    /// The transient mounts to convert.
    pub ended_mounts: Vec<v1::Volume>,
    /// The volumes that have or had a host path, by name. `directories` has those on this client's node.
    pub host_paths: BTreeMap<String, LocalPathKind>,
    pub directories: BTreeMap<String, VolumeHostPath>,
    pub actions: PathActions,
    pub notes: Vec<Note>,
    pub warnings: Vec<String>,
}

pub fn plan(facts: &Facts) -> Result<PathPlan<'_>> {
    let (mut plan, outline) = (PathPlan::for_checkout(facts), &facts.outline);
    check_readable(&facts.local, |source| facts.is_preview || plan.may_prefer_upload(source))?;
    let obstacles =
        facts.node.as_ref().map(|node| facts.cluster.mount_blockers(outline, &plan.volumes, node));
    // A preview gets copies, because the real paths may hold the data of the original.
    for (source, path) in outline.project_paths.iter().filter(|_| !facts.is_preview) {
        plan.add_path(source, path, obstacles.as_ref().and_then(|it| it.get(source)))?;
    }
    for name in outline.project_paths.values().map(|path| &path.dedicated_volume) {
        if !plan.host_paths.contains_key(name)
            && plan.volumes.get(name).and_then(local_files::host_path).is_some()
        {
            plan.volumes.remove(name);
        }
    }
    Ok(plan)
}

impl<'a> PathPlan<'a> {
    /// Applies the rule for CI jobs, whose result the choice for each path depends on.
    fn for_checkout(facts: &'a Facts) -> Self {
        let (mut checkout, mut volumes) = (Checkout::new(facts), facts.volumes.clone());
        let mut ended_mounts = checkout::transient_mounts(&facts.stack_name, &volumes);
        ended_mounts.retain(|volume| checkout.ends(volume, &facts.outline, facts.node.as_ref()));
        volumes.retain(|name, _| ended_mounts.iter().all(|it| it.name != *name));
        // Outside CI, the rule covers only the data that a CI job has left in its checkout.
        checkout.uses.retain(|source, _| {
            let is_converted = ended_mounts
                .iter()
                .any(|it| checkout::shares_files(&facts.outline.project_paths[source], it));
            facts.is_temporary_checkout() || is_converted && facts.mode.is_none()
        });
        let (host_paths, directories, actions, notes, warnings) = Default::default();
        Self { facts, volumes, checkout, ended_mounts, host_paths, directories, actions, notes, warnings }
    }

    fn add_path(&mut self, source: &str, path: &ProjectPath, obstacle: Option<&String>) -> Result<()> {
        if self.keep_docker_mount(source, path) {
            return Ok(());
        }
        let (name, facts) = (&path.dedicated_volume, self.collect_path_facts(source, path, obstacle));
        let is_deployed = facts.storage == CurrentStorage::HostPath { is_on_this_node: true };
        let mut direct = DirectPath::new(&self.facts.outline, source, name, is_deployed);
        let mut choice = choice::choose(&facts);
        let is_drained = self.facts.node.as_ref().is_some_and(is_inactive);
        let is_outdated =
            is_deployed && choice == MountChoice::Direct && self.facts.mounted[source].is_outdated;
        // An uploaded path that has become a volume again would get its earlier fallback files, or none.
        let has_outgrown = facts.is_uploaded && path.volume.is_some() && !path.is_written && is_deployed;
        if is_drained && (has_outgrown || is_outdated && facts.can_lose_data) {
            return Err(direct.undeliverable());
        }
        // Unlike fallback files, an upload is part of the spec, so the change is planned, rolled out and rolled back.
        if is_outdated
            && (is_drained || !facts.can_lose_data && !facts.is_direct_forced && facts.stated.is_none())
        {
            let when = if is_drained {
                "while this node is drained or paused"
            } else {
                "since the revision that was restored"
            };
            choice = MountChoice::Blocked(format!("the path has changed {when}"));
            direct.is_pinned = true;
            self.actions.direct_paths.push(direct.clone());
        }
        self.notes.extend(self.choice_note(path, &choice));
        match (choice, &self.facts.node, self.volumes.get(name).and_then(local_files::host_path)) {
            (MountChoice::Direct, Some(node), _) => {
                self.mount_directly(source, path, node)?;
                self.actions.direct_paths.push(direct);
            }
            (MountChoice::RemoteHostPath | MountChoice::MovedVolume, _, Some(kind)) => {
                self.host_paths.insert(name.clone(), kind);
                let is_content = !direct.may_change && facts.stated.is_none();
                let remote =
                    RemotePath { source: source.to_owned(), volume: self.volumes[name].clone(), is_content };
                self.actions
                    .remote_paths
                    .extend((!self.facts.local[source].is_placeholder).then_some(remote));
            }
            // The path has outgrown an upload, and the services would get the files of its former host path.
            (_, _, Some(_)) if path.volume.as_ref() == Some(name) => {
                return Err(Failure::failed(format!(
                    "{} can no longer be uploaded, and volume {name} has an older version of it",
                    path.display_path
                ))
                .hint(format!("swarmctl volume rm {name} && swarmctl up")));
            }

            _ => {}
        }
        Ok(())
    }

    /// An adopted service mounts the same path as Docker's container. A read-only path here follows the usual rules.
    fn keep_docker_mount(&mut self, source: &str, path: &ProjectPath) -> bool {
        let Some(host) = path.mounts.iter().find_map(|it| self.facts.docker_binds.get(it)) else {
            return false;
        };
        let is_here =
            host.path == source && self.facts.node.as_ref().is_some_and(|it| it.id == host.node.to_string());
        if is_here && !path.is_written {
            return false;
        }
        self.host_paths
            .insert(path.dedicated_volume.clone(), LocalPathKind::HostBacked { is_file: host.is_file });
        self.directories.insert(path.dedicated_volume.clone(), host.clone());
        true
    }

    fn mount_directly(&mut self, source: &str, path: &ProjectPath, node: &v1::Node) -> Result<()> {
        let (name, is_file) = (&path.dedicated_volume, self.facts.local[source].is_file);
        let directory = v1::VolumeDirectory { node_id: node.id.clone(), path: source.to_owned(), is_file };
        if let Some((volume, mounted)) = self.volumes.get(name).zip(self.facts.mounted.get(source)) {
            self.warnings.extend(mounted.check.clone()?);
            let replaced = self
                .facts
                .replaced
                .iter()
                .filter(|it| it.path == source && volume.services.contains(&it.service));
            let services: BTreeSet<_> = replaced.map(|it| &it.service).collect();
            // Tasks that have failed over get the mount when they return.
            let is_unpinned = volume.has_pinned_files && !self.facts.is_one_off && !is_inactive(node);
            if volume.directory.as_ref() != Some(&directory)
                || is_unpinned
                || !services.is_empty() && !path.is_written
            {
                self.actions
                    .remounted_services
                    .extend(path.mounts.iter().map(|(service, _)| service.clone()));
            } else {
                // The tasks may still have the data of a writable directory.
                let warning = |name| {
                    format!("{source} was replaced after {name} started; to use it: swarmctl restart {name}")
                };
                self.warnings.extend(services.into_iter().map(warning));
            }
        }
        let directory =
            VolumeHostPath::try_from(directory).map_err(|error| Failure::failed(error.to_string()))?;
        self.host_paths.insert(name.clone(), LocalPathKind::HostBacked { is_file });
        self.directories.insert(name.clone(), directory);
        Ok(())
    }

    /// Whether a new path would be uploaded instead of mounted, if git tracks it.
    fn may_prefer_upload(&self, source: &str) -> bool {
        let path = self
            .facts
            .outline
            .project_paths
            .get(source)
            .filter(|it| !self.volumes.contains_key(&it.dedicated_volume));
        path.filter(|_| !self.checkout.has(source, CheckoutUse::Copy)).is_some_and(|path| {
            let mut services =
                path.mounts.iter().filter_map(|(service, _)| self.facts.outline.services.get(service));
            services.any(|it| self.facts.cluster.upload_reason(&it.spec, path).is_some())
        })
    }

    /// Directories that overlap must be stored alike, or their services would not see each other's files.
    fn overlap_blocker(&self, source: &str) -> Option<String> {
        if self.checkout.has(source, CheckoutUse::Copy) {
            return Some(
                if self.facts.is_ci_job { "CI is set" } else { "a CI job mounted it first" }.to_owned(),
            );
        }
        let is_unstated_directory =
            !self.facts.local[source].is_file && !self.facts.outline.stated_storage.contains_key(source);
        let source = is_unstated_directory.then_some(Path::new(source))?;
        let mut stated = self.facts.outline.stated_storage.iter();
        stated
            .any(|(path, storage)| *storage == PathStorage::Volume && source.starts_with(path))
            .then(|| "x-swarm.storage puts its parent directory in a volume".to_owned())
    }

    fn collect_path_facts(&self, source: &str, path: &ProjectPath, obstacle: Option<&String>) -> PathFacts {
        let outer = path.volume.as_ref().and_then(|name| self.volumes.get(name));
        let storage = match self.volumes.get(&path.dedicated_volume) {
            Some(v1::Volume { directory: Some(directory), .. }) => CurrentStorage::HostPath {
                is_on_this_node: self.facts.node.as_ref().is_some_and(|node| node.id == directory.node_id),
            },
            Some(volume) if local_files::host_path(volume).is_some() => CurrentStorage::MovedVolume,
            Some(_) => CurrentStorage::Volume,
            None if outer.is_some() => CurrentStorage::ParentVolume,
            None => CurrentStorage::NotStored,
        };
        PathFacts {
            storage,
            stated: self.facts.outline.stated_storage.get(source).copied(),
            is_on_node: self.facts.node.is_some(),
            is_direct_forced: self.facts.mode == Some(ProjectFiles::Direct),
            is_uploaded: self.facts.cluster.is_uploaded(&self.facts.outline, path),
            can_lose_data: path.is_written
                || path.volume.is_some()
                || self.facts.local[source].is_placeholder,
            mount_blocker: self
                .overlap_blocker(source)
                .or(obstacle.cloned())
                .or_else(|| self.facts.cluster.deployer_mount_blocker(source)),
        }
    }

    fn choice_note(&self, path: &ProjectPath, choice: &MountChoice) -> Option<Note> {
        let name = &path.dedicated_volume;
        let volume = self.volumes.get(name);
        let owner = volume.map_or("", |volume| self.facts.cluster.hostname(&volume.owner_id));
        let section =
            || NoteSubject::Section(format!("services.{}", path.mounts.first().map_or("", |it| &it.0)));
        let (text, subject) = match choice {
            MountChoice::Direct | MountChoice::Copy => return None,
            MountChoice::Blocked(reason) => (format!("not mounted directly from this node, because {reason}"), section()),
            MountChoice::KeepUpload => (
                "still uploaded, as in the last deployment; to mount it directly: swarmctl up --project-files direct".to_owned(),
                section(),
            ),
            MountChoice::KeepVolume => (
                format!("services use a copy in the volume {name}; to make this path their data: swarmctl volume convert {name}"),
                NoteSubject::DataLoss,
            ),
            MountChoice::RemoteHostPath => {
                let remote = volume?.directory.as_ref()?;
                let text = format!(
                    "services use {} on node {owner}, and no local change is uploaded; to fetch it: swarmctl volume export {name} > {name}.tar",
                    remote.path
                );
                (text, NoteSubject::DataLoss)
            }
            MountChoice::MovedVolume => (
                format!(
                    "services use the copy in the volume {name} on {owner}, and no local change is uploaded; to use a local path again, run on a node: swarmctl volume convert {name}"
                ),
                NoteSubject::DataLoss,
            ),
        };
        Some(Note { position: path.position.clone(), key: path.display_path.clone(), text, subject })
    }
}
