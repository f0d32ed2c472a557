//! Builds the images of the Compose services that have a `build:` section.

use std::collections::BTreeMap;
use std::io::Read;
use std::path::PathBuf;

use sha2::{Digest, Sha256};
use swarm_compose::Project;
use swarm_compose::cluster::{Build, Content, Stack};
use swarm_docker::to_docker::{familiar_name, split_tag};
use swarm_model::SystemFields;
use swarm_proto::v1;
use tempfile::NamedTempFile;

use super::preview;
use crate::cli::{BuildArgs, BuildSecret, BuildSsh, ProgressFormat, SecretSource, StackSpecArgs};
use crate::connection::client::Client;
use crate::failure::{Failure, Result};
use crate::image_build::{base_images, build_all, pin_base, read_context};

pub enum BuildPurpose<'a> {
    Deployment,
    /// A build for `compose build`, which deploys nothing.
    Store,
    /// A build for `stack plan`. It uses temporary tags, listed here, since moving real tags could update services.
    Plan(&'a mut Vec<String>),
}

/// Pins services to the stored image that a build would replace, where the user expects that image to run: in exact mode,
/// and if `compose build` was given arguments that the files do not have, until the sources change. `--build` turns both off.
pub async fn keep_existing(
    client: &Client,
    stack: &mut Stack,
    args: &StackSpecArgs,
    project: &Project,
    quiet: bool,
) {
    let always_builds = |name: &String| {
        let service = project.application.get("services").and_then(|services| services.get(name));
        args.images.build || service.is_some_and(|it| it.text_of("pull_policy") == "build")
    };
    let (mode, mut kept) = (args.project.mode, BTreeMap::new());
    for (name, member) in stack.services.iter().filter(|(name, _)| !always_builds(name)) {
        let Some(build) = &member.build else { continue };
        let image = &member.spec.task.container.image.name;
        let Some((digest, labels)) = stored_image(client, image).await else { continue };
        match labels.build_arguments() {
            _ if mode.keeps_built_images => {}
            Some(_) if args.images.no_build => continue,
            Some(names) if labels.build_sources() != sources_digest(build).ok().as_ref() => {
                eprintln!(
                    "warning: the sources of {name} have changed, so it is built without --build-arg {names}"
                );
                continue;
            }
            Some(_) if quiet => {}
            Some(names) => eprintln!(
                "{name} keeps its image, which was built with --build-arg {names}; to build it from the files: --build"
            ),
            None => continue,
        }
        kept.insert(with_default_tag(image), digest);
    }
    for member in stack.services.values_mut() {
        let image = &mut member.spec.task.container.image;
        if let Some((name, digest)) = kept.get_key_value(&with_default_tag(&image.name)) {
            (image.name, member.build) = (format!("{name}@{digest}"), None);
        }
    }
}

/// Returns a digest of the Dockerfile, of the files in the build contexts, and of the target.
pub fn sources_digest(build: &Build) -> Result<String> {
    let mut inline_files = Vec::new();
    let context = read_context(&build_args("", build, true, &mut inline_files)?)?;
    let mut digest = Sha256::new_with_prefix(format!("{:?}", (&context.dockerfile, &build.target)));
    let mut buffer = vec![0; 1 << 16];
    for (name, path) in context.list()?.files() {
        digest.update(format!("\0{}\0", name.display()));
        let mut file = std::fs::File::open(path)?;
        while let count @ 1.. = file.read(&mut buffer)? {
            digest.update(&buffer[..count]);
        }
    }
    Ok(hex::encode(digest.finalize()))
}

/// Returns the digest and the labels of an image in the cluster's store.
async fn stored_image(client: &Client, name: &str) -> Option<(String, BTreeMap<String, String>)> {
    let found =
        client.images().inspect(v1::InspectImageRequest { name: name.to_owned() }).await.ok()?.into_inner();
    let mut config: serde_json::Value = serde_json::from_slice(&found.config).ok()?;
    let labels = config.pointer_mut("/config/Labels").and_then(|it| serde_json::from_value(it.take()).ok());
    Some((found.images.into_iter().next()?.digest, labels.unwrap_or_default()))
}

