//! Decides for each project path whether the real path is mounted. It does no I/O.

use std::path::Path;

use swarm_model::PathStorage;

/// Where the cluster currently stores a project path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CurrentStorage {
    NotStored,
    /// The path is stored in a separate ordinary volume.
    Volume,
    /// The path is stored in the volume of an enclosing directory.
    ParentVolume,
    HostPath {
        is_on_this_node: bool,
    },
    /// The path is stored in a volume that was backed by a host path until the volume left its node.
    MovedVolume,
}

#[derive(Debug, Clone)]
pub struct PathFacts {
    pub storage: CurrentStorage,
    /// The value in `x-swarm.storage`. The caller rejects a result that differs from it.
    pub stated: Option<PathStorage>,
    /// Whether swarmctl runs on a cluster node as an admin, without `--project-files upload`.
    pub is_on_node: bool,
    /// The user passed `--project-files direct`.
    pub is_direct_forced: bool,
    /// Whether a deployed service already receives the path as uploaded files.
    pub is_uploaded: bool,
    /// Whether the path may hold data: a service can write to it, or it cannot be uploaded with each deployment.
    pub can_lose_data: bool,
    /// The reason, if any, why the services that mount the path should not be pinned to this node.
    pub mount_blocker: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MountChoice {
    /// Mounts the real path on this node.
    Direct,
    /// Uses an upload or an ordinary volume, without a note to the user.
    Copy,
    Blocked(String),
    KeepUpload,
    KeepVolume,
    /// Keeps the volume's host path, which is on a machine other than this client's.
    RemoteHostPath,
    /// Keeps the ordinary volume into which the host path's data was copied when it moved to another node.
    MovedVolume,
}

pub fn choose(facts: &PathFacts) -> MountChoice {
    let PathFacts {
        storage,
        stated,
        is_on_node,
        is_direct_forced,
        is_uploaded,
        can_lose_data,
        mount_blocker,
    } = facts.clone();
    let wants_direct = stated == Some(PathStorage::Direct);
    let is_on_node = is_on_node && (wants_direct || stated.is_none());
    let holds_data = (can_lose_data || wants_direct) && !is_uploaded;
    match (storage, mount_blocker) {
        (CurrentStorage::Volume, None) if is_on_node => MountChoice::KeepVolume,
        (CurrentStorage::Volume | CurrentStorage::ParentVolume, _) => MountChoice::Copy,
        (CurrentStorage::MovedVolume, _) if holds_data => MountChoice::MovedVolume,
        (CurrentStorage::MovedVolume, _) => MountChoice::Copy,
        (CurrentStorage::HostPath { is_on_this_node }, _) if holds_data => {
            if is_on_this_node || is_direct_forced {
                MountChoice::Direct
            } else {
                MountChoice::RemoteHostPath
            }
        }
        _ if !is_on_node => MountChoice::Copy,
        (_, Some(reason)) => MountChoice::Blocked(reason),
        _ if is_uploaded && !is_direct_forced && !wants_direct => MountChoice::KeepUpload,
        // The host path is on another node. Use a copy, because a volume that is in use cannot change its node.
        (CurrentStorage::HostPath { is_on_this_node: false }, None) if !is_direct_forced => MountChoice::Copy,
        (CurrentStorage::NotStored | CurrentStorage::HostPath { .. }, None) => MountChoice::Direct,
    }
}

/// A mounted directory of a checkout that may be deleted after the command.
#[derive(Debug, Clone, Copy)]
pub struct CheckoutDirectory<'a> {
    pub path: &'a str,
    pub is_written: bool,
    /// Whether a service that outlives the command mounts the directory, or a volume already stores it.
    pub is_lasting: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CheckoutUse {
    /// The data must outlive the checkout, so the directory is stored as if from a laptop.
    Copy,
    /// The real directory is mounted until a lasting service needs it.
    Transient,
    /// The directory holds no data, and is treated as outside CI.
    Ordinary,
}

/// The rule for CI jobs. Directories that overlap are stored alike, or their services would not see each other's files.
pub fn checkout_use(directory: &CheckoutDirectory<'_>, all: &[CheckoutDirectory<'_>]) -> CheckoutUse {
    let written_around = |path| all.iter().filter(move |it| it.is_written && overlaps(it.path, path));
    // Two steps reach every connected directory, because the outermost one contains all the others.
    let mut connected = written_around(directory.path).flat_map(|it| written_around(it.path));
    if connected.any(|it| it.is_lasting) {
        CheckoutUse::Copy
    } else if !directory.is_lasting && written_around(directory.path).next().is_some() {
        CheckoutUse::Transient
    } else {
        CheckoutUse::Ordinary
    }
}

