//! The machine's switches for forwarding packets.

use std::{fs, io};

use crate::error::OpenError;

const FORWARDING: &str = "/proc/sys/net/ipv4/ip_forward";
const IPV6_FORWARDING: &str = "/proc/sys/net/ipv6/conf/all/forwarding";
const IPV6_SETTINGS: &str = "/proc/sys/net/ipv6/conf";

/// Lets the machine forward packets; gives whether it did not before. It stays so afterwards: others may have come to rely
/// on it.
pub fn enable_forwarding() -> Result<bool, OpenError> {
    switch_on(FORWARDING, || Ok(()))
}

/// Makes the calling thread's namespace like a server that was just installed.
pub fn disable_forwarding() -> Result<(), OpenError> {
    fs::write(FORWARDING, "0").map_err(|source| OpenError::Forwarding { path: FORWARDING, source })
}

/// Whether devices of this machine can have IPv6 addresses: its kernel may lack them, or its operator have switched them off.
pub fn has_ipv6() -> bool {
    let switch = fs::read_to_string(format!("{IPV6_SETTINGS}/default/disable_ipv6"));
    switch.is_ok_and(|text| text.trim() == "0")
}

/// The same for IPv6. A machine that forwards no longer believes the routers that tell it about themselves, and would lose its way
/// out: so every device that listens to them is told to go on with it.
pub fn enable_ipv6_forwarding() -> Result<bool, OpenError> {
    const LISTEN: &str = "1";
    const LISTEN_ALWAYS: &str = "2";
    switch_on(IPV6_FORWARDING, || {
        for device in fs::read_dir(IPV6_SETTINGS)? {
            let setting = device?.path().join("accept_ra");
            // The device may be gone already.
            if fs::read_to_string(&setting).is_ok_and(|text| text.trim() == LISTEN) {
                let _ = fs::write(&setting, LISTEN_ALWAYS);
            }
        }
        Ok(())
    })
}

fn switch_on(path: &'static str, prepare: impl FnOnce() -> io::Result<()>) -> Result<bool, OpenError> {
    let switch = || {
        if fs::read_to_string(path)?.trim() == "1" {
            return Ok(false);
        }
        prepare()?;
        fs::write(path, "1").map(|()| true)
    };
    switch().map_err(|source| OpenError::Forwarding { path, source })
}
