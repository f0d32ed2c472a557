//! Makes a preview's builds start from the preview's own images, although the Dockerfiles name the original's.

use std::collections::BTreeMap;

use swarm_compose::cluster::short_image_name;

use crate::cli::BuildArgs;
use crate::image_build::base_images;

/// `images` is [`swarm_compose::cluster::Stack::preview_images`].
pub fn use_own_base_images(builds: &mut [(String, BuildArgs)], images: &BTreeMap<String, String>) {
    if images.is_empty() || builds.len() < 2 {
        return;
    }
    let built: Vec<String> = builds.iter().flat_map(|(_, args)| args.tags.clone()).collect();
    for (_, args) in builds.iter_mut().filter(|(_, args)| args.path.is_dir()) {
        for base in base_images(args) {
            let own = images.get(short_image_name(&base));
            let Some(own) = own.filter(|own| built.contains(own) && !args.tags.contains(own)) else {
                continue;
            };
            let [original, own] = [&base, own].map(|image| format!("docker-image://{image}"));
            let uses = args.build_context.iter_mut().filter(|(_, location)| *location == original);
            uses.for_each(|(_, location)| location.clone_from(&own));
            args.build_context.push((base, own));
        }
    }
}
