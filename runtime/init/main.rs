//! The init process of a container: `init PID`. It forwards signals to its child PID, reaps orphans and exits with that
//! child's exit code. All signals must be blocked when it starts.
//!
//! `build.rs` compiles this file on its own, without the standard library.

#![no_std]
#![no_main]

use core::arch::{asm, naked_asm};

const SIGCHLD: isize = 17;
const WNOHANG: usize = 1;
const PR_SET_NAME: usize = 15;
const EINTR: isize = 4;
/// A process that a signal killed has this value plus the signal number as its exit code, as in a shell.
const SIGNAL_EXIT_BASE: usize = 128;

#[cfg(target_arch = "x86_64")]
mod arch {
    pub const WAIT4: usize = 61;
    pub const KILL: usize = 62;
    pub const RT_SIGTIMEDWAIT: usize = 128;
    pub const PRCTL: usize = 157;
    pub const EXIT_GROUP: usize = 231;

    #[unsafe(naked)]
    #[unsafe(no_mangle)]
    extern "C" fn _start() -> ! {
        super::naked_asm!("mov rdi, rsp", "call {}", sym super::run)
    }

    /// # Safety
    /// The arguments must be valid for the system call.
    pub unsafe fn syscall(number: usize, [a, b, c, d]: [usize; 4]) -> isize {
        let result;
        // SAFETY: the kernel changes only these registers and the memory that the arguments point to.
        unsafe {
            super::asm!("syscall", inlateout("rax") number => result, in("rdi") a, in("rsi") b, in("rdx") c,
                in("r10") d, lateout("rcx") _, lateout("r11") _, options(nostack));
        }
        result
    }
}

#[cfg(target_arch = "aarch64")]
mod arch {
    pub const EXIT_GROUP: usize = 94;
    pub const KILL: usize = 129;
    pub const RT_SIGTIMEDWAIT: usize = 137;
    pub const PRCTL: usize = 167;
    pub const WAIT4: usize = 260;

    #[unsafe(naked)]
    #[unsafe(no_mangle)]
    extern "C" fn _start() -> ! {
        super::naked_asm!("mov x0, sp", "bl {}", sym super::run)
    }

    /// # Safety
    /// The arguments must be valid for the system call.
    pub unsafe fn syscall(number: usize, [a, b, c, d]: [usize; 4]) -> isize {
        let result;
        // SAFETY: the kernel changes only this register and the memory that the arguments point to.
        unsafe {
            super::asm!("svc 0", in("x8") number, inlateout("x0") a => result, in("x1") b, in("x2") c, in("x3") d,
                options(nostack));
        }
        result
    }
}

/// `stack` is the initial stack: the number of arguments, followed by their addresses.
unsafe extern "C" fn run(stack: *const *const u8) -> ! {
    // SAFETY: the launcher passes two arguments, and the name ends with a NUL byte.
    let command = unsafe {
        arch::syscall(arch::PRCTL, [PR_SET_NAME, c"init".as_ptr() as usize, 0, 0]);
        parse_number(*stack.add(2))
    };
    let all_signals = u64::MAX;
    loop {
        reap_exited(command);
        // SAFETY: the kernel reads the set, whose size is the last argument.
        let signal =
            unsafe { arch::syscall(arch::RT_SIGTIMEDWAIT, [&raw const all_signals as usize, 0, 0, 8]) };
        if signal > 0 && signal != SIGCHLD {
            // SAFETY: plain integers.
            unsafe { arch::syscall(arch::KILL, [command, signal.cast_unsigned(), 0, 0]) };
        }
    }
}

/// Reaps all exited children, and exits if the command is among them.
fn reap_exited(command: usize) {
    loop {
        let mut status = 0u32;
        // SAFETY: the kernel writes only the status.
        let pid = unsafe { arch::syscall(arch::WAIT4, [usize::MAX, &raw mut status as usize, WNOHANG, 0]) };
        let (signal, code) = (status as usize & 0x7f, status as usize >> 8 & 0xff);
        match pid {
            0 => return,
            _ if pid.cast_unsigned() == command => {
                exit(if signal == 0 { code } else { SIGNAL_EXIT_BASE + signal })
            }
            _ if pid < 0 && pid != -EINTR => exit(SIGNAL_EXIT_BASE),
            _ => {}
        }
    }
}

/// # Safety
/// `text` must point to a string that ends with a NUL byte.
unsafe fn parse_number(mut text: *const u8) -> usize {
    let mut number = 0;
    // SAFETY: the loop ends at the NUL byte at the latest.
    unsafe {
        while (*text).is_ascii_digit() {
            number = number * 10 + usize::from(*text - b'0');
            text = text.add(1);
        }
    }
    number
}

fn exit(code: usize) -> ! {
    loop {
        // SAFETY: a plain integer.
        unsafe { arch::syscall(arch::EXIT_GROUP, [code, 0, 0, 0]) };
    }
}

#[panic_handler]
fn panic(_: &core::panic::PanicInfo<'_>) -> ! {
    exit(SIGNAL_EXIT_BASE)
}
