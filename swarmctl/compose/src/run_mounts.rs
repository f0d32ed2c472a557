//! Adds the mounts of `compose run -v` to a service, as if its `volumes` key listed them.

use std::sync::Arc;

use swarm_model::{Mount, MountKind};

use crate::error::Error;
use crate::keys::SERVICE;
use crate::paths;
use crate::value_kind::Scope;
use crate::yaml_node::{Map, Node, SourcePosition, Value};

/// The pseudo file name that errors and notes show for these mounts.
const PSEUDO_FILE_NAME: &str = "--volume";

#[derive(Debug, Clone, Default)]
pub struct RunMounts {
    pub service: String,
    /// The mounts, in the short syntax. Relative paths start at the current directory.
    pub mounts: Vec<String>,
    /// Whether the client runs on a node. Absolute paths outside the project then also refer to the client's machine.
    pub is_on_node: bool,
}

/// A parsed entry of [`RunMounts::mounts`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunMount {
    pub source: RunSource,
    pub target: String,
    pub read_only: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RunSource {
    /// A volume that the files declare, or an anonymous volume.
    Volume,
    /// A named volume that the files do not declare. It is added as an external volume.
    UndeclaredVolume(String),
    /// An absolute path on the client's machine, which is translated like a relative path in the files.
    ClientPath(String),
    /// A path for data on the task's node.
    NodePath(String),
    /// A socket, device or system file of the task's node.
    SystemPath,
}

impl RunMounts {
    /// Adds the mounts, which replace the service's mounts that have the same targets.
    pub(crate) fn apply(
        &self,
        application: &mut Node,
        current_directory: &str,
        project: &Scope<'_>,
    ) -> Result<Vec<RunMount>, Error> {
        if self.mounts.is_empty() {
            return Ok(Vec::new());
        }
        let mut added = self.read(&Scope { directory: current_directory.to_owned(), ..project.clone() })?;
        let mut read = Vec::new();
        if let Some(Value::List(mounts)) = entry(&mut added, "volumes").map(|node| &mut node.value) {
            for mount in mounts {
                let source = match mount.text_of("type") {
                    "bind" => self.resolve_path(mount, project),
                    _ => declare_volume(application, mount)
                        .map_or(RunSource::Volume, RunSource::UndeclaredVolume),
                };
                read.push(RunMount {
                    source,
                    target: mount.text_of("target").to_owned(),
                    read_only: mount.is_true("read_only"),
                });
            }
        }
        // An unknown service is reported later, when services are selected.
        if let Some(service) = entry(application, "services").and_then(|all| entry(all, &self.service)) {
            service.value = SERVICE.merge(service.clone(), added)?.value;
        }
        Ok(read)
    }

    /// Parses the mounts into a service definition that has no other keys.
    fn read(&self, scope: &Scope<'_>) -> Result<Node, Error> {
        let place = |line| SourcePosition { file: Arc::from(PSEUDO_FILE_NAME), line, column: 1 };
        let mounts = (1..).zip(&self.mounts).map(|(line, text)| Node::new(Value::text(text), &place(line)));
        let volumes = Node::new(Value::List(mounts.collect()), &place(1));
        SERVICE.read(Node::new(Value::Map([("volumes".to_owned(), volumes)].into()), &place(1)), scope)
    }

    /// Classifies a bind mount's source, and marks the mount as local if the path is on the client's machine.
    fn resolve_path(&self, mount: &mut Node, project: &Scope<'_>) -> RunSource {
        let source = paths::clean(mount.text_of("source"));
        let kind = MountKind::bind(source.clone());
        let is_data = Mount { kind, target: String::new(), read_only: false }.holds_data();
        let local = match as_project_path(&source, project) {
            Some(path) => path,
            None if mount.is_true("#local") || self.is_on_node && is_data => source,
            None if is_data => return RunSource::NodePath(source),
            None => return RunSource::SystemPath,
        };
        let entries = [("source", Value::text(&local)), ("#local", Value::Bool(true))];
        let entries = entries.map(|(key, value)| (key.to_owned(), mount.with_value(value)));
        if let Some(map) = mount.map_mut() {
            map.extend(entries);
        }
        RunSource::ClientPath(local)
    }
}

/// Whether a mount comes from the command line. Such a mount must not change the placement of other services.
pub(crate) fn is_from_command_line(mount: &Node) -> bool {
    &*mount.position.file == PSEUDO_FILE_NAME
}

/// Rewrites `path` to start with the project directory, if it is inside. `$PWD` may lead there through a symbolic link.
fn as_project_path(path: &str, project: &Scope<'_>) -> Option<String> {
    let directory = project.files.resolve_symlinks(&project.directory);
    let mut ends = [path.len()].into_iter().chain(path.rmatch_indices('/').map(|(slash, _)| slash));
    let end = ends.find(|end| *end > 0 && project.files.resolve_symlinks(&path[..*end]) == directory)?;
    Some(paths::clean(&format!("{}{}", project.directory, &path[end..])))
}

/// Declares the mount's named volume if the files do not, and then returns its name.
fn declare_volume(application: &mut Node, mount: &Node) -> Option<String> {
    let name = mount.text_of("source");
    let volumes = application.map_mut()?.entry("volumes".to_owned());
    let volumes = volumes.or_insert_with(|| mount.with_value(Value::Null));
    if volumes.value == Value::Null {
        volumes.value = Value::Map(Map::new());
    }
    let volumes = volumes.map_mut().filter(|volumes| !name.is_empty() && !volumes.contains_key(name))?;
    let keys = [("name", Value::text(name)), ("external", Value::Bool(true))];
    let keys = keys.map(|(key, value)| (key.to_owned(), mount.with_value(value)));
    volumes.insert(name.to_owned(), mount.with_value(Value::Map(keys.into())));
    Some(name.to_owned())
}

fn entry<'a>(node: &'a mut Node, key: &str) -> Option<&'a mut Node> {
    node.map_mut()?.get_mut(key)
}
