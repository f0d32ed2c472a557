//! Decides where each project path is stored: at its real path, in a volume or as uploaded files. ADR 34 has the rules.
//!
//! The project is translated twice. The first translation uploads everything, and shows which services use each path.

mod checkout;
mod choice;
mod conversion;
pub mod fallback;
mod holds;
mod lost_data;
mod placement;
mod record;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};
use std::{fs, io};

use swarm_compose::Project;
use swarm_compose::cluster::{LocalPathKind, Note, NoteSubject, ProjectPath, Stack};
use swarm_model::{HostPathKind, PathStorage, SystemFields, VolumeHostPath};
use swarm_proto::v1;

use super::local_files::{self, LocalContext};
use super::seed_volumes::{self, Volumes};
use super::{project, request};
use crate::cli::{ProjectFiles, StackSpecArgs, TransientServices};
use crate::client::Client;
use crate::failure::{Failure, Result};
use crate::{local_node, older_managers};
use checkout::Checkout;
use choice::{CheckoutUse, CurrentStorage, MountChoice, PathFacts};
use conversion::Conversion;
pub use holds::MountHolds;
use placement::ClusterSnapshot;

const TRANSIENT_MOUNT_FORMAT: u32 = 16;

#[derive(Debug, Default)]
pub struct HostPathActions {
    /// The missing directories to create, as Compose would.
    missing_dirs: BTreeSet<String>,
    /// The services that mount a volume whose host path changes. Their tasks must be replaced.
    pub remounted_services: Vec<String>,
    pub direct_paths: Vec<fallback::DirectPath>,
    pub conversion: Conversion,
}

impl HostPathActions {
    pub fn create_missing(&self) -> Result<()> {
        for path in &self.missing_dirs {
            match fs::create_dir_all(path) {
                // Ignore a permission error, because the node itself creates a missing directory on its first mount.
                Err(error) if error.kind() != io::ErrorKind::PermissionDenied => {
                    return Err(Failure::failed(format!("cannot create the directory {path}"))
                        .cause(error.to_string())
                        .hint("if it is a symbolic link to another disk, mount that disk"));
                }
                _ => {}
            }
        }
        Ok(())
    }
}

/// Converts the project to a stack. Drops from `volumes` the host-path volumes that get other storage.
pub async fn translate(
    client: &Client,
    project: &Project,
    volumes: &mut Volumes,
    stack_args: &StackSpecArgs,
) -> Result<(Stack, HostPathActions)> {
    let (name, mode) = (&project.project_name, stack_args.project_files.unwrap_or_default());
    let mut stored = volumes.clone();
    stored.retain(|_, volume| local_files::host_path(volume).is_none());
    let context = LocalContext::new(project, &stored).map_err(project::to_failure)?;
    let mut draft = Stack::new(project, &context).map_err(project::to_failure)?;
    let is_ci = stack_args.project_files.is_none() && checkout::is_ci_job();
    draft.project.is_from_ci = checkout::is_from_ci(client, name, &draft, volumes).await?.unwrap_or(is_ci);
    // A preview gets copies, because the real paths may hold the data of the original.
    if draft.project_paths.is_empty() || project.preview.is_some() {
        check_readable(&context, |_| true)?;
        draft.stated_storage.retain(|_, storage| *storage != PathStorage::Direct);
        return record::record_paths(&mut draft, volumes).map(|()| (draft, HostPathActions::default()));
    }
    request::scale(&mut draft, &stack_args.scale)?;
    let cluster = ClusterSnapshot::read(client, name, &draft).await?;
    let node = find_node(client, &cluster, &draft, volumes, mode).await?;
    let transient = &stack_args.up.transient;
    let can_convert = matches!(transient, TransientServices::None)
        || !draft.project.is_from_ci
        || older_managers::has_format(client, TRANSIENT_MOUNT_FORMAT).await?;
    let transient = if can_convert { transient } else { &TransientServices::None };
    let mut checkout = Checkout::new(project, &draft, (&cluster, volumes), transient);
    let mut mounts = checkout::transient_mounts(name, volumes);
    let is_temporary = is_ci && draft.project.is_from_ci && node.is_some();
    mounts.retain(|volume| checkout.ends(volume, &draft, node));
    volumes.retain(|name, _| mounts.iter().all(|it| it.name != *name));
    // Outside CI, the rule covers only the data that a CI job has left in its checkout.
    checkout.uses.retain(|source, _| {
        let is_converted =
            mounts.iter().any(|it| checkout::shares_files(&draft, &draft.project_paths[source], it));
        is_temporary || is_converted && stack_args.project_files.is_none()
    });
    let planner =
        HostPathPlanner { cluster: &cluster, draft: &draft, volumes, node, mode, checkout: &checkout };
    check_readable(&context, |source| planner.may_prefer_upload(source))?;
    let PathPlan { host_paths, directories, mut actions, notes } = planner.plan(client).await?;
    for name in draft.project_paths.values().map(|path| &path.dedicated_volume) {
        if !host_paths.contains_key(name) && !stored.contains_key(name) {
            volumes.remove(name);
        }
    }
    let mut context = LocalContext::new(project, volumes).map_err(project::to_failure)?;
    context.host_paths = host_paths;
    let mut stack = Stack::new(project, &context).map_err(project::to_failure)?;
    actions.missing_dirs = assign_host_paths(&mut stack, directories, &checkout);
    actions.conversion = Conversion::new(mounts, node, stack_args);
    stack.notes.extend(notes);
    stack.project = draft.project;
    stack.project.files.extend(node.iter().flat_map(|_| record::compose_files(&project.application)));
    record::record_paths(&mut stack, volumes)?;
    if is_temporary {
        checkout.print_notes(&stack, volumes);
    }
    check_readable(&context, |source| {
        stack.project_paths.get(source).is_some_and(|it| it.volume.as_ref() == Some(&it.dedicated_volume))
    })?;
    Ok((stack, actions))
}

