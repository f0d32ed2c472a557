//! Gathers everything that the storage of project paths depends on. It changes nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use swarm_compose::cluster::{ProjectPath, Stack, Translation};
use swarm_compose::{Project, RunSource};
use swarm_model::SystemFields;
use swarm_proto::v1;

use super::fallback::DirectPath;
use super::local_paths::{self, LocalPaths, Storage};
use super::placement::{ClusterSnapshot, is_inactive};
use super::{checkout, lost_data};
use crate::cli::{ProjectFiles, StackSpecArgs, TransientServices};
use crate::connection::client::Client;
use crate::connection::local_node;
use crate::deploy::seed_volumes::Volumes;
use crate::deploy::{local_files, request};
use crate::failure::{Failure, Result};

/// All paths are absolute.
#[derive(Default)]
pub struct Facts {
    pub stack_name: String,
    pub is_preview: bool,
    /// The services, and the storage that each path would get from a laptop.
    pub outline: Stack,
    pub local: LocalPaths,
    pub mode: Option<ProjectFiles>,
    pub is_ci_job: bool,
    /// The command is `compose run`, which stores no fallback files.
    pub is_one_off: bool,
    pub transient: TransientServices,
    /// The paths of `compose run -v`.
    pub run_paths: BTreeSet<String>,
    pub cluster: ClusterSnapshot,
    pub volumes: Volumes,
    /// The node on which this client runs, if host paths can be used.
    pub node: Option<v1::Node>,
    /// The paths whose volume already has a host path.
    pub mounted: BTreeMap<String, MountedPath>,
    pub replaced: Vec<v1::ReplacedMount>,
    /// See [`crate::cli::DockerFacts::binds`].
    pub docker_binds: BTreeMap<(String, String), swarm_model::VolumeHostPath>,
}

pub struct MountedPath {
    /// The warnings, or the reason why the local path cannot take the place of the volume's host path.
    pub check: Result<Vec<String>>,
    /// Whether the volume's host path is another directory, and has files.
    pub has_files_elsewhere: bool,
    /// Whether services use fallback files that differ from the local path.
    pub is_outdated: bool,
}

impl Facts {
    pub async fn gather(
        client: &Client,
        project: &Project,
        translation: &Translation<'_>,
        volumes: &Volumes,
        stack_args: &StackSpecArgs,
    ) -> Result<Self> {
        let mut stored = volumes.clone();
        stored.retain(|_, volume| local_files::host_path(volume).is_none());
        let local = local_paths::read(translation, volumes);
        let mut outline =
            translation.outline(&Storage { paths: &local, volumes: &stored, host_paths: BTreeMap::new() });
        // The deployment reports an invalid count.
        let _ = request::scale(&mut outline, &stack_args.scale);
        let (stack_name, mode, is_ci_job) =
            (project.project_name.clone(), stack_args.project_files, checkout::is_ci_job());
        let is_from_ci = checkout::is_from_ci(client, &stack_name, &outline, volumes).await?;
        outline.project.is_from_ci = is_from_ci.unwrap_or(is_ci_job && mode.is_none());
        let run_paths = project.run_mounts.iter().filter_map(|it| match &it.source {
            RunSource::ClientPath(path) => Some(path.clone()),
            _ => None,
        });
        let (is_preview, run_paths, volumes) =
            (project.preview.is_some(), run_paths.collect(), volumes.clone());
        let mut facts = Self {
            stack_name,
            is_preview,
            outline,
            local,
            mode,
            is_ci_job,
            is_one_off: stack_args.up.run_target.is_some(),
            run_paths,
            docker_binds: stack_args.up.adopted.as_ref().map(|it| it.binds.clone()).unwrap_or_default(),
            volumes,
            ..Self::default()
        };
        if !is_preview && !facts.outline.project_paths.is_empty() {
            facts.read_cluster(client, &stack_args.up.transient).await?;
        }
        Ok(facts)
    }

    pub fn is_temporary_checkout(&self) -> bool {
        self.is_ci_job && self.mode.is_none() && self.outline.project.is_from_ci && self.node.is_some()
    }

    async fn read_cluster(&mut self, client: &Client, transient: &TransientServices) -> Result<()> {
        self.cluster = ClusterSnapshot::read(client, &self.stack_name, &self.outline).await?;
        let mode = self.mode.unwrap_or_default();
        self.node = find_node(client, &self.cluster, &self.outline, &self.volumes, mode).await?.cloned();
        self.transient = transient.clone();
        let Some(node) = &self.node else { return Ok(()) };
        let mut directories = Vec::new();
        for (source, path) in &self.outline.project_paths {
            let Some(volume) = self.volumes.get(&path.dedicated_volume) else { continue };
            let Some(old) = &volume.directory else { continue };
            let direct = DirectPath::new(&self.outline, source, &volume.name, old.node_id == node.id);
            let uses_copy = volume.has_pinned_files && !self.is_one_off || is_inactive(node);
            let mounted = MountedPath {
                check: self.check_mounted(source, path, volume, &old.path),
                has_files_elsewhere: old.path != *source && !lost_data::is_placeholder(&old.path),
                is_outdated: uses_copy && direct.is_outdated(client).await?,
            };
            self.mounted.insert(source.clone(), mounted);
            directories.extend((!old.is_file).then_some(source.as_str()));
        }
        self.replaced = local_node::replaced_mounts(client, node, &directories).await?;
        Ok(())
    }

    fn check_mounted(
        &self,
        source: &str,
        path: &ProjectPath,
        volume: &v1::Volume,
        old: &str,
    ) -> Result<Vec<String>> {
        let is_running = volume.services.iter().any(|service| self.cluster.is_started(service));
        if volume.labels.is_transient() && !is_running {
            return Ok(Vec::from_iter(lost_data::new_checkout_warning(source, path, old)));
        }
        let since = UNIX_EPOCH
            + Duration::from_micros(volume.directory_since.max(volume.meta.map_or(0, |it| it.created_at)));
        let is_forced = self.mode == Some(ProjectFiles::Direct);
        let mut warnings =
            Vec::from_iter(lost_data::check_path_change(source, path, (old, since), is_forced)?);
        if matches!(Path::new(source).try_exists(), Ok(false)) {
            warnings.push(lost_data::check_missing_directory(source, path, volume, is_running)?);
        }
        Ok(warnings)
    }
}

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
                false => "this needs the admin role, and a client on Linux",
            })
            .hint("run the command on a node as an admin, or pass --project-files upload"));
    }
    Ok(node)
}
