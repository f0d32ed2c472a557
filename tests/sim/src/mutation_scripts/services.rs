//! Scripts for the mutations of placement, updates, restarts and data.

use std::time::Duration;

use swarm_manager_core::api::{CreateNetwork, MoveVolume};
use swarm_model::{NetworkSpec, NodeState, PortMode, ServiceMode, UpdateOrder};

use super::WORKERS;
use crate::runtime::Behaviour;
use crate::script::specs::database;
use crate::specs::{constraint, plain_spec, port};
use crate::world::{Repair, World};

/// Each service has more replicas than there are nodes, and one rule that limits their placement.
pub fn exceed_capacity(world: &mut World) -> Option<()> {
    world.form_cluster();
    let mut specs = ["zone", "limit", "port", "memory"].map(|name| plain_spec(name, 7));
    let [zone, limit, host_port, memory] = &mut specs;
    zone.task.placement.constraints = vec![constraint("engine.labels.zone==even")];
    limit.task.placement.max_replicas_per_node = Some(1);
    host_port.ports = vec![port(Some(5_000), PortMode::Host)];
    memory.task.reservations.memory_bytes = 4 << 30;
    specs.into_iter().try_for_each(|spec| world.start_service(spec))
}

pub fn update(world: &mut World, order: UpdateOrder) -> Option<()> {
    world.form_cluster();
    let mut spec = plain_spec("web", 4);
    spec.task.container.args = Behaviour::IgnoresStop.arguments();
    (spec.update.parallelism, spec.update.order, spec.rollback.order) = (1, Some(order), Some(order));
    world.start_service(spec)?;
    // The check ignores a task until it was seen running at two commits that are several seconds apart.
    world.start_service(plain_spec("other", 0))?;
    world.run_seconds(5);
    world.change_service("web", |spec| spec.task.force_update += 1)?;
    world.run_seconds(10);
    Some(())
}

pub fn crash_repeatedly(world: &mut World) -> Option<()> {
    world.form_cluster();
    let mut spec = plain_spec("web", 1);
    spec.task.container.args = Behaviour::Exits { code: 1, after: Duration::from_millis(500) }.arguments();
    spec.task.restart.max_attempts = 2;
    world.start_service(spec)?;
    world.run_seconds(10);
    Some(())
}

/// Sends enough deltas for the mutations that alter only some of them.
pub fn scale_repeatedly(world: &mut World) -> Option<()> {
    world.form_cluster();
    world.submit(CreateNetwork(NetworkSpec { name: "net".to_owned(), ..NetworkSpec::default() }))?.ok()?;
    let mut spec = plain_spec("web", 10);
    spec.ports = vec![port(None, PortMode::Ingress)];
    spec.task.container.networks = [("net".to_owned(), [].into())].into();
    world.start_service(spec)?;
    [0, 10, 5].repeat(4).into_iter().try_for_each(|replicas| {
        world.change_service("web", |spec| spec.mode = ServiceMode::Replicated { replicas })?;
        world.converge().then_some(())
    })
}

/// Starts `db` on a worker. Returns that worker, then the other worker.
fn start_database(world: &mut World) -> Option<[usize; 2]> {
    world.form_cluster();
    let mut spec = database();
    spec.task.container.args = Behaviour::IgnoresStop.arguments();
    spec.task.placement.constraints = vec![constraint("node.role==worker")];
    world.start_service(spec)?;
    let mut workers = WORKERS;
    workers.sort_by_key(|host| world.hosts[*host].runtime.volumes.is_empty());
    Some(workers)
}

/// The slot gets a new task while its old container still runs on a disconnected node.
pub fn replace_slow_writer(world: &mut World) -> Option<()> {
    let [host, _] = start_database(world)?;
    world.block_all(host);
    world
        .step_until(|world| world.checks.leader_view.node(world.hosts[host].node) == Some(NodeState::Down))?;
    for replicas in [0, 1] {
        world.change_service("db", |spec| spec.mode = ServiceMode::Replicated { replicas })?;
        world.run_seconds(2);
    }
    world.repair_fault(Repair::Network);
    world.converge().then_some(())
}

/// The link between the two nodes fails before the last round of the copy.
pub fn interrupt_move(world: &mut World) -> Option<()> {
    let [from, to] = start_database(world)?;
    let (volume, node) = ("data".to_owned(), world.hosts[to].node.to_string());
    let request =
        MoveVolume { volume, node, max_pause: None, max_rate_bytes: None, force: false, adopt_copy: false };
    world.run_seconds(1);
    world.send_command(request.clone());
    world.step_until(|world| world.hosts[from].runtime.running().next().is_none())?;
    world.network.block(from, to);
    world.run_seconds(2);
    world.repair_fault(Repair::Network);
    // One move in ten fails, because its confirmation is lost.
    (0..10).find_map(|_| {
        world.submit(request.clone());
        world.step_until(|world| world.hosts[to].runtime.running().next().is_some())
    })
}
