//! Translates mounts of project paths, which the nodes do not have. Static content is uploaded with each deployment,
//! and data seeds a volume.
//!
//! An uploaded directory is read-only, so that no data is lost. Each task gets its own writable copy of a single file.

use std::collections::BTreeMap;

use swarm_model::{
    FileKey, FileKind, FileTarget, FileUse, Mount, MountKind, SystemFields, check_volume_name,
};

use super::draft::{LocalMount, ServiceDraft};
use super::local_tree::{LocalTree, MountedPath};
use super::{Content, File, LocalPathKind, Note, NoteSubject, Permissions, ProjectPath, Stack, volumes_from};
use crate::hash::fnv1a;
use crate::paths;
use crate::project::Project;

const MAX_NAME_BYTES: usize = 63;
const UPLOADED_NOTE: &str = "uploaded with each deployment; local edits take effect at the next deployment";
const WRITABLE_FILE_NOTE: &str = "uploaded with each deployment; a task's changes to it are lost when the task is replaced: to keep them, mount its directory";
const WRITABLE_SECRET_NOTE: &str = "uploaded as a secret, because only its owner can read it; a task's changes to it are lost when the container restarts: to keep them, mount its directory";
const GIT_TRACKED_NOTE: &str = "uploaded with each deployment and mounted read-only, because git tracks this directory; to \
     make it a writable volume, add a .gitkeep file";
const STORED_SEPARATELY_NOTE: &str = "this path is stored separately from its parent directory, which is also mounted: writes through one mount do not appear in the other";

/// Adds the service's mounts of project paths. Returns the targets of those that are uploaded.
pub fn add_mounts(
    draft: &mut ServiceDraft,
    stack: &mut Stack,
    project: &Project,
    tree: &LocalTree,
) -> Vec<String> {
    let mut targets = volumes_from::mount_targets(draft.container());
    targets.extend(draft.local_mounts.iter().map(|local| local.target.clone()));
    let mut uploaded = Vec::new();
    for local in std::mem::take(&mut draft.local_mounts) {
        let Some(entry) = tree.get(&local.source) else { continue };
        record_project_path(stack, project, &draft.name, &local, entry);
        let text = match (&entry.kind, &entry.enclosing_volume) {
            (LocalPathKind::UploadedFile(permissions), None) => {
                let (source, target) = (local.source.clone(), local.target.clone());
                let object_name = object_name(&project.project_name, &entry.path);
                uploaded.push(target.clone());
                let upload = FileUpload {
                    object_name,
                    source,
                    target,
                    permissions: *permissions,
                    writable: !local.read_only,
                };
                add_upload(draft, stack, upload);
                let writable =
                    if permissions.is_private() { WRITABLE_SECRET_NOTE } else { WRITABLE_FILE_NOTE };
                if local.read_only { UPLOADED_NOTE.to_owned() } else { writable.to_owned() }
            }
            (LocalPathKind::UploadedDirectory(files), None) => {
                uploaded.push(local.target.clone());
                // A tmpfs hides the image's files at the target, as a bind mount would.
                let kind = MountKind::tmpfs(None, Some(0o755));
                draft.container().mounts.push(Mount { kind, target: local.target.clone(), read_only: true });
                let deeper =
                    targets.iter().filter(|other| **other != local.target && is_within(other, &local.target));
                let mut hidden: Vec<String> = deeper.cloned().collect();
                mount_volumes_below(draft, stack, project, tree, &local, &mut hidden);
                for (below, permissions) in files {
                    let (source, target) =
                        (format!("{}/{below}", local.source), format!("{}/{below}", local.target));
                    if !hidden.iter().any(|other| is_within(&target, other)) {
                        let path = format!("{}/{below}", entry.path);
                        let object_name = object_name(&project.project_name, path.trim_start_matches('/'));
                        let permissions = *permissions;
                        let upload = FileUpload { object_name, source, target, permissions, writable: false };
                        add_upload(draft, stack, upload);
                    }
                }
                if local.read_only || stack.stated_storage.contains_key(&local.source) {
                    UPLOADED_NOTE.to_owned()
                } else {
                    GIT_TRACKED_NOTE.to_owned()
                }
            }
            _ => {
                let (kind, text) = add_volume(stack, project, &local.source, entry, local.read_only);
                let mount = Mount { kind, target: local.target, read_only: local.read_only };
                draft.container().mounts.push(mount);
                text
            }
        };
        let text = Some(text).filter(|text| !text.is_empty());
        for text in
            text.into_iter().chain(entry.is_stored_separately.then(|| STORED_SEPARATELY_NOTE.to_owned()))
        {
            let subject = match text.as_str() {
                WRITABLE_FILE_NOTE | WRITABLE_SECRET_NOTE => NoteSubject::DataLoss,
                STORED_SEPARATELY_NOTE => NoteSubject::Section("services".to_owned()),
                _ => NoteSubject::Section(format!("services.{}", draft.name)),
            };
            let key = display_path(&entry.path);
            stack.notes.push(Note { position: local.position.clone(), key, text, subject });
        }
    }
    uploaded
}

