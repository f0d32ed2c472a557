//! Builds a container's mounts: host paths, volumes and tmpfs.

use std::collections::BTreeMap;
use std::io;
use std::path::{Component, Path, PathBuf};

use swarm_image::ImageConfig;
use swarm_model::{
    Assignment, HostSource, Mount, MountKind, NameError, TemplateContext, TemplateError, check_volume_name,
};
use swarm_runtime::IfMissing;

use crate::volumes::VolumeStore;

/// The default mode of a tmpfs mount: world-writable and sticky, like `/tmp`.
const TMPFS_MODE: u32 = 0o1777;
const SHARED_MEMORY: &str = "/dev/shm";
/// The maximum number of anonymous volumes that an image's `VOLUME` entries create.
const MAX_IMAGE_VOLUMES: usize = 64;

#[derive(Debug, thiserror::Error)]
pub(crate) enum MountError {
    #[error("mount on {target}: {source}")]
    Template { target: String, source: TemplateError },
    #[error("mount on {target}: {source}")]
    VolumeName { target: String, source: NameError },
    #[error("mount on {target}: volume {name}: {source}")]
    Volume { target: String, name: String, source: io::Error },
}

/// Returns the mounts of the spec and the image's anonymous volumes. Missing named volumes are created.
pub(super) fn build_mounts(
    assignment: &Assignment,
    image: &ImageConfig,
    volumes: &VolumeStore,
    docker_socket: &Path,
    facts: &TemplateContext<'_>,
) -> Result<Vec<swarm_runtime::Mount>, MountError> {
    let spec = &assignment.spec.container;
    let convert = |mount: &Mount| match &mount.kind {
        _ if spec.is_cluster_api_mount(mount) => docker_socket_mount(mount, docker_socket, facts),
        MountKind::Volume { name, subpath, .. } if assignment.volume_sources.contains_key(name) => {
            host_volume_mount(mount, (name, subpath), &assignment.volume_sources[name], volumes, facts)
        }
        _ => convert_mount(mount, volumes, facts, assignment.is_fenced),
    };
    let mut mounts: Vec<_> = spec.mounts.iter().map(convert).collect::<Result<_, _>>()?;
    // POSIX shared memory consists of files, so sharing the IPC namespace alone would not share it.
    if spec.host_ipc && mounts.iter().all(|mount| mount.target() != SHARED_MEMORY) {
        let (source, target) = (SHARED_MEMORY.into(), SHARED_MEMORY.to_owned());
        mounts.push(swarm_runtime::Mount::Bind {
            source,
            target,
            readonly: false,
            from_image: false,
            flags: Default::default(),
        });
    }
    // An image volume below another mount is skipped, so that its data is stored there and outlives the task.
    let is_covered =
        |target: &&String| mounts.iter().any(|mount| Path::new(target).starts_with(mount.target()));
    let declared = image.volumes.iter().filter(|target| is_valid_image_volume(target));
    let uncovered: Vec<&String> =
        declared.filter(|target| !is_covered(target)).take(MAX_IMAGE_VOLUMES).collect();
    mounts.extend(uncovered.into_iter().map(|target| anonymous_volume(target.clone(), false, true)));
    if !spec.mounts.is_empty() {
        mounts.extend(trash_masks(&mounts, volumes));
    }
    // Mount parents first, or they would hide the mounts nested in them.
    mounts.sort_by_key(|mount| Path::new(mount.target()).components().count());
    Ok(mounts)
}

/// Hides the trash inside a mount point from cleanup jobs and later stacks. The masks are writable, because many
/// entrypoints run `chown -R` on their data.
fn trash_masks(mounts: &[swarm_runtime::Mount], volumes: &VolumeStore) -> Vec<swarm_runtime::Mount> {
    let mask = |mount: &swarm_runtime::Mount, slot: &Path| {
        let swarm_runtime::Mount::Bind { source, target, .. } = mount else { return None };
        let name = slot.file_name().filter(|_| slot.parent() == Some(source))?;
        let target = Path::new(target).join(name).to_str()?.to_owned();
        Some(swarm_runtime::Mount::Tmpfs {
            target,
            size_bytes: 4096,
            mode: TMPFS_MODE,
            readonly: false,
            exec: false,
            owner: None,
        })
    };
    let slots = volumes.trash().exposed_slots();
    slots.iter().flat_map(|slot| mounts.iter().filter_map(|mount| mask(mount, slot))).collect()
}

