//! Disaster recovery: `cluster backup`, `cluster restore` and `cluster recover`.

mod backup_file;
mod location;
pub mod source;

use std::fs::{File, OpenOptions};
use std::io::{IsTerminal, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use base64::Engine;
use base64::prelude::BASE64_STANDARD_NO_PAD;
use swarm_compose::{key_text, text_file};
use swarm_proto::backup::{BackupDecoder, BackupError};
use swarm_proto::v1;
use tokio_stream::StreamExt;

use self::source::ClusterBackup;
use crate::cli::ClusterRestoreArgs;
use crate::connection::client::Client;
use crate::display::atomic_file::AtomicFile;
use crate::display::output::{format_size, rfc3339};
use crate::display::prompt::confirm;
use crate::failure::{Failure, Result};

const MAX_SHOWN_MANAGERS: usize = 15;

/// Downloads a backup and validates it while writing. The file gets its final name only once it is complete.
pub async fn backup(client: &Client, path: &Path, key_file: Option<PathBuf>, images: bool) -> Result<()> {
    let to_stdout = path == Path::new("-");
    if to_stdout && std::io::stdout().is_terminal() {
        return Err(
            Failure::usage("cannot write a backup to a terminal").hint("swarmctl cluster backup FILE")
        );
    }
    let key = key_file.as_deref().map(load_or_create_key).transpose()?.unwrap_or_default();
    let mut chunks = client.clusters().backup(v1::BackupRequest { key, images }).await?.into_inner();
    let mut file = if to_stdout { None } else { Some(AtomicFile::create(path)?) };
    let mut reader = BackupDecoder::default();
    let mut bytes = 0;
    while let Some(chunk) = chunks.next().await {
        let data = chunk?.data;
        reader.push(&data).map_err(|error| invalid_backup("the data received from the manager", &error))?;
        match &mut file {
            Some(file) => file.write(&data)?,
            None => std::io::stdout().write_all(&data)?,
        }
        bytes += data.len() as u64;
    }
    let header =
        reader.finish().map_err(|error| invalid_backup("the data received from the manager", &error))?;
    match file {
        Some(file) => file.finish()?,
        None => std::io::stdout().flush()?,
    }
    let state = header.state.unwrap_or_default();
    let shown = if to_stdout { "stdout".to_owned() } else { path.display().to_string() };
    eprintln!(
        "Backup of cluster {} at Raft index {} written to {shown} ({}): {}.",
        state.cluster_id,
        state.index,
        format_size(bytes),
        format_counts(&state)
    );
    if header.unlock_key_id.is_empty() {
        eprintln!(
            "The backup contains the cluster's CA private key and all secrets unencrypted. Store it \
             securely, or encrypt it with --key-file."
        );
    } else {
        eprintln!(
            "The backup is encrypted with key {}. Keep that key even after a key rotation: it is \
             required to restore this backup.",
            header.unlock_key_id
        );
    }
    eprintln!("Images: {}.", image_summary(header.images.as_ref()));
    Ok(())
}

fn image_summary(images: Option<&v1::BackupImages>) -> String {
    let Some(v1::BackupImages { count, bytes, incomplete }) = images else {
        return "not included (see --images); build, load or pull them again after a restore".to_owned();
    };
    let included = format!("{count} included ({})", format_size(*bytes));
    if incomplete.is_empty() {
        return included;
    }
    format!("{included}; these are MISSING, because no manager had their data: {}", incomplete.join(", "))
}

/// The size limit of a key file. A key has about 50 characters.
const MAX_KEY_FILE_BYTES: usize = 64 << 10;

/// Reads the backup key. If the file does not exist, generates a key in the format of the managers' unlock keys.
fn load_or_create_key(path: &Path) -> Result<String> {
    let failed = |error: std::io::Error| {
        Failure::failed(format!("cannot use the key file {}", path.display())).cause(error.to_string())
    };
    match File::open(path).and_then(|file| text_file::read_strict(file, MAX_KEY_FILE_BYTES)) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            let key = format!("SWMKEY-1-{}", BASE64_STANDARD_NO_PAD.encode(rand::random::<[u8; 32]>()));
            let created = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path);
            created
                .and_then(|mut file| {
                    writeln!(file, "{key}")?;
                    file.sync_all()
                })
                .map_err(failed)?;
            eprintln!("A new key was written to {}.", path.display());
            Ok(key)
        }
        read => read.map(|key| key_text::clean(&key)).map_err(failed),
    }
}

pub fn verify(path: &Path, identity: Option<&Path>) -> Result<()> {
    let backup = ClusterBackup::from_file(path, identity)?;
    println!("{} is a valid backup.", path.display());
    backup.print();
    Ok(())
}

fn invalid_backup(what: &str, error: &BackupError) -> Failure {
    Failure::failed(format!("{what} is not a valid backup")).cause(error.to_string())
}

fn format_counts(state: &v1::StateSummary) -> String {
    let count = |count: u32, noun: &str| format!("{count} {noun}{}", if count == 1 { "" } else { "s" });
    [
        count(state.nodes, "node"),
        count(state.services, "service"),
        count(state.tasks, "task"),
        count(state.images, "image name"),
    ]
    .join(", ")
}