pub fn record_project_path(
    stack: &mut Stack,
    project: &Project,
    service: &str,
    mount: &LocalMount,
    entry: &MountedPath,
) {
    let stored =
        entry.enclosing_volume.as_ref().map(|outer| &outer.path).or(entry.is_volume().then_some(&entry.path));
    let path = stack.project_paths.entry(mount.source.clone()).or_insert_with(|| ProjectPath {
        display_path: display_path(&entry.path),
        position: mount.position.clone(),
        dedicated_volume: object_name(&project.project_name, &entry.path),
        volume: stored.map(|path| object_name(&project.project_name, path)),
        root: display_path(stored.unwrap_or(&entry.path)),
        is_written: entry.is_written,
        mounts: Vec::new(),
    });
    path.mounts.push((service.to_owned(), mount.target.clone()));
}

/// Mounts the volumes that are inside an uploaded directory, and adds their targets to `hidden`.
fn mount_volumes_below(
    draft: &mut ServiceDraft,
    stack: &mut Stack,
    project: &Project,
    tree: &LocalTree,
    directory: &LocalMount,
    hidden: &mut Vec<String>,
) {
    // A global service cannot mount a volume that exists on one node.
    if draft.service.spec.mode.is_global() {
        return;
    }
    for (source, below) in tree.volumes_below(&directory.source) {
        let target = format!("{}/{below}", directory.target.trim_end_matches('/'));
        let Some(entry) = tree.get(source) else { continue };
        if !hidden.iter().any(|other| is_within(&target, other)) {
            let (kind, _) = add_volume(stack, project, source, entry, directory.read_only);
            let mount = Mount { kind, target: target.clone(), read_only: directory.read_only };
            draft.container().mounts.push(mount);
            hidden.push(target);
        }
    }
}

/// Adds the volume that stores a path to the stack. Returns its mount and the text of a note, which is empty for a host path.
fn add_volume(
    stack: &mut Stack,
    project: &Project,
    source: &str,
    entry: &MountedPath,
    read_only: bool,
) -> (MountKind, String) {
    let path = entry.enclosing_volume.as_ref().map_or(&entry.path, |outer| &outer.path);
    let name = object_name(&project.project_name, path);
    let volume = stack.volumes.entry(name.clone()).or_default();
    volume.labels.set_project_path(Some(&display_path(path)));
    let (subpath, text) = match (&entry.kind, &entry.enclosing_volume) {
        (local, Some(outer)) => {
            volume.seed_path = Some(outer.source.clone());
            volume
                .missing_directories
                .extend((*local == LocalPathKind::Missing).then(|| outer.subpath.clone()));
            (
                outer.subpath.clone(),
                format!(
                    "stored in the volume {name}, as part of the mounted directory {}",
                    display_path(path)
                ),
            )
        }
        (LocalPathKind::HostBacked { is_file }, None) => {
            (if *is_file { paths::base_name(source).to_owned() } else { String::new() }, String::new())
        }
        (LocalPathKind::DataDirectory { reason }, None) => {
            volume.seed_path = Some(source.to_owned());
            (
                String::new(),
                format!("stored in the volume {name}, which starts as a copy of this directory{reason}"),
            )
        }
        (LocalPathKind::DataFile { reason }, None) => {
            volume.seed_path = Some(source.to_owned());
            (
                paths::base_name(source).to_owned(),
                format!("stored in the volume {name}, because the file is {reason}"),
            )
        }
        (
            LocalPathKind::Missing | LocalPathKind::UploadedFile(_) | LocalPathKind::UploadedDirectory(_),
            None,
        ) => (String::new(), format!("not found locally, so the volume {name} is mounted instead")),
    };
    // A service with a read-only mount must not populate another service's directory from its image.
    let no_copy = read_only && entry.enclosing_volume.is_some();
    (MountKind::Volume { name, no_copy, subpath }, text)
}

