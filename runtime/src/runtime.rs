//! The crate's entry point: starts, adopts and removes containers.

mod kept_layers;
mod layer_reuse;

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Component, Path, PathBuf};

use swarm_remove::remove_tree;

use crate::apparmor;
use crate::cgroup::{Cgroup, CgroupLayout, CpusetMode, DeviceFilter};
use crate::container::Container;
use crate::container_directory::{
    ContainerDir, LaunchRecord, PRIVATE_MOUNTS_DIR, ProcessRecord, WRITABLE_DIRS,
};
use crate::devices;
use crate::disk_usage::{DiskUsage, measure_container};
use crate::error::{AdoptError, OpenError, RemoveError, StartError};
use crate::exit::Exit;
use crate::hung_paths::HungPaths;
use crate::logs::{LogLimits, Reader};
use crate::process::has_exited;
use crate::shared_directories::SharedDirectories;
use crate::shim::{self, FdHolder, HeldResource, ReadOnlyProgram, Spawner};
use crate::spec::{ContainerSpec, Mount, Network};

#[derive(Debug, Clone)]
pub struct RuntimeConfig {
    /// The absolute path of the container directories, which must not be on overlayfs. It is created with mode 0700.
    pub root: PathBuf,
    /// The parent of the containers' cgroups, relative to each hierarchy's mount, e.g. `swarm` or `swarm/node-1`.
    pub cgroup_parent: String,
    /// The program whose `shim` subcommand calls [`shim::main`].
    pub shim_executable: PathBuf,
    pub log_limits: LogLimits,
}

impl RuntimeConfig {
    /// Returns a configuration with the current executable as the shim and the default log limits.
    #[must_use]
    pub fn new(root: PathBuf, cgroup_parent: String) -> Self {
        let shim_executable = PathBuf::from("/proc/self/exe");
        Self { root, cgroup_parent, shim_executable, log_limits: LogLimits::default() }
    }
}

/// Manages the containers in one root directory.
#[derive(Debug)]
pub struct Runtime {
    pub(crate) config: RuntimeConfig,
    cgroup_parent: PathBuf,
    cgroup_layout: CgroupLayout,
    device_filter: DeviceFilter,
    spawner: Spawner,
    hung_paths: HungPaths,
    shared_directories: SharedDirectories,
    uses_apparmor: bool,
    /// Held while a writable layer is marked as synced or moved.
    layer_lock: std::sync::Mutex<()>,
}

/// A container that an earlier daemon left behind.
#[derive(Debug)]
pub struct FoundContainer {
    pub id: String,
    pub state: FoundState,
}

#[derive(Debug)]
pub enum FoundState {
    Running(Container),
    Exited(Exit),
    /// The container never started, or its shim was killed. [`Runtime::remove`] kills any remaining processes.
    Lost,
}

