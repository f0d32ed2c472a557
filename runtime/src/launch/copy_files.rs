//! Files out of a running container and into it, as an archive.
//!
//! A process does it whose root directory is the container's, so no path leads out of there, whatever links the container
//! makes meanwhile. It is outside of the PID namespace, where nobody sees it; it runs no program and no library of the
//! container; and it may do with files what root may, and nothing else.

use std::io::{self, BufWriter, Write};
use std::os::fd::OwnedFd;
use std::path::Path;

use swarm_archive::{Place, pack, unpack};

use super::exec::{self, Parts};
use super::rootfs::RootFs;
use super::standard_files::{StandardFiles, begin_session};
use super::{privileges, refuse, seccomp};
use crate::container_directory::Launch;
use crate::failure::Failure;
use crate::spec::CopySpec;
use crate::sys::{self, exit_now};

/// Pieces of the archive: half of a pipe.
const PIECE_BYTES: usize = 32 << 10;

/// Does it, and says on the error output why it cannot be done. `report` is where that and the beginning are told.
pub fn run(launch: &Launch, copy: &CopySpec, mut parts: Parts, report: OwnedFd) -> ! {
    let users = parts.users.take();
    let prepared = prepare(launch, parts, &report);
    let (files, filter) = prepared.unwrap_or_else(|failure| refuse(&report, failure));
    let installed = files.install();
    drop(files);
    let Ok(report) = installed.and_then(|()| sys::keep_only_standard_and(report, 0)) else { exit_now(1) };
    if let Err(failure) = privileges::keep_only_files(users.as_ref()) {
        refuse(&report, failure);
    }
    if let Err(error) = exec::become_harmless().and_then(|()| filter.install()) {
        refuse(&report, Failure::setup("drop privileges before copying files", &error));
    }
    // Who copies is hung up on as a command is: with its process group.
    if let Err(error) = begin_session(false) {
        refuse(&report, Failure::setup("start the command in a new session (setsid)", &error));
    }
    exec::wait_for_word(&report);
    // Its end says that the copying has begun.
    drop(report);
    match copy_files(copy) {
        Ok(()) => exit_now(0),
        Err(error) => {
            let _ = writeln!(io::stderr(), "{error}");
            exit_now(1)
        }
    }
}

fn prepare(
    launch: &Launch,
    parts: Parts,
    report: &OwnedFd,
) -> Result<(StandardFiles, seccomp::Program), Failure> {
    let Parts { init, standard, nothing, .. } = parts;
    let filter = seccomp::program(&launch.spec)?;
    exec::enter(&launch.cgroup, init)?;
    let root = RootFs::of_this_process()?;
    Ok((StandardFiles::open(standard, nothing, &root, report)?, filter))
}

fn copy_files(copy: &CopySpec) -> io::Result<()> {
    match copy {
        CopySpec::Out { path, name, follow } => {
            pack(Path::new(path), name, *follow, BufWriter::with_capacity(PIECE_BYTES, io::stdout()))
        }
        CopySpec::In { path, owners } => {
            let Place { directory, name } = Place::of(Path::new(path))?;
            // So that the other side packs it under the right name.
            let mut out = io::stdout();
            writeln!(out, "{}", name.unwrap_or_default())?;
            out.flush()?;
            unpack(io::stdin(), &directory, *owners)
        }
    }
}
