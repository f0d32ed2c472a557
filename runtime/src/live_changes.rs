//! Changes a running container's limits and generated files.

use std::io;

use crate::atomic_files::read_bounded;
use crate::container::Container;
use crate::spec::Resources;

/// The size limit of a generated file, which the container can write to.
const MAX_ETC_FILE_BYTES: u64 = 1 << 20;

impl Container {
    /// Replaces the limits. On cgroup v1, cpusets need [`Resources::is_adjustable`] at the start. After an error, some
    /// limits may have changed.
    pub fn set_resources(&self, resources: &Resources) -> io::Result<()> {
        self.cgroup.replace_limits(resources).map_err(io::Error::other)
    }

    /// Rewrites the generated file `/etc/NAME`, unless `edit` returns `None` for its content.
    pub fn edit_etc_file(&self, name: &str, edit: impl FnOnce(&str) -> Option<String>) -> io::Result<()> {
        let path = self.directory.join("etc").join(name);
        let text = read_bounded(&path, MAX_ETC_FILE_BYTES)?;
        // The file is a bind mount, so it must keep its inode.
        edit(&String::from_utf8_lossy(&text)).map_or(Ok(()), |text| std::fs::write(&path, text))
    }
}