/// Returns the sources of the spec's bind mounts. A missing source is created only if every mount of it allows that.
pub(super) fn host_paths(
    assignment: &Assignment,
    facts: &TemplateContext<'_>,
) -> Result<BTreeMap<PathBuf, IfMissing>, MountError> {
    let spec = &assignment.spec.container;
    let of_volume = |source: &HostSource| {
        (PathBuf::from(&source.path), if source.is_file { IfMissing::Fail } else { IfMissing::Create })
    };
    let mut paths: BTreeMap<_, _> = assignment.volume_sources.values().map(of_volume).collect();
    for Mount { kind, target, .. } in spec.mounts.iter().filter(|mount| !spec.is_cluster_api_mount(mount)) {
        let MountKind::Bind { source, create, .. } = kind else { continue };
        let source = facts
            .expand_path(source)
            .map_err(|source| MountError::Template { target: target.clone(), source })?;
        let missing = paths.entry(PathBuf::from(source)).or_insert(IfMissing::Create);
        if !create {
            *missing = IfMissing::Fail;
        }
    }
    Ok(paths)
}

/// Fails if a volume has moved away from this node. Otherwise records each volume's ownership generation.
pub(super) fn check_volume_epochs(assignment: &Assignment, volumes: &VolumeStore) -> Result<(), MountError> {
    assignment.spec.container.mounts.iter().try_for_each(|Mount { kind, target, .. }| {
        let MountKind::Volume { name, .. } = kind else { return Ok(()) };
        if assignment.volume_sources.contains_key(name) {
            return Ok(());
        }
        let failed = |source| MountError::Volume { target: target.clone(), name: name.clone(), source };
        let epoch = assignment.volume_epochs.get(name).copied();
        volumes.check_epoch(name, epoch.unwrap_or(0)).map_err(failed)
    })?;
    for (name, epoch) in &assignment.volume_epochs {
        if let Err(error) = volumes.record_mounted(name, *epoch) {
            tracing::warn!(volume = name, %error, "cannot record on disk that this node holds the volume's current data; starting the task \
                 anyway");
        }
    }
    Ok(())
}

/// Mounts the Docker socket read-only, which still allows connecting. Writable sources are tracked permanently.
fn docker_socket_mount(
    mount: &Mount,
    socket: &Path,
    facts: &TemplateContext<'_>,
) -> Result<swarm_runtime::Mount, MountError> {
    let failed = |source| MountError::Template { target: mount.target.clone(), source };
    let target = facts.expand(&mount.target).map_err(failed)?;
    Ok(swarm_runtime::Mount::Bind {
        source: socket.to_owned(),
        target,
        readonly: true,
        from_image: false,
        flags: Default::default(),
    })
}

/// Mounts a volume that is backed by a host path. As with a bind mount, the image's files are not copied there.
fn host_volume_mount(
    mount: &Mount,
    (name, subpath): (&str, &str),
    host: &HostSource,
    volumes: &VolumeStore,
    facts: &TemplateContext<'_>,
) -> Result<swarm_runtime::Mount, MountError> {
    let invalid = |source| MountError::Template { target: mount.target.clone(), source };
    let (target, subpath) =
        (facts.expand(&mount.target).map_err(invalid)?, facts.expand_path(subpath).map_err(invalid)?);
    let failed = |source| MountError::Volume { target: target.clone(), name: name.to_owned(), source };
    volumes.trash().await_settled(name).map_err(failed)?;
    volumes.prepare_host_mount(name, &host.path).map_err(failed)?;
    let path = Path::new(&host.path);
    let source = match host.is_file {
        true if path.file_name() == Some(subpath.as_ref()) => path.to_owned(),
        true => {
            let text =
                format!("the volume is the file {}; mount it with that file name as its subpath", host.path);
            return Err(failed(io::Error::other(text)));
        }
        false if subpath.is_empty() => path.to_owned(),
        false => path.join(subpath),
    };
    Ok(swarm_runtime::Mount::Bind {
        source,
        target,
        readonly: mount.read_only,
        from_image: false,
        flags: Default::default(),
    })
}

/// Returns the host paths of volumes and their enclosing directories. No symlink may lead out of them.
pub(super) fn shared_host_paths(assignment: &Assignment) -> impl Iterator<Item = PathBuf> {
    let sources = assignment.volume_sources.values();
    sources.flat_map(|source| source.beneath.iter().chain([&source.path])).map(PathBuf::from)
}

