//! Stores each project path at its real path, in a volume or as uploaded files. ADR 34 has the rules.
//!
//! [`Facts::gather`] reads the disk and the cluster, [`plan::plan`] decides without I/O, and [`PathActions`] holds the
//! changes that the deployment then makes.

mod checkout;
mod choice;
mod conversion;
mod facts;
pub mod fallback;
mod holds;
mod local_paths;
mod lost_data;
mod placement;
mod plan;
mod record;
pub mod remote;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::{fs, io};

use swarm_compose::Project;
use swarm_compose::cluster::{Stack, Translation};
use swarm_model::{HostPathKind, PathStorage, SystemFields, VolumeHostPath};

use super::seed_volumes::Volumes;
use super::{local_files, project};
use crate::cli::StackSpecArgs;
use crate::connection::client::Client;
use crate::failure::{Failure, Result};
use checkout::Checkout;
pub use checkout::is_ci_job;
use choice::CheckoutUse;
use conversion::Conversion;
use facts::Facts;
pub use holds::MountHolds;
use local_paths::{Storage, check_readable};

#[derive(Debug, Default)]
pub struct PathActions {
    /// The missing directories to create, as Compose would.
    missing_dirs: BTreeSet<String>,
    /// The services that mount a volume whose host path changes. Their tasks must be replaced.
    pub remounted_services: Vec<String>,
    pub direct_paths: Vec<fallback::DirectPath>,
    pub remote_paths: Vec<remote::RemotePath>,
    pub conversion: Conversion,
}

impl PathActions {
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

/// Converts the project to a stack whose paths keep their present storage.
pub fn to_stack(project: &Project, volumes: &Volumes) -> std::result::Result<Stack, swarm_compose::Error> {
    let translation = Translation::new(project)?;
    let mounted = volumes.values().filter(|volume| !volume.services.is_empty());
    let host_paths = mounted.filter_map(|it| Some((it.name.clone(), local_files::host_path(it)?))).collect();
    let paths = &local_paths::read(&translation, volumes);
    translation.finish(&Storage { paths, volumes, host_paths })
}

/// Converts the project to a stack. Drops from `volumes` the host-path volumes that get other storage.
pub async fn translate(
    client: &Client,
    project: &Project,
    volumes: &mut Volumes,
    stack_args: &StackSpecArgs,
) -> Result<(Stack, PathActions)> {
    let translation = Translation::new(project).map_err(project::to_failure)?;
    let facts = Facts::gather(client, project, &translation, volumes, stack_args).await?;
    let plan = plan::plan(&facts)?;
    plan.warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));
    *volumes = plan.volumes;
    let storage = Storage { paths: &facts.local, volumes, host_paths: plan.host_paths };
    let mut stack = translation.finish(&storage).map_err(project::to_failure)?;
    let missing_dirs = assign_host_paths(
        &mut stack,
        plan.directories,
        &plan.checkout,
        facts.node.as_ref().map_or("", |it| &it.id),
    );
    stack.notes.extend(plan.notes);
    stack.project.is_from_ci = facts.outline.project.is_from_ci;
    stack.project.files.extend(facts.node.iter().flat_map(|_| record::compose_files(&project.application)));
    stack.stated_storage.retain(|_, it| !facts.is_preview || *it != PathStorage::Direct);
    record::record_paths(&mut stack, volumes)?;
    if facts.is_temporary_checkout() {
        plan.checkout.print_notes(&stack, volumes);
    }
    check_readable(&facts.local, |source| {
        stack.project_paths.get(source).is_some_and(|it| {
            it.volume.as_ref() == Some(&it.dedicated_volume)
                && !storage.host_paths.contains_key(&it.dedicated_volume)
        })
    })?;
    let conversion = Conversion::new(plan.ended_mounts, facts.node.as_ref(), stack_args);
    Ok((stack, PathActions { missing_dirs, conversion, ..plan.actions }))
}

/// Assigns the host paths to their volumes. Returns the mounted directories in these volumes that do not exist.
fn assign_host_paths(
    stack: &mut Stack,
    directories: BTreeMap<String, VolumeHostPath>,
    checkout: &Checkout,
    local_node: &str,
) -> BTreeSet<String> {
    let mut missing = BTreeSet::new();
    for (name, directory) in directories {
        let is_local = directory.node.to_string() == local_node;
        let inside = stack.project_paths.iter().filter(|(_, path)| path.volume.as_ref() == Some(&name));
        missing.extend(
            inside.map(|(source, _)| source.clone()).filter(|it| is_local && !Path::new(it).exists()),
        );
        let Some(volume) = stack.volumes.get_mut(&name) else { continue };
        let kind = if directory.is_file { HostPathKind::File } else { HostPathKind::Directory };
        volume.labels.set_host_path_kind(Some(kind));
        volume.labels.set_transient(checkout.has(&directory.path, CheckoutUse::Transient));
        let disk = lost_data::mount_point(Path::new(&directory.path)).filter(|_| is_local);
        volume.labels.set_mount_point(disk.map(|disk| disk.display().to_string()).as_ref());
        (volume.seed_path, volume.host_path) = (None, Some(directory));
    }
    missing
}