pub fn is_within(path: &str, directory: &str) -> bool {
    let parts = |path| str::split(path, '/').filter(|part| !part.is_empty()).collect::<Vec<_>>();
    parts(path).starts_with(&parts(directory))
}

struct FileUpload {
    object_name: String,
    source: String,
    target: String,
    permissions: Permissions,
    writable: bool,
}

/// Mounts the file at its target as a config. A private file becomes a secret, which read-only operators cannot see.
fn add_upload(draft: &mut ServiceDraft, stack: &mut Stack, upload: FileUpload) {
    let FileUpload { object_name, source, target, permissions, writable } = upload;
    let kind = if permissions.is_private() { FileKind::Secret } else { FileKind::Config };
    let Permissions { mode, uid, gid } = permissions;
    let target = FileTarget::Path { path: target, uid, gid, mode, writable };
    let file = FileKey { kind, name: object_name.clone(), version: 0 };
    draft.container().files.push(FileUse { file, target });
    let file = File { labels: BTreeMap::new(), is_template: false, content: Content::Path(source) };
    stack.files.insert((kind, object_name), file);
}

/// Returns `source` relative to the project or home directory, so that all clients agree. The project itself is `""`.
pub fn portable_path(project: &Project, source: &str, is_home: bool) -> String {
    let parts = |path| str::split(path, '/').filter(|part| !part.is_empty()).collect::<Vec<_>>();
    let from = if is_home { project.variables.get("HOME") } else { Some(&project.directory) };
    let (from, path) = (parts(from.map_or("", String::as_str)), parts(source));
    let common = from.iter().zip(&path).take_while(|(a, b)| a == b).count();
    let up = from[common..].iter().map(|_| "..");
    let home = is_home.then_some("~").into_iter();
    home.chain(up).chain(path[common..].iter().copied()).collect::<Vec<_>>().join("/")
}

fn display_path(path: &str) -> String {
    match path {
        "" => ".".to_owned(),
        outside if outside.starts_with("..") || outside.starts_with('~') => outside.to_owned(),
        below => format!("./{below}"),
    }
}

/// Builds the object name `PROJECT.PATH`. A path that is too long or invalid is replaced by its hash and its end. The
/// dot avoids collisions with objects from the Compose files, whose names use an underscore.
pub fn object_name(project: &str, path: &str) -> String {
    let full = format!("{project}.{path}");
    let has_valid_end = path.ends_with(|end: char| end.is_ascii_alphanumeric());
    if full.len() <= MAX_NAME_BYTES && has_valid_end && check_volume_name(&full).is_ok() {
        return full;
    }
    let hash = fnv1a(path);
    let plain: String =
        path.chars().map(|part| if part.is_ascii_alphanumeric() { part } else { '-' }).collect();
    let max_len = MAX_NAME_BYTES.saturating_sub(project.len() + 10);
    let end = plain[plain.len().saturating_sub(max_len)..].trim_matches('-');
    format!("{project}.{hash:08x}-{end}").trim_end_matches('-').to_owned()
}

/// Whether `candidate` is the name under which the file at the absolute path `source` is uploaded.
pub fn is_upload_name(project: &Project, source: &str, candidate: &str) -> bool {
    [false, true].iter().any(|is_home| {
        object_name(&project.project_name, &portable_path(project, source, *is_home)) == candidate
    })
}