fn convert_mount(
    mount: &Mount,
    volumes: &VolumeStore,
    facts: &TemplateContext<'_>,
    is_fenced: bool,
) -> Result<swarm_runtime::Mount, MountError> {
    let failed = |source| MountError::Template { target: mount.target.clone(), source };
    let expand = |text: &str| facts.expand(text).map_err(failed);
    let target = expand(&mount.target)?;
    let readonly = mount.read_only;
    Ok(match &mount.kind {
        MountKind::Bind { source, flags, .. } => {
            // The path may be on a file system that hangs, so it is not accessed here. The runtime accesses it safely.
            let source = PathBuf::from(facts.expand_path(source).map_err(failed)?);
            let flags = swarm_runtime::BindFlags { no_exec: flags.no_exec, no_symfollow: flags.no_symfollow };
            swarm_runtime::Mount::Bind { source, target, readonly, from_image: false, flags }
        }
        MountKind::Volume { name, no_copy, subpath } => {
            let source = open_volume(volumes, &expand(name)?, &target)?;
            let source = match facts.expand_path(subpath).map_err(failed)? {
                subpath if subpath.is_empty() => source,
                subpath => source.join(subpath),
            };
            swarm_runtime::Mount::Bind {
                source,
                target,
                readonly,
                from_image: !no_copy,
                flags: Default::default(),
            }
        }
        MountKind::Nfs { source, options } => {
            let path = source.find(":/").map_or(0, |colon| colon + 1);
            let path = (&source[..path], facts.expand_path(&source[path..]).map_err(failed)?);
            let source = [path.0, &path.1].concat();
            let options = nfs_options(options, is_fenced, readonly);
            swarm_runtime::Mount::Nfs { source, options, target, readonly }
        }
        MountKind::Anonymous { no_copy } => anonymous_volume(target, readonly, !no_copy),
        MountKind::Tmpfs { size_bytes, mode, exec, uid, gid } => swarm_runtime::Mount::Tmpfs {
            exec: *exec,
            owner: Some((*uid, *gid)).filter(|owner| *owner != (0, 0)),
            target,
            size_bytes: size_bytes.unwrap_or(0),
            mode: mode.unwrap_or(TMPFS_MODE),
            readonly,
        },
    })
}

/// Returns NFS options. Another task may write once a task's storage lease expires, so such a task writes synchronously
/// by default. `nosharecache` ensures that aborting its requests affects no other mount.
fn nfs_options(options: &str, is_fenced: bool, readonly: bool) -> String {
    let has_sync_option = options.split(',').any(|option| matches!(option, "sync" | "async"));
    match is_fenced {
        false => options.to_owned(),
        true if readonly || has_sync_option => format!("{options},nosharecache"),
        true => format!("{options},nosharecache,sync"),
    }
}

/// Returns the volumes mounted with a subpath. Any writer may have placed symlinks in them, and none may lead out.
pub(super) fn subpath_volumes(
    mounts: &[swarm_runtime::Mount],
    volumes: &Path,
) -> impl Iterator<Item = PathBuf> {
    mounts.iter().filter_map(move |mount| {
        let swarm_runtime::Mount::Bind { source, .. } = mount else { return None };
        let mut parts = source.strip_prefix(volumes).ok()?.components();
        let volume = volumes.join(parts.next()?);
        parts.next().map(|_| volume)
    })
}

/// Returns the mount of an anonymous volume, which is deleted with the container.
fn anonymous_volume(target: String, readonly: bool, from_image: bool) -> swarm_runtime::Mount {
    let source = PathBuf::from(target.trim_matches('/').replace('%', "%25").replace('/', "%2f"));
    swarm_runtime::Mount::Bind { source, target, readonly, from_image, flags: Default::default() }
}

/// Whether an image's `VOLUME` path is acceptable. The image is untrusted input.
fn is_valid_image_volume(target: &str) -> bool {
    let path = Path::new(target);
    let plain = |part| matches!(part, Component::RootDir | Component::Normal(_));
    let kernel = ["/proc", "/sys", "/dev"].iter().any(|kernel| path.starts_with(kernel));
    path.is_absolute() && path != Path::new("/") && path.components().all(plain) && !kernel
}

fn open_volume(volumes: &VolumeStore, name: &str, target: &str) -> Result<PathBuf, MountError> {
    check_volume_name(name).map_err(|source| MountError::VolumeName { target: target.to_owned(), source })?;
    let failed = |source| MountError::Volume { target: target.to_owned(), name: name.to_owned(), source };
    volumes.open(name).map_err(failed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nfs_writes_of_a_fenced_task_are_synchronous_by_default() {
        assert_eq!(nfs_options("vers=4.2", true, false), "vers=4.2,nosharecache,sync");
        assert_eq!(nfs_options("async,soft", true, false), "async,soft,nosharecache");
        assert_eq!(nfs_options("soft", false, false), "soft");
    }
}
