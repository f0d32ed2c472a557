//! The mounts of a `RUN` command: scripts, files of other stages, caches, secrets and SSH agents.

use std::fs;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{Gid, OFlags, Uid, chown, fstat};
use swarm_build::{CacheSharing, CopyFrom, MountKind, Run};
use swarm_runtime::{ConfidentialData, FileAccess, InjectedFile, MergedLayers, Mount};

use crate::builds::copy_tree::{Copier, open_host_directory, open_in_root, real_path};
use crate::builds::ssh::{MAX_SOCKETS, SshSocket};
use crate::builds::step_cache::{self, CacheGuard, ScratchDir};
use crate::builds::{Build, StepError, StepResults};

const LOCK_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The mounts, secrets and SSH sockets that a command gets in addition to its image.
#[derive(Default)]
pub(super) struct RunMounts {
    pub mounts: Vec<Mount>,
    pub secret_data: ConfidentialData,
    /// The caches stay in use until the command has exited.
    pub caches: Vec<CacheGuard>,
    pub sockets: Vec<SshSocket>,
}

impl RunMounts {
    fn bind(&mut self, source: PathBuf, target: String, readonly: bool) {
        self.mounts.push(Mount::Bind {
            source,
            target,
            readonly,
            from_image: false,
            flags: Default::default(),
        });
    }

    fn add_socket(&mut self, socket: SshSocket, target: String) -> Result<(), StepError> {
        if self.sockets.len() == MAX_SOCKETS {
            return Err(format!("a RUN instruction can mount at most {MAX_SOCKETS} SSH agents").into());
        }
        self.bind(socket.path.clone(), target, true);
        self.sockets.push(socket);
        Ok(())
    }
}

impl Build {
    pub(super) fn prepare_mounts(
        &self,
        run: &Run,
        results: &StepResults,
        scratch: &ScratchDir,
    ) -> Result<RunMounts, StepError> {
        let mut prepared = RunMounts::default();
        if let Some(script) = &run.script {
            let source = scratch.new_directory()?.join("script");
            fs::write(&source, &script.content)?;
            fs::set_permissions(&source, fs::Permissions::from_mode(0o755))?;
            prepared.bind(source, script.name.clone(), true);
        }
        // Lock caches in sorted order, so that steps that need the same caches cannot deadlock.
        let mut mounts: Vec<_> = run.mounts.iter().collect();
        mounts
            .sort_by_key(|mount| if let MountKind::Cache { id, .. } = &mount.kind { Some(id) } else { None });
        let mut last_cache = None;
        for mount in mounts {
            let (target, readonly) = (mount.target.clone(), mount.read_only);
            let secret = |id: &str, required: bool| match self.request.secrets.get(id) {
                None if required => Err(format!(
                    "secret {id}: not found; pass this required secret with --secret id={id},src=FILE"
                )),
                secret => Ok(secret),
            };
            match &mount.kind {
                MountKind::Bind { from, path } => {
                    let layers = self.source_layers(from, results)?;
                    let path = format!("/{path}");
                    prepared.mounts.push(Mount::Layers { layers, path, target, readonly });
                }
                MountKind::Tmpfs { size_bytes } => {
                    let (size_bytes, mode) = (size_bytes.unwrap_or(0), 0o1777);
                    prepared.mounts.push(Mount::Tmpfs {
                        readonly: false,
                        target,
                        size_bytes,
                        mode,
                        exec: true,
                        owner: None,
                    });
                }
                MountKind::Cache { id, from, mode, uid, gid, sharing } => {
                    // A step that mounts the same locked cache twice must not wait for itself.
                    let is_held = last_cache.replace(id) == Some(id) && *sharing == CacheSharing::Locked;
                    let sharing = if is_held { CacheSharing::Shared } else { *sharing };
                    let access = [*mode, *uid, *gid];
                    let cache = self.acquire_cache(id, sharing, from.as_ref(), access, results, scratch)?;
                    prepared.bind(cache.path.clone(), target, readonly);
                    prepared.caches.push(cache);
                }
                MountKind::Secret { id, required, mode, uid, gid } => {
                    if let Some(content) = secret(id, *required)? {
                        let (mode, uid, gid, content) = (*mode, *uid, *gid, content.clone());
                        let access = FileAccess::ReadOnly;
                        let file = InjectedFile { target, uid, gid, mode, content, access };
                        prepared.secret_data.files.push(file);
                    }
                }
                MountKind::Ssh { id, required, mode, uid, gid } => {
                    if let Some(socket) = self.ssh_socket(id, *required, [*mode, *uid, *gid], scratch)? {
                        prepared.add_socket(socket, target)?;
                    }
                }
                MountKind::SecretVariable { id, name, required } => {
                    if let Some(content) = secret(id, *required)? {
                        let text = variable_value(id, content)?;
                        prepared.secret_data.env.push(format!("{name}={text}"));
                    }
                }
            }
        }
        // Mount parents first, or they would hide the mounts nested in them.
        prepared.mounts.sort_by_key(|mount| Path::new(mount.target()).components().count());
        Ok(prepared)
    }

