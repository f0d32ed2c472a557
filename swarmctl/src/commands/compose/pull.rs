//! `compose pull`: resolves the project's image tags to digests, so that the next `up` deploys those images.
//!
//! Nodes download an image when they get a task for it. Only an image that the cluster's store already has is
//! downloaded here, because the stored image takes precedence over the registry.

use std::collections::BTreeMap;

use swarm_compose::{Node, Project};
use swarm_proto::v1;

use crate::cli::{ComposePullArgs, ProjectArgs, PullPolicy};
use crate::commands::{for_each_name, image};
use crate::connection::client::Client;
use crate::deploy::{name_clash, project, pulled_images, seed_volumes};
use crate::failure::Result;

/// The combined pull requirements of all services that use an image.
#[derive(Default)]
struct ImagePull {
    /// Whether to pull the image even if the cluster has it.
    always_pull: bool,
    /// The selected services that use the image and are deployed.
    deployed_services: Vec<v1::ServiceSpec>,
}

pub async fn run(client: &Client, project: &ProjectArgs, args: &ComposePullArgs) -> Result<()> {
    let project = project::open_selected(project, &args.services)?;
    let volumes = seed_volumes::list_volumes(client).await?;
    name_clash::check_origin(client, &project, &volumes).await?;
    let mut specs: Vec<v1::ServiceSpec> = client.list_service_specs().await?;
    specs.retain(|spec| spec.labels.get(swarm_model::Stack::LABEL) == Some(&project.project_name));
    let images = images_to_pull(&project, &specs, args);
    let names: Vec<String> = images.keys().cloned().collect();
    for_each_name(&names, async |name| {
        match pull(client, name, &images[name], args.quiet).await {
            Ok(result) if !args.quiet => eprintln!("{name}: {result}"),
            Ok(_) => {}
            Err(failure) if args.ignore_pull_failures || is_buildable(&project, name) => {
                eprintln!("warning: {}", failure.to_one_line());
            }
            Err(failure) => return Err(failure),
        }
        Ok(())
    })
    .await
}

fn is_buildable(project: &Project, image: &str) -> bool {
    let builds = |service: &Node| service.get("build").is_some() && service.text_of("image") == image;
    project.entries("services").chain(&project.disabled_services).any(|(_, service)| builds(service))
}

fn images_to_pull(
    project: &Project,
    deployed: &[v1::ServiceSpec],
    args: &ComposePullArgs,
) -> BTreeMap<String, ImagePull> {
    let is_selected =
        |name: &String| args.services.is_empty() || args.include_deps || args.services.contains(name);
    let mut images: BTreeMap<String, ImagePull> = BTreeMap::new();
    for (name, service) in project.entries("services").filter(|(name, _)| is_selected(name)) {
        let image = service.text_of("image");
        let refreshes = match (service.text_of("pull_policy"), args.policy) {
            (_, Some(policy)) => policy == PullPolicy::Always,
            ("never" | "build", None) => continue,
            (policy, None) => policy != "missing",
        };
        if !(image.is_empty() || args.ignore_buildable && is_buildable(project, image)) {
            let image_pull = images.entry(image.to_owned()).or_default();
            image_pull.always_pull |= refreshes;
            let full_name = format!("{}_{name}", project.project_name);
            image_pull.deployed_services.extend(deployed.iter().find(|spec| spec.name == full_name).cloned());
        }
    }
    images
}

/// Pulls or resolves one image, and returns a message that describes the result.
async fn pull(client: &Client, name: &str, image_pull: &ImagePull, quiet: bool) -> Result<String> {
    let is_stored = client.images().inspect(v1::InspectImageRequest { name: name.to_owned() }).await.is_ok();
    if !image_pull.always_pull && (is_stored || !image_pull.deployed_services.is_empty()) {
        return Ok("skipped, because the cluster already has the image".to_owned());
    }
    let digest = if is_stored {
        image::pull_into_store(client, name.to_owned(), quiet).await?.digest
    } else {
        let request = v1::ResolveImageRequest { name: name.to_owned(), ..Default::default() };
        client.images().resolve(request).await?.into_inner().digest
    };
    for spec in &image_pull.deployed_services {
        pulled_images::record(client, spec, name, &digest).await?;
    }
    Ok(format!("the next up deploys {digest}"))
}
