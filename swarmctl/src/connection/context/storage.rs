//! Stores contexts as files. Each file is replaced by rename, so concurrent commands never leave a partial file.

use std::fs::{self, DirBuilder};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use atomic_write_file::AtomicWriteFile;
use atomic_write_file::unix::OpenOptionsExt as _;
use clap::ValueEnum;
use swarm_compose::text_file;
use swarm_errors::if_found;
use swarm_pki::OperatorCredentials;

use super::{ContextEntry, LOCAL_CONTEXT, RemoteContext, Target, parse_socket_url};
use crate::connection::ssh::Destination;
use crate::connection::wait_until::WaitUntil;
use crate::failure::{Failure, Result};

const CURRENT_CONTEXT_FILE: &str = "current";
const WAIT_UNTIL_EXTENSION: &str = "wait-until";
/// The size limit for each of a context's files, which are normally a few KiB.
const MAX_FILE_BYTES: usize = 64 << 10;

#[derive(Debug)]
pub struct ContextStore(PathBuf);

impl ContextStore {
    /// Locates the directory without creating it. Fails if there is no home directory.
    pub fn open() -> Result<Self> {
        crate::connection::config_directory::path().map(Self).ok_or_else(|| {
            Failure::failed(
                "cannot locate swarmctl's configuration directory: neither HOME nor XDG_CONFIG_HOME \
                 is set",
            )
            .hint("pass --host")
        })
    }

    /// Returns the sorted names of all contexts.
    pub fn names(&self) -> Result<Vec<String>> {
        let Some(entries) = if_found(fs::read_dir(self.0.join("contexts")))? else { return Ok(Vec::new()) };
        let names = entries.filter_map(|entry| {
            let name = entry.ok()?.file_name().into_string().ok()?;
            Some(name.strip_suffix(".json")?.to_owned())
        });
        let mut names: Vec<String> = names.collect();
        names.sort();
        Ok(names)
    }

    /// Returns the name of the default context.
    pub fn current(&self) -> Result<Option<String>> {
        let name = read_if_present(&self.0.join(CURRENT_CONTEXT_FILE))?.map(|text| text.trim().to_owned());
        Ok(name.filter(|name| !name.is_empty()))
    }

    /// Sets the default context. `None` clears it.
    pub fn set_current(&self, name: Option<&str>) -> Result<()> {
        self.write(Path::new(CURRENT_CONTEXT_FILE), &format!("{}\n", name.unwrap_or_default()))
    }

    pub fn entry(&self, name: &str) -> Result<ContextEntry> {
        check_name(name)?;
        let path = self.path(name, "json");
        let Some(text) = read_if_present(&path)? else { return Err(self.not_found_error(name)) };
        serde_json::from_str(&text).map_err(|error| unreadable_error(name, &path, &error.to_string()))
    }

    pub fn target(&self, name: &str) -> Result<Target> {
        match self.entry(name)? {
            ContextEntry::Socket { endpoint } => parse_socket_url(&endpoint).map(Target::Socket),
            ContextEntry::Ssh { ssh, cluster } => {
                Ok(Target::SshManagers { name: name.to_owned(), hosts: ssh, cluster })
            }
            ContextEntry::Managers { managers } => {
                let credentials = self.credentials(name)?;
                Ok(Target::Managers(RemoteContext { name: name.to_owned(), managers, credentials }))
            }
        }
    }

    pub fn credentials(&self, name: &str) -> Result<OperatorCredentials> {
        let path = self.path(name, "pem");
        let text = read_if_present(&path)?.ok_or_else(|| unreadable_error(name, &path, "file not found"))?;
        OperatorCredentials::parse(&text).map_err(|error| unreadable_error(name, &path, &error.to_string()))
    }

    /// Saves a context's credentials and then its manager addresses.
    pub fn save(&self, name: &str, managers: &[String], credentials: &OperatorCredentials) -> Result<()> {
        check_name(name)?;
        self.write(&Path::new("contexts").join(format!("{name}.pem")), &credentials.to_text())?;
        self.save_managers(name, managers)
    }