/// Builds the images and pins the services to their digests. Services with identical builds share one image.
pub async fn build(
    client: &Client,
    stack: &mut Stack,
    mut purpose: BuildPurpose<'_>,
    quiet: bool,
) -> Result<()> {
    let mut builds: Vec<(String, BuildArgs)> = Vec::new();
    let (mut seen, mut image_of): (Vec<(String, Build)>, BTreeMap<String, usize>) = Default::default();
    // Temporary files for inline Dockerfiles, which must exist until the builds finish.
    let mut inline_files = Vec::new();
    for (name, member) in &stack.services {
        let Some(build) = &member.build else { continue };
        let key = (member.spec.task.container.image.name.clone(), build.clone());
        let number = seen.iter().position(|it| *it == key).unwrap_or(seen.len());
        image_of.insert(name.clone(), number);
        if number == seen.len() {
            builds.push((name.clone(), build_args(&key.0, build, quiet, &mut inline_files)?));
            seen.push(key);
        }
    }
    // Other services may run one of these images without building it.
    for (name, member) in stack.services.iter().filter(|(_, member)| member.build.is_none()) {
        image_of.extend(
            find_producing_build(&builds, &member.spec.task.container.image.name)
                .map(|number| (name.clone(), number)),
        );
    }
    builds.iter_mut().for_each(|(_, args)| args.is_for_preview = !stack.preview_images.is_empty());
    preview::use_own_base_images(&mut builds, &stack.preview_images);
    let dependencies = build_dependencies(&builds);
    for (name, number) in &image_of {
        builds[*number].1.users.push((&stack.services[name].spec).into());
    }
    // A base image is for all nodes, because other images need it on theirs.
    dependencies.iter().flatten().for_each(|(_, base)| builds[*base].1.users.clear());
    if let BuildPurpose::Plan(plan_tags) = &mut purpose {
        for (_, args) in &mut builds {
            // Keep the image's repository name, so that a later deployment finds this build's cached steps.
            // A scoped operator may use a tag that starts with the stack's name in any repository.
            let (repository, owner) = (split_tag(&args.tags[0]).0, args.stack.as_deref().unwrap_or_default());
            args.tags = vec![format!("{repository}:{owner}-plan-{:08x}", rand::random::<u32>())];
            plan_tags.extend(args.tags.clone());
        }
    }
    let built = build_in_order(client, builds, &dependencies, &purpose).await?;
    for (name, number) in image_of {
        if let Some(member) = stack.services.get_mut(&name) {
            let image = &mut member.spec.task.container.image;
            image.name = format!("{}@{}", with_default_tag(&image.name), built[&number]);
        }
    }
    Ok(())
}

fn with_default_tag(name: &str) -> String {
    let name = familiar_name(name);
    if split_tag(name).1.is_some() { name.to_owned() } else { format!("{name}:latest") }
}

fn find_producing_build(builds: &[(String, BuildArgs)], image: &str) -> Option<usize> {
    let produces_image = |(_, args): &(String, BuildArgs)| {
        args.tags.iter().any(|tag| with_default_tag(tag) == with_default_tag(image))
    };
    builds.iter().position(produces_image).filter(|_| !image.contains('@'))
}

/// Returns, for each build, the base images that another build produces, with that build's index.
fn build_dependencies(builds: &[(String, BuildArgs)]) -> Vec<Vec<(String, usize)>> {
    let dependencies_of = |(index, (_, args)): (usize, &(String, BuildArgs))| {
        let bases = if builds.len() > 1 { base_images(args) } else { Vec::new() };
        let produced = bases
            .into_iter()
            .filter_map(|base| find_producing_build(builds, &base).map(|number| (base, number)));
        produced.filter(|(_, number)| *number != index).collect()
    };
    builds.iter().enumerate().map(dependencies_of).collect()
}

