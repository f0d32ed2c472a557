//! The system calls that a container may make: an allow-list in the spirit of Docker's default
//! profile, as a program for the kernel's filter.
//!
//! Three verdicts: allowed, `EPERM` for what is known and refused, `ENOSYS` for `clone3` (whose
//! flags a filter cannot see, so that C libraries fall back to `clone`) and for calls newer than
//! this list (so that programs fall back to older ones). Allowed numbers are looked up by binary
//! search over their ranges: the program stays short, and the kernel, which runs it once for each
//! call to learn which need no run at all, installs it quickly.

mod assemble;
#[cfg_attr(target_arch = "x86_64", path = "seccomp/compat_x86.rs")]
#[cfg_attr(target_arch = "aarch64", path = "seccomp/compat_arm.rs")]
mod compat;
mod names;
mod oci_filter;
mod syscalls;

use std::io;

use libc::sock_filter;
use rustix::thread::CapabilitySet;

use crate::failure::Failure;
use crate::spec::{ContainerSpec, capabilities};
pub use oci_filter::Filter;

/// A finished program; an empty one filters nothing.
#[derive(Debug, Clone, Default)]
pub struct Program {
    steps: Vec<sock_filter>,
    flags: libc::c_ulong,
}

/// The program for a container with the capabilities of this specification: a call that only
/// makes sense with a capability is allowed with it.
pub fn program(spec: &ContainerSpec) -> Result<Program, Failure> {
    if spec.privileged || spec.seccomp_unconfined {
        return Ok(Program::default());
    }
    let held = capabilities::of(spec)
        .map_err(|error| Failure::setup("determine the container's Linux capabilities", &error))?;
    let mut allowed: Vec<libc::c_long> = syscalls::ALWAYS.to_vec();
    for (capability, calls) in syscalls::WITH_CAPABILITY {
        if held.contains(*capability) {
            allowed.extend_from_slice(calls);
        }
    }
    let namespaces = if held.contains(CapabilitySet::SYS_ADMIN) {
        allowed.extend_from_slice(&[libc::SYS_clone, libc::SYS_clone3]);
        assemble::Namespaces::Allowed
    } else {
        assemble::Namespaces::Refused
    };
    Ok(Program { steps: assemble(&allowed, namespaces), flags: 0 })
}

/// The program for these calls, whether a 64-bit or a 32-bit program makes them.
fn assemble(allowed: &[libc::c_long], namespaces: assemble::Namespaces) -> Vec<sock_filter> {
    /// From here on all machines number alike.
    const COMMON_NUMBERS: u32 = 424;
    let here: Vec<u32> =
        allowed.iter().map(|call| u32::try_from(*call).expect("system call numbers are small")).collect();
    let mut there: Vec<u32> = here.iter().copied().filter(|call| *call >= COMMON_NUMBERS).collect();
    there.extend(compat::NUMBERS.iter().filter(|(call, _)| allowed.contains(call)).map(|(_, there)| there));
    there.extend(compat::ONLY_THERE.iter().map(|(_, there)| there));
    assemble::program(&[(&assemble::HERE, here), (&compat::MACHINE, there)], namespaces)
}

impl Program {
    /// Installs it for this process and all that it becomes. Needs `no_new_privs`, or the host's root.
    pub fn install(&self) -> io::Result<()> {
        if self.steps.is_empty() {
            return Ok(());
        }
        let program = libc::sock_fprog {
            len: u16::try_from(self.steps.len()).map_err(io::Error::other)?,
            filter: self.steps.as_ptr().cast_mut(),
        };
        // SAFETY: the kernel copies the program, which outlives the call and is not written to.
        let result = unsafe {
            libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, self.flags, &raw const program)
        };
        if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
    }
}

#[cfg(test)]
mod tests;
