//! `--copy-data-from`: fills a new preview's volumes from snapshots of another stack's volumes.
//!
//! The preview gets its services only after all volumes are filled, so no task starts on partial data.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use futures_util::future::try_join_all;
use swarm_compose::cluster;
use swarm_model::Stack;
use swarm_proto::task_stream::MAX_BACKUP_GROUP;
use swarm_proto::v1;

use crate::connection::client::Client;
use crate::connection::task_stream::copy::VolumeImport;
use crate::deploy::seed_volumes::{self, Volumes};
use crate::failure::{Failure, Result};

pub struct DataCopy {
    source: String,
    /// The source's volume for each volume of the preview that gets a copy.
    pairs: BTreeMap<String, v1::Volume>,
}

/// Returns `source` if the caller can see that stack.
pub async fn check_source(client: &Client, source: &str, preview: &str) -> Result<String> {
    if source == preview {
        return Err(Failure::usage(format!("--copy-data-from names the preview {preview} itself")));
    }
    match client.stacks().get(v1::GetStackRequest { name: source.to_owned() }).await {
        Ok(stack) => Ok(stack.into_inner().name),
        Err(status) => Err(Failure::from(status)
            .with_subject(&format!("cannot copy the data of stack {source}"))
            .hint("swarmctl stack ls lists the stacks that you may read")),
    }
}

impl DataCopy {
    /// Pairs the volumes, and prints why each other volume gets no copy. Fails if there is nothing to copy.
    pub async fn plan(
        client: &Client,
        source: &str,
        stack: &cluster::Stack,
        spec: &v1::StackSpec,
        volumes: &Volumes,
    ) -> Result<Self> {
        let mut originals: Vec<_> = client.list_service_specs().await?;
        originals.retain(|spec| spec.labels.get(Stack::LABEL).is_some_and(|owner| owner == source));
        let mut pairs = BTreeMap::new();
        for (name, volume) in &stack.volumes {
            let found = counterpart(name, spec, source, &originals, volumes)?;
            let has_own_files = |path: &String| has_files(Path::new(path)) && !is_backed_by(found, path);
            let reason = match found {
                _ if volume.seed_path.as_ref().is_some_and(has_own_files) => "the project has files for it",
                None => "that stack has no corresponding volume",
                Some(found) if found.scope() == v1::VolumeScope::PerNode => "each node has its own data",
                Some(found) if found.owner_id.is_empty() => "its volume was never used",
                Some(found) => {
                    pairs.insert(name.clone(), found.clone());
                    continue;
                }
            };
            eprintln!("warning: volume {name} gets no data from stack {source}: {reason}");
        }
        if pairs.is_empty() || pairs.len() > MAX_BACKUP_GROUP {
            return Err(Failure::failed(format!("cannot copy the data of stack {source}"))
                .cause(format!("{} volumes match, but 1 to {MAX_BACKUP_GROUP} are needed", pairs.len()))
                .hint(format!(
                    "check the stack's name; to start without a copy: swarmctl down -p {}",
                    spec.name
                )));
        }
        Ok(Self { source: source.to_owned(), pairs })
    }

    /// Whether the copy of `volume` is made from the local `path`, which then needs no upload.
    pub fn reads(&self, volume: &str, path: &str) -> bool {
        is_backed_by(self.pairs.get(volume), path)
    }

    pub async fn run(&self, client: &Client, spec: &v1::StackSpec, quiet: bool) -> Result<()> {
        self.copy(client, spec, quiet).await.map_err(|failure| {
            failure.with_subject(&format!("cannot copy the data of stack {}", self.source)).hint(format!(
                "no task was started; the next up repeats the copy. To start without it: swarmctl down -p {}",
                spec.name
            ))
        })
    }

    async fn copy(&self, client: &Client, spec: &v1::StackSpec, quiet: bool) -> Result<()> {
        let (mut copies, group_id) = (Vec::new(), rand::random());
        // Imports are opened in turn, because the first one decides the node of the volumes that are mounted with it.
        for volume in &spec.volumes {
            let Some(original) = self.pairs.get(&volume.name) else { continue };
            let existing = seed_volumes::list_volumes(client).await?;
            if !existing.contains_key(&volume.name) {
                let mut volume = volume.clone();
                volume.labels.insert(Stack::LABEL.to_owned(), spec.name.clone());
                client.volumes().create(volume).await?;
            }
            let import = seed_volumes::import_request(spec, &volume.name, &existing);
            let import = VolumeImport::open(client, v1::ImportVolume { replace: true, ..import }).await?;
            let on_node = self.pairs.values().filter(|other| other.owner_id == original.owner_id).count();
            let group = v1::BackupGroup {
                id: group_id,
                size: u32::try_from(on_node).unwrap_or(u32::MAX),
                ..Default::default()
            };
            let export = v1::ExportVolume {
                name: original.name.clone(),
                node: original.owner_id.clone(),
                group: Some(group),
            };
            if !quiet {
                eprintln!("{}: copying volume {}", volume.name, original.name);
            }
            copies.push(async move {
                let copied = import.fill_from(client, export).await;
                copied.map_err(|failure| failure.with_subject(&format!("volume {}", original.name)))
            });
        }
        try_join_all(copies).await.map(drop)
    }
}