/// Fails if the storage of a directory `depends` on a repository that cannot be read.
fn check_readable(context: &LocalContext<'_>, depends: impl Fn(&str) -> bool) -> Result<()> {
    let Some((path, error)) = context.unreadable.take().into_iter().find(|(path, _)| depends(path)) else {
        return Ok(());
    };
    let path = seed_volumes::display_path(&path);
    Err(Failure::failed(format!("cannot tell whether git tracks {path}, which decides where it is stored"))
        .cause(error)
        .hint(format!(
            "install git or repair the repository, or state volume or upload in the Compose file, \
             e.g. `x-swarm: {{storage: {{{path}: volume}}}}`"
        )))
}

#[derive(Default)]
struct PathPlan {
    /// The volumes that have or had a host path, by name. `directories` has those on this client's node.
    host_paths: BTreeMap<String, LocalPathKind>,
    directories: BTreeMap<String, VolumeHostPath>,
    actions: HostPathActions,
    notes: Vec<Note>,
}

/// Assigns the host paths to their volumes. Returns the mounted directories in these volumes that do not exist.
fn assign_host_paths(
    stack: &mut Stack,
    directories: BTreeMap<String, VolumeHostPath>,
    checkout: &Checkout,
) -> BTreeSet<String> {
    let mut missing = BTreeSet::new();
    for (name, directory) in directories {
        let inside = stack.project_paths.iter().filter(|(_, path)| path.volume.as_ref() == Some(&name));
        missing.extend(inside.map(|(source, _)| source.clone()).filter(|it| !Path::new(it).exists()));
        let Some(volume) = stack.volumes.get_mut(&name) else { continue };
        let kind = if directory.is_file { HostPathKind::File } else { HostPathKind::Directory };
        volume.labels.set_host_path_kind(Some(kind));
        volume.labels.set_transient(checkout.has(&directory.path, CheckoutUse::Transient));
        let disk = lost_data::mount_point(Path::new(&directory.path));
        volume.labels.set_mount_point(disk.map(|disk| disk.display().to_string()).as_ref());
        (volume.seed_path, volume.host_path) = (None, Some(directory));
    }
    missing
}

fn volume_directory(node: &v1::Node, source: &str) -> Result<VolumeHostPath> {
    let is_file = fs::metadata(source).is_ok_and(|found| !found.is_dir());
    let directory = v1::VolumeDirectory { node_id: node.id.clone(), path: source.to_owned(), is_file };
    VolumeHostPath::try_from(directory).map_err(|error| Failure::failed(error.to_string()))
}

