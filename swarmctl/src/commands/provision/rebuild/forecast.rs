//! Prints what a rebuild will restore and run, before any server is changed.

use swarm_backup::{Backup, CLUSTER_PREFIX};
use swarm_model::restore::plan::{StoredBackup, Strictness};
use swarm_model::{BackupContents, ListedVolume, Platform, Timestamp};
use swarm_proto::v1;

use crate::commands::recovery::source::ClusterBackup;
use crate::commands::restore::plan::{self, Source, Step};
use crate::display::output::{format_size, time_ago};
use crate::failure::Result;

pub fn print(backup: &ClusterBackup, holds_jobs: bool) -> Result<()> {
    println!("The cluster state is from {}, in {}:", time_ago(backup.header.taken_at), backup.name);
    backup.print();
    let known = |name: &str| backup.contents.iter().flat_map(|it| &it.volumes).find(|it| it.name == name);
    let found = backup
        .location
        .iter()
        .flat_map(|it| it.catalog.backups())
        .filter(|(name, _)| !name.contains(CLUSTER_PREFIX));
    let sources: Vec<_> = found.map(|(name, all)| source(name, all, known(name))).collect();
    let steps = plan::choose(&sources, None, Strictness::Lenient)?;
    println!("The backup of each volume in this location; later writes are lost:");
    for (name, step) in sources.iter().map(|it| &it.facts.name).zip(steps) {
        match step {
            _ if known(name).is_some_and(|it| it.is_per_node) => {}
            Some(Step { backup: it, .. }) => {
                println!("  {name}  {} ({}), {}", time_ago(it.at.as_micros()), format_size(it.bytes), it.name)
            }
            None => println!("  {name}  none is verified"),
        }
    }
    let Some(contents) = &backup.contents else {
        println!("Volumes that are mounted together may go back further, to their last shared backup.");
        println!(
            "Other volumes are restored from the locations of their schedules. Those without a schedule start EMPTY."
        );
        println!(
            "Scheduled jobs {}.",
            if holds_jobs { "are held" } else { "will run, unless you add --hold-jobs" }
        );
        return Ok(());
    };
    for ListedVolume { name, schedule, is_per_node, .. } in &contents.volumes {
        let is_here = !is_per_node && sources.iter().any(|it| it.facts.name == *name);
        match schedule {
            Some((place, _)) if backup.location.as_ref().is_none_or(|it| it.place.to != *place) => {
                println!(
                    "  {name}  has its backups in {place}; volumes that are mounted with it may go back to its last one"
                );
            }
            _ if is_here => {}
            Some(_) => println!("  {name}  has a schedule but NO BACKUP, so its services will wait"),
            None => println!("  {name}  starts EMPTY"),
        }
    }
    contents.missing_images.iter().for_each(|image| eprintln!("warning: the backup lacks image {image}"));
    print_jobs(&contents.scheduled_jobs, holds_jobs);
    Ok(())
}

pub fn platform_warnings(contents: &BackupContents, servers: &[Platform]) -> Vec<String> {
    let unusable =
        contents.image_platforms.iter().filter(|(_, offered)| !servers.iter().any(|it| it.is_among(offered)));
    unusable.map(|(image, offered)| {
let offered = Vec::from_iter(offered.iter().map(Platform::to_string)).join(", ");
format!("NO NEW SERVER CAN RUN {image}, which needs the platform {offered}; its services wait until you deploy another image")
}).collect()
}

pub fn print_jobs(jobs: &[String], are_held: bool) {
    match jobs.join(", ") {
        names if names.is_empty() => {}
        names if are_held => {
            println!("These scheduled jobs wait for swarmctl cluster confirm-rebuild: {names}")
        }
        names => eprintln!(
            "warning: these scheduled jobs will run, even if the original cluster still runs them: {names}. For a rehearsal, add --hold-jobs"
        ),
    }
}

fn source(name: &str, backups: Vec<Backup>, volume: Option<&ListedVolume>) -> Source {
    let stored = |backup| {
        let Backup {
            name,
            at_micros,
            is_scheduled,
            bytes,
            is_encrypted,
            is_unverified,
            is_inconsistent,
            is_incomplete,
            is_empty,
        } = backup;
        StoredBackup {
            name,
            at: Timestamp::from_micros(at_micros),
            bytes,
            is_scheduled,
            is_unverified,
            is_inconsistent,
            is_incomplete,
            is_encrypted,
            is_empty,
        }
    };
    let mut source = Source::new(
        v1::RestoreStep { of: name.to_owned(), ..Default::default() },
        backups.into_iter().map(stored).collect(),
    );
    if let Some(volume) = volume.filter(|it| !it.is_per_node) {
        (source.facts.services, source.facts.every) =
            (volume.services.clone(), volume.schedule.as_ref().map(|it| it.1));
    }
    source
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_is_named_only_if_no_server_can_run_it() {
        let list = |text: &str| Vec::from_iter(text.split(' ').filter_map(Platform::parse));
        let images = [("app", "linux/amd64"), ("db", "linux/amd64 linux/arm64"), ("unresolved", "")];
        let contents = BackupContents {
            image_platforms: images.map(|it| (it.0.to_owned(), list(it.1))).into(),
            ..Default::default()
        };
        assert!(
            matches!(&platform_warnings(&contents, &list("linux/aarch64"))[..], [only] if only.contains("RUN app,"))
        );
        assert!(platform_warnings(&contents, &list("linux/aarch64 linux/x86_64")).is_empty());
    }
}
