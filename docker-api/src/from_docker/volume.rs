//! Converts the options of `docker volume create`, and applies a volume's driver options to a mount.

use std::collections::BTreeMap;

use bollard_stubs::models as docker;
use swarm_model::LocalVolume;
use swarm_proto::v1;

use super::{is_set, reject_if_set, sorted_map, str_or_empty};
use crate::error::{Error, Result};
use crate::sessions::random_hex_id;

/// Docker's label for a volume that was created without a name.
pub const ANONYMOUS_VOLUME_LABEL: &str = "com.docker.volume.anonymous";

pub fn volume_request(body: docker::VolumeCreateRequest) -> Result<v1::CreateVolumeRequest> {
    let docker::VolumeCreateRequest { name, driver, driver_opts, labels, cluster_volume_spec } = body;
    let driver = str_or_empty(&driver);
    if !matches!(driver, "" | "local") {
        return Err(Error::not_found(format!(
            "volume driver {driver:?} not found: only the driver \"local\" is supported by this cluster"
        )));
    }
    reject_if_set(&[("a CSI cluster volume", is_set(&cluster_volume_spec))])?;
    let mut labels = sorted_map(labels);
    let name = name.filter(|name| !name.is_empty()).unwrap_or_else(|| {
        labels.insert(ANONYMOUS_VOLUME_LABEL.to_owned(), String::new());
        random_hex_id()
    });
    let mut driver_options = sorted_map(driver_opts);
    if LocalVolume::parse(&driver_options) == Ok(None) {
        driver_options.clear();
    }
    let scope = v1::VolumeScope::Single.into();
    Ok(v1::CreateVolumeRequest {
        name,
        labels,
        scope,
        warm_copies: 0,
        max_lag: None,
        directory: None,
        driver_options,
    })
}

/// Turns a volume mount into the bind or NFS mount that the options of Docker's `local` driver describe, if any.
pub fn apply_driver_options(mount: &mut v1::Mount, options: &BTreeMap<String, String>) -> Result<()> {
    let volume = LocalVolume::parse(options)
        .map_err(|reason| Error::invalid(format!("cannot mount the volume at {}: {reason}", mount.target)))?;
    if let Some(volume) = volume {
        *mount = (&volume.into_mount(mount.target.clone(), mount.read_only, &mount.volume_subpath)).into();
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use rand::prelude::*;

    use super::*;
    use crate::to_docker;

    #[test]
    fn any_volume_reads_back_as_sent() {
        for seed in 0..100 {
            let random = &mut StdRng::seed_from_u64(seed);
            let mut some = |pairs: &[(&str, &str)]| -> HashMap<String, String> {
                let chosen = pairs.iter().filter(|_| random.random_bool(0.5));
                chosen.map(|(key, value)| (key.to_string(), value.to_string())).collect()
            };
            let labels = some(&[("a", ""), ("b.c", "{{ d }}")]);
            let options = some(&[("type", "none"), ("o", "ro,bind"), ("device", "/srv/")]);
            let body = docker::VolumeCreateRequest {
                name: Some("data".to_owned()),
                labels: Some(labels.clone()),
                driver_opts: Some(options.clone()),
                ..Default::default()
            };
            let request = volume_request(body).unwrap();
            let read = to_docker::volume(&v1::Volume {
                labels: request.labels,
                driver_options: request.driver_options,
                ..Default::default()
            });
            assert_eq!((read.labels, read.options), (labels, options), "seed {seed}");
        }
    }
}
