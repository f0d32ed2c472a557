//! Creates what the stack needs besides its data, while Docker keeps serving. Each step can be repeated.

use swarm_proto::v1;

use super::plan::{Image, Plan};
use super::source::Source;
use crate::connection::client::Client;
use crate::failure::Result;

pub async fn bring_objects(client: &Client, plan: &Plan, source: &mut Source) -> Result<()> {
    let mut facts = plan.facts.clone();
    for ((name, id), image) in &plan.images {
        let digest = bring_image(client, name, id, image).await?;
        facts.images.extend(image.services.iter().map(|it| (it.clone(), digest.clone())));
    }
    source.stack_args.up.adopted = Some(facts);
    for node in &plan.labelled_nodes {
        let (node_id, version) = (node.id.clone(), node.meta.unwrap_or_default().version);
        client.nodes().update(v1::UpdateNodeRequest { node_id, version, spec: node.spec.clone() }).await?;
    }
    for request in &plan.networks {
        client.networks().create(request.clone()).await?;
    }
    for request in &plan.files {
        client.files().create(request.clone()).await?;
    }
    create_volumes(client, plan, false).await
}

/// Creates either the external volumes that `--replace` has removed, or the others.
pub async fn create_volumes(client: &Client, plan: &Plan, are_replaced: bool) -> Result<()> {
    for request in
        plan.external_volumes.iter().filter(|it| plan.replaced_volumes.contains(&it.name) == are_replaced)
    {
        client.volumes().create(request.clone()).await?;
    }
    Ok(())
}

/// Returns the digest if the registry has the image. A copy in the cluster's store would hide the tag's later versions.
async fn bring_image(client: &Client, name: &str, id: &str, image: &Image) -> Result<Option<String>> {
    for digest in &image.registry_digests {
        let request =
            v1::ResolveImageRequest { name: format!("{name}@{digest}"), with_volumes: true, login: None };
        if client.images().resolve(request).await.is_ok() {
            return Ok(Some(digest.clone()));
        }
    }
    eprintln!("copying image {name}");
    let request = v1::ImportDockerImageRequest {
        node_id: image.node.to_string(),
        image_id: id.to_owned(),
        name: name.to_owned(),
    };
    client.adoptions().import_image(request).await?;
    Ok(None)
}
