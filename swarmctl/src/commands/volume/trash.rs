//! The nodes' trash: `volume trash`, and the messages with which other commands say how to undo them.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use swarm_proto::v1;
use swarm_proto::v1::begin_task_stream::What;

use crate::cli::{TrashArgs, TrashSelection};
use crate::connection::client::Client;
use crate::connection::task_stream::copy;
use crate::connection::task_stream::undo::{undo_advice, undo_id};
use crate::display::output::{Row, format_duration, format_size, print, rfc3339, time_ago};
use crate::display::prompt::confirm;
use crate::failure::{Failure, Result};

/// How long to wait for nodes to remove data. Until then, the names of the volumes cannot be used again.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(25);
const LIST_TIMEOUT: Duration = Duration::from_secs(30);

pub async fn set_retention(client: &Client, retention: Option<Duration>) -> Result<()> {
    let Some(retention) = retention else { return Ok(()) };
    let retention_ms = retention.as_millis().try_into().unwrap_or(u64::MAX);
    client.clusters().set_trash_retention(v1::SetTrashRetentionRequest { retention_ms }).await?;
    Ok(())
}

/// An entry of one node's trash.
#[derive(Debug, Clone, Default)]
pub struct Trashed {
    pub node_id: String,
    pub hostname: String,
    pub entry: v1::TrashEntry,
    pub metadata: v1::TrashMetadata,
    pub terms: v1::TrashTerms,
}

async fn ask_node(client: &Client, request: v1::ListTrash, hostname: &str) -> Result<Vec<Trashed>> {
    let node_id = request.node.clone();
    let entries = copy::request(client, What::ListTrash(request)).await?;
    let convert = |mut entry: v1::TrashEntry| {
        let mut metadata = entry.metadata.take().unwrap_or_default();
        let terms = metadata.terms.take().unwrap_or_default();
        Trashed { node_id: node_id.clone(), hostname: hostname.to_owned(), entry, metadata, terms }
    };
    Ok(entries.into_iter().map(convert).collect())
}

async fn list_node(client: &Client, id: &str, hostname: &str, with_sizes: bool) -> Result<Vec<Trashed>> {
    let request = v1::ListTrash { node: id.to_owned(), with_sizes, purge: Vec::new() };
    let listed = tokio::time::timeout(LIST_TIMEOUT, ask_node(client, request, hostname)).await;
    let listed = listed.unwrap_or_else(|_| Err(Failure::failed("the node did not answer")));
    listed.map_err(|failure| failure.with_subject(&format!("cannot read the trash of {hostname}")))
}

/// Returns the selected entries, newest first, and whether all nodes were asked.
pub async fn find(
    client: &Client,
    selection: &TrashSelection,
    with_sizes: bool,
) -> Result<(Vec<Trashed>, bool)> {
    let TrashSelection { volumes, stack, id, node } = selection;
    let nodes = match node {
        Some(node) => vec![client.nodes().get(v1::GetNodeRequest { node: node.clone() }).await?.into_inner()],
        None => client.list_nodes().await?,
    };
    let list = async |node: &v1::Node| {
        let hostname = node.engine.as_ref().map_or("", |engine| &engine.hostname);
        if node.state() != v1::NodeState::Ready {
            eprintln!("warning: {hostname} is not ready, so the data in its trash is left out");
            return Ok(Vec::new());
        }
        list_node(client, &node.id, hostname, with_sizes).await
    };
    let mut found = join_all(nodes.iter().map(list)).await.into_iter().collect::<Result<Vec<_>>>()?.concat();
    found.retain(|it| {
        (volumes.is_empty() || volumes.contains(&it.entry.volume))
            && stack.as_ref().is_none_or(|stack| *stack == it.terms.stack)
            && id.as_ref().is_none_or(|id| *id == it.terms.id)
    });
    found.sort_by_key(|it| std::cmp::Reverse(it.terms.at));
    Ok((found, nodes.iter().all(|node| node.state() == v1::NodeState::Ready)))
}

pub async fn run(client: &Client, args: &TrashArgs) -> Result<()> {
    let (found, _) = find(client, &args.selection, true).await?;
    let headers = ["ID", "VOLUME", "STACK", "NODE", "SIZE", "CAUSE", "REMOVED", "EXPIRES IN"];
    print(&found.iter().map(row).collect::<Vec<_>>(), &args.format.format, &headers)?;
    if args.purge && !found.is_empty() {
        eprintln!("This data will be purged, and cannot be recovered afterwards.");
        confirm(args.force).await?;
        for Trashed { node_id, hostname, entry, .. } in found {
            ask_node(
                client,
                v1::ListTrash { node: node_id, with_sizes: false, purge: vec![entry.key] },
                &hostname,
            )
            .await?;
        }
    }
    Ok(())
}

