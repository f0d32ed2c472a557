//! The shim's startup: waits for the start message, forks the container's first process, and responds to the daemon.

use std::error::Error;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use nix::sys::signal::{SigSet, Signal};
use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};
use rustix::pipe::{PipeFlags, pipe_with};
use rustix::process::{Pid, PidfdFlags, WaitOptions, getpid, pidfd_open, waitpid};
use rustix::thread::ThreadNameSpaceType;
use serde_json::json;

use super::control_protocol;
use super::mount_sources::{self, Bind};
use super::start_protocol::{self, StartResponse};
use super::storage_fencing::NfsMounts;
use crate::confidential::{ConfidentialData, truncate_to_env};
use crate::container_directory::{ContainerDir, LaunchRecord, ProcessRecord};
use crate::failure::Failure;
use crate::fd_passing::{self, JsonMessage, receive_json};
use crate::launch::blueprint::Blueprint;
use crate::launch::hooks::{self, HookContext};
use crate::launch::stdio::StdioSpec;
use crate::launch::user_namespace::UserNamespace;
use crate::launch::{self, LaunchInputs, LaunchReport, profile};
use crate::process::ProcessId;
use crate::spec::{ContainerSpec, Hooks, OCI_VERSION, WindowSize};
use crate::sys::{self, Fork, exit_now};

#[derive(Debug)]
pub struct StartedContainer {
    pub init_pid: Pid,
    pub streams: ContainerStreams,
    pub control_socket: OwnedFd,
    /// The memfd with confidential environment variables for later exec commands, see [`crate::confidential`].
    pub secrets_memfd: Option<OwnedFd>,
    /// Whether the container expects a client to attach, see [`ContainerSpec::stdin`].
    pub awaits_client: bool,
    /// The time since boot at which the container is frozen unless its lease is renewed.
    pub lease_deadline: Option<Duration>,
    /// The NFS mounts that the container may write to only while it has a lease.
    pub nfs_mounts: Option<NfsMounts>,
    /// Descriptors that the shim keeps open while the container runs.
    pub kept_fds: Vec<OwnedFd>,
}

#[derive(Debug)]
pub enum ContainerStreams {
    Pipes {
        /// `None` if the container has no stdin.
        stdin: Option<OwnedFd>,
        stdout: OwnedFd,
        stderr: OwnedFd,
    },
    /// The shim keeps the slave end open, so that the terminal does not hang up if the container closes its stdio.
    Terminal { master: OwnedFd, slave: OwnedFd },
}

/// Starts the container in this directory. Returns `None` after a failure, which is reported to the daemon.
pub fn start(directory: &ContainerDir) -> Option<StartedContainer> {
    let socket = match take_socket() {
        Ok(socket) => socket,
        Err(error) => {
            note!("internal error: the container's supervisor process has no socket to swarmd: {error}");
            return None;
        }
    };
    let result = become_shim()
        .and_then(|()| start_protocol::receive_start(&socket))
        .map_err(|error| Failure::setup("set up the container's supervisor process", &error))
        .and_then(|files| match files {
            Some(files) => launch(directory, files),
            None => exit_now(super::EXIT_NOT_STARTED),
        });
    let (response, started) = match result {
        Ok((init, started)) => (StartResponse::Started(init), Some(started)),
        Err(failure) => (StartResponse::Failed(failure), None),
    };
    start_protocol::send_response(&socket, &response);
    started
}

/// Takes the daemon's socket from stdin and puts `/dev/null` there, so no other file becomes descriptor 0.
fn take_socket() -> io::Result<UnixStream> {
    let socket = io::stdin().as_fd().try_clone_to_owned()?;
    let null = File::open("/dev/null")?;
    sys::set_stdio([null.as_fd(), io::stdout().as_fd(), io::stderr().as_fd()])?;
    Ok(socket.into())
}

/// Leaves the daemon's session and prepares this process to be the container's parent.
fn become_shim() -> io::Result<()> {
    rustix::process::setsid()?;
    rustix::process::chdir("/")?;
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o022));
    rustix::thread::set_thread_groups(&[])?;
    // As a subreaper, the shim reaps the orphans of the launching process.
    rustix::process::set_child_subreaper(Some(getpid()))?;
    crate::process::protect_from_oom_killer();
    let mut blocked = SigSet::empty();
    for signal in [Signal::SIGCHLD, Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP, Signal::SIGPIPE] {
        blocked.add(signal);
    }
    blocked.thread_block()?;
    // The program was executed through a descriptor, whose number would otherwise be the process name.
    rustix::thread::set_name(c"swarm-shim")?;
    Ok(())
}

