//! Creates a container from within the process that later executes its command.
//!
//! The shim forks this process into the container's cgroup and namespaces. The process sets up the root file system and
//! all mounts, pivots into the root, switches to the container's user and executes the command. The mounts are in a
//! private namespace and never appear on the host, and `execve` frees all memory used for the setup.

pub(crate) mod blueprint;
pub(crate) mod command;
pub(crate) mod copy_files;
mod detached_mounts;
mod devices;
pub(crate) mod exec;
mod fill_volume;
pub(crate) mod hooks;
pub(crate) mod injected_files;
mod merged_layers;
mod mounts;
mod privileges;
pub(crate) mod profile;
mod reaper;
pub(crate) mod rootfs;
pub(crate) mod seccomp;
pub(crate) mod stdio;
mod subreaper;
mod user;
pub(crate) mod user_namespace;
pub(crate) mod wait_for_start;
mod writable_copies;

use std::fs;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

use rustix::fs::Mode;
use rustix::io::Errno;
use rustix::process::umask;
use rustix::thread::{ThreadNameSpaceType, UnshareFlags, move_into_thread_name_spaces, unshare_unsafe};
use serde::{Deserialize, Serialize};

use crate::cgroup::Cgroup;
use crate::container_directory::{ContainerDir, IDLE_MARKER};
use crate::failure::Failure;
use crate::fd_passing::send_json;
use crate::process::has_exited;
use crate::sys::{self, exit_now};
use blueprint::{Blueprint, Process};
use command::Command;
use hooks::HookContext;
pub use merged_layers::{MergedLayers, read_layer};
pub(crate) use mounts::BindSource;
use mounts::{MountContext, Mounts};
use stdio::{StdioFiles, StdioSpec, start_session};
use user_namespace::UserNamespace;
use wait_for_start::StartListener;

#[derive(Debug)]
pub struct LaunchInputs<'a> {
    pub directory: ContainerDir,
    pub cgroup: &'a Cgroup,
    pub namespaces_to_join: Vec<(ThreadNameSpaceType, OwnedFd)>,
    pub user_namespace: Option<UserNamespace>,
    /// The opened sources of the bind mounts, in mount order.
    pub bind_sources: Vec<BindSource>,
    pub stdio: StdioSpec,
    /// A pidfd of the parent, whose death kills the container. With `None`, the container outlives its parent.
    pub shim_pidfd: Option<OwnedFd>,
    /// If set, the command runs only after a start request arrives on this socket.
    pub start_listener: Option<StartListener>,
    pub hook_context: HookContext,
}

/// A message that a launching process sends to the shim before it executes the command.
#[derive(Debug, Serialize, Deserialize)]
pub enum LaunchReport {
    /// The message carries the master and the slave end of the command's terminal, in that order.
    Terminal,
    /// The process is in the container and waits for the shim's acknowledgement.
    #[serde(rename = "Born")]
    AwaitingAck,
    /// Setup is complete, and only `execve` remains.
    Executing,
    Failed(Failure),
}

impl LaunchReport {
    /// Sends the report. Errors are ignored, because they mean that the shim has exited.
    pub fn send(&self, to: &OwnedFd, files: &[BorrowedFd<'_>]) {
        let _ = send_json(to, self, files);
    }
}

/// Makes the kernel kill this process when its parent, the shim, dies.
fn die_with_parent(shim: BorrowedFd<'_>) -> Result<(), Failure> {
    let failed = |error: &dyn std::error::Error| Failure::setup("start the container process", error);
    rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))
        .map_err(|error| failed(&error))?;
    // The shim may have died before the parent-death signal was set.
    match has_exited(shim) {
        Ok(false) => Ok(()),
        Ok(true) => Err(failed(&io::Error::other("its supervisor process (shim) exited unexpectedly"))),
        Err(error) => Err(failed(&error)),
    }
}

