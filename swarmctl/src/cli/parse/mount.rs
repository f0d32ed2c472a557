//! Parses `--mount` in Docker's syntax: `type=bind|volume|tmpfs|nfs,source=…,target=…,readonly`.

use std::collections::BTreeMap;

use swarm_model::LocalVolume;
use swarm_proto::v1;
use v1::mount::Kind;

use super::{boolean, bytes};

const VALID_KEYS: &str = "type, source, target, readonly, bind-create-src, volume-nocopy, volume-subpath, volume-opt, tmpfs-size, tmpfs-mode and nfs-opts";

/// The fields of a `--mount` value, before they are validated together.
#[derive(Default)]
struct MountFields {
    kind: Option<String>,
    source: String,
    target: String,
    read_only: bool,
    create_source: bool,
    no_copy: bool,
    subpath: String,
    tmpfs: v1::mount::Tmpfs,
    nfs_options: Vec<String>,
    /// The `volume-opt` values, which select what Docker's `local` volume driver mounts.
    volume_options: BTreeMap<String, String>,
}

pub fn mount(text: &str) -> Result<v1::Mount, String> {
    let mut parsed = MountFields::default();
    for field in split_fields(text) {
        parsed.parse_field(&field).map_err(|reason| format!("{text:?}: {reason}"))?;
    }
    parsed.into_mount().map_err(|reason| format!("{text:?}{reason}"))
}

/// Splits at commas like a CSV line. A field that contains a comma must be quoted.
fn split_fields(text: &str) -> Vec<String> {
    let (mut fields, mut quoted) = (vec![String::new()], false);
    for letter in text.chars() {
        match letter {
            '"' => quoted = !quoted,
            ',' if !quoted => fields.push(String::new()),
            _ => fields.last_mut().expect("there is one").push(letter),
        }
    }
    fields
}

impl MountFields {
    fn parse_field(&mut self, field: &str) -> Result<(), String> {
        let (key, value) = field.split_once('=').unwrap_or((field, "true"));
        match &*key.to_lowercase() {
            "type" => self.kind = Some(value.to_lowercase()),
            "source" | "src" => value.clone_into(&mut self.source),
            "target" | "destination" | "dst" => value.clone_into(&mut self.target),
            "readonly" | "ro" => self.read_only = boolean(value)?,
            "bind-create-src" => self.create_source = boolean(value)?,
            "volume-nocopy" => self.no_copy = boolean(value)?,
            "volume-subpath" => value.clone_into(&mut self.subpath),
            "volume-opt" => return self.read_volume_option(value),
            "nfs-opts" => self.nfs_options.push(value.to_owned()),
            "tmpfs-size" => self.tmpfs.size_bytes = bytes(value)?,
            "tmpfs-mode" => {
                let mode = u32::from_str_radix(value, 8);
                self.tmpfs.mode = Some(
                    mode.map_err(|_| format!("invalid tmpfs-mode {value:?}: must be octal, e.g. 1777"))?,
                );
            }
            // Docker's default values are accepted and need no action.
            "volume-driver" if value == "local" => {}
            "bind-propagation" if value == "rprivate" => {}
            _ => return Err(format!("unknown key {key:?}; valid keys are {VALID_KEYS}")),
        }
        Ok(())
    }

    fn read_volume_option(&mut self, option: &str) -> Result<(), String> {
        let (key, value) =
            option.split_once('=').ok_or_else(|| format!("volume-opt {option:?} must be KEY=VALUE"))?;
        match self.volume_options.get_mut("o").filter(|_| key == "o") {
            Some(flags) => *flags = format!("{flags},{value}"),
            None => drop(self.volume_options.insert(key.to_owned(), value.to_owned())),
        }
        Ok(())
    }

