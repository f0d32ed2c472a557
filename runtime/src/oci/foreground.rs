//! Runs a `ContainerSpec` in the foreground, without a shim. The container dies with the calling process.

use std::fs::DirBuilder;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};
use rustix::process::{PidfdFlags, getpid, pidfd_open};

use super::create::{await_created, stdio_spec};
use super::{ContainerRecord, Containers, Error, supervise_child};
use crate::allocator::allow_huge_pages;
use crate::cgroup::{CpusetMode, DeviceFilter};
use crate::confidential::ConfidentialData;
use crate::container_directory::LaunchRecord;
use crate::devices;
use crate::launch::hooks::HookContext;
use crate::launch::stdio::StdioSpec;
use crate::launch::user_namespace::UserNamespace;
use crate::launch::{self, LaunchInputs, profile};
use crate::process::ProcessId;
use crate::shim::mount_sources::{self, Bind};
use crate::spec::{ContainerSpec, Hooks, WindowSize};
use crate::sys::{self, Fork};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ForegroundNetwork {
    Host,
    /// A private namespace without connectivity.
    None,
}

impl Containers {
    /// Runs and then removes a container, and returns its shell-style exit code. The caller must be single-threaded.
    pub fn run(&self, spec: ContainerSpec, network: ForegroundNetwork) -> Result<i32, Error> {
        let invalid = |reason: String| Error::Config { path: "options".into(), reason };
        spec.validate().map_err(|error| invalid(error.to_string()))?;
        let (id, directory) = (spec.id.clone(), self.directory(&spec.id));
        DirBuilder::new().mode(0o700).create(directory.path()).map_err(|source| match source.kind() {
            io::ErrorKind::AlreadyExists => Error::Exists(id.clone()),
            _ => Error::Io { action: "create the container's directory".to_owned(), source },
        })?;
        allow_huge_pages();
        let parent = Path::new(super::CGROUP_PARENT);
        self.cgroup_layout.create_parent(parent)?;
        let cgroup = self.cgroup_layout.cgroup(parent, &id, CpusetMode::Inherited);
        let mut record = ContainerRecord {
            bundle: directory.path().to_owned(),
            created: jiff::Timestamp::now().to_string(),
            init: None,
            cgroup,
            annotations: spec.labels.clone(),
        };
        let result = self.run_recorded(spec, network, &mut record);
        self.clean_up(&id, &record)?;
        result
    }

    fn run_recorded(
        &self,
        spec: ContainerSpec,
        network: ForegroundNetwork,
        record: &mut ContainerRecord,
    ) -> Result<i32, Error> {
        let failed = || Error::io("start the container");
        let directory = self.directory(&spec.id);
        record.write(&directory).map_err(failed())?;
        let shim = ProcessId::from_pid(getpid().as_raw_pid()).map_err(failed())?;
        let devices = devices::find(&spec).map_err(Error::io("find the container's devices"))?;
        let private_network = network == ForegroundNetwork::None;
        let cgroup = record.cgroup.clone();
        let launch = LaunchRecord { spec, private_network, cgroup, devices, shared: Vec::new(), shim };
        launch.cgroup.create(&launch.spec.resources)?;
        if !launch.spec.privileged {
            let rules = launch.spec.device_rules_with(&launch.devices);
            let program = DeviceFilter::prepare(&self.cgroup_layout)
                .map_err(Error::io("set up the cgroup rules that restrict container access to devices"))?;
            program.restrict(&launch.cgroup, &rules)?;
        }
        let bind_sources = mount_sources::open(&Bind::from_mounts(&launch.spec.mounts), &[])?;
        let user_namespace =
            launch.spec.private_users.then(UserNamespace::create_private).transpose().map_err(failed())?;
        let (report, report_end) =
            socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)
                .map_err(|error| failed()(error.into()))?;
        let stdio = match launch.spec.terminal {
            true => StdioSpec::Terminal(WindowSize::default()),
            false => stdio_spec(None).map_err(failed())?,
        };
        let own_pidfd = pidfd_open(getpid(), PidfdFlags::empty()).map_err(|error| failed()(error.into()))?;
        let shared_namespaces = launch.spec.shared_namespaces();
        let network_namespace = if private_network { libc::CLONE_NEWNET } else { 0 };
        let unified = launch.cgroup.open_unified()?;
        let namespaces_to_join = sys::CONTAINER_NAMESPACES & !shared_namespaces | network_namespace;
        match sys::fork_into(unified.as_ref().map(AsFd::as_fd), namespaces_to_join).map_err(failed())? {
            Fork::Child => {
                drop((report, unified));
                let blueprint = profile::build_blueprint(&launch, ConfidentialData::default());
                let cgroup = &launch.cgroup;
                let (namespaces_to_join, shim, start_listener) = (Vec::new(), Some(own_pidfd), None);
                let hook_context = HookContext { hooks: Hooks::default(), state: serde_json::Value::Null };
                let inputs = LaunchInputs {
                    directory,
                    cgroup,
                    namespaces_to_join,
                    user_namespace,
                    bind_sources,
                    stdio,
                    shim_pidfd: shim,
                    start_listener,
                    hook_context,
                };
                match blueprint {
                    Ok(blueprint) => launch::run(blueprint, inputs, report_end),
                    Err(failure) => launch::fail_launch(&report_end, failure),
                }
            }
            Fork::Parent { child } => {
                drop((report_end, stdio, bind_sources, user_namespace));
                record.init = Some(ProcessId::from_pid(child).map_err(failed())?);
                record.write(&directory).map_err(failed())?;
                let terminal = await_created(&report, || Ok(()))?;
                launch.cgroup.limit_cpu(&launch.spec.resources)?;
                supervise_child(child, terminal.as_ref()).map_err(Error::io("wait for the container"))
            }
        }
    }
}
