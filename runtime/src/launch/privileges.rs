//! What the container's first process may do: its resource limits, user, groups and capabilities.

use std::io;

use rustix::fs::{Gid, Uid};
use rustix::io::Errno;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use rustix::thread::{
    CapabilitySet, CapabilitySets, configure_capability_in_ambient_set, remove_capability_from_bounding_set,
    set_capabilities, set_keep_capabilities, set_no_new_privs, set_thread_groups, set_thread_res_gid,
    set_thread_res_uid,
};

use super::blueprint::{Capabilities, Process, Rights};
use super::standard_files::StandardFiles;
use super::user::User;
use super::user_namespace::{UserNamespace, owner_outside};
use crate::apparmor;
use crate::failure::Failure;
use crate::spec::{Ulimit, limited_resource};

/// Open files of a process, soft and hard, where the specification says nothing and the daemon
/// itself may have so many. Docker's value.
const OPEN_FILES: u64 = 1_048_576;

/// Becomes the process's user, with its capabilities and its filter of system calls, and no way to more rights unless it is to
/// have one. With `users`, it moves into that user namespace.
pub fn take_on(
    process: &Process,
    user: &User,
    files: &StandardFiles,
    users: Option<&UserNamespace>,
) -> Result<(), Failure> {
    limit(&process.limits).map_err(|error| Failure::setup("set the container's ulimits", &error))?;
    let failed = |error: io::Error| Failure::setup("switch to the container's user", &error);
    let (owner, _) = owner_outside(users, (user.uid, user.gid)).map_err(failed)?;
    files.allow_reopening();
    files.give_to(owner).map_err(failed)?;
    if !process.new_privileges {
        set_no_new_privs(true).map_err(|error| failed(error.into()))?;
    }
    if let Some(users) = users {
        users.enter().map_err(|error| Failure::setup("enter the user namespace", &io::Error::from(error)))?;
    }
    // While this is root still: without the line above nobody else may.
    if !process.is_filtered_last() {
        process.filter.install().map_err(|error| Failure::setup("install the seccomp filter", &error))?;
    }
    let held = match process.rights {
        Rights::OfRoot(held) => {
            Capabilities::of_root(if user.uid == 0 { held } else { CapabilitySet::empty() }, held)
        }
        Rights::Exactly(held) => held,
    };
    become_ids((user.uid, user.gid), &user.groups, held).map_err(|error| failed(error.into()))
}

impl Process {
    /// Whoever can't get more rights may install a filter later, too.
    pub fn is_filtered_last(&self) -> bool {
        self.is_foreign_filter && !self.new_privileges
    }
}

impl Capabilities {
    /// What is held now, and what root gets back when it executes a program.
    fn of_root(held: CapabilitySet, bounding: CapabilitySet) -> Self {
        let none = CapabilitySet::empty();
        Self { bounding, effective: held, permitted: held, inheritable: none, ambient: none }
    }
}

/// Sets the AppArmor profile of the command. Call it while `/proc` is the host's: a container controls its own.
pub fn confine(process: &Process) -> Result<(), Failure> {
    let confined = process.apparmor_profile.as_deref().map_or(Ok(()), apparmor::confine);
    confined.map_err(|error| Failure::setup("set the AppArmor profile", &error))
}

/// Stays root, or becomes that of `users`, but for files only: of this process's own namespaces, of which that of mounts is a
/// container's.
pub fn keep_only_files(users: Option<&UserNamespace>) -> Result<(), Failure> {
    let files =
        CapabilitySet::CHOWN | CapabilitySet::DAC_OVERRIDE | CapabilitySet::FOWNER | CapabilitySet::FSETID;
    set_no_new_privs(true)
        .and_then(|()| users.map_or(Ok(()), UserNamespace::enter))
        .and_then(|()| become_ids((0, 0), &[], Capabilities::of_root(files, files)))
        .map_err(|error| Failure::setup("drop the container process's privileges", &io::Error::from(error)))
}

fn limit(given: &[Ulimit]) -> io::Result<()> {
    if !given.iter().any(|limit| limit.name == "nofile") {
        let own = getrlimit(Resource::Nofile).maximum.unwrap_or(u64::MAX);
        let files = Some(OPEN_FILES.min(own));
        setrlimit(Resource::Nofile, Rlimit { current: files, maximum: files })?;
    }
    for Ulimit { name, soft, hard } in given {
        if let Some(resource) = limited_resource(name) {
            setrlimit(resource, Rlimit { current: Some(*soft), maximum: Some(*hard) })?;
        }
    }
    Ok(())
}

fn become_ids((uid, gid): (u32, u32), groups: &[u32], held: Capabilities) -> Result<(), Errno> {
    limit_capabilities(held.bounding)?;
    let groups: Vec<Gid> = groups.iter().copied().map(Gid::from_raw).collect();
    set_thread_groups(&groups)?;
    // The kernel would take all capabilities away from everybody but root.
    set_keep_capabilities(true)?;
    let (uid, gid) = (Uid::from_raw(uid), Gid::from_raw(gid));
    set_thread_res_gid(gid, gid, gid)?;
    set_thread_res_uid(uid, uid, uid)?;
    let Capabilities { effective, permitted, inheritable, ambient, .. } = held;
    set_capabilities(None, CapabilitySets { effective, permitted, inheritable })?;
    set_keep_capabilities(false)?;
    ambient.iter().try_for_each(|capability| configure_capability_in_ambient_set(capability, true))
}

/// What root gets back when it executes a program.
fn limit_capabilities(held: CapabilitySet) -> Result<(), Errno> {
    for bit in 0..u64::BITS {
        let capability = CapabilitySet::from_bits_retain(1 << bit);
        if held.contains(capability) {
            continue;
        }
        match remove_capability_from_bounding_set(capability) {
            Ok(()) => {}
            // The kernel knows no more.
            Err(Errno::INVAL) => break,
            Err(error) => return Err(error),
        }
    }
    Ok(())
}