    fn into_mount(mut self) -> Result<v1::Mount, String> {
        // `nfs-opts` and `volume-opt=o` are interchangeable for an NFS mount.
        if self.kind.as_deref() == Some("nfs") {
            self.nfs_options.extend(self.volume_options.remove("o"));
        } else if self.volume_options.contains_key("type") {
            for flags in std::mem::take(&mut self.nfs_options) {
                self.read_volume_option(&format!("o={flags}"))?;
            }
        }
        if self.target.is_empty() {
            return Err(": target is required".to_owned());
        }
        let is_type = |kind| self.kind.as_deref().unwrap_or("volume") == kind;
        if !is_type("volume") && (self.no_copy || !self.subpath.is_empty() || !self.volume_options.is_empty())
        {
            return Err(": volume-nocopy, volume-subpath and volume-opt require type=volume".to_owned());
        }
        if !is_type("bind") && self.create_source {
            return Err(": bind-create-src requires type=bind".to_owned());
        }
        if !is_type("tmpfs") && self.tmpfs != v1::mount::Tmpfs::default() {
            return Err(": tmpfs-size and tmpfs-mode require type=tmpfs".to_owned());
        }
        let volume = LocalVolume::parse(&self.volume_options).map_err(|reason| format!(": {reason}"))?;
        if let Some(volume) = volume.filter(|_| self.nfs_options.is_empty()) {
            return Ok((&volume.into_mount(self.target, self.read_only, &self.subpath)).into());
        }
        let kind = match (self.kind.as_deref().unwrap_or("volume"), self.source.is_empty()) {
            ("nfs", false) => {
                Kind::Nfs(v1::mount::Nfs { source: self.source, options: self.nfs_options.join(",") })
            }
            _ if !self.nfs_options.is_empty() => {
                return Err(": NFS options require type=nfs or volume-opt=type=nfs".to_owned());
            }
            ("bind", false) => Kind::BindSource(self.source),
            ("volume", true) if !self.subpath.is_empty() => {
                return Err(": volume-subpath requires a named volume as source".to_owned());
            }
            // An empty name is an anonymous volume, which is removed with its task.
            ("volume", _) => Kind::VolumeName(self.source),
            ("tmpfs", true) => Kind::Tmpfs(self.tmpfs),
            ("tmpfs", false) => return Err(": source cannot be used with type=tmpfs".to_owned()),
            ("bind" | "nfs", true) => return Err(": source is required".to_owned()),
            _ => return Err(": the mount type must be bind, volume, tmpfs or nfs".to_owned()),
        };
        Ok(v1::Mount {
            bind_create: self.create_source,
            bind_no_exec: false,
            bind_no_symfollow: false,
            target: self.target,
            read_only: self.read_only,
            volume_no_copy: self.no_copy,
            volume_subpath: self.subpath,
            kind: Some(kind),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mounts_need_type_source_and_target() {
        assert!(mount("type=bind,source=/a,target=/b,readonly").is_ok_and(|mount| mount.read_only));
        assert!(mount("source=data,target=/b,ro=True").is_ok_and(|mount| mount.read_only));
        assert!(mount("source=data,target=/b").is_ok());
        let bind = mount("target=/b,volume-opt=type=none,\"volume-opt=o=bind,ro\",volume-opt=device=/a");
        assert_eq!(bind, mount("type=bind,source=/a,target=/b,readonly"));
        assert!(mount("target=/b,volume-nocopy").is_ok_and(|mount| mount.volume_no_copy));
        let tmpfs = mount("type=tmpfs,target=/t,tmpfs-size=1m,tmpfs-mode=0770").unwrap().kind;
        let wanted = v1::mount::Tmpfs { size_bytes: 1 << 20, mode: Some(0o770), ..Default::default() };
        assert_eq!(tmpfs, Some(v1::mount::Kind::Tmpfs(wanted)));
        for bad in [
            "type=bind,target=/b",
            "type=bind,source=/a",
            "type=x,source=/a,target=/b",
            "target=/b,foo=1",
            "target=/b,readonly=yes",
            "target=/b,tmpfs-size=1m",
            "type=bind,source=/a,target=/b,volume-subpath=x",
            "target=/b,volume-subpath=x",
        ] {
            assert!(mount(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn nfs_mounts_accept_native_and_docker_syntax() {
        let check = |text: &str, expect: &str| {
            let read = match mount(text) {
                Ok(v1::Mount { kind: Some(Kind::Nfs(nfs)), .. }) => format!("{} {}", nfs.source, nfs.options),
                Ok(other) => format!("{other:?}"),
                Err(error) => error,
            };
            assert!(read.contains(expect), "{text}: {read}, not {expect}");
        };
        check("type=nfs,source=nas:/srv,target=/d,readonly", "nas:/srv ");
        check("type=nfs,source=nas:/srv,target=/d,nfs-opts=vers=4.2,nfs-opts=soft", "nas:/srv vers=4.2,soft");
        check("type=nfs,source=nas:/srv,target=/d,\"nfs-opts=vers=4.2,soft\"", "nas:/srv vers=4.2,soft");
        let docker = "type=volume,source=data,target=/d,volume-driver=local,volume-opt=type=nfs,volume-opt=device=:/srv";
        check(&format!("{docker},\"volume-opt=o=addr=10.0.0.9,rw,nolock\""), "10.0.0.9:/srv rw,nolock");
        check(&format!("{docker},volume-opt=o=addr=fe80::1"), "[fe80::1]:/srv ");
        check(docker, "server address is missing");
        check("target=/d,volume-opt=type=cifs,volume-opt=device=//a/b", "only nfs");
        check("type=nfs,target=/d", "source is required");
        check("type=bind,source=/a,target=/d,nfs-opts=soft", "require type=nfs");
    }
}
