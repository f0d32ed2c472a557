//! `image prune`, `builder prune` and `system prune`. They report only the space that is free when they return.

mod nodes;
mod store;

use std::io::IsTerminal;

use swarm_docker::to_docker::familiar_name;
use swarm_proto::v1;

use super::time_flag;
use crate::cli::{BuilderCommand, SystemPruneArgs};
use crate::connection::client::Client;
use crate::display::output::format_size;
use crate::display::prompt::confirm;
use crate::failure::{Failure, Result};

pub async fn images(client: &Client, filter: &[(String, String)], force: bool) -> Result<()> {
    let cutoff = Cutoff::parse(filter)?;
    let used = store::used_images(client).await?;
    let unused = store::unused_images(client, &used, cutoff.micros).await?;
    if unused.is_empty() {
        let newer = if filter.is_empty() { "" } else { " or are newer than the time in --filter until" };
        println!("No images to remove from the image store: all images are used by services{newer}.");
        // A script without --force succeeds if the store has nothing to remove.
        if !force && !std::io::stdin().is_terminal() {
            return Ok(());
        }
    }
    print_unused_images(&unused);
    if !force {
        println!("This will delete the unused cached images on all nodes.");
    }
    confirm(force).await?;
    let freed = store::prune(client, &unused).await?;
    let kept_images = store::images_kept_on_nodes(client).await?;
    finish(
        freed,
        nodes::prune(client, v1::PruneNode { images: true, kept_images, ..cutoff.request() }).await?,
    )
}

pub async fn builder(client: &Client, command: BuilderCommand) -> Result<()> {
    let BuilderCommand::Prune { all: _, filter, keep_storage, force } = command;
    let cutoff = Cutoff::parse(&filter)?;
    if !force {
        println!("This will delete the unused build cache on all nodes.");
    }
    confirm(force).await?;
    let request =
        v1::PruneNode { build_cache: true, kept_cache_bytes: keep_storage.unwrap_or(0), ..cutoff.request() };
    finish(0, nodes::prune(client, request).await?)
}

pub async fn system(client: &Client, args: &SystemPruneArgs) -> Result<()> {
    let cutoff = Cutoff::parse(&args.filter)?;
    let used = store::used_images(client).await?;
    let mut unused = store::unused_images(client, &used, cutoff.micros).await?;
    if !args.force {
        println!("This will delete the unused build cache and the unused cached images on all nodes.");
    }
    if !args.all && !unused.is_empty() {
        println!("Unused images in the image store: {}. Add --all to remove them too.", unused.len());
        unused.clear();
    }
    print_unused_images(&unused);
    if args.volumes {
        println!("Named volumes are kept, and anonymous volumes are deleted with their tasks.");
        println!("  next: to delete unused named volumes and their data, run swarmctl volume prune --all");
    }
    confirm(args.force).await?;
    let freed = store::prune(client, &unused).await?;
    let kept_images = store::images_kept_on_nodes(client).await?;
    let request = v1::PruneNode { images: true, kept_images, build_cache: true, ..cutoff.request() };
    finish(freed, nodes::prune(client, request).await?)
}

fn print_unused_images(unused: &[v1::Image]) {
    if !unused.is_empty() {
        println!("No service uses these images:");
    }
    for image in unused {
        println!("  {}  {}", familiar_name(&image.name), format_size(image.total_bytes));
    }
}

fn finish(store_bytes: u64, on_nodes: nodes::PrunedNodes) -> Result<()> {
    println!("Total reclaimed space: {}", format_size(store_bytes.saturating_add(on_nodes.freed_bytes)));
    if on_nodes.errors.is_empty() {
        return Ok(());
    }
    Err(Failure::failed("cannot prune some nodes").cause(on_nodes.errors.join("; ")).hint("swarmctl node ls"))
}

/// The earliest time in `--filter until`.
struct Cutoff {
    /// Microseconds since the Unix epoch. Without a filter, this is later than any time.
    micros: u64,
}

impl Cutoff {
    fn parse(filter: &[(String, String)]) -> Result<Self> {
        let mut micros = u64::MAX;
        for (key, value) in filter {
            if key != "until" {
                return Err(Failure::usage(format!("invalid filter {key:?}: only until is supported"))
                    .hint("use e.g. --filter until=24h to keep everything from the last 24 hours"));
            }
            micros = micros.min(time_flag::parse_micros("--filter until", value)?);
        }
        Ok(Self { micros })
    }

    /// Returns a request that selects nothing yet.
    fn request(&self) -> v1::PruneNode {
        let now = u64::try_from(jiff::Timestamp::now().as_microsecond()).unwrap_or(0);
        v1::PruneNode {
            min_unused_seconds: now.saturating_sub(self.micros) / 1_000_000,
            ..Default::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_earliest_filter_wins_and_other_keys_are_rejected() {
        let parse = |filter: &[(&str, &str)]| {
            Cutoff::parse(
                &filter
                    .iter()
                    .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
                    .collect::<Vec<_>>(),
            )
        };
        assert_eq!(parse(&[]).unwrap().request().min_unused_seconds, 0);
        assert_eq!(parse(&[("until", "7"), ("until", "1h")]).unwrap().micros, 7_000_000);
        assert!(parse(&[("until", "24h")]).unwrap().request().min_unused_seconds >= 86_400);
        assert!(parse(&[("label", "a")]).is_err() && parse(&[("until", "soon")]).is_err());
    }
}
