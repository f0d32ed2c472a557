//! Parses `--secret` and `--config` in Docker's syntax.

use swarm_model::FileKind;
use swarm_proto::v1;

use super::{boolean, key_value};

pub fn secret(text: &str) -> Result<v1::FileUse, String> {
    parse_file_reference(FileKind::Secret, text)
}

pub fn config(text: &str) -> Result<v1::FileUse, String> {
    parse_file_reference(FileKind::Config, text)
}

/// Parses `NAME`, `source=NAME,target=PATH,uid=1000,gid=1000,mode=0400` or `source=NAME,env=VARIABLE`. The target is
/// made absolute, because an update replaces existing files by their full path.
fn parse_file_reference(kind: FileKind, text: &str) -> Result<v1::FileUse, String> {
    let mut usage = if text.contains('=') {
        parse_long_form(text)?
    } else {
        v1::FileUse { source: text.to_owned(), ..Default::default() }
    };
    usage.kind = v1::FileKind::from(kind) as i32;
    if usage.env.is_empty() && !usage.target.starts_with('/') {
        let name = if usage.target.is_empty() { &usage.source } else { &usage.target };
        usage.target = format!("{}{name}", kind.default_directory());
    }
    Ok(usage)
}

fn parse_long_form(text: &str) -> Result<v1::FileUse, String> {
    let mut usage = v1::FileUse::default();
    for field in text.split(',') {
        let (key, value) = key_value(field)?;
        let number =
            || value.parse().map_err(|_| format!("{text:?}: invalid UID or GID {value:?}: must be a number"));
        match key.as_str() {
            "source" | "src" => usage.source = value,
            "target" | "destination" | "dst" => usage.target = value,
            "env" => usage.env = value,
            "writable" => usage.writable = boolean(&value)?,
            "uid" => usage.uid = number()?,
            "gid" => usage.gid = number()?,
            "mode" => {
                let mode = u32::from_str_radix(&value, 8);
                usage.mode = Some(mode.map_err(|_| {
                    format!("{text:?}: invalid file mode {value:?}: must be octal, e.g. 0400")
                })?);
            }
            _ => {
                return Err(format!(
                    "{text:?}: unknown key {key:?}; valid keys are source, target, env, uid, gid, \
                     mode and writable"
                ));
            }
        }
    }
    let is_file =
        !usage.target.is_empty() || usage.mode.is_some() || usage.writable || usage.uid + usage.gid > 0;
    match (usage.source.is_empty(), usage.env.is_empty()) {
        (true, _) => Err(format!("{text:?}: source is required")),
        (false, false) if is_file => {
            Err(format!("{text:?}: env cannot be combined with target, uid, gid, mode or writable"))
        }
        (false, _) => Ok(usage),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_accept_short_and_long_forms() {
        let long = secret("source=key,target=tls/key.pem,uid=7,gid=8,mode=0400").unwrap();
        assert_eq!((long.source.as_str(), long.target.as_str()), ("key", "/run/secrets/tls/key.pem"));
        assert_eq!((long.uid, long.gid, long.mode), (7, 8, Some(0o400)));
        assert_eq!(config("nginx.conf").unwrap().target, "/nginx.conf");
        assert!(
            config("source=a,writable=true").unwrap().writable
                && secret("source=a,env=B,writable=true").is_err()
        );
        assert_eq!(secret("source=db,env=PGPASSWORD").unwrap().env, "PGPASSWORD");
        for bad in ["target=/x", "source=a,mode=9", "source=a,uid=root", "source=a,env=B,target=/x", "a=b"] {
            assert!(secret(bad).is_err(), "{bad}");
        }
    }
}
