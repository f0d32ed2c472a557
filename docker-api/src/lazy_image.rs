//! Creates and updates services whose image the managers may be unable to resolve, which Docker Swarm accepts.
//!
//! From API 1.30, the client resolves the image and Docker's daemon does not. The managers still look in the cluster's
//! store. They query the registry only for older clients, and for the platforms of an image that has a digest.

use swarm_model::Id;
use swarm_proto::v1;
use tonic::{Code, Status};

use crate::call::ApiVersion;
use crate::cluster::Cluster;
use crate::error::Result;

const CLIENT_RESOLVES_SINCE: ApiVersion = ApiVersion(1, 30);

pub async fn create_service(
    cluster: &Cluster,
    spec: v1::ServiceSpec,
    version: ApiVersion,
) -> Result<v1::CreateServiceResponse> {
    let request_id = Id::from_u128(rand::random()).to_string();
    let send = |spec| {
        let request = v1::CreateServiceRequest { spec: Some(spec), request_id: request_id.clone() };
        async move { cluster.services().create(request).await }
    };
    let mut response = submit(spec, version, send).await?.into_inner();
    response.warnings.extend(response.service.as_ref().and_then(unresolved_warning));
    Ok(response)
}

pub async fn update_service(
    cluster: &Cluster,
    id: &str,
    object_version: u64,
    mut spec: v1::ServiceSpec,
    version: ApiVersion,
) -> Result<v1::UpdateServiceResponse> {
    let is_new = image_mut(&mut spec).is_some_and(|image| is_new_image(image));
    let mut response = submit(spec, version, |spec| cluster.update_service(id, object_version, spec)).await?;
    response.warnings.extend(response.service.as_ref().filter(|_| is_new).and_then(unresolved_warning));
    Ok(response)
}

async fn submit<T, F: Future<Output = std::result::Result<T, Status>>>(
    mut spec: v1::ServiceSpec,
    version: ApiVersion,
    send: impl Fn(v1::ServiceSpec) -> F,
) -> std::result::Result<T, Status> {
    let Some(image) = image_mut(&mut spec).filter(|image| is_new_image(image)) else {
        return send(spec).await;
    };
    if version < CLIENT_RESOLVES_SINCE || image.name.contains('@') {
        match send(spec.clone()).await {
            // A failed lookup has these codes. Any other cause fails the second request too.
            Err(status) if matches!(status.code(), Code::NotFound | Code::FailedPrecondition) => {}
            result => return result,
        }
    }
    image_mut(&mut spec).into_iter().for_each(|image| image.no_resolve = true);
    send(spec).await
}

fn image_mut(spec: &mut v1::ServiceSpec) -> Option<&mut v1::ImageRef> {
    spec.task.as_mut()?.container.as_mut()?.image.as_mut()
}

/// Whether the image comes from the request. A stored image has a digest, or else `no_resolve`.
fn is_new_image(image: &v1::ImageRef) -> bool {
    image.digest.is_empty() && !image.no_resolve
}

fn unresolved_warning(service: &v1::Service) -> Option<String> {
    let image = service.spec.as_ref()?.image()?;
    image.digest.is_empty().then(|| {
        format!(
            "image {} was not resolved to a digest: each node pulls it from its registry, so nodes may run \
             different versions. If you load or build it later, run `docker service update --force`",
            image.name
        )
    })
}
