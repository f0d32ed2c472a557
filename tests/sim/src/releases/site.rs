//! A cluster without faults that runs one web service, and clients that try every backend on every node.

use std::net::SocketAddrV4;
use std::sync::Arc;
use std::time::Duration;

use swarm_manager_core::api::{CreateService, Request, UpdateService};
use swarm_model::{Protocol, Service, ServiceSpec, StackState, UpdateState};

use crate::host::Host;
use crate::scenario::Scenario;
use crate::script::specs::{deploy_request, stack};
use crate::world::World;

pub const PUBLISHED_PORT: u16 = 8_080;
const STACK: &str = "site";
/// The limit for each wait. It is longer than the default readiness timeout.
const WAIT_TIMEOUT: Duration = Duration::from_mins(12);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DeployCommand {
    Up,
    ServiceUpdate,
}

/// The managers' result of a deployment, from which `swarmctl` derives its exit code.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DeployResult {
    Done,
    RolledBack,
    Failed,
}

pub struct TestSite {
    pub world: World,
    command: DeployCommand,
    pub failures: u32,
}

impl TestSite {
    pub fn new(command: DeployCommand) -> Self {
        let scenario = Scenario::without_faults(1, 3);
        let mut world = World::with_scenario(1, scenario, None, false);
        world.form_cluster();
        Self { world, command, failures: 0 }
    }

    /// Creates a site whose first version is deployed and serves requests.
    pub fn serving(command: DeployCommand, spec: ServiceSpec) -> Self {
        let mut site = Self::new(command);
        site.submit(spec);
        site.run_until(serves);
        site.failures = 0;
        site.world.run_for(Duration::from_secs(7));
        site
    }

    pub fn service(&self) -> Arc<Service> {
        Arc::clone(self.world.committed.services.values().max_by_key(|it| it.created_at).expect("a service"))
    }

    pub fn request(&mut self, request: &Request) {
        let response = self.world.request_with_retry(WAIT_TIMEOUT, request);
        assert!(matches!(response, Some(Ok(_))), "{response:?} {:?}", self.world.violation);
    }

    pub fn submit(&mut self, spec: ServiceSpec) {
        let request = match (self.command, primary(&self.world)) {
            (DeployCommand::Up, _) => Request::command(deploy_request(&stack(STACK, &[&spec]))),
            (DeployCommand::ServiceUpdate, None) => {
                Request::command(CreateService { spec: Arc::new(spec), request_id: None })
            }
            (DeployCommand::ServiceUpdate, Some(it)) => {
                let (service, spec) = (it.spec.name.clone(), Arc::new(spec));
                Request::command(UpdateService { service, version: it.version, spec, all_at_once: false })
            }
        };
        self.request(&request);
    }

    pub fn deploy(&mut self, spec: ServiceSpec) -> DeployResult {
        self.submit(spec);
        self.await_result()
    }

    pub fn await_result(&mut self) -> DeployResult {
        let command = self.command;
        self.run_until(|world| deploy_result(world, command).is_some());
        deploy_result(&self.world, command).expect("it was just seen")
    }

    pub fn run_for(&mut self, time: Duration) {
        let end = self.world.now + time;
        self.run_until(|world| world.now >= end);
    }

    /// Runs until `condition` is true, and counts the failed client requests meanwhile.
    pub fn run_until(&mut self, condition: impl Fn(&World) -> bool) {
        let failures = &mut self.failures;
        let is_reached = self.world.run_until(WAIT_TIMEOUT, |world| {
            *failures += u32::from(!serves(world));
            condition(world)
        });
        let (violation, trace) = (&self.world.violation, self.world.trace.last_lines().join("\n"));
        let tables: Vec<_> = self.world.hosts.iter().map(backends).collect();
        assert!(is_reached, "{violation:?}; backends by node: {tables:?}\n{trace}");
    }

    pub fn restart_daemons(&mut self) {
        for host in 0..self.world.hosts.len() {
            self.world.kill_agent(host);
            self.world.start_agent(host);
        }
        self.world.crash_manager(0);
        self.world.start_manager(0);
    }

    /// Returns the arguments of the running containers, which identify their versions.
    pub fn versions(&self) -> Vec<Vec<String>> {
        let running = self.world.hosts.iter().flat_map(|host| host.runtime.running());
        running.map(|container| container.assignment.spec.container.args.clone()).collect()
    }

    pub fn serves(&self) -> bool {
        serves(&self.world)
    }
}

fn primary(world: &World) -> Option<&Arc<Service>> {
    world.committed.services.values().find(|service| service.spec.primary_service().is_none())
}

fn deploy_result(world: &World, command: DeployCommand) -> Option<DeployResult> {
    match command {
        DeployCommand::Up => match world.committed.stacks.get(STACK)?.status.state {
            StackState::Deploying | StackState::RollingBack | StackState::Removing => None,
            StackState::Done => Some(DeployResult::Done),
            StackState::RolledBack => Some(DeployResult::RolledBack),
            StackState::Failed => Some(DeployResult::Failed),
        },
        DeployCommand::ServiceUpdate => match primary(world)?.update.as_ref()?.state {
            UpdateState::Updating | UpdateState::RollbackStarted => None,
            UpdateState::Completed => Some(DeployResult::Done),
            UpdateState::RollbackCompleted => Some(DeployResult::RolledBack),
            UpdateState::Paused | UpdateState::RollbackPaused => Some(DeployResult::Failed),
        },
    }
}

/// Whether a request through any node succeeds, whichever backend the node chooses.
fn serves(world: &World) -> bool {
    world.hosts.iter().all(|host| {
        let backends = backends(host);
        !backends.is_empty() && backends.iter().all(|backend| accepts(world, *backend))
    })
}

/// Returns the backends of the first auth service or route, or else of the published port.
fn backends(host: &Host) -> Vec<SocketAddrV4> {
    let mut lists = host.runtime.routes.services.values().flat_map(|service| {
        service.auth_backends.values().chain(service.routes.iter().map(|(_, backends)| backends))
    });
    match lists.next() {
        Some(backends) => backends.iter().map(|backend| backend.address).collect(),
        None => host.runtime.mesh.ports.get(&(Protocol::Tcp, PUBLISHED_PORT)).cloned().unwrap_or_default(),
    }
}

fn accepts(world: &World, backend: SocketAddrV4) -> bool {
    world.hosts.iter().any(|host| {
        let mut tasks = host.runtime.records().map(|record| &record.assignment);
        tasks.any(|task| {
            // The node's firewall admits only the ports of the assignment.
            task.address == *backend.ip()
                && task.reachable_ports().iter().any(|port| port.target == backend.port())
                && host.runtime.listeners(world.now, task.task).reachable_ports.contains(&backend.port())
        })
    })
}
