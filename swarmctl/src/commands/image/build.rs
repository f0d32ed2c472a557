//! `image build`, with `--watch` and `--deploy`.

use std::time::{Duration, Instant};

use swarm_docker::to_docker::{familiar_name, split_tag};
use swarm_proto::v1;

use super::super::service;
use crate::cli::{BuildArgs, WaitArgs};
use crate::connection::client::Client;
use crate::display::interrupt::wait_for_ctrl_c;
use crate::failure::Result;
use crate::image_build::file_watch::ContextWatcher;
use crate::image_build::progress::BuildDisplay;
use crate::image_build::{build, read_context};

const DEPLOY_TIMEOUT: Duration = Duration::from_secs(600);

/// Runs `image build`. Ctrl-C terminates this process, which cancels the build.
pub async fn run(client: &Client, mut args: BuildArgs) -> Result<()> {
    if let Some(service) = &args.deploy {
        // Fails before the build if the service does not exist.
        let found = client.services().get(v1::GetServiceRequest { service: service.clone() }).await?;
        let labels = found.into_inner().spec.unwrap_or_default().labels;
        args.stack = args.stack.or_else(|| swarm_model::Scope::owner(&labels).map(str::to_owned));
    }
    if !args.watch {
        return build_and_deploy(client, &args).await;
    }
    let mut changes = ContextWatcher::new(read_context(&args)?)?;
    loop {
        if changes.rules_have_changed()
            && let Ok(new_watcher) = read_context(&args).and_then(ContextWatcher::new)
        {
            changes = new_watcher;
        }
        let done = tokio::select! {
            biased;
            // Ctrl-C exits the command, even while it is following a deployment.
            () = wait_for_ctrl_c() => return Ok(()),
            done = build_and_deploy(client, &args) => done,
            // A file changed, so the running build is outdated.
            () = changes.wait_for_change() => continue,
        };
        if let Err(failure) = done {
            eprintln!("{failure}");
        }
        eprintln!("waiting for a file to change");
        changes.wait_for_change().await;
    }
}

async fn build_and_deploy(client: &Client, args: &BuildArgs) -> Result<()> {
    let mut display = BuildDisplay::new(args.progress, args.quiet);
    let started = Instant::now();
    let images = build(client, args.clone(), args.deploy.is_some(), &mut display).await?.images;
    let Some(image) = images.first() else { return Ok(()) };
    if args.quiet {
        println!("{}", image.digest);
    } else {
        images.iter().for_each(|image| println!("{}@{}", familiar_name(&image.name), image.digest));
        eprintln!("built on {} in {:.1} s", display.host, started.elapsed().as_secs_f64());
    }
    let name = familiar_name(&image.name);
    match &args.deploy {
        Some(service) => {
            let wait = WaitArgs { detach: false, quiet: args.quiet, timeout: DEPLOY_TIMEOUT };
            service::deploy(client, service, &format!("{name}@{}", image.digest), &wait).await
        }
        None if args.quiet => Ok(()),
        None => {
            eprintln!("  next: {}", suggest_command(client, name).await);
            Ok(())
        }
    }
}

/// Suggests the next command: update a service that runs another version of the image, or create a service.
async fn suggest_command(client: &Client, image: &str) -> String {
    let repository = |image: &str| split_tag(familiar_name(image)).0.to_owned();
    let specs = client.list_service_specs().await.unwrap_or_default().into_iter();
    let mut matching =
        specs.filter(|spec| spec.image().is_some_and(|it| repository(&it.name) == repository(image)));
    match matching.next() {
        Some(service) => format!("swarmctl service update --image {image} {}", service.name),
        None => {
            let repository = repository(image);
            let name = repository.rsplit('/').next().unwrap_or(&repository);
            format!("swarmctl service create --name {name} {image}")
        }
    }
}