/// Returns the node on which this client runs, if host paths can be used.
async fn find_node<'a>(
    client: &Client,
    cluster: &'a ClusterSnapshot,
    draft: &Stack,
    volumes: &Volumes,
    mode: ProjectFiles,
) -> Result<Option<&'a v1::Node>> {
    let mut node = None;
    if mode != ProjectFiles::Upload && cluster.allows_host_paths {
        let paths: Vec<&str> = draft.project_paths.keys().map(String::as_str).collect();
        node = local_node::find(client, cluster.nodes_by_preference(draft, volumes), &paths).await?;
    }
    if node.is_none() && mode == ProjectFiles::Direct {
        return Err(Failure::failed("cannot mount the project's files directly (--project-files direct)")
            .cause(match cluster.allows_host_paths {
                true => "no ready node has these files, so swarmctl does not run on a node",
                false => "this needs the admin role, and a cluster whose nodes are all upgraded",
            })
            .hint("run the command on a node as an admin, or pass --project-files upload"));
    }
    Ok(node)
}

/// Collects the facts that decide whether a project path is mounted or uploaded, and writes notes for the user.
struct HostPathPlanner<'a> {
    cluster: &'a ClusterSnapshot,
    draft: &'a Stack,
    volumes: &'a Volumes,
    node: Option<&'a v1::Node>,
    mode: ProjectFiles,
    checkout: &'a Checkout,
}

