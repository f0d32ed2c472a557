//! Shares one copy of `swarmd` between the nodes of all tests.
//!
//! A node copies its program for its shims, and the next image that any node unpacks flushes that copy to disk. A debug
//! build has hundreds of megabytes. A node with its own disk or an installed program still makes its own copy.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use crate::e2e::binary;

/// Hard-links the shared copy into the data directory of a node. `tests` is a directory on the same file system.
pub fn link_into(data: &Path, tests: &Path) -> io::Result<()> {
    let shared = tests.join("shim-program");
    fs::create_dir_all(&shared)?;
    let lock = File::open(&shared)?;
    lock.lock()?;
    let copy = swarm_runtime::shim::copy_program(&binary("swarmd"), &shared)?;
    let containers = data.join("agent/containers");
    DirBuilder::new().recursive(true).mode(0o700).create(&containers)?;
    fs::hard_link(&copy, containers.join(copy.file_name().expect("a copy has a file name")))
}