pub fn overlaps(one: &str, other: &str) -> bool {
    Path::new(one).starts_with(other) || Path::new(other).starts_with(one)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_checkout_is_copied_only_where_written_data_outlives_the_command() {
        use CheckoutUse::{Copy, Ordinary, Transient};
        // The flags are `w` for written and `l` for lasting.
        let cases: [&[(&str, &str, CheckoutUse)]; 8] = [
            &[("./out", "w", Transient), ("./conf", "", Ordinary)],
            &[("./data", "wl", Copy), ("./conf", "l", Ordinary)],
            &[("./data", "wl", Copy), ("./data-out", "w", Transient)],
            &[("./data", "wl", Copy), ("./data/out", "w", Copy), ("./data/conf", "", Copy)],
            &[(".", "w", Copy), ("./data", "wl", Copy), ("./out", "w", Copy)],
            &[(".", "", Copy), ("./data", "wl", Copy), ("./out", "w", Transient)],
            &[(".", "", Transient), ("./out", "w", Transient)],
            &[(".", "w", Transient), ("./conf", "l", Ordinary)],
        ];
        for case in cases {
            let all = Vec::from_iter(case.iter().map(|(path, flags, _)| CheckoutDirectory {
                path,
                is_written: flags.contains('w'),
                is_lasting: flags.contains('l'),
            }));
            for (directory, (path, _, expected)) in all.iter().zip(case) {
                assert_eq!(checkout_use(directory, &all), *expected, "{path} in {case:?}");
            }
        }
    }

    fn all_facts() -> impl Iterator<Item = PathFacts> {
        let places = [
            CurrentStorage::NotStored,
            CurrentStorage::Volume,
            CurrentStorage::ParentVolume,
            CurrentStorage::HostPath { is_on_this_node: true },
            CurrentStorage::HostPath { is_on_this_node: false },
            CurrentStorage::MovedVolume,
        ];
        let facts = places.into_iter().flat_map(|storage| {
            (0..128).map(move |bits: usize| PathFacts {
                stated: PathStorage::ALL.get(bits >> 5).copied(),
                storage,
                is_on_node: bits & 1 != 0,
                is_direct_forced: bits & 2 != 0,
                is_uploaded: bits & 4 != 0,
                can_lose_data: bits & 8 != 0,
                mount_blocker: (bits & 16 != 0).then(String::new),
            })
        });
        facts.filter(|it| {
            it.is_on_node
                || !it.is_direct_forced && it.storage != CurrentStorage::HostPath { is_on_this_node: true }
        })
    }

    #[test]
    fn data_stays_where_it_is_unless_the_user_forces_a_change() {
        for facts in all_facts().filter(|it| it.can_lose_data && !it.is_uploaded && !it.is_direct_forced) {
            let allowed: &[MountChoice] = match facts.storage {
                CurrentStorage::NotStored => continue,
                CurrentStorage::Volume | CurrentStorage::ParentVolume => {
                    &[MountChoice::Copy, MountChoice::KeepVolume]
                }
                CurrentStorage::HostPath { is_on_this_node: true } => &[MountChoice::Direct],
                CurrentStorage::HostPath { is_on_this_node: false } => &[MountChoice::RemoteHostPath],
                CurrentStorage::MovedVolume => &[MountChoice::MovedVolume],
            };
            assert!(allowed.contains(&choose(&facts)), "{facts:?}");
        }
    }

    #[test]
    fn a_new_path_is_direct_exactly_on_a_node_without_an_obstacle() {
        for facts in all_facts().filter(|it| it.storage == CurrentStorage::NotStored) {
            let expected = facts.is_on_node
                && facts.mount_blocker.is_none()
                && facts
                    .stated
                    .map_or(!facts.is_uploaded || facts.is_direct_forced, |it| it == PathStorage::Direct);
            assert_eq!(choose(&facts) == MountChoice::Direct, expected, "{facts:?}");
        }
    }

    #[test]
    fn a_host_path_never_hides_a_stored_volume() {
        for facts in all_facts().filter(|it| {
            [CurrentStorage::Volume, CurrentStorage::ParentVolume, CurrentStorage::MovedVolume]
                .contains(&it.storage)
        }) {
            assert_ne!(choose(&facts), MountChoice::Direct, "{facts:?}");
        }
    }

    #[test]
    fn read_only_files_from_a_laptop_replace_a_host_path() {
        for facts in all_facts()
            .filter(|it| !it.is_on_node && !it.can_lose_data && it.stated != Some(PathStorage::Direct))
        {
            assert_eq!(choose(&facts), MountChoice::Copy, "{facts:?}");
        }
    }
}
