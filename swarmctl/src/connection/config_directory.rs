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

/// Returns this machine's host name and the earlier ones under which it has deployed, oldest first. The oldest identifies
/// the client, because a laptop's host name changes with its network.
pub fn host_names() -> Vec<String> {
    const MAX_NAMES: usize = 64;
    let (current, file) = (
        rustix::system::uname().nodename().to_string_lossy().into_owned(),
        path().map(|it| it.join("client-id")),
    );
    let stored = file.as_ref().and_then(|it| std::fs::read_to_string(it).ok()).unwrap_or_default();
    let mut names: Vec<String> = stored.lines().take(MAX_NAMES).map(str::to_owned).collect();
    if !names.contains(&current) {
        names.push(current);
        // Without the file, the host name identifies the client.
        let _ = path().map(|it| DirBuilder::new().recursive(true).mode(0o700).create(it));
        let _ = file.map(|it| std::fs::write(it, names.join("\n") + "\n"));
    }
    names
}
