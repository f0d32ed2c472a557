//! Translates a Compose project into cluster objects: services, networks, volumes, secrets and configs.
//!
//! Each key of the specification has a rule for its translation. `docs/reference/compose.md` is generated from the same
//! rules.

mod anonymous_volumes;
mod backups;
mod build;
mod draft;
mod exact_mode;
mod flag_names;
#[cfg(test)]
mod interface_tests;
mod key_support;
mod load_policy;
mod local_files;
mod local_tree;
mod mounts;
mod network;
mod placement_groups;
mod ports;
mod pre_start;
mod preview;
mod reference_page;
mod routes;
mod service;
mod shared_objects;
mod single_container;
mod size_limits;
mod storage;
mod translation;
mod volumes_from;
mod warm_copies;
mod x_swarm;

pub use build::Build;
pub use flag_names::flags_to_keys;
pub use local_files::is_upload_name;
pub use pre_start::owner as pre_start_owner;
pub use preview::short_image_name;
pub use reference_page::reference_page;
pub use size_limits::check_size;
pub use storage::stated_storage;
pub use translation::{MountSource, Translation};

use std::collections::{BTreeMap, BTreeSet};

use swarm_model::{FileKind, NetworkSpec, ServiceSpec};

use crate::error::Error;
use crate::project::Project;
use crate::route_syntax;
use crate::yaml_node::SourcePosition;
use volumes_from::MountSources;

/// The cluster objects of a project. Their names are prefixed with the project name.
#[derive(Debug, Clone, Default)]
pub struct Stack {
    /// The services, by their names in the Compose files.
    pub services: BTreeMap<String, StackService>,
    pub networks: Vec<NetworkSpec>,
    pub volumes: BTreeMap<String, Volume>,
    /// Secrets and configs.
    pub files: BTreeMap<(FileKind, String), File>,
    /// See [`Self::backup_schedules`].
    backups: backups::DeclaredBackups,
    /// See [`Self::warm_copies`].
    warm_copies: warm_copies::DeclaredCopies,
    /// The names of the services of inactive profiles. A deployment leaves them unchanged.
    pub inactive_services: Vec<String>,
    /// Notes on behaviour that differs from Compose on a single machine.
    pub notes: Vec<Note>,
    /// The mounted project paths, by absolute path.
    pub project_paths: BTreeMap<String, ProjectPath>,
    /// For a preview, its own tag for each [`short_image_name`] that the project builds.
    pub preview_images: BTreeMap<String, String>,
    /// Each service's `volumes_from` data for [`Self::resolve_volumes`], by its name in the Compose files.
    mount_sources: BTreeMap<String, MountSources>,
    /// Where each project path is stored. The caller decides that.
    pub project: swarm_model::ProjectRecord,
    /// The result of [`stated_storage`].
    pub stated_storage: BTreeMap<String, swarm_model::PathStorage>,
    /// By full service name, the task with the defaults for several replicas if the service has one, and the reverse.
    pub tasks_at_other_count: BTreeMap<String, swarm_model::TaskSpec>,
}

#[derive(Debug, Clone)]
pub struct StackService {
    pub spec: ServiceSpec,
    /// How the service's image is built, if it has a `build` key.
    pub build: Option<Build>,
    /// For a `pre_start` job, the service that waits for the job.
    pub pre_start_of: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Volume {
    pub labels: BTreeMap<String, String>,
    /// The client's directory or file from which the volume is initially filled.
    pub seed_path: Option<String>,
    /// Mounted subdirectories of `seed_path` that do not exist yet. The volume must have them.
    pub missing_directories: BTreeSet<String>,
    /// The host path that is to back the volume. Nothing is uploaded to such a volume.
    pub host_path: Option<swarm_model::VolumeHostPath>,
}

/// A relative bind source, and how the translation stores it.
#[derive(Debug, Clone)]
pub struct ProjectPath {
    /// The path as the Compose files write it, e.g. `./data`.
    pub display_path: String,
    pub position: SourcePosition,
    /// The volume name to use if this path gets its own volume instead of sharing a parent directory's.
    pub dedicated_volume: String,
    /// The volume that stores the path or a parent directory. `None` if the files become configs or secrets.
    pub volume: Option<String>,
    /// The `display_path` of the directory whose volume stores this path, or else this path's own.
    pub root: String,
    /// At least one service, possibly of an inactive profile, mounts the path as writable.
    pub is_written: bool,
    /// The services that mount the path, by their names in the Compose files, with their targets.
    pub mounts: Vec<(String, String)>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct File {
    pub labels: BTreeMap<String, String>,
    pub is_template: bool,
    pub content: Content,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Content {
    Path(String),
    Text(String),
    /// A value of [`Project::secret_outputs`].
    CommandOutput(Vec<u8>),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Note {
    pub position: SourcePosition,
    /// The key that the note is about, e.g. `services.web.container_name`, or a project path.
    pub key: String,
    pub text: String,
    pub subject: NoteSubject,
}

/// The subject of a note, which determines when a deployment repeats the note.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NoteSubject {
    /// A section of the Compose file, e.g. `services.web`, or `services` if several services are involved.
    Section(String),
    DataLoss,
    /// An ignored option that is probably a mistake. Deployments never show such an option as a change.
    LikelyMistake,
}

/// The classification of a path on the client's machine, which determines how the cluster stores the path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LocalPathKind {
    /// A file that is uploaded with each deployment.
    UploadedFile(Permissions),
    /// A directory that is uploaded with each deployment, with the relative paths of its files.
    UploadedDirectory(Vec<(String, Permissions)>),
    /// A directory that is copied once into a volume. `reason` is appended to the note for the user.
    DataDirectory { reason: String },
    /// A file that seeds a volume instead of being uploaded with each deployment, and the reason.
    DataFile { reason: &'static str },
    /// A path that does not exist. Compose would create a directory.
    Missing,
    /// A path whose volume is or was backed by a path on a node, so the client uploads nothing to it.
    HostBacked { is_file: bool },
}

/// The mode and owner of a project file. The container sees the same, as with a bind mount.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Permissions {
    /// The permission bits, without setuid, setgid and sticky.
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
}

impl Default for Permissions {
    fn default() -> Self {
        Self { mode: 0o644, uid: 0, gid: 0 }
    }
}

impl Permissions {
    pub fn is_executable(self) -> bool {
        self.mode & 0o100 != 0
    }