/// Runs each build after the builds that it depends on. Returns the digests by build index.
async fn build_in_order(
    client: &Client,
    builds: Vec<(String, BuildArgs)>,
    dependencies: &[Vec<(String, usize)>],
    purpose: &BuildPurpose<'_>,
) -> Result<BTreeMap<usize, String>> {
    let is_plan = matches!(purpose, BuildPurpose::Plan(_));
    let is_deployment = matches!(purpose, BuildPurpose::Deployment);
    let (mut waiting, mut built): (Vec<_>, BTreeMap<usize, String>) =
        (builds.into_iter().enumerate().collect(), BTreeMap::new());
    while !waiting.is_empty() {
        let is_ready =
            |number: usize| dependencies[number].iter().all(|(_, producer)| built.contains_key(producer));
        let (mut ready, later): (Vec<_>, Vec<_>) =
            waiting.into_iter().partition(|(number, _)| is_ready(*number));
        if ready.is_empty() {
            let names: Vec<&str> = later.iter().map(|(_, (name, _))| name.as_str()).collect();
            return Err(Failure::failed(format!(
                "cannot build the images of {}: their base images form a dependency cycle",
                names.join(", ")
            )));
        }
        // `stack plan` builds under temporary tags, so refer to the base images that it built by digest.
        for (number, (_, args)) in ready.iter_mut().filter(|_| is_plan) {
            dependencies[*number].iter().for_each(|(base, producer)| pin_base(args, base, &built[producer]));
        }
        let (numbers, builds): (Vec<_>, Vec<_>) = ready.into_iter().unzip();
        built.extend(numbers.into_iter().zip(build_all(client, builds, is_deployment).await?));
        waiting = later;
    }
    Ok(built)
}

fn build_args(image: &str, build: &Build, quiet: bool, files: &mut Vec<NamedTempFile>) -> Result<BuildArgs> {
    let file = match &build.inline_dockerfile {
        Some(text) => {
            let file = NamedTempFile::new()?;
            std::fs::write(file.path(), text)?;
            let path = file.path().to_owned();
            files.push(file);
            path
        }
        // For a Git context, the Dockerfile's path stays relative to the checkout.
        None if !build.context.starts_with('/') => PathBuf::from(&build.dockerfile),
        None => PathBuf::from(&build.context).join(&build.dockerfile),
    };
    let secret = |(id, content): (&String, &Content)| BuildSecret {
        id: id.clone(),
        source: match content {
            Content::Path(path) => SecretSource::File(path.into()),
            Content::Text(text) => SecretSource::Value(text.clone().into_bytes()),
            Content::CommandOutput(output) => SecretSource::Value(output.clone()),
        },
    };
    let ssh = |(id, path): &(String, Option<String>)| BuildSsh {
        id: id.clone(),
        paths: path.iter().map(PathBuf::from).collect(),
    };
    Ok(BuildArgs {
        path: PathBuf::from(&build.context),
        tags: std::iter::once(image.to_owned()).chain(build.tags.iter().cloned()).collect(),
        file: Some(file),
        target: build.target.clone(),
        build_arg: build.arguments.iter().map(|(name, value)| Some(format!("{name}={value}"))).collect(),
        secret: build.secrets.iter().map(secret).collect(),
        ssh: build.ssh_agents.iter().map(ssh).collect(),
        build_context: build.additional_contexts.clone().into_iter().collect(),
        deploy: None,
        stack: Some(build.stack.clone()),
        is_for_preview: false,
        users: Vec::new(),
        watch: false,
        dry_run: false,
        no_cache: build.no_cache,
        label: build.labels.clone().into_iter().collect(),
        platform: build.platform.clone(),
        progress: ProgressFormat::Auto,
        quiet,
        load: false,
        pull: false,
    })
}