fn launch(
    directory: &ContainerDir,
    mut files: start_protocol::StartFiles,
) -> Result<(ProcessId, StartedContainer), Failure> {
    let launch = prepare_launch(directory)?;
    let binds = Bind::from_mounts(&launch.spec.mounts);
    let bind_sources = mount_sources::open_or_create(&binds, &launch, directory)?;
    let failed = |error: io::Error| Failure::setup("start the container's PID 1", &error);
    let user_namespace =
        launch.spec.private_users.then(UserNamespace::create_private).transpose().map_err(failed)?;
    let (report, report_end) =
        socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)
            .map_err(|error| failed(error.into()))?;
    let (outer, stdio) = create_streams(&launch.spec).map_err(failed)?;
    let shim = pidfd_open(getpid(), PidfdFlags::empty()).map_err(|error| failed(error.into()))?;
    let cgroup = files.cgroup.as_ref().map(AsFd::as_fd);
    let shared_namespaces = launch.spec.shared_namespaces();
    match sys::fork_into(cgroup, sys::CONTAINER_NAMESPACES & !shared_namespaces).map_err(failed)? {
        Fork::Child => {
            drop((outer, report, files.cgroup, files.kept_fds));
            let blueprint = blueprint_with_secrets(&launch, files.secrets_memfd.as_ref());
            let (hooks, state) = (launch.spec.hooks.clone(), hook_state(directory, &launch, 0));
            let netns = files.netns.map(|it| (ThreadNameSpaceType::NETWORK, it));
            let inputs = LaunchInputs {
                directory: directory.clone(),
                cgroup: &launch.cgroup,
                namespaces_to_join: netns.into_iter().collect(),
                user_namespace,
                bind_sources,
                stdio,
                shim_pidfd: Some(shim),
                start_listener: None,
                hook_context: HookContext { hooks, state },
            };
            match blueprint {
                Ok(blueprint) => launch::run(blueprint, inputs, report_end),
                Err(failure) => launch::fail_launch(&report_end, failure),
            }
        }
        Fork::Parent { child } => {
            let (secrets_memfd, kept_fds) = (files.secrets_memfd.take(), std::mem::take(&mut files.kept_fds));
            let bind_sources = launch.spec.lease.map(|_| bind_sources);
            drop((stdio, report_end, shim, files, user_namespace));
            let identity = ProcessId::from_pid(child).map_err(failed)?;
            let init_pid = Pid::from_raw(child).expect("a process number");
            let terminal = await_command(&report, init_pid, || run_create_hooks(directory, &launch, child))?;
            let streams =
                outer.or(terminal).ok_or_else(|| failed(io::Error::other("no terminal was allocated")))?;
            let control_socket = control_protocol::listen(directory).map_err(|error| {
                Failure::setup("create the container's socket for exec and attach", &error)
            })?;
            let shim_id = ProcessId::from_pid(getpid().as_raw_nonzero().get()).map_err(failed)?;
            ProcessRecord { shim: shim_id, init: identity }.write(directory).map_err(failed)?;
            // The shim sets the CPU limit, because the daemon may be killed first, and a short command's cgroup is gone
            // before the daemon learns of the start.
            let limited = launch.cgroup.limit_cpu(&launch.spec.resources);
            limited.map_err(|error| Failure::setup("set the container's CPU limit", &error))?;
            let secrets_memfd = secrets_memfd.map(truncate_to_env).transpose().map_err(failed)?.flatten();
            let (awaits_client, lease_deadline) = (launch.spec.stdin, launch.spec.lease);
            let nfs_mounts = bind_sources.and_then(|it| NfsMounts::collect_from(init_pid, &binds, it));
            let started = StartedContainer {
                init_pid,
                streams,
                control_socket,
                secrets_memfd,
                awaits_client,
                lease_deadline,
                nfs_mounts,
                kept_fds,
            };
            Ok((identity, started))
        }
    }
}

/// Reads the launch configuration, and writes the OCI bundle if hooks need it.
fn prepare_launch(directory: &ContainerDir) -> Result<LaunchRecord, Failure> {
    let launch = LaunchRecord::read(directory)
        .map_err(|error| Failure::setup("read the container's launch configuration", &error))?;
    if launch.spec.hooks != Hooks::default() {
        write_bundle(directory)?;
    }
    Ok(launch)
}

