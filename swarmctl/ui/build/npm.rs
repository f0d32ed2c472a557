//! Gets a package that an npm lockfile pins, with `curl` and `tar`. The lockfile is trusted, and the registry is not.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, io};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;
use sha2::{Digest, Sha512};

const DEFAULT_REGISTRY: &str = "https://registry.npmjs.org";
const CONNECT_TIMEOUT_SECONDS: &str = "10";
const DOWNLOAD_TIMEOUT_SECONDS: &str = "60";
const MAX_ARCHIVE_BYTES: u64 = 16 << 20;

pub struct LockedPackage {
    name: String,
    version: String,
    integrity: String,
}

impl LockedPackage {
    pub fn read(project: &Path, name: &str) -> io::Result<Self> {
        let lockfile = read_json(&project.join("package-lock.json"))?;
        let field = |key: &str| {
            let value = lockfile["packages"][format!("node_modules/{name}")][key].as_str();
            value
                .map(str::to_owned)
                .ok_or_else(|| io::Error::other(format!("the lockfile has no {key} of {name}")))
        };
        Ok(Self { name: name.to_owned(), version: field("version")?, integrity: field("integrity")? })
    }

    /// Returns the package's directory, if npm has installed the pinned version.
    pub fn installed_in(&self, project: &Path) -> Option<PathBuf> {
        let directory = project.join("node_modules").join(&self.name);
        (read_json(&directory.join("package.json")).ok()?["version"] == *self.version).then_some(directory)
    }

    /// Unpacks the package below `directory` if it has the pinned hash, and returns the package's directory.
    pub fn download(&self, registry: &str, directory: &Path) -> io::Result<PathBuf> {
        let Self { name, version, .. } = self;
        let base_name = name.rsplit('/').next().unwrap_or(name);
        let archive = directory.join("package.tgz");
        fs::create_dir_all(directory)?;
        run(Command::new("curl")
            .args(["--fail", "--silent", "--show-error", "--location", "--globoff"])
            .args(["--connect-timeout", CONNECT_TIMEOUT_SECONDS, "--max-time", DOWNLOAD_TIMEOUT_SECONDS])
            .args(["--max-filesize", &MAX_ARCHIVE_BYTES.to_string()])
            .args(["--url", &format!("{registry}/{name}/-/{base_name}-{version}.tgz"), "--output"])
            .arg(&archive))?;
        if fs::metadata(&archive)?.len() > MAX_ARCHIVE_BYTES
            || integrity(&fs::read(&archive)?) != self.integrity
        {
            return Err(io::Error::other(format!(
                "the download of {name} does not match the hash in the lockfile"
            )));
        }
        run(Command::new("tar").args(["--no-same-owner", "-xzf", "package.tgz"]).current_dir(directory))?;
        Ok(directory.join("package"))
    }
}

/// Returns the registry for the packages of `scope`. In `settings`, a later line overrides an earlier one.
pub fn registry(scope: &str, settings: &str) -> String {
    let value = |wanted: &str| {
        let mut entries = settings.lines().filter_map(|line| line.split_once('='));
        entries
            .rfind(|(key, _)| key.trim() == wanted)
            .map(|(_, value)| value.trim().trim_matches(['"', '\'']))
    };
    let url = value(&format!("{scope}:registry")).or_else(|| value("registry"));
    url.unwrap_or(DEFAULT_REGISTRY).trim_end_matches('/').to_owned()
}

/// Returns the hash of an archive as a lockfile states it.
pub fn integrity(archive: &[u8]) -> String {
    format!("sha512-{}", STANDARD.encode(Sha512::digest(archive)))
}

fn read_json(path: &Path) -> io::Result<Value> {
    Ok(serde_json::from_slice(&fs::read(path)?)?)
}

/// An error omits the arguments, because a registry's URL may contain a password.
fn run(command: &mut Command) -> io::Result<()> {
    let program = command.get_program().display().to_string();
    let output =
        command.output().map_err(|error| io::Error::other(format!("cannot run {program}: {error}")))?;
    if output.status.success() {
        return Ok(());
    }
    let reason = String::from_utf8_lossy(&output.stderr);
    Err(io::Error::other(reason.lines().next().map_or_else(|| format!("{program} failed"), str::to_owned)))
}
