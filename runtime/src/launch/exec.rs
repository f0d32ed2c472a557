//! Running one more command in a container that runs already.
//!
//! The shim forks a helper for it, outside of the container's PID namespace: nobody in the container sees it, so nobody can
//! trace it or look through it while it still has the host's rights. It enters the other namespaces, becomes the command's
//! user, takes on the system call filter, lets go of every file, and only then forks the process that is born inside and
//! becomes the command (CVE-2016-9962, CVE-2019-5736, CVE-2024-21626). The kernel makes that one the shim's own child.
//!
//! Whatever is looked up in the container is looked up by the helper: a file system that hangs holds nobody else.

use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};

use rustix::process::{DumpableBehavior, set_dumpable_behavior};
use rustix::thread::{ThreadNameSpaceType, move_into_thread_name_spaces};

use super::blueprint::{Identity, Process};
use super::command::Command;
use super::rootfs::RootFs;
use super::standard_files::{StandardFiles, Wanted, begin_session};
use super::user_namespace::UserNamespace;
use super::{Report, privileges, profile, refuse, set_oom_score, subreaper, user};
use crate::cgroup::Cgroup;
use crate::failure::Failure;
use crate::fd_passing;
use crate::spec::{ContainerSpec, ExecSpec};
use crate::sys::{self, Fork, exit_now};

/// What the helper is given.
#[derive(Debug)]
pub struct Parts {
    /// The container's first process.
    pub init: OwnedFd,
    /// The container's, if it has one of its own.
    pub users: Option<UserNamespace>,
    pub standard: Wanted,
    /// What is read where there is nothing to read.
    pub nothing: OwnedFd,
    /// Run the command under a subreaper, so that it leaves no zombies.
    pub reaps_orphans: bool,
}

/// All that the command needs but a process.
struct Prepared {
    command: Command,
    files: StandardFiles,
}

/// Terminals that programs of every image know.
const TERMINAL_KIND: &str = "TERM=xterm";

/// Makes a process in this container that becomes the command. `report` is where [`Report`]s go: its last copy closes when
/// the command runs.
pub fn run(cgroup: &Cgroup, process: &Process, parts: Parts, report: OwnedFd) -> ! {
    let reaps_orphans = parts.reaps_orphans;
    if reaps_orphans {
        let _ = sys::set_title(subreaper::TITLE.to_bytes());
    }
    let Prepared { command, files } = match prepare(cgroup, process, parts, &report) {
        Ok(prepared) => prepared,
        Err(failure) => refuse(&report, failure),
    };
    // What is forked from here on may be seen: it holds nothing, and may do nothing that its container may not.
    let installed = files.install();
    drop(files);
    let kept = installed.and_then(|()| sys::keep_only_standard_and(report, process.further_files));
    let Ok(report) = kept else { exit_now(1) };
    match become_harmless().and_then(|()| sys::fork_sibling()) {
        Ok(Fork::Parent { .. }) => exit_now(0),
        Ok(Fork::Child) => {
            wait_for_word(&report);
            let filter = if process.is_filtered_last() { process.filter.install() } else { Ok(()) };
            let reap =
                |()| if reaps_orphans { subreaper::continue_in_child(report.as_raw_fd()) } else { Ok(()) };
            match begin_session(process.terminal).and(filter).and_then(reap) {
                Ok(()) => refuse(&report, command.execute()),
                Err(error) => {
                    refuse(&report, Failure::setup("start the command in a new session (setsid)", &error))
                }
            }
        }
        Err(error) => refuse(&report, fork_failure(&error)),
    }
}

/// What an exec in a container of ours runs: as the container's own command, but for what it asks for.
pub fn process_of(spec: &ContainerSpec, exec: &ExecSpec) -> Result<Process, Failure> {
    let process = profile::process(spec)?;
    let kind = exec.terminal.map(|_| TERMINAL_KIND.to_owned()).into_iter();
    let user = exec.user.clone().unwrap_or_else(|| spec.user.clone());
    Ok(Process {
        args: exec.args.clone(),
        env: kind.chain(process.env).chain(exec.env.iter().cloned()).collect(),
        cwd: exec.cwd.clone().unwrap_or(process.cwd),
        user: Identity::Named { user, groups: spec.additional_groups.clone() },
        terminal: exec.terminal.is_some(),
        ..process
    })
}

fn prepare(cgroup: &Cgroup, process: &Process, parts: Parts, report: &OwnedFd) -> Result<Prepared, Failure> {
    let Parts { init, users, standard, nothing, reaps_orphans: _ } = parts;
    set_oom_score(process)?;
    privileges::confine(process)?;
    enter(cgroup, init)?;
    let root = RootFs::of_this_process()?;
    let user = user::resolve(&root, &process.user)?;
    let command = Command::new(&process.args, user.environment(&process.env))?;
    root.change_directory(&process.cwd)?;
    let files = StandardFiles::open(standard, nothing, &root, report)?;
    privileges::take_on(process, &user, &files, users.as_ref())?;
    Ok(Prepared { command, files })
}

/// Joins the container's cgroup and all of its namespaces but that of users; that of processes is for children only.
pub fn enter(cgroup: &Cgroup, init: OwnedFd) -> Result<(), Failure> {
    cgroup
        .join_legacy()
        .map_err(|error| Failure::setup("move the process into the container's cgroup", &error))?;
    let all = [libc::CLONE_NEWCGROUP, libc::CLONE_NEWNET, sys::CONTAINER_NAMESPACES];
    let all = all.into_iter().fold(0, |all, one| all | one);
    let all = ThreadNameSpaceType::from_bits_retain(all.cast_unsigned());
    move_into_thread_name_spaces(init.as_fd(), all).map_err(|error| match error {
        rustix::io::Errno::SRCH => ending(),
        error => Failure::setup("enter the container", &io::Error::from(error)),
    })
}

pub fn become_harmless() -> io::Result<()> {
    set_dumpable_behavior(DumpableBehavior::NotDumpable)?;
    sys::reset_signals()
}

/// The shim learns from the kernel who says that it is there, and from then on knows it as the command: it must know before
/// the command can end.
pub fn wait_for_word(report: &OwnedFd) {
    Report::Born.send(report, &[]);
    let mut word = [0];
    match fd_passing::receive(report, &mut word) {
        Ok(received) if received.length > 0 => {}
        Ok(_) | Err(_) => exit_now(1),
    }
}

/// Why there is no further process in the container.
pub fn fork_failure(error: &io::Error) -> Failure {
    match error.raw_os_error() {
        // The kernel's answer where the first process of a PID namespace has ended.
        Some(libc::ENOMEM) => ending(),
        Some(libc::EAGAIN) => Failure::Setup {
            step: "start another process in the container".to_owned(),
            reason: "the container has reached its PID limit".to_owned(),
        },
        _ => Failure::setup("start another process in the container", error),
    }
}

fn ending() -> Failure {
    Failure::Setup { step: "enter the container".to_owned(), reason: "the container is exiting".to_owned() }
}
