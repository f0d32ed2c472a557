//! Helpers that run both sides of a volume copy in one process.

use std::os::unix::net::UnixStream;
use std::path::Path;
use std::thread::JoinHandle;

use swarm_test_support::{Missing, require_program, skip};
use swarm_volume::{Destination, Options, ReceiveError, Sender, receive};
use swarm_volume_trial::FileSystem;

pub const VOLUME_NAME: &str = "data";

/// Starts a copy. Returns the sender and the receiver's thread.
pub fn start_copy(
    volume: &Path,
    to: &Path,
    options: &Options,
) -> (Sender<UnixStream>, JoinHandle<Result<(), ReceiveError>>) {
    let (here, there) = UnixStream::pair().unwrap();
    let directory = to.to_owned();
    let receiver = std::thread::spawn(move || {
        receive(
            there,
            Destination {
                directory: &directory,
                name: VOLUME_NAME,
                id: "1",
                keep_free_bytes: 1 << 20,
                free_up_space: None,
            },
        )
    });
    (Sender::start(volume, here, options).unwrap(), receiver)
}

/// Returns the sorted names in a directory of volumes, without `lost+found`.
pub fn entries(directory: &Path) -> Vec<String> {
    let names =
        std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let mut names: Vec<_> = names.filter(|name| name != "lost+found").collect();
    names.sort();
    names
}

/// Whether a disk can have this file system. Reports a skip if it cannot.
pub fn require_file_system(kind: FileSystem) -> bool {
    if !kind.has_kernel_driver() {
        skip(Missing::KernelFeature, &format!("the kernel has no driver for {kind:?}"));
        return false;
    }
    require_program(&kind.mkfs())
}
