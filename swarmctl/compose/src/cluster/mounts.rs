//! Translates a service's `volumes` and `tmpfs` entries into mounts.

use swarm_model::{Mount, MountKind};

use super::draft::{LocalMount, ServiceDraft, number, text};
use super::local_files::is_within;
use crate::error::Error;
use crate::units;
use crate::yaml_node::Node;

pub fn add(it: &mut ServiceDraft, node: &Node) -> Result<(), Error> {
    let (source, target) = (node.text_of("source").to_owned(), node.text_of("target").to_owned());
    let read_only = node.is_true("read_only");
    let volume = node.get("volume");
    let no_copy = volume.is_some_and(|volume| volume.is_true("nocopy"));
    let kind = match node.text_of("type") {
        "bind" if node.is_true("#local") => {
            it.local_mounts.push(LocalMount { source, target, read_only, position: node.position.clone() });
            return Ok(());
        }
        "bind" => MountKind::Bind { create: creates_source(node), source, flags: Default::default() },
        "volume" if source.is_empty() => MountKind::Anonymous { no_copy },
        "volume" => {
            let Some(shared) = it.shared.volumes.get(&source).cloned() else {
                return Err(node.error(format!("mounts the undefined volume {source:?}")));
            };
            let subpath = volume.map_or("", |volume| volume.text_of("subpath"));
            let mut mount = shared.into_mount(target, read_only, subpath);
            if let MountKind::Volume { no_copy: own, .. } = &mut mount.kind {
                *own = no_copy;
            }
            it.container().mounts.push(mount);
            return Ok(());
        }
        "tmpfs" => {
            let tmpfs = node.get("tmpfs");
            let part = |key| tmpfs.and_then(|tmpfs| tmpfs.get(key));
            let size_bytes = part("size").map(number).transpose()?.filter(|size| *size > 0);
            MountKind::tmpfs(size_bytes, part("mode").map(number).transpose()?)
        }
        other => {
            let error = node.error(format!("has the unsupported mount type {other}"));
            return Err(error.advice("use bind, volume or tmpfs"));
        }
    };
    it.container().mounts.push(Mount { kind, target, read_only });
    Ok(())
}

/// Whether a missing bind source is created as a directory. That would break a socket or device path.
pub fn creates_source(mount: &Node) -> bool {
    let source = mount.text_of("source");
    let is_kernel =
        ["/dev", "/proc", "/sys"].iter().any(|top| is_within(source, top)) && !is_within(source, "/dev/shm");
    let is_socket = matches!(source.rsplit_once('.'), Some((_, "sock" | "socket")));
    mount.get("bind").is_some_and(|bind| bind.is_true("create_host_path")) && !is_kernel && !is_socket
}

/// Adds a `tmpfs` entry, e.g. `/run` or `/run:size=64m,mode=1777`.
pub fn add_tmpfs(it: &mut ServiceDraft, node: &Node) -> Result<(), Error> {
    let line = text(node);
    let (target, options) = line.split_once(':').unwrap_or((&line, ""));
    let (mut size_bytes, mut mode, mut read_only) = (None, None, false);
    let (mut exec, mut uid, mut gid) = (false, 0, 0);
    let id = |text: &str| text.parse().map_err(|_| node.error(format!("has the invalid ID {text:?}")));
    for option in options.split(',') {
        match option.split_once('=').unwrap_or((option, "")) {
            ("size", size) => size_bytes = units::parse_size(size),
            ("mode", octal) => mode = u32::from_str_radix(octal, 8).ok(),
            ("ro", _) => read_only = true,
            (name @ ("exec" | "noexec"), _) => exec = name == "exec",
            ("uid", number) => uid = id(number)?,
            ("gid", number) => gid = id(number)?,
            ("" | "rw" | "suid" | "nosuid" | "dev" | "nodev", _) => {}
            (other, _) => {
                let error = node.error(format!("has the unsupported tmpfs option {other:?}"));
                return Err(
                    error.advice("remove the option; size, mode, uid, gid, exec and ro are supported")
                );
            }
        }
    }
    let kind = MountKind::Tmpfs { size_bytes, mode, exec, uid, gid };
    it.container().mounts.push(Mount { kind, target: target.to_owned(), read_only });
    Ok(())
}
