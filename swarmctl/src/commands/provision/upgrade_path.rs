//! Keeps `cluster upgrade` from skipping a release, because only adjacent releases run side by side.

use swarm_model::{PREVIOUS_FORMAT, PREVIOUS_RELEASE};

use crate::failure::{Failure, Result};

/// Fails if a package of this version cannot be installed node by node in a cluster with this state format.
pub fn check(state_format: u32, package_version: &str) -> Result<()> {
    let is_old_package = numbers(package_version).is_some_and(|it| Some(it) <= numbers(PREVIOUS_RELEASE));
    if state_format >= PREVIOUS_FORMAT || is_old_package {
        return Ok(());
    }
    Err(Failure::failed("cannot upgrade this cluster node by node")
        .cause(format!(
            "some nodes run a release before {PREVIOUS_RELEASE}, which cannot run beside this package; \
             no running swarmd was changed"
        ))
        .hint(format!(
            "either run this command with the --package of release {PREVIOUS_RELEASE} first, wait until swarmctl \
             events shows \"all nodes are upgraded\", and then repeat it with this package;\n        \
             or stop swarmd on all managers, install the new version on all nodes, and start the managers \
             together. Containers keep running, but scheduling pauses, and you cannot downgrade afterwards"
        )))
}

fn numbers(version: &str) -> Option<Vec<u32>> {
    version.split('.').map(|part| part.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_old_cluster_accepts_packages_up_to_the_previous_release() {
        for (version, is_accepted) in [
            ("0.1.0", true),
            (PREVIOUS_RELEASE, true),
            (env!("CARGO_PKG_VERSION"), false),
            ("0.100.0", false),
            ("", false),
        ] {
            assert_eq!(check(PREVIOUS_FORMAT - 1, version).is_ok(), is_accepted, "{version}");
            assert!(check(PREVIOUS_FORMAT, version).is_ok(), "{version}");
        }
    }
}
