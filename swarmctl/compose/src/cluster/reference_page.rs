//! `docs/compose.md`: every key of the specification, and what becomes of it.

use std::fmt::Write;

use super::key_support::{Line, Meaning};
use super::{build, service, shared_objects};
use crate::keys::{BUILD, CONFIG, NETWORK, SECRET, SERVICE, VOLUME};
use crate::value_kind::Kind;

const HEAD: &str = "\
# Compose files

`swarmctl up` runs the application of the Compose file here, or above, on the cluster. It reads what `docker compose config` reads, in the same way:
`.env`, several files, `extends`, `include`, profiles. `swarmctl stack plan` shows what would change (it builds, and moves no tag), `swarmctl stack config` what the files come to.

What is different from one machine:

- **Files beside the Compose file.** Nodes do not have them. What services only read is sent along with each deployment, and a change of it replaces the tasks that
  have it: text files (`./nginx.conf:/etc/nginx/nginx.conf`), and directories of up to 200 files and 2 MiB that are mounted `:ro` everywhere or tracked by git. Of these,
  a single file is writable unless it is mounted `:ro`, and a directory is read-only. What only its owner may read (a private key) is a secret, all else a config, which operators who may only look see, too. The rest is data
  (`./postgres_data`): a volume of the cluster, which begins with all that is in the directory when it is made, and keeps what
  services write. So is a tracked directory that looks as if it were written to (it has a `.gitkeep`, `.gitignore`, `.env`, an SQLite file, an empty directory or something
  that git ignores), a submodule, and one that has become a volume before. What a service has as content at the moment becomes data only with a `.gitkeep`. `up` copies later edits of such a
  directory to the volume, or fails if a service changed the same file. Larger code belongs into the image (`build:`).
  An absolute path is the node's.
- **Names.** Without `name:` at the top of a file, or `-p NAME`, an application is called like its directory. Such a stack belongs to the file and the machine that it was
  first deployed from: another one of that name is refused, so that no application gets the data of another. Where several people or machines deploy one, write `name:`.
