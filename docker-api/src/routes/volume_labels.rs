//! Creates the volumes for which a mount specifies labels, as `docker stack deploy` does. A spec has no such labels.

use bollard_stubs::models as docker;
use swarm_model::{ServiceSpec, VolumeScope};
use swarm_proto::v1;
use swarm_proto::v1::mount::Kind;
use tonic::Code;

use super::volumes::find_settled;
use crate::cluster::Cluster;
use crate::error::{Error, Result};
use crate::from_docker::labelled_volume;

/// Creates the missing volumes of `spec` that have labels in `mounts`. As in Docker, an existing volume keeps its labels.
///
/// A volume that cannot be created only causes a warning, because the managers then create it without labels.
pub async fn create_volumes(
    cluster: &Cluster,
    mounts: &[docker::Mount],
    spec: &v1::ServiceSpec,
) -> Result<Vec<String>> {
    let mut warnings = Vec::new();
    for request in requests(mounts, spec) {
        let name = request.name.clone();
        if find_settled(cluster, &name).await?.is_some() {
            continue;
        }
        if let Err(status) = cluster.volumes().create(request).await
            && status.code() != Code::AlreadyExists
        {
            warnings.push(format!("cannot set the labels of volume {name}: {}", Error::from(status).message));
        }
    }
    Ok(warnings)
}

/// Each volume gets the scope that the managers would choose. Driver options may have replaced a volume by another mount.
fn requests(mounts: &[docker::Mount], spec: &v1::ServiceSpec) -> Vec<v1::CreateVolumeRequest> {
    let Ok(service) = ServiceSpec::try_from(spec.clone()) else { return Vec::new() };
    let scope = match VolumeScope::for_service(&service) {
        VolumeScope::Single => v1::VolumeScope::Single,
        VolumeScope::PerNode => v1::VolumeScope::PerNode,
    };
    let is_mounted =
        |name: &str| spec.mounts().any(|it| matches!(&it.kind, Some(Kind::VolumeName(it)) if it == name));
    let labelled = mounts.iter().filter_map(labelled_volume).filter(|(name, _)| is_mounted(name));
    labelled
        .map(|(name, labels)| v1::CreateVolumeRequest {
            name: name.to_owned(),
            labels,
            scope: scope.into(),
            ..Default::default()
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::service_as_sent::Conversion;
    use crate::to_docker::Catalog;

    #[test]
    fn a_labelled_volume_gets_the_scope_of_its_service() {
        let mount = |name: &str, labels| json!({"Type": "volume", "Source": name, "Target": format!("/{}", name.len()), "VolumeOptions": {"Labels": labels}});
        let mounts = json!([
            mount("data", json!({"a": "b"})),
            mount("plain", json!({})),
            mount("d{{.Task.Slot}}", json!({"a": "b"}))
        ]);
        for (replicas, scope) in [(1, v1::VolumeScope::Single), (2, v1::VolumeScope::PerNode)] {
            let sent = json!({
                "Name": "db", "Mode": {"Replicated": {"Replicas": replicas}},
                "TaskTemplate": {"ContainerSpec": {"Image": "db", "Mounts": mounts}},
            });
            let sent: crate::from_docker::SentServiceSpec = serde_json::from_value(sent).unwrap();
            let mounts = sent.mounts().to_vec();
            let spec =
                Conversion::new(sent, &Default::default(), &Catalog::new(Vec::new(), [])).unwrap().spec;
            let [request] = &requests(&mounts, &spec)[..] else { panic!("{spec:?}") };
            assert_eq!((&*request.name, &*request.labels["a"], request.scope()), ("data", "b", scope));
        }
    }
}