/// Creates the container and executes its command. Progress is reported on `report`, whose last copy closes when the
/// command runs or waits for a start request.
pub fn run(blueprint: Blueprint, inputs: LaunchInputs<'_>, report: OwnedFd) -> ! {
    let is_idle = inputs.directory.join(IDLE_MARKER).exists();
    let init_program = blueprint.process.init.then(reaper::load_program).and_then(Result::ok);
    let PreparedContainer { command, process, shim_pidfd, start_listener, hook_context } =
        match prepare_container(blueprint, inputs, &report) {
            Ok(ready) => ready,
            Err(failure) => fail_launch(&report, failure),
        };
    if let Err(failure) = prepare_exec(&process, &command, init_program, shim_pidfd.as_ref(), &report) {
        fail_launch(&report, failure);
    }
    if is_idle {
        idle(&report);
    }
    let report = match start_listener {
        None => report,
        Some(start_listener) => {
            if let Err(failure) = command.check_executable() {
                fail_launch(&report, failure);
            }
            LaunchReport::Executing.send(&report, &[]);
            drop(report);
            let Ok(starter) = start_listener.wait() else { exit_now(1) };
            starter
        }
    };
    if let Err(failure) = hook_context.run(&hook_context.hooks.start_container) {
        fail_launch(&report, failure);
    }
    if process.should_defer_seccomp()
        && let Err(error) = process.seccomp_filter.install()
    {
        fail_launch(&report, Failure::setup("install the seccomp filter", &error));
    }
    LaunchReport::Executing.send(&report, &[]);
    fail_launch(&report, command.execute())
}

/// Keeps the container's namespaces alive until the container is killed.
fn idle(report: &OwnedFd) -> ! {
    if let Err(error) = exec::harden_process() {
        fail_launch(report, Failure::setup("protect the container's PID 1", &error));
    }
    LaunchReport::Executing.send(report, &[]);
    sys::close_inherited_fds(report.as_raw_fd());
    loop {
        std::thread::sleep(std::time::Duration::from_hours(1));
    }
}

pub fn fail_launch(report: &OwnedFd, failure: Failure) -> ! {
    LaunchReport::Failed(failure).send(report, &[]);
    exit_now(1)
}

/// A container that is fully set up but has not executed its command yet.
struct PreparedContainer {
    command: Command,
    process: Process,
    shim_pidfd: Option<OwnedFd>,
    start_listener: Option<StartListener>,
    hook_context: HookContext,
}

fn prepare_container(
    blueprint: Blueprint,
    inputs: LaunchInputs<'_>,
    report: &OwnedFd,
) -> Result<PreparedContainer, Failure> {
    let LaunchInputs {
        directory,
        cgroup,
        namespaces_to_join,
        user_namespace,
        bind_sources,
        stdio,
        shim_pidfd,
        start_listener,
        hook_context,
    } = inputs;
    let (user_namespace, process) = (user_namespace.as_ref(), blueprint.process);
    if let Some(shim_pidfd) = &shim_pidfd {
        die_with_parent(shim_pidfd.as_fd())?;
    }
    set_oom_score(&process)?;
    enter_namespaces(cgroup, namespaces_to_join, blueprint.new_cgroup_namespace)?;
    set_uts_names(blueprint.hostname.as_deref(), blueprint.domain_name.as_deref())?;
    let root = rootfs::mount(&blueprint.root, &directory, user_namespace)?;
    root.check_mount_points()?;
    let user = user::resolve(&root, &process.user)?;
    let command = Command::new(&process.args, user.complete_environment(&process.env))?;
    umask(Mode::empty());
    let context = MountContext { directory: &directory, cgroup, user_namespace, bind_sources };
    let mounts = Mounts::mount_all(&root, &blueprint.mounts, context)?;
    if let Some(nodes) = &blueprint.devices {
        devices::populate_dev(&root, nodes, user_namespace)
            .map_err(|error| Failure::setup("create device nodes", &error))?;
    }
    let null = devices::open_null(&root).map_err(|error| Failure::setup("open /dev/null", &error))?;
    mounts.set_sysctls(&blueprint.sysctls)?;
    mounts
        .protect_paths(&root, &blueprint.read_only_paths, &blueprint.masked_paths, &null)
        .map_err(|error| Failure::setup("set up the container's masked and read-only paths", &error))?;
    let stdio = StdioFiles::open(stdio, null, &root, report)?;
    stdio.mount_console(&root)?;
    injected_files::mount(&root, &blueprint.injected_files, &directory, user_namespace)?;
    let workdir = root.make_workdir(&process.cwd)?;
    mounts.apply_read_only(&blueprint.mounts)?;
    umask(Mode::from_raw_mode(process.umask));
    if blueprint.read_only_root {
        root.make_read_only()?;
    }
    exec::wait_for_ack(report);
    hook_context.run(&hook_context.hooks.create_container)?;
    privileges::apply_apparmor(&process)?;
    root.enter(&workdir, blueprint.root_propagation)?;
    stdio
        .install()
        .and_then(|()| sys::limit_inherited_fds(process.extra_fd_count))
        .map_err(|error| Failure::setup("connect the container's stdout and stderr", &error))?;
    // From here on, use only system calls that every seccomp filter allows.
    privileges::drop_privileges(&process, &user, &stdio, user_namespace)?;
    Ok(PreparedContainer { command, process, shim_pidfd, start_listener, hook_context })
}

