//! Real containers, as root, from a root filesystem made of the host's static busybox.
//!
//! Each test has a directory and a cgroup parent of its own, and checks at its end that nothing of
//! them is left: no process, no cgroup, no mount.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on fails")]

mod adopt;
mod attach;
mod basics;
mod confidential;
mod copy;
mod exec;
mod full_disk;
mod holder;
mod hostile;
mod isolation;
mod lease;
mod limits;
mod logs;
mod mounts;
mod nfs;
mod oci;
mod options;
mod relays;
mod support;
mod talk;
mod users;