impl HostPathPlanner<'_> {
    async fn plan(&self, client: &Client) -> Result<PathPlan> {
        let mut plan = PathPlan::default();
        let obstacles = self
            .node
            .map(|node| self.cluster.mount_blockers(self.draft, self.volumes, node))
            .unwrap_or_default();
        for (source, path) in &self.draft.project_paths {
            let (name, existing) = (&path.dedicated_volume, self.volumes.get(&path.dedicated_volume));
            let facts = self.collect_path_facts(source, path, obstacles.get(source));
            let is_deployed = facts.storage == CurrentStorage::HostPath { is_on_this_node: true };
            let direct_path = fallback::DirectPath::new(self.draft, source, name, is_deployed);
            let choice = self.choose(client, facts, path, &direct_path).await?;
            plan.notes.extend(self.choice_note(path, &choice));
            match (choice, self.node, existing.and_then(local_files::host_path)) {
                (MountChoice::Direct, Some(node), _) => {
                    let directory = volume_directory(node, source)?;
                    if existing
                        .map_or(Ok(false), |volume| self.check_existing_volume(path, volume, &directory))?
                        || lost_data::needs_remount(client, source, path, existing).await?
                    {
                        plan.actions
                            .remounted_services
                            .extend(path.mounts.iter().map(|(service, _)| service.clone()));
                    }
                    plan.host_paths
                        .insert(name.clone(), LocalPathKind::HostBacked { is_file: directory.is_file });
                    plan.directories.insert(name.clone(), directory);
                    plan.actions.direct_paths.push(direct_path);
                }
                (MountChoice::RemoteHostPath | MountChoice::MovedVolume, _, Some(kind)) => {
                    plan.host_paths.insert(name.clone(), kind);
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
        }
        Ok(plan)
    }

    /// Whether a new path would be uploaded instead of mounted, if git tracks it.
    fn may_prefer_upload(&self, source: &str) -> bool {
        let path = self
            .draft
            .project_paths
            .get(source)
            .filter(|it| !self.volumes.contains_key(&it.dedicated_volume));
        path.filter(|_| !self.checkout.has(source, CheckoutUse::Copy)).is_some_and(|path| {
            let mut services = path.mounts.iter().filter_map(|(service, _)| self.draft.services.get(service));
            services.any(|it| self.cluster.upload_reason(&it.spec, path).is_some())
        })
    }

    /// Directories that overlap must be stored alike, or their services would not see each other's files.
    fn overlap_blocker(&self, source: &str) -> Option<String> {
        if self.checkout.has(source, CheckoutUse::Copy) {
            return Some(
                if checkout::is_ci_job() { "CI is set" } else { "a CI job mounted it first" }.to_owned(),
            );
        }
        let source = Some(Path::new(source))
            .filter(|it| !it.is_file() && !self.draft.stated_storage.contains_key(source))?;
        let mut stated = self.draft.stated_storage.iter();
        stated
            .any(|(path, storage)| *storage == PathStorage::Volume && source.starts_with(path))
            .then(|| "x-swarm.storage puts its parent directory in a volume".to_owned())
    }

    /// Uploads a path that has changed since its services failed over. Unlike fallback files, an upload is part of the
    /// spec, so the change is planned, rolled out and rolled back.
    async fn choose(
        &self,
        client: &Client,
        facts: PathFacts,
        project_path: &ProjectPath,
        path: &fallback::DirectPath,
    ) -> Result<MountChoice> {
        let choice = choice::choose(&facts);
        let may_have_failed_over = self.node.is_some_and(|node| self.cluster.uses_fallback_files(node));
        if !may_have_failed_over {
            return Ok(choice);
        }
        // An uploaded path that has become a volume again would get its earlier fallback files, or none.
        let needs_volume = project_path.volume.is_some() && !project_path.is_written;
        if facts.is_uploaded && needs_volume && path.is_deployed {
            return Err(path.undeliverable());
        }
        if choice != MountChoice::Direct || !path.is_outdated(client).await? {
            return Ok(choice);
        }
        if facts.can_lose_data {
            return Err(path.undeliverable());
        }
        Ok(MountChoice::Blocked("the path has changed while this node is drained or paused".to_owned()))
    }

    fn collect_path_facts(&self, source: &str, path: &ProjectPath, obstacle: Option<&String>) -> PathFacts {
        let outer = path.volume.as_ref().and_then(|name| self.volumes.get(name));
        let storage = match self.volumes.get(&path.dedicated_volume) {
            Some(v1::Volume { directory: Some(directory), .. }) => CurrentStorage::HostPath {
                is_on_this_node: self.node.is_some_and(|node| node.id == directory.node_id),
            },
            Some(volume) if local_files::host_path(volume).is_some() => CurrentStorage::MovedVolume,
            Some(_) => CurrentStorage::Volume,
            None if outer.is_some() => CurrentStorage::ParentVolume,
            None => CurrentStorage::NotStored,
        };
        PathFacts {
            storage,
            stated: self.draft.stated_storage.get(source).copied(),
            is_on_node: self.node.is_some(),
            is_direct_forced: self.mode == ProjectFiles::Direct,
            is_uploaded: self.cluster.is_uploaded(self.draft, path),
            can_lose_data: path.is_written || path.volume.is_some() || lost_data::is_placeholder(source),
            mount_blocker: self
                .overlap_blocker(source)
                .or(obstacle.cloned())
                .or_else(|| self.cluster.deployer_mount_blocker(source)),
        }
    }

    fn choice_note(&self, path: &ProjectPath, choice: &MountChoice) -> Option<Note> {
        let name = &path.dedicated_volume;
        let volume = self.volumes.get(name);
        let owner = volume.map_or("", |volume| self.cluster.hostname(&volume.owner_id));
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

    /// Checks a path whose volume already has a host path. Returns whether that host path changes.
    fn check_existing_volume(
        &self,
        path: &ProjectPath,
        volume: &v1::Volume,
        new: &VolumeHostPath,
    ) -> Result<bool> {
        let Some(old) = &volume.directory else { return Ok(false) };
        let is_running = volume.services.iter().any(|service| self.cluster.is_started(service));
        if volume.labels.is_transient() && !is_running {
            lost_data::warn_of_new_checkout(&new.path, path, &old.path);
            return Ok(*old != new.into());
        }
        let since = UNIX_EPOCH
            + Duration::from_micros(volume.directory_since.max(volume.meta.map_or(0, |it| it.created_at)));
        let is_forced = self.mode == ProjectFiles::Direct;
        lost_data::check_path_change(&new.path, path, (&old.path, since), is_forced)?;
        if matches!(Path::new(&new.path).try_exists(), Ok(false)) {
            lost_data::check_missing_directory(&new.path, path, volume, is_running)?;
        }
        Ok(*old != new.into())
    }
}
