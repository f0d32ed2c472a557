//! Finds network and FUSE file systems of running tasks that hang or return errors.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::process::Stdio;
use std::time::{Duration, Instant};

use procfs::process::MountInfo;
use rustix::io::Errno;
use swarm_model::{FaultScope, NodeCheck, NodeFault, TaskId};
use tokio::process::{Child, Command};

use super::{RunningTask, mount_probe};

/// Types of file systems that depend on a server. `fuse` also covers subtypes, e.g. `fuse.sshfs`.
const REMOTE_FS_TYPES: [&str; 9] =
    ["nfs", "nfs4", "cifs", "smb3", "ceph", "9p", "virtiofs", "lustre", "fuse"];
/// The errors that indicate a lost server. Other errors, e.g. a FUSE mount that denies root, are not faults.
const SERVER_ERRORS: [Errno; 6] =
    [Errno::STALE, Errno::IO, Errno::NOTCONN, Errno::TIMEDOUT, Errno::HOSTDOWN, Errno::CONNABORTED];
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// The limit both for the probed file systems and for the mounts that are considered per container.
const MAX_FILE_SYSTEMS: usize = 32;
const MAX_MOUNTINFO_BYTES: u64 = 1 << 20;

#[derive(Debug, Clone, PartialEq, Eq)]
struct Mount {
    /// `major:minor`, which is the same for all mounts of a file system.
    device: String,
    target: String,
    /// The description for messages, e.g. `nfs4 mount 192.0.2.1:/export`.
    description: String,
}

#[derive(Default)]
pub(super) struct MountCheck {
    /// The remote mounts by task and PID, read once per container.
    mounts: BTreeMap<(TaskId, i32), Vec<Mount>>,
    /// The probes by device number.
    probes: BTreeMap<String, MountProbe>,
}

impl MountCheck {
    pub async fn run(&mut self, tasks: &[RunningTask]) -> Vec<NodeFault> {
        let mut cached = std::mem::take(&mut self.mounts);
        for (task, pid) in tasks.iter().filter(|(task, _)| !task.spec.container.mounts.is_empty()) {
            let key = (task.task, *pid);
            let mounts = match cached.remove(&key) {
                Some(mounts) => mounts,
                None => tokio::task::spawn_blocking(move || remote_mounts(key.1)).await.unwrap_or_default(),
            };
            self.mounts.insert(key, mounts);
        }
        let (mut before, mut faults) = (std::mem::take(&mut self.probes), Vec::new());
        for ((task, pid), mounts) in &self.mounts {
            for mount in mounts {
                if !self.probes.contains_key(&mount.device) && self.probes.len() < MAX_FILE_SYSTEMS {
                    let mut probe = before.remove(&mount.device).unwrap_or_default();
                    probe.advance(*pid, &mount.target);
                    self.probes.insert(mount.device.clone(), probe);
                }
            }
            faults.extend(mounts.iter().find_map(|mount| {
                let failure = self.probes.get(&mount.device)?.failure.as_ref()?;
                let detail = format!("the {} {failure}", mount.description);
                Some(NodeFault { check: NodeCheck::Mounts, scope: FaultScope::Task(*task), detail })
            }));
        }
        faults
    }
}

/// The probe of one file system. At most one helper process runs at a time, because a hung helper may be unkillable.
#[derive(Default)]
struct MountProbe {
    helper: Option<(Child, Instant)>,
    failure: Option<String>,
}

impl MountProbe {
    fn advance(&mut self, pid: i32, target: &str) {
        if let Some((helper, started)) = &mut self.helper {
            match helper.try_wait().map(|status| status.map(|status| status.code())) {
                Ok(None) => {
                    if started.elapsed() >= PROBE_TIMEOUT {
                        self.failure = Some("is not responding".to_owned());
                        let _ = helper.start_kill();
                    }
                    return;
                }
                Ok(Some(Some(code))) => {
                    let is_lost = SERVER_ERRORS.iter().any(|error| error.raw_os_error() == code);
                    self.failure =
                        is_lost.then(|| format!("is failing: {}", io::Error::from_raw_os_error(code)));
                }
                Ok(Some(None)) | Err(_) => {}
            }
        }
        let mut command = Command::new("/proc/self/exe");
        command.args([mount_probe::SUBCOMMAND, &pid.to_string(), target]).kill_on_drop(true);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        self.helper = command.spawn().ok().map(|helper| (helper, Instant::now()));
    }
}

fn remote_mounts(pid: i32) -> Vec<Mount> {
    let mut bytes = Vec::new();
    let file = File::open(format!("/proc/{pid}/mountinfo"));
    // A container that has exited has no mounts.
    let _ = file.and_then(|file| file.take(MAX_MOUNTINFO_BYTES).read_to_end(&mut bytes));
    swarm_runtime::parse_mounts(&bytes).into_iter().filter_map(remote_mount).take(MAX_FILE_SYSTEMS).collect()
}

fn remote_mount(MountInfo { majmin, mount_point, fs_type, mount_source, .. }: MountInfo) -> Option<Mount> {
    REMOTE_FS_TYPES.contains(&fs_type.split('.').next()?).then(|| Mount {
        device: majmin,
        target: mount_point.display().to_string(),
        description: format!("{fs_type} mount {}", mount_source.as_deref().unwrap_or("none")),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_mounts_with_a_server_are_probed() {
        let parse_remote_mount =
            |line: &str| remote_mount(swarm_runtime::parse_mounts(line.as_bytes()).remove(0));
        let nfs = r"91 80 0:52 / /my\040data rw,relatime shared:4 - nfs4 192.0.2.1:/export rw,vers=4.2";
        let expected = ["0:52", "/my data", "nfs4 mount 192.0.2.1:/export"];
        assert_eq!(
            parse_remote_mount(nfs).map(|it| [it.device, it.target, it.description]).unwrap(),
            expected
        );
        assert!(parse_remote_mount("92 80 0:53 / /home rw - fuse.sshfs host: rw").is_some());
        assert_eq!(parse_remote_mount("93 80 8:1 /srv /data rw - ext4 /dev/sda1 rw"), None);
    }
}