fn row(Trashed { hostname, entry, metadata, terms, .. }: &Trashed) -> Row {
    let cause = entry.cause().as_str_name().trim_start_matches("TRASH_CAUSE_").to_lowercase();
    Row::default()
        .column("ID", "ID", terms.id.clone())
        .column("VOLUME", "Volume", entry.volume.clone())
        .column("STACK", "Stack", terms.stack.clone())
        .column("NODE", "Node", hostname.clone())
        .column("SIZE", "Size", entry.bytes.map(format_size).unwrap_or_default())
        .column("CAUSE", "Cause", if metadata.is_old_copy { "old copy".to_owned() } else { cause })
        .column("REMOVED", "RemovedSince", time_ago(terms.at))
        .column("EXPIRES IN", "ExpiresIn", format_duration(entry.remaining_ms / 60_000 * 60_000))
        .field("RemovedAt", rfc3339(terms.at))
        .field("HostPath", entry.host_path.clone())
}

/// Volumes that the managers have agreed to remove, as they were before. Each lists the copies that are to go.
pub struct Removal {
    pub volumes: Vec<v1::Volume>,
    pub purge: bool,
    /// Prints only warnings.
    pub quiet: bool,
    /// Does not wait for the nodes.
    pub detach: bool,
}

impl Removal {
    /// Waits for the ready nodes, and says what became of the data.
    pub async fn report(&self, client: &Client) -> Result<()> {
        if self.volumes.is_empty() {
            return Ok(());
        }
        let remaining = self.await_nodes(client).await?;
        let retention_ms = if self.purge { 0 } else { client.get_cluster().await?.trash_retention_ms };
        for volume in &self.volumes {
            for copy in volume.copies.iter().filter(|it| !it.node_hostname.is_empty() && !it.being_deleted) {
                let is_pending = pending_copy(&remaining, volume, copy).is_some();
                let line = describe(client, volume, copy, is_pending, retention_ms).await;
                match line {
                    Ok(_) if self.quiet => {}
                    Ok(note) => eprintln!("{note}"),
                    Err(warning) => eprintln!("warning: {warning}"),
                }
            }
        }
        Ok(())
    }

    /// Returns the volumes that are left.
    pub async fn await_nodes(&self, client: &Client) -> Result<Vec<v1::Volume>> {
        let deadline = Instant::now() + REMOVAL_TIMEOUT;
        loop {
            let remaining = client.list_volumes().await?;
            let copies = self.volumes.iter().flat_map(|it| it.copies.iter().map(move |copy| (it, copy)));
            let is_done = copies
                .filter_map(|(volume, copy)| pending_copy(&remaining, volume, copy))
                .chain(
                    remaining.iter().filter(|it| it.removed && self.has(&it.name)).flat_map(|it| &it.copies),
                )
                .all(|copy| copy.node_state() != v1::NodeState::Ready);
            if is_done || self.detach || Instant::now() >= deadline {
                return Ok(remaining);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn has(&self, name: &str) -> bool {
        self.volumes.iter().any(|volume| volume.name == name)
    }
}

fn pending_copy<'a>(
    remaining: &'a [v1::Volume],
    volume: &v1::Volume,
    copy: &v1::VolumeCopy,
) -> Option<&'a v1::VolumeCopy> {
    let volume = remaining.iter().find(|it| it.name == volume.name)?;
    volume.copies.iter().find(|it| it.node_id == copy.node_id && (volume.removed || it.being_deleted))
}

/// Returns a note, or a warning as the error.
async fn describe(
    client: &Client,
    volume: &v1::Volume,
    copy: &v1::VolumeCopy,
    is_pending: bool,
    retention_ms: u64,
) -> std::result::Result<String, String> {
    let (name, host) = (&volume.name, &copy.node_hostname);
    if let Some(directory) = volume.directory.as_ref().filter(|it| it.node_id == copy.node_id) {
        return Ok(format!("{} on {host} was not deleted", directory.path));
    }
    let is_old = volume.scope() == v1::VolumeScope::Single && volume.owner_id != copy.node_id;
    let flags =
        if is_old { format!(" --node {} --as {name}-old {name}", copy.node_id) } else { String::new() };
    let (data, advice) = (format!("the data of volume {name} on {host}"), undo_advice(retention_ms, &flags));
    let state = match copy.node_state() {
        v1::NodeState::Ready => "is still deleting the volume's data",
        _ => "is unavailable and will delete the volume's data when it reconnects",
    };
    match (is_pending, retention_ms) {
        (true, 0) => return Ok(format!("{host} {state}: volume {name} is purged")),
        (true, _) => {
            return Ok(format!("{host} {state}. If a fifth of its disk is free, it keeps {name} {advice}"));
        }
        (false, 0) => return Ok(format!("{data} was purged")),
        (false, _) => {}
    }
    let trash =
        list_node(client, &copy.node_id, host, false).await.map_err(|failure| failure.to_one_line())?;
    match (trash.iter().any(|it| it.terms.id == undo_id() && it.entry.volume == *name), copy.bytes) {
        (true, _) => Ok(format!("{data} is kept {advice}")),
        (false, Some(_)) => Err(format!("{data} was purged, because less than a fifth of its disk is free")),
        (false, None) => {
            Err(format!("{data} is not in the trash: there was none, or it was purged for lack of space"))
        }
    }
}
