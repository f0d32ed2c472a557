//! The drawn properties of a site with data, and of the fault that hits one of its servers.

use std::time::Duration;

use swarm_manager_core::api::DeployStack;
use swarm_model::{DependencyCondition, NetworkSpec, VolumeScope, VolumeSpec};

use crate::rng::SimRng;
use crate::rollouts::shape::{APP, NETWORK, STACK, server};
use crate::runtime::Behaviour;
use crate::script::specs::{dependency, deploy_request, route, stack, volume_mount};

pub const DATABASE: &str = "shop_db";
pub const MAX_LAG: Duration = Duration::from_secs(20);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    PowerCut,
    Partition,
    DeadDisk,
    /// Only the disk of the containers is dead, not that of the volumes.
    DeadSystemDisk,
    FullDisk,
    /// The disks of all nodes but one are dead.
    AllDisksDead,
    /// A power cut after the copies have had no update for longer than their limit.
    StaleCopy,
}

#[derive(Debug, Clone, Copy)]
pub struct Shape {
    pub fault: Fault,
    pub nodes: usize,
    /// The host that fails, or `None` for the one with the data.
    pub victim: Option<usize>,
    pub copies: u32,
    volumes: usize,
    /// Whether a second service has a volume of its own.
    has_uploads: bool,
    /// Whether the application is in a placement group, as one that reads a host path is.
    is_grouped: bool,
    /// Whether the copies and one volume are added to a running stack.
    pub grows: bool,
    /// Whether the agents with the copies restart during the failover.
    pub restarts_standby: bool,
    /// Whether the node with the data reboots in the end.
    pub reboots: bool,
    pub delay: Duration,
}

impl Shape {
    pub fn draw(rng: &SimRng) -> Self {
        use Fault::*;
        let below = |name, limit| rng.substream(name).below(limit);
        let faults = [
            PowerCut,
            PowerCut,
            Partition,
            DeadDisk,
            DeadDisk,
            DeadSystemDisk,
            FullDisk,
            AllDisksDead,
            StaleCopy,
        ];
        let (fault, nodes) = (faults[below("fault", faults.len())], 3 + below("nodes", 2));
        Self {
            fault,
            nodes,
            victim: (fault != StaleCopy && below("spares data", 3) == 0).then(|| below("victim", nodes)),
            copies: [0, 1, 1, 1, 2][below("copies", 5)].max((fault == StaleCopy).into()),
            volumes: 1 + below("volumes", 3),
            has_uploads: below("uploads", 2) == 0,
            is_grouped: below("group", 3) == 0,
            grows: below("grows", 3) == 0,
            restarts_standby: below("restart", 4) == 0,
            reboots: below("reboot", 2) == 0,
            delay: rng.substream("delay").millis(0..5_000),
        }
    }

    /// Returns the deployments in order.
    pub fn deployments(&self) -> impl Iterator<Item = DeployStack> {
        let earlier = [(0, self.volumes), (self.copies, self.volumes)].into_iter().filter(|_| self.grows);
        earlier
            .chain([(self.copies, self.volumes + usize::from(self.grows))])
            .map(|(copies, volumes)| self.deployment(copies, volumes))
    }

    fn deployment(&self, warm_copies: u32, volumes: usize) -> DeployStack {
        let service = |name, volumes| {
            let mut spec = server(name, 1, Behaviour::Listens { port: 80, after: Duration::from_secs(1) });
            spec.task.container.image.name = format!("docker.io/library/{name}:1");
            spec.task.container.mounts =
                (0..volumes).map(|it| volume_mount(&format!("{name}{it}"), &format!("/{it}"))).collect();
            spec
        };
        let (mut app, database, uploads) =
            (service(APP, 0), service(DATABASE, volumes), service("shop_uploads", 1));
        app.task.placement.group = self.is_grouped.then(|| "shop-1".to_owned());
        app.routes = vec![route("shop.test", "/", 80)];
        app.depends_on.insert(DATABASE.to_owned(), dependency(DependencyCondition::Launched));
        let mut spec = stack(STACK, &[&app, &database, &uploads][..2 + usize::from(self.has_uploads)]);
        spec.networks = vec![NetworkSpec { name: NETWORK.to_owned(), ..NetworkSpec::default() }];
        let (scope, max_lag) = (VolumeScope::Single, (warm_copies > 0).then_some(MAX_LAG));
        let names = spec.services.iter().flat_map(|it| it.task.container.volumes()).map(str::to_owned);
        spec.volumes = names
            .map(|name| VolumeSpec { name, labels: [].into(), scope, warm_copies, max_lag, host_path: None })
            .collect();
        deploy_request(&spec)
    }
}
