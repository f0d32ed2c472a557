//! Makes the programs that are installed on this machine available in a busybox container.

use std::path::{Path, PathBuf};

use anyhow::Context;

/// The directories with the machine's programs and their libraries.
pub const PROGRAM_DIRECTORIES: [&str; 3] = ["/usr", "/lib", "/lib64"];

/// Returns `--mount` flags that bind each existing path read-only to the same path in the container.
pub fn bind_mount_flags(paths: impl IntoIterator<Item = &'static str>) -> Vec<String> {
    let flag = |path: &str| {
        let source = Path::new(path).canonicalize().ok()?;
        Some(format!("--mount=type=bind,source={},target={path},readonly", source.display()))
    };
    paths.into_iter().filter_map(flag).collect()
}

/// Finds the `bin` directory of the newest PostgreSQL server.
pub fn postgres_directory() -> anyhow::Result<PathBuf> {
    let versions = std::fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
    let programs = versions.map(|version| version.path().join("bin"));
    let found = programs.filter(|directory| directory.join("initdb").exists()).max();
    found.context("PostgreSQL is not installed: apt-get install -y postgresql")
}