    /// Whether only the owner has access, as for a private key. Such a file is uploaded as a secret.
    pub fn is_private(self) -> bool {
        self.mode & 0o077 == 0
    }
}

/// The project directory and the cluster's volumes, as far as the translation depends on them.
pub trait TranslationContext {
    /// Returns a non-UTF-8 file as a file to upload, if it is text in another encoding.
    fn classify_encoded_text(&self, _path: &str) -> Option<LocalPathKind> {
        None
    }

    /// Classifies the source of a relative bind mount. `is_written` is set if a service may write to it.
    fn classify_path(&self, path: &str, is_written: bool) -> LocalPathKind;

    /// Returns a directory's files, if version control tracks the directory and nothing seems to write to it.
    fn tracked_files(&self, _path: &str) -> Option<LocalPathKind> {
        None
    }

    /// Whether the directory is small enough for later edits to be copied to its volume.
    fn can_sync(&self, _path: &str) -> bool {
        true
    }

    /// Returns [`LocalPathKind::HostBacked`] if a host path backs, or used to back, the volume with this name.
    fn host_path(&self, _volume: &str) -> Option<LocalPathKind> {
        None
    }

    fn volume(&self, _name: &str) -> Option<ExistingVolume> {
        None
    }
}

/// Lets a closure classify paths, assuming no existing volumes and no version control.
impl<F: Fn(&str, bool) -> LocalPathKind> TranslationContext for F {
    fn classify_path(&self, path: &str, is_written: bool) -> LocalPathKind {
        self(path, is_written)
    }
}

#[derive(Debug, Clone, Copy)]
pub struct ExistingVolume {
    pub is_mounted: bool,
    /// Whether deployments copy edits from the local project directory to this volume.
    pub receives_edits: bool,
}

impl Stack {
    /// Translates a project. [`Self::resolve_volumes`] completes the mounts.
    ///
    /// Fails with a suggested alternative if the project uses a feature that the cluster does not support.
    pub fn new(project: &Project, context: &dyn TranslationContext) -> Result<Self, Error> {
        Translation::new(project)?.finish(context)
    }

    fn normalize_and_validate(&mut self, project: &Project) -> Result<(), Error> {
        for (name, member) in &mut self.services {
            member.spec.normalize();
            let service = member.pre_start_of.as_ref().unwrap_or(name);
            let Some((_, node)) = project.entries("services").find(|(name, _)| *name == service) else {
                continue;
            };
            let invalid = |error: swarm_model::SpecError| {
                let source =
                    std::error::Error::source(&error).map(|source| format!(": {source}")).unwrap_or_default();
                let error = node
                    .error(format!("is invalid: {}{source}", flag_names::describe(&error)))
                    .advice("fix that setting in the Compose file");
                error.under_key(service).under_key("services")
            };
            member.spec.validate().map_err(invalid)?;
        }
        Ok(())
    }

    /// Drops the secrets and configs that no service uses, e.g. secrets that are only for builds.
    fn drop_unused_files(&mut self) {
        let containers = self.services.values().map(|member| &member.spec.task.container);
        let mounted = containers.flat_map(|it| &it.files).map(|it| (it.file.kind, it.file.name.clone()));
        let routes = self.services.values().flat_map(|member| &member.spec.routes);
        let unmounted = routes.flat_map(route_syntax::secrets).map(|name| (FileKind::Secret, name.clone()));
        let credentials = self.backups.secrets().map(|name| (FileKind::Secret, name.to_owned()));
        let used: BTreeSet<_> = mounted.chain(unmounted).chain(credentials).collect();
        self.files.retain(|key, _| used.contains(key));
    }
}
