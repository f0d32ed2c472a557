//! Matches the secrets and configs of a deployed service with the project's local files.
//!
//! The name of an uploaded file is derived from its path, so an equal name means an equal path. A secret or config that
//! the Compose file declares has its path in a label.

use std::path::Path;

use swarm_compose::Project;
use swarm_compose::cluster::{self, Content};
use swarm_model::{FileKind, SystemFields};
use swarm_proto::v1;

use crate::connection::client::Client;
use crate::failure::Result;

/// A service's reference to a secret or config, and the corresponding local file.
#[derive(Debug, Clone)]
pub struct LocalFile {
    pub file_use: v1::FileUse,
    pub path: String,
    /// The value for [`SystemFields::source_path`]. `None` for an uploaded file.
    pub declared_source: Option<String>,
}

#[derive(Debug)]
pub struct ServicePlan {
    pub service: String,
    /// Files whose mounts stay as they are.
    pub kept_files: Vec<LocalFile>,
    /// New files of uploaded directories, and files with a new mode.
    pub added_files: Vec<LocalFile>,
    pub removed_files: Vec<v1::FileUse>,
}

impl ServicePlan {
    /// Compares the deployed service with the project. Warns about deployed files that the project no longer has.
    pub fn new(project: &Project, stack: &cluster::Stack, deployed: &v1::ServiceSpec) -> Self {
        let service = deployed.name.clone();
        let mut local = local_files(project, stack, &service);
        let mut plan =
            Self { service, kept_files: Vec::new(), added_files: Vec::new(), removed_files: Vec::new() };
        let Some(container) = deployed.container() else { return plan };
        let mut unmatched = Vec::new();
        for usage in &container.files {
            let found = local.iter().position(|file| {
                let is_same_kind = file.file_use.kind == usage.kind || file.declared_source.is_none();
                is_same_kind && file.file_use.source == usage.source && file.file_use.target == usage.target
            });
            match found.map(|at| local.swap_remove(at)) {
                Some(file) => plan.add_matched(usage, file),
                None if is_uploaded(project, &usage.source) => unmatched.push(usage),
                None => {}
            }
        }
        for mount in container.mounts.iter().filter(|mount| is_uploaded_directory(mount)) {
            plan.add_directory(project, container, &mount.target, &mut local, &mut unmatched);
        }
        for usage in unmatched {
            eprintln!(
                "warning: {} in {} is not refreshed, because its source or its mount in the Compose file has changed; \
                 to deploy that change: swarmctl up",
                usage.target, plan.service
            );
        }
        plan
    }

    pub fn changes_mounts(&self) -> bool {
        !self.added_files.is_empty() || !self.removed_files.is_empty()
    }

    /// Keeps or replaces a deployed file's mount. Owners are not compared, because they differ between machines.
    fn add_matched(&mut self, deployed: &v1::FileUse, file: LocalFile) {
        let (kind, mode) = (file.file_use.kind, file.file_use.mode);
        if file.declared_source.is_some() || (kind, mode) == (deployed.kind, deployed.mode) {
            self.kept_files.push(LocalFile { file_use: deployed.clone(), ..file });
        } else {
            self.removed_files.push(deployed.clone());
            let file_use = v1::FileUse { writable: deployed.writable, ..file.file_use };
            self.added_files.push(LocalFile { file_use, ..file });
        }
    }

