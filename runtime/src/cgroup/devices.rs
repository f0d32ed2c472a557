//! Restricts a container to the default devices and those that its spec grants.
//!
//! A container may have `CAP_MKNOD`, so without this filter its root user could read the host's disks. Cgroup v1 has
//! the `devices` controller for this, and v2 runs a BPF program on each open.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::path::Path;

use super::{Cgroup, CgroupError, CgroupLayout, Controller, write_file};
use crate::devices::DeviceNode;
use crate::spec::ContainerSpec;
pub use crate::spec::DeviceRule;

/// The character devices that every container may open: null, zero, full, random, urandom, tty and ptmx.
const DEFAULT_DEVICES: [(i32, i32); 7] = [(1, 3), (1, 5), (1, 7), (1, 8), (1, 9), (5, 0), (5, 2)];
/// The major number of pseudo terminals. All their minor numbers may be opened.
const PTY_MAJOR: i32 = 136;

impl ContainerSpec {
    /// Returns the rules of the container's device filter. `nodes` are the devices that were found for the spec.
    pub(crate) fn device_rules_with(&self, nodes: &[DeviceNode]) -> Vec<DeviceRule> {
        nodes.iter().map(DeviceRule::from).chain(self.device_rules.iter().cloned()).collect()
    }
}

impl From<&DeviceNode> for DeviceRule {
    fn from(node: &DeviceNode) -> Self {
        let DeviceNode { block, major, minor, access, .. } = node;
        Self { is_block: Some(*block), major: Some(*major), minor: Some(*minor), access: access.clone() }
    }
}

#[derive(Debug)]
pub enum DeviceFilter {
    /// Rules in the files of the v1 `devices` controller.
    Legacy,
    /// The loaded BPF program for containers without additional devices.
    Unified(OwnedFd),
}

impl DeviceFilter {
    pub fn prepare(layout: &CgroupLayout) -> io::Result<Self> {
        let is_legacy = layout.has_legacy(Controller::Devices);
        if is_legacy { Ok(Self::Legacy) } else { load_program(&[]).map(Self::Unified) }
    }

    /// Restricts a new cgroup to the default devices and those in `rules`.
    pub fn restrict(&self, cgroup: &Cgroup, rules: &[DeviceRule]) -> Result<(), CgroupError> {
        match (self, cgroup.legacy_directory(Controller::Devices), &cgroup.unified) {
            (Self::Legacy, Some(path), _) => restrict_legacy(path, rules),
            (Self::Unified(program), _, Some(path)) => {
                let attached = match rules {
                    [] => attach_program(program, path),
                    rules => load_program(rules).and_then(|program| attach_program(&program, path)),
                };
                attached.map_err(|e| CgroupError::new("restrict device access for cgroup", path, e))
            }
            (Self::Legacy, None, _) | (Self::Unified(_), _, None) => {
                unreachable!("the form was chosen for this host")
            }
        }
    }
}

fn load_program(rules: &[DeviceRule]) -> io::Result<OwnedFd> {
    let program = build_program(rules);
    let attributes = LoadAttributes {
        program_type: PROGRAM_CGROUP_DEVICE,
        instruction_count: u32::try_from(program.len()).expect("a short program"),
        instructions_ptr: program.as_ptr() as u64,
        license_ptr: c"Apache-2.0".as_ptr() as u64,
        ..LoadAttributes::default()
    };
    let program = bpf(COMMAND_LOAD, &attributes)?;
    // SAFETY: the kernel has just returned this descriptor, so nothing else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(program) })
}

fn restrict_legacy(path: &Path, rules: &[DeviceRule]) -> Result<(), CgroupError> {
    write_file(&path.join("devices.deny"), "a")?;
    let allow = path.join("devices.allow");
    // Creating device nodes is harmless as long as opening them is restricted.
    write_file(&allow, "c *:* m")?;
    write_file(&allow, "b *:* m")?;
    for (major, minor) in DEFAULT_DEVICES {
        write_file(&allow, &format!("c {major}:{minor} rwm"))?;
    }
    let number = |number: Option<u32>| number.map_or("*".to_owned(), |number| number.to_string());
    for DeviceRule { is_block: block, major, minor, access } in rules {
        let (major, minor) = (number(*major), number(*minor));
        for (kind, is_block) in [('b', true), ('c', false)] {
            if block.is_none_or(|block| block == is_block) {
                write_file(&allow, &format!("{kind} {major}:{minor} {access}"))?;
            }
        }
    }
    write_file(&allow, &format!("c {PTY_MAJOR}:* rwm"))
}

fn attach_program(program: &OwnedFd, path: &Path) -> io::Result<()> {
    let directory = File::open(path)?;
    let attributes = AttachAttributes {
        target_fd: directory.as_raw_fd(),
        program_fd: program.as_raw_fd(),
        attach_type: ATTACH_CGROUP_DEVICE,
        flags: 0,
    };
    bpf(COMMAND_ATTACH, &attributes).map(drop)
}

// Constants from `linux/bpf.h`.
const COMMAND_LOAD: libc::c_int = 5;
const COMMAND_ATTACH: libc::c_int = 8;
const PROGRAM_CGROUP_DEVICE: u32 = 15;
const ATTACH_CGROUP_DEVICE: u32 = 6;
const TYPE_BLOCK: i32 = 1;
const TYPE_CHARACTER: i32 = 2;
const ACCESS_MKNOD: i32 = 1;
const ACCESS_READ: i32 = 2;
const ACCESS_WRITE: i32 = 4;

