//! Integration tests that load Compose applications and compare the results with Docker Compose.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on fails")]

mod backups;
mod cases;
mod cluster;
mod interface;
mod load_policy;
mod misplaced_options;
mod peer;
mod preview;
mod route_rules;
mod routes;
mod run_mounts;
mod traefik;
mod warm_copies;

use std::io;
use std::path::Path;

struct DiskFiles;

impl swarm_compose::Files for DiskFiles {
    fn read(&self, path: &str) -> io::Result<String> {
        swarm_compose::text_file::read(std::fs::File::open(path)?, swarm_compose::MAX_FILE_BYTES)
    }

    fn resolve_symlinks(&self, path: &str) -> String {
        Path::new(path).canonicalize().map_or(path.to_owned(), |path| path.display().to_string())
    }
}
