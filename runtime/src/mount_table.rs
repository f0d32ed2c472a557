//! Parses `/proc/PID/mountinfo`.

use procfs::process::MountInfo;

/// Returns the mounts with readable mount points and sources.
///
/// `procfs` leaves the kernel's escapes in place, and rejects the whole table if one path is not UTF-8.
pub fn parse_mounts(table: &[u8]) -> Vec<MountInfo> {
    let unescape = |it: &str| {
        it.replace(r"\040", " ").replace(r"\011", "\t").replace(r"\012", "\n").replace(r"\134", r"\")
    };
    let decode = |mut mount: MountInfo| {
        mount.mount_point = unescape(&mount.mount_point.to_string_lossy()).into();
        mount.mount_source = mount.mount_source.as_deref().map(unescape);
        mount
    };
    String::from_utf8_lossy(table).lines().flat_map(MountInfo::from_line).map(decode).collect()
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    #[test]
    fn an_unusual_path_hides_no_mount() {
        let table = b"1 0 8:1 / /caf\xe9 rw - ext4 /dev/sda1 rw\n\
            2 0 0:5 / /a\\040-\\134040 rw shared:1 - tmpfs  rw\n\
            3 0 0:6 / /b rw - cifs //host/my\\040share rw\n";
        let mounts = super::parse_mounts(table);
        let found: Vec<_> = mounts.iter().map(|it| (&*it.mount_point, it.mount_source.as_deref())).collect();
        let expected =
            [("/caf\u{fffd}", Some("/dev/sda1")), (r"/a -\040", None), ("/b", Some("//host/my share"))];
        assert_eq!(found, expected.map(|(path, source)| (Path::new(path), source)));
    }
}
