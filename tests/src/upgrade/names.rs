//! An application on every node that resolves its database's name for each request.

use std::net::SocketAddrV4;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context, ensure};

use crate::chaos::NODES;
use crate::e2e::{Cluster, binary, demo_image, get, try_get};

const PORT: u16 = 8200;
const REQUEST_INTERVAL: Duration = Duration::from_millis(50);
const REQUESTS_WHILE_STOPPED: usize = 20;

pub fn create(cluster: &Cluster) {
    cluster.load(&demo_image("app:1", "1"));
    let app =
        format!("--name=app --mode=global --env=DATABASE=db:80 -p published={PORT},target=80,mode=host");
    cluster.ctl_ok("network create backend");
    for flags in ["--name=db", &app] {
        let create = format!("service create --network=backend {flags} app:1");
        cluster.ctl_ok(&create);
    }
    (1..=NODES).for_each(|node| drop(get(cluster.endpoint(node, PORT))));
}

/// Upgrades a node that already runs this version, and sends requests while its daemon is stopped.
pub fn upgrade_again(cluster: &mut Cluster, node: u16) -> anyhow::Result<()> {
    cluster.install(node, &binary("swarmd"));
    cluster.terminate(node);
    let endpoint = cluster.endpoint(node, PORT);
    let failure = (0..REQUESTS_WHILE_STOPPED).find_map(|_| try_get(endpoint).err());
    cluster.restart(node);
    ensure!(failure.is_none(), "a request failed while the daemon of node {node} was stopped: {failure:?}");
    Ok(())
}

pub struct Load {
    stop: Arc<AtomicBool>,
    client: Option<JoinHandle<Vec<String>>>,
}

impl Load {
    pub fn start(cluster: &Cluster, node: u16) -> Self {
        let (stop, endpoint) = (Arc::new(AtomicBool::new(false)), cluster.endpoint(node, PORT));
        let client = std::thread::spawn({
            let stop = Arc::clone(&stop);
            move || send_until(&stop, endpoint)
        });
        Self { stop, client: Some(client) }
    }

    /// Stops the client, and returns its failures.
    pub fn stop(mut self) -> anyhow::Result<Vec<String>> {
        self.stop.store(true, Ordering::Relaxed);
        self.client.take().and_then(|client| client.join().ok()).context("the client panicked")
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

fn send_until(stop: &AtomicBool, endpoint: SocketAddrV4) -> Vec<String> {
    let mut failures = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        failures.extend(try_get(endpoint).err());
        std::thread::sleep(REQUEST_INTERVAL);
    }
    failures
}
