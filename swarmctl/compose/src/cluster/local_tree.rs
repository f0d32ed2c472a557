//! Decides how each mounted project path is stored. A path inside a directory that is a volume is a subpath of that volume.

use std::collections::BTreeMap;

use super::local_files::{is_within, object_name, portable_path};
use super::{LocalPathKind, TranslationContext};
use crate::project::Project;
use crate::yaml_node::Node;

/// The mounted project paths of all services, by absolute path.
pub struct LocalTree(BTreeMap<String, MountedPath>);

pub struct MountedPath {
    /// The path as the Compose files write it, relative to the project or home directory.
    pub path: String,
    pub kind: LocalPathKind,
    /// The enclosing directory whose volume stores this path.
    pub enclosing_volume: Option<EnclosingVolume>,
    /// Whether the path is stored on its own although a parent directory is stored in a volume.
    pub is_stored_separately: bool,
    pub is_written: bool,
    has_global_service: bool,
}

#[derive(Clone)]
pub struct EnclosingVolume {
    pub source: String,
    pub path: String,
    pub subpath: String,
}

#[derive(Default)]
pub struct PathUsage {
    pub path: String,
    pub is_written: bool,
    /// A global service mounts the path, so each node may have its own volume.
    has_global_service: bool,
}

impl LocalTree {
    pub fn new(project: &Project, context: &dyn TranslationContext) -> Self {
        let mut tree = Self(BTreeMap::new());
        // Paths are visited in sorted order, so each directory is classified before the paths inside it.
        for (source, PathUsage { path, is_written, has_global_service }) in path_usages(project) {
            if let Some(kind) = context.host_path(&object_name(&project.project_name, &path)) {
                tree.0.insert(
                    source,
                    MountedPath {
                        path,
                        kind,
                        enclosing_volume: None,
                        is_stored_separately: false,
                        is_written,
                        has_global_service,
                    },
                );
                continue;
            }
            let volume = context.volume(&object_name(&project.project_name, &path));
            let (exists, is_mounted) = (volume.is_some(), volume.is_some_and(|it| it.is_mounted));
            let kind = match context.classify_path(&source, is_written) {
                // A file or directory that is already in a volume stays there.
                data @ LocalPathKind::DataFile { .. } if !exists => {
                    context.classify_encoded_text(&source).unwrap_or(data)
                }
                data @ LocalPathKind::DataDirectory { .. } if !exists => {
                    context.tracked_files(&source).unwrap_or(data)
                }
                // An empty directory, e.g. of a checkout that was not built, does not replace the files in use.
                LocalPathKind::UploadedDirectory(files) if files.is_empty() && is_mounted => {
                    LocalPathKind::DataDirectory { reason: String::new() }
                }
                kind => kind,
            };
            let mut entry = MountedPath {
                path,
                kind,
                enclosing_volume: None,
                is_stored_separately: false,
                is_written,
                has_global_service,
            };
            let outer = tree.find_enclosing(project, context, &source, &entry);
            if let Some(outer) = outer.filter(|_| !matches!(entry.kind, LocalPathKind::UploadedFile(_))) {
                let has_files =
                    matches!(&entry.kind, LocalPathKind::UploadedDirectory(files) if !files.is_empty());
                let outer_name = object_name(&project.project_name, &outer.path);
                let receives_edits = || match context.volume(&outer_name) {
                    _ if context.host_path(&outer_name).is_some() => true,
                    Some(volume) => volume.receives_edits,
                    None => context.can_sync(&outer.source),
                };
                let has_global_service = has_global_service
                    || tree.0.get(&outer.source).is_some_and(|outer| outer.has_global_service);
                entry.is_stored_separately = exists || has_global_service || has_files && !receives_edits();
                entry.enclosing_volume = (!entry.is_stored_separately).then_some(outer);
            }
            tree.0.insert(source, entry);
        }
        tree
    }

    pub fn get(&self, source: &str) -> Option<&MountedPath> {
        self.0.get(source)
    }

    /// The outermost volumes inside an uploaded directory, each with its path below that directory.
    pub fn volumes_below(&self, directory: &str) -> Vec<(&str, &str)> {
        let mut found: Vec<(&str, &str)> = Vec::new();
        for (source, _) in self.0.iter().filter(|(_, entry)| entry.is_volume() && !entry.has_global_service) {
            let below = source.strip_prefix(directory).and_then(|rest| rest.strip_prefix('/'));
            if let Some(below) = below
                && !found.iter().any(|(outer, _)| is_within(source, outer))
            {
                found.push((source, below));
            }
        }
        found
    }

    /// Returns the nearest enclosing directory that has a dedicated volume.
    fn find_enclosing(
        &self,
        project: &Project,
        context: &dyn TranslationContext,
        source: &str,
        inner: &MountedPath,
    ) -> Option<EnclosingVolume> {
        let enclosing = source.rmatch_indices('/').map(|(slash, _)| (&source[..slash], &source[slash + 1..]));
        enclosing.filter(|(_, subpath)| !subpath.is_empty()).find_map(|(directory, subpath)| {
            let path = match self.0.get(directory) {
                Some(entry) if entry.is_volume() => {
                    entry.enclosing_volume.is_none().then(|| entry.path.clone())?
                }
                // The directory may have a volume from an earlier deployment, e.g. of services that are not selected
                // now.
                entry => {
                    let path = portable_path(project, directory, inner.path.starts_with('~'));
                    let volume = context.volume(&object_name(&project.project_name, &path))?;
                    (inner.is_volume() || entry.is_none() && volume.is_mounted).then_some(path)?
                }
            };
            Some(EnclosingVolume { source: directory.to_owned(), path, subpath: subpath.to_owned() })
        })
    }
}

impl MountedPath {
    pub fn is_volume(&self) -> bool {
        matches!(
            self.kind,
            LocalPathKind::DataDirectory { .. }
                | LocalPathKind::DataFile { .. }
                | LocalPathKind::Missing
                | LocalPathKind::HostBacked { .. }
        )
    }
}

/// Collects how each project path is mounted. Inactive profiles count too, so the result is stable.
pub fn path_usages(project: &Project) -> BTreeMap<String, PathUsage> {
    let mut uses: BTreeMap<String, PathUsage> = BTreeMap::new();
    for (_, service) in project.entries("services").chain(&project.disabled_services) {
        let is_global =
            service.get("deploy").is_some_and(|deploy| deploy.text_of("mode").starts_with("global"));
        let mounts = service.get("volumes").into_iter().flat_map(Node::list);
        for mount in mounts.filter(|mount| mount.is_true("#local")) {
            let source = mount.text_of("source");
            let path = portable_path(project, source, mount.is_true("#home"));
            let usage =
                uses.entry(source.to_owned()).or_insert_with(|| PathUsage { path, ..PathUsage::default() });
            usage.is_written |= !mount.is_true("read_only");
            usage.has_global_service |= is_global;
        }
    }
    uses
}