fn format_managers(managers: &[v1::ManagerSummary]) -> String {
    let describe = |manager: &v1::ManagerSummary| format!("{} ({})", manager.hostname, manager.address);
    let shown: Vec<String> = managers.iter().take(MAX_SHOWN_MANAGERS).map(describe).collect();
    if shown.is_empty() { "none".to_owned() } else { shown.join(", ") }
}

pub async fn restore(client: &Client, args: ClusterRestoreArgs) -> Result<()> {
    let ClusterRestoreArgs {
        file,
        access,
        yes,
        advertise_addr,
        data_path_addr,
        remove_workers,
        wait_for_nodes,
    } = args;
    let [advertise_address, data_address] = [advertise_addr, data_path_addr].map(Option::unwrap_or_default);
    let begin = v1::RestoreBegin { advertise_address, data_address, wait_for_nodes, ..Default::default() };
    if wait_for_nodes {
        let daemon = client.local("cluster restore")?.status(v1::LocalStatusRequest {}).await?.into_inner();
        swarm_client::require_supported_format(daemon.state_format)?;
    }
    let backup = ClusterBackup::find(&file, &access).await?;
    println!("Restoring {}:", backup.name);
    backup.print();
    let workers = if remove_workers {
        "All workers will be removed"
    } else if wait_for_nodes {
        "Services with volumes will stop until every worker has reconnected or been removed"
    } else {
        "Workers will reconnect automatically and keep their running tasks"
    };
    println!(
        "This node will become the only manager of the restored cluster. {workers}. The managers \
         listed above will be removed and must rejoin.\nMake sure that none of those managers is \
         still running."
    );
    let state = backup.header.state.as_ref();
    if !(wait_for_nodes || remove_workers)
        && state.is_some_and(|it| it.nodes as usize > it.managers.len() + 1)
    {
        println!(
            "If a service was relocated or restored on another node since this backup, and its former node has \
             been down ever since, add --wait-for-nodes. Otherwise it runs on outdated data until its new node \
             reconnects."
        );
    }
    confirm(yes).await?;
    let response = backup.restore(client.local("cluster restore")?, begin).await?;
    let node = response.status.unwrap_or_default().node_id;
    println!("Restored: this node ({node}) is the only manager, at {}.", response.address);
    if remove_workers {
        return remove_other_nodes(client, &node).await.map_err(|failure| {
            failure
                .with_subject("cannot remove the workers")
                .hint("swarmctl node ls; swarmctl node rm --force NODE")
        });
    }
    let old_managers = backup.header.state.unwrap_or_default().managers;
    if !old_managers.iter().any(|manager| manager.address == response.address) {
        println!(
            "Workers still use the old manager addresses: {}. To connect a worker to this node, run \
             on the worker: swarmctl cluster join --token TOKEN {}",
            format_managers(&old_managers),
            response.address
        );
    }
    println!("Next: swarmctl node ls; swarmctl cluster join-token manager");
    Ok(())
}

async fn remove_other_nodes(client: &Client, own_id: &str) -> Result<()> {
    let nodes = client.list_nodes().await?;
    for node in nodes.into_iter().filter(|node| node.id != own_id) {
        client.nodes().remove(v1::RemoveNodeRequest { node_id: node.id, force: true }).await?;
    }
    println!(
        "The workers were removed. Services that had volumes on them will not start until those volumes are restored."
    );
    println!(
        "Next: swarmctl cluster join-token worker; after the new nodes have joined: swarmctl volume restore --all"
    );
    Ok(())
}

pub async fn recover(client: &Client, yes: bool) -> Result<()> {
    let plan =
        client.local("cluster recover")?.recover(v1::RecoverRequest { confirmed: false }).await?.into_inner();
    let kept = plan.kept.unwrap_or_default();
    println!("This node will become the only manager, using the cluster state on its own disk:");
    println!("  cluster  {}", kept.cluster_id);
    println!("  state    up to Raft index {}, {}", kept.index, rfc3339(kept.at));
    if plan.uncommitted > 0 {
        println!(
            "           plus {} later Raft log entries that may not have been committed",
            plan.uncommitted
        );
    }
    println!("  keeps    {}", format_counts(&kept));
    println!("  drops    managers {}", format_managers(&plan.dropped));
    if !plan.stranded_data.is_empty() {
        println!(
            "  loses    access to the data of {} on the dropped managers",
            plan.stranded_data.join(", ")
        );
    }
    println!(
        "Changes stored only on the dropped managers will be lost, and those nodes will be removed. \
         Their tasks will be replaced, except tasks with local data, which wait until the node \
         rejoins or a backup is restored.\nMake sure that none of the dropped managers is running. \
         If only their addresses have changed, use `swarmctl cluster reconnect` instead."
    );
    confirm(yes).await?;
    client.local("cluster recover")?.recover(v1::RecoverRequest { confirmed: true }).await?;
    println!(
        "This node is the only manager now. Next: swarmctl node ls; swarmctl cluster join-token manager"
    );
    Ok(())
}