/// The `BPF_PROG_LOAD` member of `union bpf_attr`.
#[repr(C)]
#[derive(Default)]
struct LoadAttributes {
    program_type: u32,
    instruction_count: u32,
    instructions_ptr: u64,
    license_ptr: u64,
    log_level: u32,
    log_size: u32,
    log: u64,
    kernel_version: u32,
    flags: u32,
}

/// The `BPF_PROG_ATTACH` member of `union bpf_attr`.
#[repr(C)]
struct AttachAttributes {
    target_fd: i32,
    program_fd: i32,
    attach_type: u32,
    flags: u32,
}

/// The kernel's `struct bpf_insn`.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Instruction {
    code: u8,
    /// The destination register in the low four bits and the source register in the high four bits.
    registers: u8,
    offset: i16,
    immediate: i32,
}

const fn instruction(code: u8, registers: u8, offset: i16, immediate: i32) -> Instruction {
    Instruction { code, registers, offset, immediate }
}

/// Builds the BPF filter, which returns 1 to allow and 0 to deny. Its input is `struct bpf_cgroup_dev_ctx`: the access
/// in the upper half of the first word and the type in its lower half, then the major and minor number.
fn build_program(rules: &[DeviceRule]) -> Vec<Instruction> {
    const OP_LOAD: u8 = 0x61;
    const OP_MOVE: u8 = 0xbf;
    const OP_SHIFT_RIGHT: u8 = 0x77;
    const OP_AND: u8 = 0x57;
    const OP_MOVE_IMM: u8 = 0xb7;
    const OP_JUMP_EQ: u8 = 0x15;
    const OP_JUMP_NE: u8 = 0x55;
    const OP_EXIT: u8 = 0x95;
    let allow = [instruction(OP_MOVE_IMM, 0, 0, 1), instruction(OP_EXIT, 0, 0, 0)];
    let deny = [instruction(OP_MOVE_IMM, 0, 0, 0), instruction(OP_EXIT, 0, 0, 0)];
    let mut program = vec![
        // Register 2 holds the device type, 3 the access, 4 the major number and 5 the minor number.
        instruction(OP_LOAD, 0x12, 0, 0),
        instruction(OP_MOVE, 0x23, 0, 0),
        instruction(OP_SHIFT_RIGHT, 3, 0, 16),
        instruction(OP_AND, 2, 0, 0xffff),
        instruction(OP_LOAD, 0x14, 4, 0),
        instruction(OP_LOAD, 0x15, 8, 0),
        instruction(OP_JUMP_NE, 3, 2, ACCESS_MKNOD),
    ];
    program.extend(allow);
    for rule in rules {
        let granted = [('r', ACCESS_READ), ('w', ACCESS_WRITE), ('m', ACCESS_MKNOD)];
        let granted = granted.iter().filter(|(letter, _)| rule.access.contains(*letter));
        let denied =
            granted.fold(ACCESS_READ | ACCESS_WRITE | ACCESS_MKNOD, |denied, (_, bit)| denied & !bit);
        let kind = rule.is_block.map(|block| if block { TYPE_BLOCK } else { TYPE_CHARACTER });
        let numbers = [(4, rule.major), (5, rule.minor)];
        let numbers = numbers.into_iter().filter_map(|(register, it)| Some((register, it?.cast_signed())));
        let conditions: Vec<(u8, i32)> = kind.map(|kind| (2, kind)).into_iter().chain(numbers).collect();
        let grant = [
            // Compute the requested access bits that the rule does not grant, in register 1.
            instruction(OP_MOVE, 0x31, 0, 0),
            instruction(OP_AND, 1, 0, denied),
            instruction(OP_JUMP_NE, 1, 2, 0),
        ];
        for (remaining, (register, value)) in (0..conditions.len()).rev().zip(&conditions) {
            let jump_offset = i16::try_from(remaining + grant.len() + allow.len()).expect("a rule is short");
            program.push(instruction(OP_JUMP_NE, *register, jump_offset, *value));
        }
        program.extend(grant);
        program.extend(allow);
    }
    program.push(instruction(OP_JUMP_EQ, 2, 2, TYPE_CHARACTER));
    program.extend(deny);
    for (major, minor) in DEFAULT_DEVICES {
        program.push(instruction(OP_JUMP_NE, 4, 3, major));
        program.push(instruction(OP_JUMP_NE, 5, 2, minor));
        program.extend(allow);
    }
    program.push(instruction(OP_JUMP_NE, 4, 2, PTY_MAJOR));
    program.extend(allow);
    program.extend(deny);
    program
}

#[cfg(test)]
mod tests;

fn bpf<T>(command: libc::c_int, attributes: &T) -> io::Result<i32> {
    // SAFETY: the kernel reads only `size_of::<T>()` bytes, and the pointers in the structure outlive the call.
    let result =
        unsafe { libc::syscall(libc::SYS_bpf, command, attributes as *const T, std::mem::size_of::<T>()) };
    if result < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(i32::try_from(result).expect("an open file's number"))
}
