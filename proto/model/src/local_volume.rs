//! Interprets the options of Docker's `local` volume driver, which are arguments of `mount`: `type`, `device` and `o`.

use std::collections::BTreeMap;

use crate::{BindFlags, Mount, MountKind};

const MAX_VALUE_BYTES: usize = 4 << 10;

/// The storage behind a volume's name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalVolume {
    pub kind: MountKind,
    /// Whether every mount of the volume is read-only.
    pub read_only: bool,
}

impl LocalVolume {
    pub const KEYS: [&str; 3] = ["type", "device", "o"];

    /// Checks the options of a new volume. As in Docker, their meaning is checked when the volume is mounted.
    pub fn check_options(options: &BTreeMap<String, String>) -> Result<(), String> {
        for (key, value) in options {
            if !Self::KEYS.contains(&key.as_str()) {
                return Err(format!("unknown volume option {key:?}; valid keys are type, device and o"));
            }
            if value.len() > MAX_VALUE_BYTES {
                return Err(format!("volume option {key} exceeds the limit of {MAX_VALUE_BYTES} bytes"));
            }
            if key == "o" && value.split(',').any(|flag| flag.starts_with("pass")) {
                return Err(
                    "a password in volume options is not supported: all operators can read them".into()
                );
            }
        }
        Ok(())
    }

    /// Returns `None` if the options describe an ordinary volume. A flag that restricts access takes effect or is an error.
    pub fn parse(options: &BTreeMap<String, String>) -> Result<Option<Self>, String> {
        Self::check_options(options)?;
        if options.values().all(String::is_empty) {
            return Ok(None);
        }
        let [kind, device, flags] = Self::KEYS.map(|key| options.get(key).map_or("", String::as_str));
        let mut flags: Vec<&str> = flags.split(',').map(str::trim).filter(|flag| !flag.is_empty()).collect();
        let read_only = is_set(&flags, "ro", "rw");
        flags.retain(|flag| read_only || *flag != "ro");
        // `mount` ignores the type of a bind mount.
        let kind = if flags.contains(&"bind") || flags.contains(&"rbind") {
            bind(device, &flags)?
        } else if matches!(kind, "nfs" | "nfs4") {
            nfs(device, &flags)?
        } else {
            return Err(format!(
                "volume type {kind:?} is not supported: only nfs, nfs4 and bind mounts (o=bind) are"
            ));
        };
        Ok(Some(Self { kind, read_only }))
    }

    /// Returns a mount of the volume, or of its subdirectory `subpath` unless that is empty.
    pub fn into_mount(self, target: String, read_only: bool, subpath: &str) -> Mount {
        let mut kind = self.kind;
        match &mut kind {
            _ if subpath.is_empty() => {}
            MountKind::Bind { source, .. } | MountKind::Nfs { source, .. } => {
                *source = format!("{}/{subpath}", source.trim_end_matches('/'));
            }
            MountKind::Volume { subpath: own, .. } => subpath.clone_into(own),
            MountKind::Anonymous { .. } | MountKind::Tmpfs { .. } => {}
        }
        Mount { kind, target, read_only: read_only || self.read_only }
    }
}

fn bind(device: &str, flags: &[&str]) -> Result<MountKind, String> {
    if device.is_empty() {
        return Err("a bind volume requires the option device=PATH".to_owned());
    }
    let flags = BindFlags {
        no_exec: is_set(flags, "noexec", "exec"),
        no_symfollow: is_set(flags, "nosymfollow", "symfollow"),
    };
    Ok(MountKind::Bind { source: device.to_owned(), create: false, flags })
}

/// As in `mount`, the last of a flag and its opposite applies.
fn is_set(flags: &[&str], flag: &str, opposite: &str) -> bool {
    flags.iter().rfind(|it| [flag, opposite].contains(it)) == Some(&flag)
}