    pub fn save_managers(&self, name: &str, managers: &[String]) -> Result<()> {
        self.save_entry(name, &ContextEntry::Managers { managers: managers.to_vec() })
    }

    /// Adds a host to an SSH context, and creates the context if necessary.
    pub fn add_ssh_host(&self, name: &str, cluster: &str, host: &Destination) -> Result<()> {
        let mut ssh = if let Ok(ContextEntry::Ssh { ssh, .. }) = self.entry(name) { ssh } else { Vec::new() };
        if !ssh.contains(host) {
            ssh.push(host.clone());
        }
        self.save_entry(name, &ContextEntry::Ssh { ssh, cluster: cluster.to_owned() })
    }

    pub fn save_entry(&self, name: &str, entry: &ContextEntry) -> Result<()> {
        let text = serde_json::to_string(entry).map_err(io::Error::from)?;
        self.write(&Path::new("contexts").join(format!("{name}.json")), &format!("{text}\n"))
    }

    pub fn remove(&self, name: &str) -> Result<()> {
        check_name(name)?;
        let removed = fs::remove_file(self.path(name, "json"));
        match removed {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(self.not_found_error(name)),
            removed => removed?,
        }
        remove_if_present(&self.path(name, "pem"))?;
        self.set_wait_until(name, None)?;
        if self.current()?.as_deref() == Some(name) { self.set_current(None) } else { Ok(()) }
    }

    /// Returns the context's default for `--wait-until`.
    pub fn wait_until(&self, name: &str) -> Result<Option<WaitUntil>> {
        let path = self.path(name, WAIT_UNTIL_EXTENSION);
        // An inaccessible file counts as absent, so that local commands still work, e.g. after `sudo -u`.
        if !path.exists() {
            return Ok(None);
        }
        let parse = |text: String| {
            WaitUntil::from_str(text.trim(), false).map_err(|_| {
                Failure::failed(format!("invalid value {:?} in {}", text.trim(), path.display()))
                    .hint(format!("swarmctl context update {name} --wait-until ready|monitored"))
            })
        };
        read_if_present(&path)?.map(parse).transpose()
    }

    /// Sets the context's default for `--wait-until`. `None` removes the setting.
    pub fn set_wait_until(&self, name: &str, until: Option<WaitUntil>) -> Result<()> {
        let file = Path::new("contexts").join(format!("{name}.{WAIT_UNTIL_EXTENSION}"));
        match until {
            Some(until) => self.write(&file, &format!("{}\n", until.name())),
            None => remove_if_present(&self.0.join(file)),
        }
    }

    /// Returns this user's secret key for `image build`, and generates it on first use.
    pub fn build_cache_key(&self) -> Result<String> {
        let name = Path::new("build-key");
        if let Some(key) = read_if_present(&self.0.join(name))?.filter(|key| !key.is_empty()) {
            return Ok(key);
        }
        let key = format!("{:032x}", rand::random::<u128>());
        self.write(name, &key)?;
        Ok(key)
    }

    fn path(&self, name: &str, extension: &str) -> PathBuf {
        self.0.join("contexts").join(format!("{name}.{extension}"))
    }

    fn not_found_error(&self, name: &str) -> Failure {
        let failure = Failure::failed(format!("context {name:?} not found"));
        let names = self.names().unwrap_or_default();
        match closest_match(name, names.iter().map(String::as_str)) {
            _ if name == "dev" => failure.hint("start a cluster on this machine: swarmd dev"),
            Some(suggestion) => {
                failure.cause(format!("did you mean {suggestion:?}?")).hint("swarmctl context ls")
            }
            None if names.is_empty() => failure.hint(
                "to create a context, run swarmctl cluster operator-token on a manager and \
                     follow the instructions",
            ),
            None => failure.hint("swarmctl context ls"),
        }
    }

