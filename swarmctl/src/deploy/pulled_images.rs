//! Passes the digests that `compose pull` found to the next deployment.
//!
//! A deployment keeps a service's digest while its tag is unchanged. `compose pull` therefore labels each deployed service
//! whose tag has moved. The next deployment uses the label's digest, and drops the label because the files do not have it.

use std::collections::BTreeMap;

use swarm_compose::cluster::Stack;
use swarm_model::{PulledImage, SystemFields};
use swarm_proto::v1;

use crate::connection::client::Client;
use crate::failure::Result;
use crate::services;

/// Records that `image` now resolves to `digest`. No task is replaced.
pub async fn record(client: &Client, deployed: &v1::ServiceSpec, image: &str, digest: &str) -> Result<()> {
    let current = deployed.image();
    let has_moved = current.is_some_and(|current| current.digest != digest) && !image.contains('@');
    let pulled = has_moved.then_some(PulledImage { name: image, digest });
    if deployed.labels.pulled_image() == pulled {
        return Ok(());
    }
    services::edit_spec(client, &deployed.name, |spec| spec.labels.set_pulled_image(pulled)).await.map(drop)
}

pub async fn apply(client: &Client, stack: &mut Stack) -> Result<()> {
    let services = client.list_services().await?;
    let specs = services.iter().filter_map(|service| service.spec.as_ref());
    let pulled: BTreeMap<_, _> = specs.filter_map(|it| Some((&it.name, it.labels.pulled_image()?))).collect();
    for member in stack.services.values_mut().filter(|member| member.build.is_none()) {
        let image = &mut member.spec.task.container.image;
        if let Some(pulled) = pulled.get(&member.spec.name).filter(|it| it.name == image.name) {
            image.digest = Some(pulled.digest.to_owned());
        }
    }
    Ok(())
}
