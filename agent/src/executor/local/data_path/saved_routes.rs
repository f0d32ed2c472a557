//! Saves the route table, so that the node serves it after a reboot while no manager responds
//! (docs/internals/adr/0048).

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use atomic_write_file::AtomicWriteFile;
use prost::Message;
use swarm_agent_core::{Event, Mesh, RouteTable};
use swarm_errors::ignore_not_found;
use swarm_model::{ClusterEncryption, MeshDelta, RoutesDelta};
use swarm_proto::v1 as wire;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use super::DataPath;

/// The saved table may be outdated, so the managers get this long to send the current one.
const MANAGER_TIMEOUT: Duration = Duration::from_secs(5);
const SAVE_DELAY: Duration = Duration::from_secs(1);
const MAX_FILE_BYTES: u64 = 256 << 20;

#[derive(Clone, PartialEq, Message)]
struct SavedTables {
    #[prost(string, tag = "1")]
    boot: String,
    #[prost(message, optional, tag = "2")]
    mesh: Option<wire::MeshDelta>,
    #[prost(message, optional, tag = "3")]
    routes: Option<wire::RoutesDelta>,
}

pub async fn run(data_path: Arc<DataPath>) {
    data_path.node.stopping.run_until_cancelled(load_and_save(&data_path)).await;
}

async fn load_and_save(data_path: &DataPath) {
    let (node, mut mesh, mut routes) =
        (&data_path.node, data_path.desired_mesh.subscribe(), data_path.desired_routes.subscribe());
    let (boot, with_keys) = (node.state.boot_id(), node.config.network.stores_route_keys);
    if timeout(MANAGER_TIMEOUT, mesh.wait_for(Option::is_some)).await.is_err() {
        let path = node.state.routes_path();
        let saved = spawn_blocking(move || read(&path)).await.ok().flatten();
        // In the same boot, the proxy and the kernel still have the full tables.
        if let Some(tables) = saved
            .filter(|it| it.boot != boot)
            .and_then(|it| Some((it.mesh?.try_into().ok()?, it.routes?.try_into().ok()?)))
        {
            node.events.send(Event::SavedTablesLoaded(Box::new(tables))).await;
        }
    }
    let mut written = None;
    loop {
        sleep(SAVE_DELAY).await;
        let tables = mesh.borrow_and_update().clone().zip(routes.borrow_and_update().clone());
        let wanted = tables.map(|(mesh, routes)| encode(boot, &mesh, &routes, with_keys));
        if let Some(content) = wanted.clone().filter(|_| wanted != written) {
            let path = node.state.routes_path();
            match spawn_blocking(move || write(&path, content))
                .await
                .unwrap_or_else(|error| Err(error.into()))
            {
                Ok(()) => written = wanted,
                Err(error) => {
                    tracing::warn!(%error, "cannot save the routes; after a reboot, they need a manager")
                }
            }
        }
        tokio::select! {
            _ = mesh.changed() => {}
            _ = routes.changed() => {}
        }
    }
}

/// Provides a table for a new proxy if no manager has sent one since the daemon started.
pub async fn use_without_manager(data_path: &DataPath) {
    let path = data_path.node.state.routes_path();
    let saved = spawn_blocking(move || read(&path))
        .await
        .ok()
        .flatten()
        .filter(|it| it.boot == data_path.node.state.boot_id());
    let Some(Ok(routes)) = saved.and_then(|it| it.routes).map(RoutesDelta::try_from) else { return };
    let table = RouteTable {
        services: routes.services.into_iter().filter_map(|(id, it)| Some((id, it?))).collect(),
        hosts: routes.hosts.into_iter().filter_map(|(host, it)| Some((host, it?))).collect(),
        options: routes.options,
        ..RouteTable::default()
    };
    data_path.desired_routes.send_if_modified(|it| it.is_none() && it.replace(Arc::new(table)).is_none());
}

/// Returns `None` if nothing could be served. With encryption, the other nodes need a manager to learn the node's new key.
fn encode(boot: &str, mesh: &Mesh, table: &RouteTable, with_keys: bool) -> Option<Vec<u8>> {
    if table.services.is_empty() || mesh.encryption.cluster_mode != ClusterEncryption::Off {
        return None;
    }
    let mesh = MeshDelta {
        nodes: mesh.nodes.iter().map(|(index, it)| (*index, Some(*it))).collect(),
        ..MeshDelta::default()
    };
    let mut routes = RoutesDelta {
        services: table.services.iter().map(|(id, it)| (*id, Some(Arc::clone(it)))).collect(),
        hosts: table
            .hosts
            .iter()
            .filter(|_| with_keys)
            .map(|(host, it)| (host.clone(), Some(Arc::clone(it))))
            .collect(),
        options: table.options.clone(),
        ..RoutesDelta::default()
    };
    for service in routes.services.values_mut().flatten().filter(|_| !with_keys) {
        Arc::make_mut(service).password_files.clear();
    }
    Some(
        SavedTables { boot: boot.to_owned(), mesh: Some((&mesh).into()), routes: Some((&routes).into()) }
            .encode_to_vec(),
    )
}

/// Whether the table was loaded from the disk, without the keys or password hashes that a route needs.
pub fn lacks_keys(table: &RouteTable) -> bool {
    table.version == swarm_model::TableVersion::default()
        && table.services.values().any(|service| {
            service.routes.iter().any(|(route, _)| {
                route.tls != swarm_model::RouteTls::Off && table.hosts.is_empty()
                    || route.rules.basic_auth.is_some() && service.password_files.is_empty()
            })
        })
}

fn read(path: &Path) -> Option<SavedTables> {
    let mut bytes = Vec::new();
    File::open(path).ok()?.take(MAX_FILE_BYTES).read_to_end(&mut bytes).ok()?;
    SavedTables::decode(&bytes[..]).ok()
}

/// A failed write removes the file, because an outdated table could lack a new access rule.
fn write(path: &Path, content: Option<Vec<u8>>) -> io::Result<()> {
    let remove = || ignore_not_found(fs::remove_file(path));
    let Some(content) = content else { return remove() };
    let file = AtomicWriteFile::options().mode(0o600).open(path);
    let written = file.and_then(|mut it| it.write_all(&content).and_then(|()| it.commit()));
    written.inspect_err(|_| drop(remove()))
}