/// Returns the volume that the source's service of the same name mounts at the same path, or else the volume with the
/// same key. Fails if the caller cannot see the mounted volume.
fn counterpart<'a>(
    volume: &str,
    preview: &v1::StackSpec,
    source: &str,
    originals: &[v1::ServiceSpec],
    volumes: &'a Volumes,
) -> Result<Option<&'a v1::Volume>> {
    let mounted = preview.services.iter().find_map(|service| {
        let key = service.name.strip_prefix(&preview.name);
        let original = originals.iter().find(|it| it.name.strip_prefix(source) == key)?;
        let (own, _) = service.volume_mounts().find(|(_, name)| *name == volume)?;
        let is_alike =
            |mount: &v1::Mount| mount.target == own.target && mount.volume_subpath == own.volume_subpath;
        original.volume_mounts().find(|(mount, _)| is_alike(mount)).map(|(_, name)| name)
    });
    match mounted {
        Some(name) => volumes.get(name).map(Some).ok_or_else(|| {
            Failure::failed(format!("cannot copy the data of stack {source}: volume {name} not found"))
                .cause("the volume is per-slot, or you may not read it")
        }),
        None => {
            let named =
                volume.strip_prefix(&preview.name).and_then(|key| volumes.get(&format!("{source}{key}")));
            Ok(named.filter(|it| it.labels.get(Stack::LABEL).is_none_or(|owner| owner == source)))
        }
    }
}

fn is_backed_by(volume: Option<&v1::Volume>, path: &str) -> bool {
    volume.and_then(|volume| volume.directory.as_ref()).is_some_and(|directory| directory.path == path)
}

/// Whether a project path has content, e.g. the branch's source code, which the other stack's data must not replace.
fn has_files(path: &Path) -> bool {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().any(|it| !seed_volumes::is_placeholder(&it.path())),
        Err(_) => fs::metadata(path).is_ok_and(|file| file.len() > 0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn service(name: &str, volume: &str, target: &str) -> v1::ServiceSpec {
        let kind = Some(v1::mount::Kind::VolumeName(volume.to_owned()));
        let mounts = vec![v1::Mount { target: target.to_owned(), kind, ..Default::default() }];
        let container = Some(v1::ContainerSpec { mounts, ..Default::default() });
        let task = Some(v1::TaskSpec { container, ..Default::default() });
        v1::ServiceSpec { name: name.to_owned(), task, ..Default::default() }
    }

    #[test]
    fn volumes_are_paired_by_their_mounts_and_then_by_their_keys() {
        let volume =
            |name: &str| (name.to_owned(), v1::Volume { name: name.to_owned(), ..Default::default() });
        let volumes = Volumes::from(["shop_data", "named", "shop_db_1a"].map(volume));
        for (own, (name, mounted, target), expected) in [
            ("shop-pr_data", ("shop_db", "named", "/data"), Ok(Some("named"))),
            ("shop-pr_db_2b", ("shop_db", "shop_db_1a", "/data"), Ok(Some("shop_db_1a"))),
            ("shop-pr_data", ("shop_db", "named", "/other"), Ok(Some("shop_data"))),
            ("shop-pr_data", ("shop_web", "named", "/data"), Ok(Some("shop_data"))),
            ("shop-pr_new", ("shop_db", "named", "/other"), Ok(None)),
            ("shop-pr_data", ("shop_db", "foreign", "/data"), Err(())),
        ] {
            let services = vec![service("shop-pr_db", own, "/data")];
            let preview = v1::StackSpec { name: "shop-pr".to_owned(), services, ..Default::default() };
            let found = counterpart(own, &preview, "shop", &[service(name, mounted, target)], &volumes);
            assert_eq!(found.map(|it| it.map(|it| it.name.as_str())).map_err(drop), expected, "{own} {name}");
        }
    }
}