    fn ssh_socket(
        &self,
        id: &str,
        required: bool,
        access: [u32; 3],
        scratch: &ScratchDir,
    ) -> Result<Option<SshSocket>, StepError> {
        match self.request.ssh_agents.as_ref().filter(|agents| agents.has_agent(id)) {
            Some(agents) => Ok(Some(agents.listen(id, &scratch.new_directory()?, access)?)),
            None if required => {
                Err(format!("SSH agent {id}: not found; pass this required agent with --ssh {id}").into())
            }
            None => Ok(None),
        }
    }

    fn acquire_cache(
        &self,
        id: &str,
        sharing: CacheSharing,
        from: Option<&(CopyFrom, String)>,
        access: [u32; 3],
        results: &StepResults,
        scratch: &ScratchDir,
    ) -> Result<CacheGuard, StepError> {
        // Each project has its own caches. A different owner or mode also selects a different cache.
        let id = format!("{}{}\0{id}\0{access:?}", self.request.cache_namespace, self.mount_owner());
        loop {
            // The lock hides a new cache from other steps until its initial content is copied.
            let filling = self.store.fill_lock.lock();
            let is_emptied = self.request.no_cache && !self.used_caches.lock().contains(&id);
            let cache = self.store.acquire_mount_cache(&id, sharing, is_emptied);
            match cache.inspect(|_| _ = self.used_caches.lock().insert(id.clone())) {
                Ok((cache, false)) => return Ok(cache),
                Ok((cache, true)) => {
                    let filled = self.fill_cache(&cache.path, from, access, results, scratch);
                    filled.inspect_err(|_| drop(step_cache::remove_path(&cache.path)))?;
                    return Ok(cache);
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => self.check_cancelled()?,
                Err(error) => return Err(error.into()),
            }
            drop(filling);
            std::thread::sleep(LOCK_RETRY_DELAY);
        }
    }

    fn fill_cache(
        &self,
        cache: &Path,
        from: Option<&(CopyFrom, String)>,
        [mode, uid, gid]: [u32; 3],
        results: &StepResults,
        scratch: &ScratchDir,
    ) -> Result<(), StepError> {
        if let Some((from, path)) = from {
            let source = self.mount_source(from, results, scratch)?;
            let flags = OFlags::RDONLY | OFlags::DIRECTORY;
            let target = open_host_directory(cache)?;
            let mut copier = Copier::new(target.as_fd(), || self.check_can_write());
            copier.copy_content(&open_in_root(&source, Path::new(path), flags)?, &target)?;
        }
        chown(cache, Some(Uid::from_raw(uid)), Some(Gid::from_raw(gid)))?;
        fs::set_permissions(cache, fs::Permissions::from_mode(mode))?;
        Ok(())
    }
}

/// Removes the mount points that the runtime created, so that they do not become part of the image.
pub(super) fn remove_mount_points(
    files: &Path,
    layers: &[PathBuf],
    targets: &[String],
    scratch: &ScratchDir,
) -> Result<(), StepError> {
    let before = MergedLayers::mount(layers, &scratch.new_directory()?)?;
    let written = open_host_directory(files)?;
    for target in targets {
        let mut path = Path::new(target.trim_start_matches('/'));
        while !path.as_os_str().is_empty() {
            let original = open_in_root(&before, path, OFlags::PATH | OFlags::NOFOLLOW)
                .and_then(|original| fstat(&original))
                .ok();
            // Resolve the path within the layer, so that no symlink written by the command can escape it.
            let Ok(parent) = open_in_root(&written, path.parent().unwrap_or(Path::new("")), OFlags::PATH)
            else {
                break;
            };
            let parent = real_path(&written, &parent)?;
            let stub = files.join(parent).join(path.file_name().unwrap_or_default());
            let Ok(found) = fs::symlink_metadata(&stub) else { break };
            // An image directory with unchanged metadata is in this layer only because it holds a new mount point.
            let is_unchanged = original.is_none_or(|original| {
                (original.st_mode, original.st_uid, original.st_gid)
                    == (found.mode(), found.uid(), found.gid())
                    && found.is_dir()
            });
            let removed = match is_unchanged {
                true if found.is_dir() => fs::remove_dir(&stub),
                true if found.is_file() && found.len() == 0 => fs::remove_file(&stub),
                _ => break,
            };
            match removed {
                Ok(()) => path = path.parent().unwrap_or(Path::new("")),
                Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => break,
                Err(error) => return Err(error.into()),
            }
        }
    }
    Ok(())
}

fn variable_value<'a>(id: &str, secret: &'a [u8]) -> Result<&'a str, String> {
    let text = std::str::from_utf8(secret).ok().filter(|text| !text.contains('\0'));
    text.ok_or_else(|| {
        format!("cannot use secret {id} as an environment variable: must be UTF-8 text without NUL bytes")
    })
}