fn nfs(device: &str, flags: &[&str]) -> Result<MountKind, String> {
    let (named_server, path) = match device.find(":/") {
        Some(colon) => (&device[..colon], &device[colon + 1..]),
        None => ("", device),
    };
    // The kernel connects to `addr`, whichever server the device names.
    let server = flags.iter().rev().find_map(|flag| flag.strip_prefix("addr=")).unwrap_or(named_server);
    let source = match server {
        "" => return Err("the NFS server address is missing; add the option o=addr=SERVER".to_owned()),
        _ if server.contains(':') && !server.starts_with('[') => format!("[{server}]:{path}"),
        _ => format!("{server}:{path}"),
    };
    let others: Vec<&str> = flags.iter().copied().filter(|flag| !flag.starts_with("addr=")).collect();
    Ok(MountKind::Nfs { source, options: others.join(",") })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn describe(options: &str, subpath: &str) -> String {
        let pairs = options.split_whitespace().filter_map(|pair| pair.split_once('='));
        let volume = LocalVolume::parse(&pairs.map(|(key, value)| (key.into(), value.into())).collect());
        let Mount { kind, read_only, .. } = match volume {
            Ok(Some(volume)) => volume.into_mount("/v".to_owned(), false, subpath),
            Ok(None) => return "ordinary".to_owned(),
            Err(error) => return error,
        };
        let access = if read_only { "ro" } else { "rw" };
        match kind {
            MountKind::Bind { source, create: false, flags } => {
                flags.names().fold(format!("{access} bind {source}"), |text, flag| text + " " + flag)
            }
            MountKind::Nfs { source, options } => format!("{access} nfs {source} ({options})"),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn options_select_the_mount() {
        for (options, expected) in [
            ("", "ordinary"),
            ("type= o= device=", "ordinary"),
            ("type=none o=bind device=/a", "rw bind /a"),
            ("type=none o=bind,ro device=/a", "ro bind /a"),
            ("type=local o=ro,rbind,nosuid,nodev device=/a", "ro bind /a"),
            ("type=none o=bind,noatime,uid=1,_netdev device=/a", "rw bind /a"),
            ("type=nfs o=suid,dev device=s:/a", "rw nfs s:/a (suid,dev)"),
            ("o=bind,ro,rw device=/a", "rw bind /a"),
            ("o=bind,noexec device=/a", "rw bind /a noexec"),
            ("o=nosymfollow,bind,noexec,exec device=/a", "rw bind /a nosymfollow"),
            ("o=rw,bind,ro device=/a", "ro bind /a"),
            ("type=nfs o=addr=s,ro,noexec device=:/a", "ro nfs s:/a (ro,noexec)"),
            ("type=nfs o=ro,addr=s,rw device=:/a", "rw nfs s:/a (rw)"),
            ("type=nfs4 device=s:/a", "rw nfs s:/a ()"),
            ("type=nfs o=addr=other device=s:/a", "rw nfs other:/a ()"),
            ("type=nfs o=addr=fd00::1 device=:/a", "rw nfs [fd00::1]:/a ()"),
            ("type=nfs device=[fd00::1]:/a", "rw nfs [fd00::1]:/a ()"),
        ] {
            assert_eq!(describe(options, ""), expected, "{options}");
        }
        assert_eq!(describe("o=bind device=/a/", "b"), "rw bind /a/b");
        assert_eq!(describe("type=nfs device=s:/", "b"), "rw nfs s:/b ()");
    }

    #[test]
    fn an_option_that_cannot_be_ignored_is_rejected() {
        for (options, expected) in [
            ("o=ro", "is not supported"),
            ("type=none device=/a", "is not supported"),
            ("type=tmpfs device=tmpfs o=size=1m", "is not supported"),
            ("type=cifs o=password=x device=//s/a", "password"),
            ("type=nfs device=:/a", "address is missing"),
            ("o=bind", "requires the option device"),
            ("size=1g", "unknown volume option"),
        ] {
            let error = describe(options, "");
            assert!(error.contains(expected), "{options}: {error}");
        }
    }
}
