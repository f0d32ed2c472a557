//! Passes the digests that `compose pull` found to the next deployment.
//!
//! A deployment keeps a service's digest while its tag is unchanged. `compose pull` therefore labels each deployed service
//! whose tag has moved. The next deployment uses the label's digest, and drops the label because the files do not have it.

use std::collections::BTreeMap;

use swarm_compose::cluster::Stack;
use swarm_proto::v1;

use crate::client::Client;
use crate::failure::Result;
use crate::services;

/// A service label whose value is `IMAGE@DIGEST`, with the image name as written in the Compose files.
const PULLED_LABEL: &str = "swarm.pulled";

/// Records that `image` now resolves to `digest`. No task is replaced.
pub async fn record(client: &Client, deployed: &v1::ServiceSpec, image: &str, digest: &str) -> Result<()> {
    let current = deployed.task.as_ref().and_then(|task| task.container.as_ref()?.image.as_ref());
    let has_moved = current.is_some_and(|current| current.digest != digest) && !image.contains('@');
    let label = has_moved.then(|| format!("{image}@{digest}"));
    if deployed.labels.get(PULLED_LABEL) == label.as_ref() {
        return Ok(());
    }
    let edit = |spec: &mut v1::ServiceSpec| {
        spec.labels.remove(PULLED_LABEL);
        spec.labels.extend(label.clone().map(|label| (PULLED_LABEL.to_owned(), label)));
    };
    services::edit_spec(client, &deployed.name, edit).await.map(drop)
}

pub async fn apply(client: &Client, stack: &mut Stack) -> Result<()> {
    let services = client.services().list(v1::ListServicesRequest {}).await?.into_inner().services;
    let specs = services.into_iter().filter_map(|service| service.spec);
    let pulled: BTreeMap<String, String> =
        specs.filter_map(|mut spec| Some((spec.name, spec.labels.remove(PULLED_LABEL)?))).collect();
    for member in stack.services.values_mut().filter(|member| member.build.is_none()) {
        let image = &mut member.spec.task.container.image;
        if let Some((name, digest)) = pulled.get(&member.spec.name).and_then(|label| label.split_once('@'))
            && name == image.name
        {
            image.digest = Some(digest.to_owned());
        }
    }
    Ok(())
}
