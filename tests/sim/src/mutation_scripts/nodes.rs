//! Scripts for the mutations that show when a node fails, restarts or leaves.

use std::time::Duration;

use swarm_model::{NodeLossTimeouts, ServiceMode, ServiceSpec, ShutdownNotice};

use super::WORKERS;
use crate::outages::Outage;
use crate::runtime::Behaviour;
use crate::specs::plain_spec;
use crate::world::World;

const HOST: usize = WORKERS[0];
const AGENT_TIMEOUT: Duration = Duration::from_secs(12);

/// Forms a cluster with one task on each node.
fn start(world: &mut World) -> Option<()> {
    world.scenario.node_loss = Some(NodeLossTimeouts { agent: AGENT_TIMEOUT, ..NodeLossTimeouts::default() });
    world.form_cluster();
    // Orphaned tasks are checked only while faults are enabled.
    world.faults_enabled = true;
    let mut spec = plain_spec("web", world.hosts.len() as u32);
    spec.task.container.args = Behaviour::WarmsUp { after: Duration::from_secs(1) }.arguments();
    world.start_service(spec)
}

pub fn kill_agent_repeatedly(world: &mut World) -> Option<()> {
    start(world)?;
    for _ in 0..40 {
        world.kill_agent(HOST);
        world.start_agent(HOST);
        world.run_for(Duration::from_millis(300));
    }
    Some(())
}

pub fn restart_slowly(world: &mut World) -> Option<()> {
    start(world)?;
    world.announce_shutdown(HOST, ShutdownNotice::Restart);
    world.step_until(|world| world.hosts[HOST].agent.is_none())?;
    world.hosts[HOST].away_until = world.now + AGENT_TIMEOUT * 2;
    world.run_for(AGENT_TIMEOUT * 2);
    Some(())
}

pub fn leave(world: &mut World) -> Option<()> {
    start(world)?;
    world.announce_shutdown(HOST, ShutdownNotice::Leave);
    world.step_until(|world| world.hosts[HOST].has_left)
}

pub fn pause_agent(world: &mut World) -> Option<()> {
    start(world)?;
    world.hosts[HOST].paused_until = world.now + AGENT_TIMEOUT * 3 / 4;
    world.run_for(AGENT_TIMEOUT);
    Some(())
}

pub fn fail_switch(world: &mut World) -> Option<()> {
    start(world)?;
    world.check_harmless(|world| world.fail_switch().unwrap_or_default());
    Some(())
}

pub fn fill_disk_briefly(world: &mut World) -> Option<()> {
    world.form_cluster();
    world.set_disk_full(HOST, true);
    world.run_seconds(2);
    world.set_disk_full(HOST, false);
    world.start_service(ServiceSpec { mode: ServiceMode::Global, ..plain_spec("web", 1) })
}

pub fn kill_node(world: &mut World) -> Option<()> {
    start(world)?;
    world.faults_enabled = false;
    world.check_long_outage(|_, _| Some(Outage::KilledNode(HOST)));
    Some(())
}
