//! Measures the latency of writes from request to acknowledgement, with syncs to a real disk.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use swarm_manager::engine::Engine;
use swarm_manager::keys::DataKey;
use swarm_manager_core::api::{ListImages, PutImage};
use swarm_manager_core::interface::Config;
use swarm_model::{Image, NodeId, Platform, Principal, Timestamp};

use crate::statistics::Timings;

pub struct WriteTimes {
    pub times: Timings,
    pub total: Duration,
}

/// Writes `writes` objects of about 256 bytes from `clients` clients, each of which writes sequentially. Fails if an
/// acknowledged write is missing after a restart.
pub fn measure(root: &Path, clients: u32, writes: u32) -> anyhow::Result<WriteTimes> {
    let directory = tempfile::tempdir_in(root).context("make a directory to measure in")?;
    let key = DataKey::generate();
    let runtime = tokio::runtime::Runtime::new()?;
    runtime.block_on(async {
        let engine = start(directory.path(), &key)?;
        engine.command(Principal::Manager, Box::new(super::apply::cluster())).await?;
        let per_client = writes.div_ceil(clients);
        let started = Instant::now();
        let running: Vec<_> =
            (0..clients).map(|client| tokio::spawn(write(engine.clone(), client, per_client))).collect();
        let mut times = Vec::new();
        for client in running {
            times.extend(client.await??);
        }
        let total = started.elapsed();
        engine.stop().await;
        check_after_restart(directory.path(), &key, clients, per_client).await?;
        Ok(WriteTimes { times: Timings::new(times).context("nothing was written")?, total })
    })
}

async fn write(engine: Engine, client: u32, count: u32) -> anyhow::Result<Vec<Duration>> {
    let mut times = Vec::new();
    for number in 1..=count {
        let started = Instant::now();
        engine.command(Principal::Manager, PutImage(image(client, number))).await?;
        times.push(started.elapsed());
    }
    Ok(times)
}

/// Checks that a restarted manager has the last write of every client.
async fn check_after_restart(directory: &Path, key: &DataKey, clients: u32, last: u32) -> anyhow::Result<()> {
    let engine = start(directory, key)?;
    let mut leadership = engine.leadership();
    let is_leader = |now: &swarm_manager_core::interface::Leadership| {
        matches!(now, swarm_manager_core::interface::Leadership::Leader { .. })
    };
    leadership.wait_for(is_leader).await.context("the manager does not lead again")?;
    let images = engine.query(ListImages).await?;
    ensure!(images.len() == clients as usize, "{} objects of {clients} are there", images.len());
    for client in 0..clients {
        let expected = image(client, last);
        let found = images.iter().find(|image| image.name == expected.name);
        ensure!(found.is_some_and(|found| found.digest == expected.digest), "an acknowledged write is gone");
    }
    engine.stop().await;
    Ok(())
}

fn start(directory: &Path, key: &DataKey) -> anyhow::Result<Engine> {
    let config = Config::new(NodeId::from_u128(1), 1, [7; 32]);
    Ok(Engine::start(config, directory, key, Box::new(|_, _| {}))?)
}

fn image(client: u32, number: u32) -> Image {
    Image {
        name: format!("registry.example/team/service-{client:05}:stable"),
        version: 0,
        created_at: Timestamp::ZERO,
        digest: format!("sha256:{client:032x}{number:032x}"),
        manifest_bytes: 1_000,
        total_bytes: 100_000_000,
        platform: Platform { os: "linux".to_owned(), arch: "amd64".to_owned() },
        stack: None,
        other_platforms: Vec::new(),
        is_private: false,
    }
}
