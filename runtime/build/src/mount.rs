//! Parses `RUN --mount=type=…,target=…`.

use std::collections::BTreeMap;

use swarm_text::units::parse_size;

use crate::CopyFrom;
use crate::expand::Expander;
use crate::flags::parse_bool;
use crate::path;
use crate::suggest::did_you_mean;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mount {
    pub kind: MountKind,
    pub target: String,
    pub read_only: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MountKind {
    /// A bind mount of a build context, stage or image. Writes to it are discarded.
    Bind {
        from: CopyFrom,
        path: String,
    },
    /// A directory that persists between builds. `from` provides its initial content.
    Cache {
        id: String,
        from: Option<(CopyFrom, String)>,
        mode: u32,
        uid: u32,
        gid: u32,
        sharing: CacheSharing,
    },
    Tmpfs {
        size_bytes: Option<u64>,
    },
    Secret {
        id: String,
        required: bool,
        mode: u32,
        uid: u32,
        gid: u32,
    },
    /// A secret that is provided as an environment variable instead of a file.
    SecretVariable {
        id: String,
        name: String,
        required: bool,
    },
    /// The socket of the client's SSH agent.
    Ssh {
        id: String,
        required: bool,
        mode: u32,
        uid: u32,
        gid: u32,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CacheSharing {
    Shared,
    Private,
    Locked,
}

/// Every accepted option key, with its canonical name.
const OPTION_KEYS: [(&str, &str); 19] = [
    ("type", "type"),
    ("from", "from"),
    ("source", "source"),
    ("src", "source"),
    ("target", "target"),
    ("dst", "target"),
    ("destination", "target"),
    ("readonly", "readonly"),
    ("ro", "readonly"),
    ("readwrite", "readwrite"),
    ("rw", "readwrite"),
    ("id", "id"),
    ("sharing", "sharing"),
    ("required", "required"),
    ("size", "size"),
    ("mode", "mode"),
    ("uid", "uid"),
    ("gid", "gid"),
    ("env", "env"),
];

/// Returns the stage or image in `from`. Variables are rejected, as the stages to build are chosen before expansion.
pub(crate) fn source_name(mount: &str) -> Result<Option<&str>, String> {
    let fields = mount.split(',').filter_map(|field| field.split_once('='));
    let from = fields.filter(|(key, _)| key.eq_ignore_ascii_case("from")).map(|(_, from)| from).next_back();
    match from {
        Some(from) if from.contains('$') => {
            Err("'from' doesn't support variable expansion, define alias stage instead: FROM $NAME AS alias"
                .to_owned())
        }
        _ => Ok(from),
    }
}

/// Parses a `--mount` value. `files` resolves its `from`. A secret with both `target` and `env` yields two mounts.
pub(crate) fn parse_mount(
    mount: &str,
    directory: &str,
    expander: &Expander,
    files: impl Fn(&str) -> Result<CopyFrom, String>,
) -> Result<Vec<Mount>, String> {
    let mut options = MountOptions::parse(mount, expander)?;
    let kind = options.take_text("type").unwrap_or_else(|| "bind".to_owned()).to_ascii_lowercase();
    let target = options.take_text("target");
    let absolute = path::absolute(directory, target.as_deref().unwrap_or_default());
    let writable = options.take_bool("readwrite")?;
    let read_only = options.take_bool("readonly")?.or(writable.map(|writable| !writable));
    let from = options.take_text("from").map(|from| files(&from)).transpose()?;
    let mounts = match kind.as_str() {
        "bind" => {
            let (from, path) = (from.unwrap_or(CopyFrom::Context), options.take_source_path());
            vec![(MountKind::Bind { from, path }, absolute, true)]
        }
        "cache" => vec![(parse_cache(&mut options, from, &absolute)?, absolute, false)],
        "tmpfs" => {
            let invalid = |size| format!("invalid value for size: {size}; use e.g. 128m or 1g");
            let size = options.take_text("size");
            let size_bytes = size.map(|size| parse_size(&size).ok_or_else(|| invalid(size))).transpose()?;
            vec![(MountKind::Tmpfs { size_bytes }, absolute, false)]
        }
        "secret" => parse_secret(&mut options, target.map(|_| absolute))?,
        "ssh" => vec![(parse_ssh(&mut options)?, target.map(|_| absolute).unwrap_or_default(), true)],
        other => {
            let suggestion = did_you_mean(other, ["bind", "cache", "tmpfs", "secret", "ssh"]);
            return Err(format!("unsupported mount type {other:?}{suggestion}"));
        }
    };
    if let Some(key) = options.0.keys().next() {
        return Err(format!("unexpected key '{key}' for mount type '{kind}'"));
    }
    if mounts.iter().any(|(_, target, _)| target == "/") {
        return Err("invalid mount target \"/\": use target=/directory".to_owned());
    }
    let mounts = mounts.into_iter();
    let mounts =
        mounts.map(|(kind, target, default)| Mount { kind, target, read_only: read_only.unwrap_or(default) });
    Ok(mounts.collect())
}

fn parse_cache(
    options: &mut MountOptions,
    from: Option<CopyFrom>,
    target: &str,
) -> Result<MountKind, String> {
    if from.is_none() && options.0.contains_key("source") {
        return Err("a cache mount with source= also requires from=".to_owned());
    }
    let sharing = match options.take_text("sharing").unwrap_or_default().to_ascii_lowercase().as_str() {
        "" | "shared" => CacheSharing::Shared,
        "private" => CacheSharing::Private,
        "locked" => CacheSharing::Locked,
        other => {
            let suggestion = did_you_mean(other, ["shared", "private", "locked"]);
            return Err(format!("unsupported sharing value {other:?}{suggestion}"));
        }
    };
    Ok(MountKind::Cache {
        id: options.take_text("id").unwrap_or_else(|| target.to_owned()),
        from: from.map(|from| (from, options.take_source_path())),
        mode: options.take_number("mode", 8)?.unwrap_or(0o755),
        uid: options.take_number("uid", 10)?.unwrap_or(0),
        gid: options.take_number("gid", 10)?.unwrap_or(0),
        sharing,
    })
}

fn parse_secret(
    options: &mut MountOptions,
    target: Option<String>,
) -> Result<Vec<(MountKind, String, bool)>, String> {
    let name = |path: &str| path.rsplit('/').next().unwrap_or_default().to_owned();
    let explicit_id = options.take_text("id").or_else(|| options.take_text("source"));
    let id = explicit_id.or_else(|| target.as_deref().map(name)).filter(|id| !id.is_empty());
    let id = id.ok_or("a secret mount requires id=NAME")?;
    let required = options.take_bool("required")?.unwrap_or(false);
    let variable = options.take_text("env");
    let (mode, uid) =
        (options.take_number("mode", 8)?.unwrap_or(0o400), options.take_number("uid", 10)?.unwrap_or(0));
    let gid = options.take_number("gid", 10)?.unwrap_or(0);
    let mut mounts = Vec::new();
    if target.is_some() || variable.is_none() {
        let target = target.unwrap_or_else(|| format!("/run/secrets/{}", name(&id)));
        mounts.push((MountKind::Secret { id: id.clone(), required, mode, uid, gid }, target, true));
    }
    if let Some(variable) = variable {
        let name = if variable.is_empty() { id.clone() } else { variable };
        mounts.push((MountKind::SecretVariable { id, name, required }, String::new(), true));
    }
    Ok(mounts)
}

fn parse_ssh(options: &mut MountOptions) -> Result<MountKind, String> {
    Ok(MountKind::Ssh {
        id: options.take_text("id").filter(|id| !id.is_empty()).unwrap_or_else(|| "default".to_owned()),
        required: options.take_bool("required")?.unwrap_or(false),
        mode: options.take_number("mode", 8)?.unwrap_or(0o600),
        uid: options.take_number("uid", 10)?.unwrap_or(0),
        gid: options.take_number("gid", 10)?.unwrap_or(0),
    })
}

/// Assigns numbered paths to SSH agent sockets without a target, like Docker. Returns the first socket's path.
pub(crate) fn assign_ssh_targets(mounts: &mut [Mount]) -> Option<String> {
    let mut first = None;
    let agents = mounts.iter_mut().filter(|mount| matches!(mount.kind, MountKind::Ssh { .. }));
    for (number, mount) in agents.enumerate() {
        if mount.target.is_empty() {
            mount.target = format!("/run/buildkit/ssh_agent.{number}");
        }
        first.get_or_insert_with(|| mount.target.clone());
    }
    first
}

/// The unread options of a mount. Options that remain after parsing are invalid for the mount's type.
struct MountOptions(BTreeMap<&'static str, String>);

impl MountOptions {
    fn parse(mount: &str, expander: &Expander) -> Result<Self, String> {
        let mut options = BTreeMap::new();
        for field in mount.split(',') {
            let (key, value) = field.split_once('=').map_or((field, None), |(key, value)| (key, Some(value)));
            let key = key.to_ascii_lowercase();
            let Some((_, name)) = OPTION_KEYS.iter().find(|(alias, _)| *alias == key) else {
                let suggestion = did_you_mean(&key, OPTION_KEYS.map(|(alias, _)| alias));
                return Err(format!("unexpected key '{key}' in '{field}'{suggestion}"));
            };
            let value = match (value, *name) {
                (Some(value), _) => expander.expand(value)?,
                (None, "readonly" | "readwrite" | "required") => "true".to_owned(),
                (None, _) => return Err(format!("invalid field '{field}' must be a key=value pair")),
            };
            options.insert(*name, value);
        }
        Ok(Self(options))
    }

    fn take_text(&mut self, name: &str) -> Option<String> {
        self.0.remove(name)
    }

    /// Removes the `source` option and returns it as a path relative to `from`.
    fn take_source_path(&mut self) -> String {
        path::relative_or_dot(&self.take_text("source").unwrap_or_default())
    }

    fn take_bool(&mut self, name: &str) -> Result<Option<bool>, String> {
        let value = self.take_text(name);
        value
            .map(|value| parse_bool(&value).ok_or_else(|| format!("invalid value for {name}: {value}")))
            .transpose()
    }

    fn take_number(&mut self, name: &str, radix: u32) -> Result<Option<u32>, String> {
        let value = self.take_text(name);
        let number = |value: String| {
            u32::from_str_radix(&value, radix).map_err(|_| format!("invalid value {value} for {name}"))
        };
        value.map(number).transpose()
    }
}
