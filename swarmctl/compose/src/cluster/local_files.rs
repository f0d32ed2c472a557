//! Files and directories beside the Compose file, which nodes do not have. What is content is sent along; what is data begins a volume.
//!
//! Nothing that a service writes may get lost: nobody can write to content.

use std::collections::{BTreeMap, BTreeSet};

use swarm_model::{FileKey, FileKind, FileTarget, FileUse, Mount, MountKind, volume_name};

use super::draft::{Draft, LocalMount};
use super::{Content, File, Local, Note, Permissions, Stack, Volume};
use crate::paths;
use crate::project::Project;

/// Of secrets, configs and volumes.
const MAX_NAME: usize = 63;
const SENT: &str = "sent along with each deployment: changes come with the next one";
const READ_ONLY: &str =
    "sent along with each deployment, and read-only: for a service that writes there, mount its directory";
const TRACKED: &str = "tracked by git, so sent along with each deployment, and read-only: for a service that writes there, put a file \
                       .gitkeep into it";

/// Paths that some service may write to.
pub fn written(project: &Project) -> BTreeSet<String> {
    let volumes = project
        .entries("services")
        .chain(&project.disabled)
        .flat_map(|(_, service)| service.get("volumes").into_iter().flat_map(crate::Node::list));
    let written = volumes.filter(|mount| mount.is_true("#local") && !mount.is_true("read_only"));
    written.map(|mount| mount.text_of("source").to_owned()).collect()
}

pub fn mount(draft: &mut Draft, stack: &mut Stack, project: &Project, look: &dyn Fn(&str) -> Local) {
    let targets = targets(draft);
    for local in std::mem::take(&mut draft.local) {
        let path = path_in_files(project, &local);
        let name = name(&project.name, &path);
        let LocalMount { source, target, read_only, place, .. } = local;
        let shown = shown(&path);
        let mut volume = |stack: &mut Stack, begins_with, subpath| {
            let kind = MountKind::Volume { name: name.clone(), no_copy: false, subpath };
            draft.container().mounts.push(Mount { kind, target: target.clone(), read_only });
            let labels = [(swarm_model::Stack::PATH_LABEL.to_owned(), shown.clone())].into();
            stack.volumes.insert(name.clone(), Volume { labels, begins_with });
        };
        let text = match look(&source) {
            Local::File(permissions) => {
                give(draft, stack, Given { name, source, target, permissions });
                if read_only { SENT.to_owned() } else { READ_ONLY.to_owned() }
            }
            Local::Files(files) => {
                // What the image has there is hidden, as it would be by the directory.
                let kind = MountKind::Tmpfs { size_bytes: None, mode: Some(0o755) };
                draft.container().mounts.push(Mount { kind, target: target.clone(), read_only: true });
                let deeper = || targets.iter().filter(|other| **other != target && is_within(other, &target));
                let is_hidden =
                    |below: &str| deeper().any(|other| is_within(&format!("{target}/{below}"), other));
                for (below, permissions) in files.into_iter().filter(|(below, _)| !is_hidden(below)) {
                    let name = self::name(&project.name, format!("{path}/{below}").trim_start_matches('/'));
                    let (source, target) = (format!("{source}/{below}"), format!("{target}/{below}"));
                    give(draft, stack, Given { name, source, target, permissions });
                }
                if read_only { SENT.to_owned() } else { TRACKED.to_owned() }
            }
            Local::Data { why } => {
                volume(stack, Some(source), String::new());
                format!("the volume {name} from now on, which begins with what is in it{why}")
            }
            Local::DataFile { why } => {
                volume(stack, Some(source.clone()), paths::name(&source).to_owned());
                format!("{why}: it is in the volume {name} from now on")
            }
            Local::Nothing => {
                volume(stack, None, String::new());
                format!("not there: it is the volume {name}")
            }
        };
        stack.notes.push(Note { place, key: shown, text });
    }
}

/// Of all that is mounted. What lies deeper hides what a directory has in its place.
fn targets(draft: &mut Draft) -> Vec<String> {
    let mut targets: Vec<String> = draft.local.iter().map(|local| local.target.clone()).collect();
    let container = draft.container();
    targets.extend(container.mounts.iter().map(|mount| mount.target.clone()));
    for usage in &container.files {
        if let FileTarget::Path { path, .. } = &usage.target {
            targets.push(path.clone());
        }
    }
    targets
}

/// Or is it.
fn is_within(path: &str, directory: &str) -> bool {
    let parts = |path| str::split(path, '/').filter(|part| !part.is_empty()).collect::<Vec<_>>();
    parts(path).starts_with(&parts(directory))
}

/// A file that is sent along.
struct Given {
    name: String,
    source: String,
    target: String,
    permissions: Permissions,
}

/// As a config, or a secret, which operators who may only look do not see. The container finds it in its place.
fn give(draft: &mut Draft, stack: &mut Stack, given: Given) {
    let Given { name, source, target, permissions: Permissions { is_program, is_private } } = given;
    let kind = if is_private { FileKind::Secret } else { FileKind::Config };
    let mode = if is_program { 0o555 } else { 0o444 };
    let target = FileTarget::Path { path: target, uid: 0, gid: 0, mode };
    let file = FileKey { kind, name: name.clone(), version: 0 };
    draft.container().files.push(FileUse { file, target });
    let file = File { labels: BTreeMap::new(), is_template: false, content: Content::Path(source) };
    stack.files.insert((kind, name), file);
}

/// From the application's directory on, or from home, as the files say it: the same for all who deploy them. Empty: that directory.
fn path_in_files(project: &Project, mount: &LocalMount) -> String {
    let parts = |path| str::split(path, '/').filter(|part| !part.is_empty()).collect::<Vec<_>>();
    let from = if mount.is_home { project.variables.get("HOME") } else { Some(&project.directory) };
    let (from, path) = (parts(from.map_or("", String::as_str)), parts(&mount.source));
    let common = from.iter().zip(&path).take_while(|(a, b)| a == b).count();
    let up = from[common..].iter().map(|_| "..");
    let home = mount.is_home.then_some("~").into_iter();
    home.chain(up).chain(path[common..].iter().copied()).collect::<Vec<_>>().join("/")
}

fn shown(path: &str) -> String {
    match path {
        "" => ".".to_owned(),
        outside if outside.starts_with("..") || outside.starts_with('~') => outside.to_owned(),
        below => format!("./{below}"),
    }
}

/// The application's name and the path, of which the end counts; what would be lost of it is told apart by a number. With a dot between them,
/// which no volume, secret or config has that the files name: theirs is an underscore.
fn name(project: &str, path: &str) -> String {
    let whole = format!("{project}.{path}");
    let ends_well = path.ends_with(|end: char| end.is_ascii_alphanumeric());
    if whole.len() <= MAX_NAME && ends_well && volume_name(&whole).is_ok() {
        return whole;
    }
    // FNV-1a: the same on every machine and in every version.
    let hash =
        path.bytes().fold(0x811c_9dc5_u32, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193));
    let plain: String =
        path.chars().map(|part| if part.is_ascii_alphanumeric() { part } else { '-' }).collect();
    let room = MAX_NAME.saturating_sub(project.len() + 10);
    let end = plain[plain.len().saturating_sub(room)..].trim_matches('-');
    format!("{project}.{hash:08x}-{end}").trim_end_matches('-').to_owned()
}
