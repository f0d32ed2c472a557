//! Locates the directory in which `swarmctl` keeps its files.

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;

/// Returns `None` if there is no home directory.
pub fn path() -> Option<PathBuf> {
    let config = std::env::var_os("XDG_CONFIG_HOME").filter(|value| !value.is_empty()).map(PathBuf::from);
    Some(config.or_else(|| Some(std::env::home_dir()?.join(".config")))?.join("swarmctl"))
}

/// Creates the directory for the SSH host keys that the user's SSH configuration would discard.
pub fn create_host_key_directory() -> Option<PathBuf> {
    let directory = path()?.join("known_hosts");
    DirBuilder::new().recursive(true).mode(0o700).create(&directory).ok()?;
    Some(directory)
}