impl Runtime {
    /// Creates the root directory and the cgroup parent, and detects the host's features.
    pub fn open(config: RuntimeConfig) -> Result<Self, OpenError> {
        if !rustix::process::geteuid().is_root() {
            return Err(OpenError::NotRoot);
        }
        if !config.root.is_absolute() {
            return Err(OpenError::RelativeRoot { root: config.root });
        }
        let parent = parse_cgroup_parent(&config.cgroup_parent)?;
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&config.root)
            .map_err(|source| OpenError::CreateRoot { root: config.root.clone(), source })?;
        let cgroup_layout = CgroupLayout::detect().map_err(OpenError::Layout)?;
        cgroup_layout.create_parent(&parent)?;
        let device_filter = DeviceFilter::prepare(&cgroup_layout).map_err(OpenError::Devices)?;
        let program = ReadOnlyProgram::open(&config.shim_executable, &config.root)
            .map_err(|source| OpenError::Shim { program: config.shim_executable.clone(), source })?;
        let shared_directories = SharedDirectories::open(&config.root)
            .map_err(|source| OpenError::ReadRoot { root: config.root.clone(), source })?;
        let spawner = Spawner::new(program, cgroup_layout.shim_cgroup(&parent));
        Ok(Self {
            config,
            cgroup_parent: parent,
            cgroup_layout,
            device_filter,
            spawner,
            shared_directories,
            hung_paths: HungPaths::default(),
            uses_apparmor: apparmor::load_profile(),
            layer_lock: std::sync::Mutex::default(),
        })
    }

    /// Starts a container and waits until its command runs. After an error, nothing is left behind.
    pub fn start(&self, spec: ContainerSpec) -> Result<Container, StartError> {
        self.check_spec(&spec)?;
        self.make_directory(&spec.id)?;
        self.start_or_clean_up(spec, Self::remove)
    }

    /// Restarts an exited container with its writable layer and log, or creates the container if it does not exist. The
    /// host must not have rebooted since the last run, because the layer is written without syncs. Fails if the
    /// container is still running or does not start; the earlier layer and log are then kept.
    pub fn restart(&self, spec: ContainerSpec) -> Result<Container, StartError> {
        self.check_spec(&spec)?;
        let (id, directory) = (spec.id.clone(), self.directory(&spec.id));
        if !directory.path().exists() {
            return self.start(spec);
        }
        if matches!(self.read_state(&id), Ok(FoundState::Running(_))) {
            return Err(StartError::Exists { id });
        }
        let cleared =
            self.kill_container(&id).map_err(io::Error::other).and_then(|()| directory.remove_run_files());
        cleared.map_err(|source| StartError::Prepare { id, step: "the container directory", source })?;
        self.start_or_clean_up(spec, Self::kill_container)
    }

    fn check_spec(&self, spec: &ContainerSpec) -> Result<(), StartError> {
        let id = || spec.id.clone();
        spec.validate().map_err(|invalid| StartError::Invalid { id: id(), invalid })?;
        self.hung_paths
            .find_hung_source(spec)
            .map_or(Ok(()), |failure| Err(StartError::Failed { id: id(), failure }))
    }

    fn start_or_clean_up(
        &self,
        spec: ContainerSpec,
        clean_up: fn(&Self, &str) -> Result<(), RemoveError>,
    ) -> Result<Container, StartError> {
        let id = spec.id.clone();
        if self.uses_apparmor {
            apparmor::reload_if_missing();
        }
        let started = self.start_in_directory(spec);
        if let Err(StartError::Failed { failure, .. }) = &started {
            self.hung_paths.record_failure(failure);
        }
        if started.is_err()
            && let Err(error) = clean_up(self, &id)
        {
            tracing::warn!(container.id = id, %error, "cannot clean up a container that failed to start; its files or cgroup may remain");
        }
        started
    }

    fn make_directory(&self, id: &str) -> Result<(), StartError> {
        let directory = self.directory(id);
        let created = DirBuilder::new().mode(0o700).create(directory.path());
        created.map_err(|source| match source.kind() {
            io::ErrorKind::AlreadyExists => StartError::Exists { id: id.to_owned() },
            _ => StartError::Prepare { id: id.to_owned(), step: "the container directory", source },
        })
    }

    fn start_in_directory(&self, mut spec: ContainerSpec) -> Result<Container, StartError> {
        let id = spec.id.clone();
        let directory = self.directory(&id);
        let prepare = |step| {
            let id = id.clone();
            move |source| StartError::Prepare { id, step, source }
        };
        let shim = shim::spawn(&self.spawner, &directory, self.config.log_limits).map_err(|source| {
            StartError::Shim { id: id.clone(), program: self.spawner.program().name().to_owned(), source }
        })?;
        // The shim process loads while the container's directory and cgroup are prepared.
        let (network, kept) = (std::mem::take(&mut spec.network), std::mem::take(&mut spec.kept_fds));
        let confidential =
            std::mem::take(&mut spec.confidential).to_memfd().map_err(prepare("its secrets and configs"))?;
        let devices = devices::find(&spec).map_err(prepare("its devices"))?;
        let sets = &spec.resources;
        let has_cpusets = sets.is_adjustable || sets.cpuset_cpus.is_some() || sets.cpuset_mems.is_some();
        let cpusets = if has_cpusets { CpusetMode::Separate } else { CpusetMode::Inherited };
        let cgroup = self.cgroup_layout.cgroup(&self.cgroup_parent, &id, cpusets);
        let limited = cgroup.create(&spec.resources).and_then(|()| match spec.privileged {
            true => Ok(()),
            false => self.device_filter.restrict(&cgroup, &spec.device_rules_with(&devices)),
        });
        limited.map_err(|source| StartError::Cgroup { id: id.clone(), source })?;
        self.shared_directories
            .record_writable(&spec)
            .map_err(prepare("the list of host directories that containers can write to"))?;
        let shared = self.shared_directories.dirs_containing_sources(&spec);
        create_private_directories(&mut spec, &directory)
            .map_err(prepare("the container's private directories"))?;
        let launch = LaunchRecord {
            shared,
            private_network: matches!(network, Network::Netns(_)),
            cgroup,
            devices,
            shim: shim.process(),
            spec,
        };
        launch.write(&directory).map_err(prepare("the container directory"))?;
        let netns = match &network {
            Network::Netns(netns) => Some(netns.as_fd()),
            Network::Host => None,
        };
        let unified =
            launch.cgroup.open_unified().map_err(|source| StartError::Cgroup { id: id.clone(), source })?;
        let (pidfd, init) = shim.launch(
            &id,
            netns,
            unified.as_ref().map(AsFd::as_fd),
            confidential.as_ref().map(AsFd::as_fd),
            &kept,
        )?;
        Ok(Container { id, directory, cgroup: launch.cgroup, init, shim_pidfd: pidfd })
    }

    /// Finds the containers that an earlier daemon started here. A container with unreadable files is `Lost`.
    pub fn adopt(&self) -> Result<Vec<FoundContainer>, AdoptError> {
        let path = &self.config.root;
        let failed = |source| AdoptError { path: path.clone(), source };
        let mut found = Vec::new();
        for entry in fs::read_dir(path).map_err(failed)? {
            let name = entry.map_err(failed)?.file_name();
            let Some(id) = name.to_str().filter(|id| ContainerSpec::is_valid_id(id)) else {
                continue;
            };
            let state = self.read_state(id).unwrap_or_else(|error| {
                tracing::warn!(container.id = id, %error, "cannot read the container's state files; treating the container as no longer running");
                FoundState::Lost
            });
            found.push(FoundContainer { id: id.to_owned(), state });
        }
        found.sort_by(|a, b| a.id.cmp(&b.id));
        Ok(found)
    }

    /// Whether the container is known to have started since the host booted. A power cut may leave its state missing or empty.
    pub fn started_in_this_boot(&self, id: &str) -> bool {
        let state = ProcessRecord::read(&self.directory(id)).ok().flatten();
        state.is_some_and(|state| {
            state.shim.boot.is_none() || state.shim.boot == crate::process::current_boot_id().ok()
        })
    }

    fn read_state(&self, id: &str) -> io::Result<FoundState> {
        let directory = self.directory(id);
        if let Some(exit) = Exit::read(&directory)? {
            return Ok(FoundState::Exited(exit));
        }
        let Some(ProcessRecord { shim, init }) = ProcessRecord::read(&directory)? else {
            return Ok(FoundState::Lost);
        };
        match shim.open()? {
            Some(shim) if !has_exited(shim.as_fd())? => Ok(FoundState::Running(Container {
                id: id.to_owned(),
                cgroup: self.cgroup(&directory, id),
                directory,
                init,
                shim_pidfd: shim,
            })),
            // The shim may have written the exit record between the two checks.
            _ => Ok(Exit::read(&directory)?.map_or(FoundState::Lost, FoundState::Exited)),
        }
    }

    /// Kills and removes a container. A missing container is not an error, and a retry after an error is safe.
    pub fn remove(&self, id: &str) -> Result<(), RemoveError> {
        self.kill_container(id)?;
        remove_tree(self.config.root.join(id))
            .map_err(|source| RemoveError::Directory { id: id.to_owned(), source })
    }

    /// Kills a container's processes and removes its cgroup, but keeps its directory. A retry after an error is safe.
    pub fn kill_container(&self, id: &str) -> Result<(), RemoveError> {
        if !ContainerSpec::is_valid_id(id) {
            return Err(RemoveError::InvalidId(id.to_owned()));
        }
        let directory = self.directory(id);
        let shim = |source| RemoveError::Shim { id: id.to_owned(), source };
        // Any process that survives this step is killed again below.
        let _ = self.cgroup(&directory, id).kill_if_frozen();
        // An unreadable record must not prevent the rest of the cleanup.
        match ProcessRecord::read(&directory) {
            Ok(Some(state)) => shim::kill_with_container(state.shim, Some(state.init)).map_err(shim)?,
            Ok(None) | Err(_) => {
                if let Ok(launch) = LaunchRecord::read(&directory) {
                    shim::kill_with_container(launch.shim, None).map_err(shim)?;
                }
            }
        }
        self.cgroup(&directory, id)
            .destroy()
            .map_err(|source| RemoveError::Cgroup { id: id.to_owned(), source })
    }

    /// Deletes the writable layer, but keeps the log and exit record. Skips a running container and a kept layer.
    /// Retrying is safe.
    pub fn discard_writable_layer(&self, id: &str) -> Result<(), RemoveError> {
        let failed = |source| RemoveError::Directory { id: id.to_owned(), source };
        match self.read_state(id).map_err(failed)? {
            FoundState::Running(_) => Ok(()),
            FoundState::Exited(_) | FoundState::Lost => {
                let directory = self.config.root.join(id);
                self.directory(id).unmark_synced().map_err(failed)?;
                let parts =
                    WRITABLE_DIRS.iter().map(|name| directory.join(OsStr::from_bytes(name.to_bytes())));
                parts.filter(|part| !part.is_symlink()).try_for_each(remove_tree).map_err(failed)
            }
        }
    }

    /// Moves the writable layer of an exited container to `target`, where it can serve as a layer of other containers.
    /// `target` must not exist and must be on the same file system.
    pub fn move_layer(&self, id: &str, target: &Path) -> io::Result<()> {
        match self.read_state(id)? {
            FoundState::Running(_) => Err(io::Error::other(format!("container {id} is still running"))),
            FoundState::Exited(_) | FoundState::Lost => fs::rename(self.directory(id).join("upper"), target),
        }
    }

    /// Measures the writable layer, and stops above `stop_at_bytes`. Deleted files that are still open do not count.
    pub fn layer_usage(&self, id: &str, stop_at_bytes: u64) -> io::Result<DiskUsage> {
        measure_container(self.directory(id).path(), stop_at_bytes)
    }

    /// Returns the layers of all containers that have not exited. A container that is still starting may be missing.
    /// Fails if a container's files cannot be read, because any layer may then be in use.
    pub fn layers_in_use(&self) -> io::Result<BTreeSet<PathBuf>> {
        Ok(self.specs_in_use()?.into_iter().flat_map(|spec| spec.layers).collect())
    }

    /// Like [`Self::layers_in_use`], but returns the sources of bind mounts. After an error, any path may be in use.
    pub fn bind_sources_in_use(&self) -> io::Result<BTreeSet<PathBuf>> {
        let mounts = self.specs_in_use()?.into_iter().flat_map(|spec| spec.mounts);
        let source = |mount| match mount {
            Mount::Bind { source, .. } => Some(source),
            Mount::Nfs { .. } | Mount::Tmpfs { .. } | Mount::Layers { .. } => None,
        };
        Ok(mounts.filter_map(source).collect())
    }

    fn specs_in_use(&self) -> io::Result<Vec<ContainerSpec>> {
        let mut specs = Vec::new();
        for entry in fs::read_dir(&self.config.root)? {
            let name = entry?.file_name();
            let Some(id) = name.to_str().filter(|id| ContainerSpec::is_valid_id(id)) else { continue };
            let directory = self.directory(id);
            if Exit::read(&directory).is_ok_and(|exit| exit.is_some()) {
                continue;
            }
            // A container that ran when the host went down has no exit record, and its other records may be corrupt.
            if !self.cgroup(&directory, id).exists() {
                continue;
            }
            match LaunchRecord::read(&directory) {
                Ok(launch) => specs.push(launch.spec),
                Err(error)
                    if error.kind() == io::ErrorKind::NotFound
                        && ProcessRecord::read(&directory)?.is_none() => {}
                Err(error) => return Err(error),
            }
        }
        Ok(specs)
    }

    /// Returns a reader for a container's log, which is available until the container is removed.
    #[must_use]
    pub fn log_reader(&self, id: &str, options: crate::logs::ReadOptions) -> Reader {
        Reader::new(self.directory(id).log_dir(), options)
    }

    /// The directory of a container's log files, for [`crate::logs::Cursor`]. It exists after the first output.
    #[must_use]
    pub fn log_directory(&self, id: &str) -> PathBuf {
        self.directory(id).log_dir()
    }

    /// Drops a deleted directory from the list of those that containers could write to.
    pub fn forget_removed_directory(&self, directory: &Path) -> io::Result<()> {
        self.shared_directories.forget_removed(directory)
    }

    /// Starts a process that keeps a copy of `file` open even if this process dies. It replaces the previous holder of
    /// `resource`. Fails if the holder does not start, or this process cannot retrieve the file from it.
    ///
    /// If `subcommand` is not empty, the holder runs the program with those arguments and `file` as stdin. The holder
    /// counts as started once it closes stderr.
    pub fn replace_fd_holder(
        &self,
        resource: HeldResource,
        file: BorrowedFd<'_>,
        subcommand: &[&OsStr],
    ) -> io::Result<FdHolder> {
        if let Some(before) = self.fd_holder(resource) {
            before.kill()?;
        }
        FdHolder::start(&self.spawner, resource, file, subcommand)
    }

    /// Starts a process that keeps `file` open, like [`Self::replace_fd_holder`], but does not kill earlier ones.
    pub fn add_fd_holder(
        &self,
        resource: HeldResource,
        file: BorrowedFd<'_>,
        subcommand: &[&OsStr],
    ) -> io::Result<FdHolder> {
        FdHolder::start(&self.spawner, resource, file, subcommand)
    }

    /// Returns all helper processes that keep `resource` open, including those that earlier daemons started.
    #[must_use]
    pub fn fd_holders(&self, resource: HeldResource) -> Vec<FdHolder> {
        FdHolder::find_all(self.spawner.cgroup(), resource).collect()
    }

    /// Returns a path at which other root processes can find the shim executable while this process lives.
    #[must_use]
    pub fn shim_program_path(&self) -> PathBuf {
        let own = self.spawner.program().path();
        Path::new(&format!("/proc/{}", std::process::id()))
            .join(own.strip_prefix("/proc/self").unwrap_or(&own))
    }

    /// Returns the helper process that keeps `resource` open, whether this or an earlier daemon started it.
    #[must_use]
    pub fn fd_holder(&self, resource: HeldResource) -> Option<FdHolder> {
        FdHolder::find(self.spawner.cgroup(), resource)
    }

    /// Removes the cgroup parent if no container is left. The runtime must not be used afterwards.
    pub fn remove_cgroup_parent(&self) {
        self.spawner.stop();
        self.cgroup_layout.remove_parent(&self.cgroup_parent);
    }

    /// Returns the cgroup in the container's launch record, or the configured cgroup if that record is unreadable.
    fn cgroup(&self, directory: &ContainerDir, id: &str) -> Cgroup {
        match LaunchRecord::read(directory) {
            Ok(launch) => launch.cgroup,
            Err(_) => self.cgroup_layout.cgroup(&self.cgroup_parent, id, CpusetMode::Separate),
        }
    }

    fn directory(&self, id: &str) -> ContainerDir {
        ContainerDir::new(self.config.root.join(id))
    }
}

/// Creates a private directory for each bind mount with a relative source, and makes that source absolute.
fn create_private_directories(spec: &mut ContainerSpec, directory: &ContainerDir) -> io::Result<()> {
    for mount in &mut spec.mounts {
        if let Mount::Bind { source, .. } = mount
            && source.is_relative()
        {
            *source = directory.join(PRIVATE_MOUNTS_DIR).join(&*source);
            fs::create_dir_all(source)?;
        }
    }
    Ok(())
}

/// Validates that the cgroup parent is a non-empty relative path without `..`.
fn parse_cgroup_parent(parent: &str) -> Result<PathBuf, OpenError> {
    let path = Path::new(parent);
    let is_descendant = path.components().all(|subcommand| matches!(subcommand, Component::Normal(_)));
    if is_descendant && !parent.is_empty() {
        Ok(path.to_owned())
    } else {
        Err(OpenError::CgroupParent { parent: parent.to_owned() })
    }
}