/// Resets signals and starts a new session. With `init`, the function returns in a child of the init process.
fn prepare_exec(
    process: &Process,
    command: &Command,
    init_program: Option<OwnedFd>,
    shim: Option<&OwnedFd>,
    report: &OwnedFd,
) -> Result<(), Failure> {
    if let Some(shim) = shim {
        // Switching the user cleared the parent-death signal. The signal is cleared again if the command switches
        // users, so the runtime also checks for orphans.
        die_with_parent(shim.as_fd())?;
    }
    sys::reset_signals().map_err(|error| Failure::setup("reset signals", &error))?;
    let failed = |error| Failure::setup("start the command in a new session (setsid)", &error);
    start_session(process.has_terminal && !process.init).map_err(failed)?;
    if process.init {
        reaper::continue_in_child(report.as_raw_fd(), init_program, command.environment())
            .map_err(|error| Failure::setup("start the init process", &error))?;
        start_session(process.has_terminal).map_err(failed)?;
    }
    Ok(())
}

/// Sets the OOM score adjustment. Otherwise the container would inherit the shim's OOM protection.
fn set_oom_score(process: &Process) -> Result<(), Failure> {
    let Some(score) = process.oom_score_adj else { return Ok(()) };
    fs::write("/proc/self/oom_score_adj", score.to_string())
        .map_err(|error| Failure::setup("set the container's OOM score adjustment", &error))
}

/// Joins the v1 cgroups, a new cgroup namespace and the existing namespaces, none of which the fork could set up.
fn enter_namespaces(
    cgroup: &Cgroup,
    namespaces: Vec<(ThreadNameSpaceType, OwnedFd)>,
    new_cgroup_namespace: bool,
) -> Result<(), Failure> {
    cgroup
        .join_legacy()
        .map_err(|error| Failure::setup("move the process into the container's cgroup", &error))?;
    let failed = |error: Errno| Failure::setup("set up the container's namespaces", &io::Error::from(error));
    if new_cgroup_namespace {
        // SAFETY: the process has one thread and shares no file table with another.
        unsafe { unshare_unsafe(UnshareFlags::NEWCGROUP) }.map_err(failed)?;
    }
    for (kind, namespace) in namespaces {
        move_into_thread_name_spaces(namespace.as_fd(), kind).map_err(failed)?;
    }
    rootfs::isolate_mounts()
}

fn set_uts_names(host: Option<&str>, domain: Option<&str>) -> Result<(), Failure> {
    let set = || {
        host.map_or(Ok(()), |name| rustix::system::sethostname(name.as_bytes()))?;
        domain.map_or(Ok(()), |name| rustix::system::setdomainname(name.as_bytes()))
    };
    set().map_err(|error| Failure::setup("set the host name", &io::Error::from(error)))
}
