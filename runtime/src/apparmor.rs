//! Loads the AppArmor profiles and confines processes.

use std::fs::{self, OpenOptions};
use std::io::{self, Read, Write};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use rustix::thread::CapabilitySet;

use crate::spec::ContainerSpec;

pub const DEFAULT_PROFILE: &str = "swarm-default";
const PROFILE_SOURCE: &str = include_str!("apparmor.profile");
/// Allows everything. Without a profile, the host's profiles would attach to a container's programs by their paths.
/// It has a policy namespace of its own, so that the host's profiles do not restrict it as a peer either.
const PERMISSIVE_PROFILE: &str = ":swarm:swarm-permissive";
const PERMISSIVE_RULES: &str = "flags=(attach_disconnected, mediate_deleted) { \
    capability, change_profile, dbus, file, mount, network, pivot_root, ptrace, signal, umount, unix, }\n";

const PARSER_PATHS: [&str; 2] = ["/usr/sbin/apparmor_parser", "/sbin/apparmor_parser"];
const PARSER_TIMEOUT: Duration = Duration::from_secs(30);
const PARSER_POLL_INTERVAL: Duration = Duration::from_millis(5);
const MAX_ERROR_BYTES: u64 = 1024;

#[must_use]
pub fn is_enabled() -> bool {
    fs::read("/sys/module/apparmor/parameters/enabled").is_ok_and(|value| value.starts_with(b"Y"))
}

/// Checks that the default profile is loaded or that `apparmor_parser` accepts it, without loading it.
pub fn check_profile() -> io::Result<()> {
    if is_loaded() { Ok(()) } else { run_parser("--skip-kernel-load", PROFILE_SOURCE) }
}

/// Loads or replaces the profiles. Returns whether the host supports the default profile.
pub(crate) fn load_profile() -> bool {
    let load = |profile: &str, source: &str| {
        let warn = |error: &io::Error| {
            tracing::warn!(%error, profile, "cannot load an AppArmor profile; containers run without it");
        };
        run_parser("--replace", source).inspect_err(warn).is_ok()
    };
    let is_supported = is_enabled() && load(DEFAULT_PROFILE, PROFILE_SOURCE);
    if is_supported {
        load(PERMISSIVE_PROFILE, &format!("profile {PERMISSIVE_PROFILE} {PERMISSIVE_RULES}"));
    }
    is_supported
}

/// Loads the profile again if it was removed, e.g. by `aa-remove-unknown`.
pub(crate) fn reload_if_missing() {
    if !is_loaded() {
        load_profile();
    }
}

#[must_use]
pub fn is_loaded() -> bool {
    let profiles = fs::read_to_string("/sys/kernel/security/apparmor/profiles").unwrap_or_default();
    profiles.lines().any(|line| line.split(' ').next() == Some(DEFAULT_PROFILE))
}

/// Returns the container's profile. The default one forbids mounting, and tracing host processes.
pub(crate) fn profile_for(spec: &ContainerSpec, capabilities: CapabilitySet) -> Option<String> {
    let is_exempt =
        spec.host_pid || spec.seccomp_unconfined || capabilities.contains(CapabilitySet::SYS_ADMIN);
    (!spec.privileged).then(|| if is_exempt { PERMISSIVE_PROFILE } else { DEFAULT_PROFILE }.to_owned())
}

/// Applies a profile at the next `execve` of this process or its children. Our own profiles may be missing.
pub(crate) fn confine(profile: &str) -> io::Result<()> {
    let file = OpenOptions::new().write(true).open("/proc/self/attr/apparmor/exec");
    let is_unavailable =
        |error: &io::Error| matches!(error.raw_os_error(), Some(libc::ENOENT | libc::EINVAL));
    match file.and_then(|mut file| file.write_all(format!("exec {profile}").as_bytes())) {
        Err(error) if [DEFAULT_PROFILE, PERMISSIVE_PROFILE].contains(&profile) && is_unavailable(&error) => {
            Ok(())
        }
        result => result,
    }
}

fn run_parser(action: &str, profile: &str) -> io::Result<()> {
    let program = PARSER_PATHS.into_iter().find(|path| Path::new(path).exists());
    let program = program.ok_or_else(|| io::Error::other("apparmor_parser not found"))?;
    // The profile is smaller than a pipe's buffer, so this does not block.
    let (input, mut source) = io::pipe()?;
    // Otherwise the host's `parser.conf` decides whether the socket rules apply. Parsers before 3.0 lack the file and the syntax.
    if Path::new("/etc/apparmor.d/abi/3.0").exists() {
        source.write_all(b"abi <abi/3.0>,\n")?;
    }
    source.write_all(profile.as_bytes())?;
    drop(source);
    let mut parser = Command::new(program)
        .args([action, "--skip-cache"])
        .stdin(input)
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()?;
    let deadline = Instant::now() + PARSER_TIMEOUT;
    while parser.try_wait()?.is_none() {
        if Instant::now() >= deadline {
            parser.kill()?;
            parser.wait()?;
            return Err(io::Error::other("apparmor_parser timed out"));
        }
        std::thread::sleep(PARSER_POLL_INTERVAL);
    }
    if parser.wait()?.success() {
        return Ok(());
    }
    let mut message = Vec::new();
    if let Some(errors) = parser.stderr.take() {
        errors.take(MAX_ERROR_BYTES).read_to_end(&mut message)?;
    }
    Err(io::Error::other(format!("apparmor_parser failed: {}", String::from_utf8_lossy(&message).trim())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_profile_applies_unless_an_option_grants_what_it_forbids() {
        let plain = || ContainerSpec::new("web", ["true"]);
        assert!(PROFILE_SOURCE.contains(&format!("profile {DEFAULT_PROFILE} ")));
        assert_eq!(profile_for(&plain(), CapabilitySet::NET_ADMIN).as_deref(), Some(DEFAULT_PROFILE));
        assert_eq!(profile_for(&plain(), CapabilitySet::SYS_ADMIN).as_deref(), Some(PERMISSIVE_PROFILE));
        assert_eq!(profile_for(&ContainerSpec { privileged: true, ..plain() }, CapabilitySet::all()), None);
        for exempt in [
            ContainerSpec { host_pid: true, ..plain() },
            ContainerSpec { seccomp_unconfined: true, ..plain() },
        ] {
            assert_eq!(profile_for(&exempt, CapabilitySet::empty()).as_deref(), Some(PERMISSIVE_PROFILE));
        }
    }
}