- **Images** with `build:` are built by the cluster, and steps that did not change cost nothing.
- **A service with one replica** gets [the defaults of a Compose container](stacks.md#services-with-one-replica).
- **A service without `restart:`** is started again if it fails, and not if it has done its work.
- **If a service fails**, the whole application goes back to what ran before; with `--keep-failed` only that service does. A job of both
  versions that has ended well, or is at its first try, stays as it is. Where the newer version's failed, or it had none, the older one runs again: write migrations that can.
- **Services that the files do not have any more** are removed, volumes never, and services of profiles that are not active stay as they are. `swarmctl down --volumes` removes those that the files name; what took the place of a
  directory only `swarmctl volume rm` does.
- **Sidecars** (`network_mode: service:web`) share the network of a task of that service: `127.0.0.1` is the same for both, and `ports:` belong to the service. Its tasks
  are on the same node, one beside each, and are replaced with it.
- **`pre_start`** steps are jobs of their own (`web-pre-start-1`), which run once before the service's tasks start, and again when what they are made of changes.
  If one fails, the deployment does, with its last lines.
- **What failed for good** (`restart: \"no\"`) is tried again by the next `up`.

What is approximated is told when it is used. What is refused is refused with its line, and with what to write instead. Nothing is ignored in silence.
A key stands for all below it that have no line of their own; a `*` is every entry of a list or mapping. `x-…` is for whoever wants it,
but for `x-swarm` of a service, which says what Compose has no key for:

```yaml
x-swarm:
  # Of a job (deploy.mode: replicated-job or global-job): when it runs. Minute, hour, day of the month, month, day of the week, in UTC.
  schedule: \"0 3 * * *\"
  # Or, with a time zone, and what becomes of a run that is due while the one before goes on: skip it, or queue it.
  schedule: {cron: \"0 3 * * *\", time_zone: Europe/Berlin, overlap: skip}
  # Of published ports, by the container's port and protocol: as `--publish …,traffic=…,proxy-protocol=…`.
  ports:
    80/tcp: {traffic: local-only, proxy_protocol: v2}
  # Connections of one client go to the same task.
  session_affinity: client-ip
  # Report a failing health check instead of replacing the task.
  keep_unhealthy: true
  restart_in_place: true
  # replace, wait, fence or warm; see volumes.md.
  on_node_loss: wait
```

This page is written from the code (`swarmctl/compose/src/cluster`), by `RENEW=1 cargo test -p swarm-compose reference`.
";

/// The page.
pub fn reference() -> String {
    let mut page = HEAD.to_owned();
    table(&mut page, "services", &SERVICE, service::LINES);
    table(&mut page, "services.*.build", &BUILD, build::LINES);
    table(&mut page, "networks", &NETWORK, shared_objects::NETWORK);
    table(&mut page, "volumes", &VOLUME, shared_objects::VOLUME);
    table(&mut page, "secrets", &SECRET, shared_objects::FILE);
    table(&mut page, "configs", &CONFIG, shared_objects::FILE);
    page
}

fn table<T>(page: &mut String, title: &str, kind: &Kind, lines: &[Line<T>]) {
    let _ = write!(page, "\n## {title}\n\n| Key | On a cluster | How, or why not |\n| --- | --- | --- |\n");
    let mut rows: Vec<_> = lines.iter().filter(|line| kind.has(line.path)).collect();
    rows.sort_by_key(|line| line.path);
    for Line { path, meaning, remark } in rows {
        let path = path.replace("#local", "source, if it is relative");
        let (what, how) = match meaning {
            Meaning::Honoured(_) => ("honoured", String::new()),
            Meaning::Values(values, _) => {
                ("honoured", format!("{}; anything else is refused", values.join(", ")))
            }
            Meaning::Near(how, _) => ("approximated", (*how).to_owned()),
            Meaning::Refused(why, instead) => ("refused", format!("{why}: {instead}")),
        };
        let between = if how.is_empty() || remark.is_empty() { "" } else { "; " };
        let _ = writeln!(page, "| `{path}` | {what} | {how}{between}{remark} |");
    }
}

impl Kind {
    /// Whether there is a key at this path, with `*` for entries.
    fn has(&self, path: &str) -> bool {
        let (first, rest) = path.split_once('.').map_or((path, None), |(first, rest)| (first, Some(rest)));
        let below = match self.plain() {
            Self::Object(keys) | Self::Driven(keys) if first != "*" => {
                keys.iter().find(|key| key.name == first).map(|key| &key.kind)
            }
            Self::Object(keys) if first == "*" => keys.first().map(|key| &key.kind),
            Self::List(kind, _) | Self::Table(kind) if first == "*" => Some(*kind),
            _ => None,
        };
        below.is_some_and(|below| rest.is_none_or(|rest| below.has(rest)))
    }

    /// Without what it may be beside that.
    fn plain(&self) -> &Self {
        match self {
            Self::Optional(kind) | Self::Whole(kind) | Self::Short(_, kind) => kind.plain(),
            kind => kind,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Keys without a line, which nobody would honour.
    fn missing<T>(kind: &Kind, lines: &[Line<T>], path: &str, found: &mut Vec<String>) {
        let Kind::Object(keys) = kind.plain() else {
            found.push(path.to_owned());
            return;
        };
        for key in keys.iter().filter(|key| !key.name.starts_with('#')) {
            let path = if path.is_empty() { key.name.to_owned() } else { format!("{path}.{}", key.name) };
            let is_above = |line: &Line<T>| {
                line.path == path
                    || path.strip_suffix(key.name).is_some_and(|above| line.path == format!("{above}*"))
            };
            if lines.iter().any(is_above) {
                continue;
            }
            missing(&key.kind, lines, &path, found);
        }
    }

    fn check<T>(kind: &Kind, lines: &[Line<T>]) {
        let mut found = Vec::new();
        missing(kind, lines, "", &mut found);
        // Lists are looked into by their lines.
        found.retain(|path| !lines.iter().any(|line| line.path.starts_with(&format!("{path}.*"))));
        assert!(found.is_empty(), "nothing is said of {found:?}");
    }

    #[test]
    fn every_key_has_a_line_and_every_line_a_key() {
        check(&SERVICE, service::LINES);
        check(&BUILD, build::LINES);
        check(&NETWORK, shared_objects::NETWORK);
        check(&VOLUME, shared_objects::VOLUME);
        check(&SECRET, shared_objects::FILE);
        check(&CONFIG, shared_objects::FILE);
        let strangers: Vec<_> =
            service::LINES.iter().map(|line| line.path).filter(|path| !SERVICE.has(path)).collect();
        assert!(strangers.is_empty(), "{strangers:?}");
    }

    #[test]
    fn the_reference_is_written_from_the_code() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/compose.md");
        if std::env::var_os("RENEW").is_some() {
            std::fs::write(path, reference()).unwrap();
        }
        let written = std::fs::read_to_string(path).unwrap_or_default();
        assert!(
            written == reference(),
            "docs/compose.md is older than the code: RENEW=1 cargo test -p swarm-compose reference"
        );
    }
}