    /// Moves the new and the deleted files of the uploaded directory at `target` into the plan.
    fn add_directory(
        &mut self,
        project: &Project,
        container: &v1::ContainerSpec,
        target: &str,
        local: &mut Vec<LocalFile>,
        unmatched: &mut Vec<&v1::FileUse>,
    ) {
        let directory_of = |file: &LocalFile| {
            let below = file.file_use.target.strip_prefix(target.trim_end_matches('/'))?;
            let directory = file.path.strip_suffix(below).filter(|_| below.starts_with('/'))?;
            file.declared_source.is_none().then(|| directory.to_owned())
        };
        // Uploaded files are named after their local paths, so their names show if the source directory is the same.
        let is_member = |directory: &str, usage: &v1::FileUse| {
            let below = usage.target.strip_prefix(target.trim_end_matches('/'));
            below.is_some_and(|below| {
                cluster::is_upload_name(project, &format!("{directory}{below}"), &usage.source)
            })
        };
        let inside: Vec<_> =
            container.files.iter().filter(|it| Path::new(&it.target).starts_with(target)).collect();
        let mut candidates =
            self.kept_files.iter().chain(&self.added_files).chain(&*local).filter_map(directory_of);
        let is_deployed =
            |directory: &String| inside.is_empty() || inside.iter().any(|it| is_member(directory, it));
        let Some(directory) = candidates.find(is_deployed) else { return };
        let is_covered = |path: &str| {
            let mounts = container.mounts.iter().map(|mount| &mount.target).filter(|other| *other != target);
            let others = mounts.chain(inside.iter().map(|usage| &usage.target));
            others.map(Path::new).any(|other| other.starts_with(target) && Path::new(path).starts_with(other))
        };
        let is_new = |file: &mut LocalFile| {
            directory_of(file).as_ref() == Some(&directory) && !is_covered(&file.file_use.target)
        };
        self.added_files.extend(local.extract_if(.., is_new));
        let is_deleted = |usage: &mut &v1::FileUse| {
            is_member(&directory, usage)
                && !Path::new(&format!("{directory}{}", &usage.target[target.trim_end_matches('/').len()..]))
                    .exists()
        };
        self.removed_files.extend(unmatched.extract_if(.., is_deleted).cloned());
    }
}

/// Whether `mount` is an uploaded directory: a read-only tmpfs with a mount for each file.
pub fn is_uploaded_directory(mount: &v1::Mount) -> bool {
    mount.read_only && matches!(mount.kind, Some(v1::mount::Kind::Tmpfs(_)))
}

fn is_uploaded(project: &Project, name: &str) -> bool {
    name.strip_prefix(&project.project_name).is_some_and(|rest| rest.starts_with('.'))
}

/// The local files that `service` would mount after `up`.
fn local_files(project: &Project, stack: &cluster::Stack, service: &str) -> Vec<LocalFile> {
    let Some(member) = stack.services.values().find(|member| member.spec.name == service) else {
        return Vec::new();
    };
    let spec = v1::ServiceSpec::from(&member.spec);
    let usages = spec.container().into_iter().flat_map(|container| &container.files);
    let local_file = |(file_use, model): (&v1::FileUse, &swarm_model::FileUse)| {
        let name = &model.file.name;
        let Content::Path(path) = &stack.files.get(&(model.file.kind, name.clone()))?.content else {
            return None;
        };
        let declared_source = (!is_uploaded(project, name)).then(|| source_label(project, path));
        Some(LocalFile { file_use: file_use.clone(), path: path.clone(), declared_source })
    };
    usages.zip(&member.spec.task.container.files).filter_map(local_file).collect()
}

/// Returns `path` relative to its common ancestor with the project directory, so that all checkouts agree.
fn source_label(project: &Project, path: &str) -> String {
    let shared =
        Path::new(&project.directory).ancestors().find_map(|top| Path::new(path).strip_prefix(top).ok());
    shared.map_or_else(|| path.to_owned(), |path| path.display().to_string())
}

/// Labels the declared secrets and configs with their source files.
///
/// Files that were deployed without the label stay without it, so that an unchanged project deploys no changes.
pub async fn record_sources(client: &Client, project: &Project, stack: &mut cluster::Stack) -> Result<()> {
    for kind in [FileKind::Secret, FileKind::Config] {
        let declared =
            stack.files.iter_mut().filter(|((it, name), _)| *it == kind && !is_uploaded(project, name));
        let declared: Vec<_> =
            declared.filter(|(_, file)| matches!(file.content, Content::Path(_))).collect();
        if declared.is_empty() {
            continue;
        }
        let request = v1::ListFilesRequest { kind: v1::FileKind::from(kind) as i32 };
        let deployed = client.files().list(request).await?.into_inner().files;
        for ((_, name), file) in declared {
            let is_unlabelled =
                deployed.iter().any(|it| it.name == *name && it.labels.source_path().is_none());
            if let (Content::Path(path), false) = (&file.content, is_unlabelled) {
                file.labels.set_source_path(Some(&source_label(project, path)));
            }
        }
    }
    Ok(())
}
