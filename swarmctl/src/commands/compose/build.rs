//! `compose build` and `compose push`.

use std::collections::BTreeSet;

use swarm_compose::Project;
use swarm_model::SystemFields;

use crate::cli::{ComposeBuildArgs, ComposePushArgs, ImageCommand, ProjectArgs};
use crate::commands::{for_each_name, image};
use crate::connection::client::Client;
use crate::deploy::images::{self, BuildPurpose};
use crate::deploy::{preview, project, project_paths, secret_commands, seed_volumes};
use crate::failure::Result;

pub async fn build(client: &Client, project: &ProjectArgs, args: &ComposeBuildArgs) -> Result<()> {
    let mut project = project::open_selected(project, &args.services)?;
    secret_commands::run(&mut project, &args.secrets).await?;
    let mut stack = project_paths::to_stack(&project, &seed_volumes::list_volumes(client).await?)
        .map_err(project::to_failure)?;
    let named = if args.with_dependencies { &[][..] } else { &args.services };
    stack.services.retain(|name, _| named.is_empty() || named.contains(name));
    if stack.services.values().all(|member| member.build.is_none()) {
        eprintln!("warning: no service to build");
        return Ok(());
    }
    for build in stack.services.values_mut().filter_map(|member| member.build.as_mut()) {
        build.no_cache |= args.no_cache;
        let arguments = args.build_arg.iter().flatten().filter_map(|argument| argument.split_once('='));
        let mut overridden = Vec::new();
        for (name, value) in arguments {
            if build.arguments.insert(name.to_owned(), value.to_owned()).as_deref() != Some(value) {
                overridden.push(name);
            }
        }
        if !overridden.is_empty() {
            let sources = images::sources_digest(build)?;
            build.labels.set_build_sources(Some(&sources));
            build.labels.set_build_arguments(Some(&overridden.join(", ")));
        }
        for ssh in &args.ssh {
            build.ssh_agents.retain(|(id, _)| *id != ssh.id);
            build.ssh_agents.push((ssh.id.clone(), ssh.paths.first().map(|path| path.display().to_string())));
        }
    }
    let current = preview::check(client, &project).await?;
    preview::Reservation::new(client, &project, current, None).await?;
    images::build(client, &mut stack, BuildPurpose::Store, args.quiet).await?;
    for image in built_images(&project, named).into_iter().filter(|_| args.push) {
        image::run(client, ImageCommand::Push { image, quiet: args.quiet }).await?;
    }
    Ok(())
}

pub async fn push(client: &Client, project: &ProjectArgs, args: &ComposePushArgs) -> Result<()> {
    let project = project::open_selected(project, &args.services)?;
    let images = built_images(&project, if args.include_deps { &[] } else { &args.services });
    for_each_name(&Vec::from_iter(images), async |name| {
        match image::run(client, ImageCommand::Push { image: name.to_owned(), quiet: args.quiet }).await {
            Err(failure) if args.ignore_push_failures => eprintln!("warning: {}", failure.to_one_line()),
            result => result?,
        }
        Ok(())
    })
    .await
}

/// Returns the tags of the images that the `named` services, or all services, build under a name of their own.
fn built_images(project: &Project, named: &[String]) -> BTreeSet<String> {
    let mut images = BTreeSet::new();
    for (_, service) in
        project.entries("services").filter(|(name, _)| named.is_empty() || named.contains(name))
    {
        let image = service.text_of("image");
        if let Some(build) = service.get("build").filter(|_| !image.is_empty()) {
            images.extend(build.texts_of("tags").chain([image]).map(str::to_owned));
        }
    }
    images
}