fn blueprint_with_secrets(launch: &LaunchRecord, memfd: Option<&OwnedFd>) -> Result<Blueprint, Failure> {
    let secrets = memfd.map(ConfidentialData::from_memfd).transpose();
    let secrets =
        secrets.map_err(|error| Failure::setup("pass secrets and configs to the container", &error))?;
    profile::build_blueprint(launch, secrets.unwrap_or_default())
}

fn run_create_hooks(directory: &ContainerDir, launch: &LaunchRecord, pid: i32) -> Result<(), Failure> {
    let state = hook_state(directory, launch, pid).to_string();
    hooks::run(&launch.spec.hooks.prestart, &state)?;
    hooks::run(&launch.spec.hooks.create_runtime, &state)
}

/// Returns the OCI state that is passed to hooks.
fn hook_state(directory: &ContainerDir, launch: &LaunchRecord, pid: i32) -> serde_json::Value {
    let (id, bundle, annotations) = (&launch.spec.id, directory.path(), &launch.spec.labels);
    json!({
        "ociVersion": OCI_VERSION, "id": id, "status": "creating", "pid": pid, "bundle": bundle,
        "annotations": annotations,
    })
}

/// Writes a minimal `config.json`, in which hooks look up the container's root.
fn write_bundle(directory: &ContainerDir) -> Result<(), Failure> {
    let config = json!({ "ociVersion": OCI_VERSION, "root": { "path": directory.join("rootfs") } });
    fs::write(directory.join("config.json"), config.to_string())
        .map_err(|error| Failure::setup("write config.json for OCI hooks", &error))
}

/// Creates the shim's and the container's ends of the stdio pipes. A terminal is instead created inside the container.
fn create_streams(spec: &ContainerSpec) -> io::Result<(Option<ContainerStreams>, StdioSpec)> {
    if spec.terminal {
        return Ok((None, StdioSpec::Terminal(WindowSize::default())));
    }
    let (stdin_end, stdin) = if spec.stdin {
        pipe_with(PipeFlags::CLOEXEC).map(|(a, b)| (Some(a), Some(b)))?
    } else {
        (None, None)
    };
    let (stdout, stdout_end) = pipe_with(PipeFlags::CLOEXEC)?;
    let (stderr, stderr_end) = pipe_with(PipeFlags::CLOEXEC)?;
    let stdio = StdioSpec::Pipes { stdin: stdin_end, stdout: stdout_end, stderr: stderr_end };
    Ok((Some(ContainerStreams::Pipes { stdin, stdout, stderr }), stdio))
}

/// Handles the first process's reports until its command runs, and returns its terminal, if any.
fn await_command(
    report: &OwnedFd,
    init: Pid,
    hooks: impl Fn() -> Result<(), Failure>,
) -> Result<Option<ContainerStreams>, Failure> {
    let failed = |error: &dyn Error| Failure::setup("check whether the container's PID 1 started", error);
    let (mut executing, mut terminal) = (false, None);
    while let Some(JsonMessage { content, files, .. }) =
        receive_json(report).map_err(|error| failed(&error))?
    {
        match content.map_err(|reason| failed(&io::Error::other(reason)))? {
            LaunchReport::Executing => executing = true,
            LaunchReport::Failed(failure) => return Err(failure),
            LaunchReport::Terminal => {
                let ends = <[OwnedFd; 2]>::try_from(files);
                terminal = ends.ok().map(|[master, slave]| ContainerStreams::Terminal { master, slave });
            }
            LaunchReport::AwaitingAck => {
                hooks()?;
                fd_passing::send(report, b"!", &[]).map_err(|error| failed(&error))?;
            }
        }
    }
    if executing {
        return Ok(terminal);
    }
    Err(Failure::Setup {
        step: "create the container".to_owned(),
        reason: format!("PID 1 exited with {}", describe_exit(init)),
    })
}

/// Reaps a process and describes its exit for an error message. The usual cause is a low memory limit.
fn describe_exit(process: Pid) -> String {
    let status = waitpid(Some(process), WaitOptions::empty());
    match status.ok().flatten().map(|(_, status)| status) {
        Some(status) if status.signaled() => {
            format!("signal {}", status.terminating_signal().unwrap_or_default())
        }
        Some(status) => format!("code {}", status.exit_status().unwrap_or_default()),
        None => "an unknown status".to_owned(),
    }
}