    fn write(&self, name: &Path, text: &str) -> Result<()> {
        let path = self.0.join(name);
        let failed = |error: io::Error| {
            Failure::failed(format!("cannot write {}", path.display())).cause(error.to_string())
        };
        let directory = path.parent().unwrap_or(&self.0);
        DirBuilder::new().recursive(true).mode(0o700).create(directory).map_err(failed)?;
        // The file is created with mode 0600, so that a key is never readable by other users, even briefly.
        let mut file =
            AtomicWriteFile::options().mode(0o600).preserve_mode(false).open(&path).map_err(failed)?;
        file.write_all(text.as_bytes()).and_then(|()| file.commit()).map_err(failed)
    }
}

/// Checks that `name` is a portable file name and is not reserved.
pub fn check_name(name: &str) -> Result<()> {
    let valid = !name.is_empty()
        && name.len() <= 63
        && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c))
        && name != LOCAL_CONTEXT;
    if valid {
        return Ok(());
    }
    Err(Failure::usage(format!("invalid context name {name:?}")).cause(format!(
        "a name must have at most 63 letters, digits, '-' or '_'; {LOCAL_CONTEXT:?} is reserved for the \
             local swarmd"
    )))
}

fn remove_if_present(path: &Path) -> Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error.into()),
        _ => Ok(()),
    }
}

fn read_if_present(path: &Path) -> Result<Option<String>> {
    match fs::File::open(path).and_then(|file| text_file::read_strict(file, MAX_FILE_BYTES)) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(Failure::unreadable(path.display(), error)),
    }
}

fn unreadable_error(name: &str, path: &Path, reason: &str) -> Failure {
    Failure::failed(format!("cannot read context {name:?}"))
        .cause(format!("{}: {reason}", path.display()))
        .hint(format!("run swarmctl context rm {name}, then recreate the context with a new token"))
}

/// Returns the candidate that is closest to `text`, for a "did you mean" hint.
fn closest_match<'a>(text: &str, known: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    const MAX_EDIT_DISTANCE: usize = 2;
    let distances = known.map(|known| (strsim::damerau_levenshtein(text, known), known));
    distances.filter(|(distance, _)| *distance <= MAX_EDIT_DISTANCE).min().map(|(_, known)| known)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn context_names_must_be_portable_file_names() {
        for good in ["prod", "prod-eu_1", "A"] {
            assert!(check_name(good).is_ok(), "{good}");
        }
        let long = "x".repeat(64);
        for bad in ["", "default", "../prod", "a/b", "a b", "ä", "a.b", &long] {
            assert!(check_name(bad).is_err(), "{bad}");
        }
    }
}

#[cfg(test)]
mod stored_tests {
    use swarm_model::OperatorRole;
    use swarm_stored::{assert_json_kept, recordings};

    use super::*;

    #[test]
    fn recorded_contexts_are_read_completely() {
        for recording in recordings() {
            let files = ContextStore(recording.path("config/swarmctl"));
            assert_eq!(files.names().unwrap(), ["production", "record"]);
            assert_eq!(files.current().unwrap().as_deref(), Some("production"));
            if recording.format >= 12 {
                assert_eq!(files.build_cache_key().unwrap(), recording.text("config/swarmctl/build-key"));
            }
            for name in files.names().unwrap() {
                assert_json_kept(&files.path(&name, "json"), &files.entry(&name).unwrap());
            }
            let Target::Socket(socket) = files.target("record").unwrap() else { panic!("not a socket") };
            assert_eq!(socket, Path::new("/run/swarm-dev/record/node-1.sock"));
            let Target::Managers(remote) = files.target("production").unwrap() else { panic!("not remote") };
            let credentials = remote.credentials;
            assert_eq!(credentials.name(), "operator");
            assert_eq!(credentials.identity().role, OperatorRole::Deployer);
            let recorded = recording.text("config/swarmctl/contexts/production.pem");
            assert_eq!(credentials.to_text().trim_end(), recorded);
        }
    }
}
