//! The operator's actions on a stack: deploy, change, roll back and remove.

use std::time::Duration;

use swarm_manager_core::api::{CreateFile, DeployStack, RemoveStack, Request, RollbackStack, StackSpec};
use swarm_model::{
    FileContent, FileKey, FileKind, FileTarget, FileUse, NetworkSpec, PortMode, PortSpec, Protocol,
    ServiceSpec, Stack, StackState, TrafficPolicy,
};

use super::rng::SimRng;
use super::runtime::Behaviour;
use super::specs;
use super::world::World;

const STACK_NAME: &str = "shop";
const CONFIG: &str = "shop-conf";
const NETWORK: &str = "shop-net";
/// The limit for the last deployment to finish. A service that does not start takes ten minutes to fail.
const DEPLOY_TIMEOUT: Duration = Duration::from_secs(25 * 60);

/// Returns the marker of the deployment that wrote the spec. The stack's config contains the same marker.
pub fn generation_of(spec: &ServiceSpec) -> Option<&str> {
    spec.task.container.env.iter().find_map(|line| line.strip_prefix("GENERATION="))
}

impl World {
    pub fn change_stack(&mut self, rng: &mut SimRng) {
        let (name, version) = (STACK_NAME.to_owned(), None);
        match rng.below(8) {
            0 => self.send_command(RemoveStack { name, remove_volumes: None }),
            1 => {
                let revisions: Vec<u64> = self
                    .committed
                    .stacks
                    .get(STACK_NAME)
                    .map(|it| it.revisions.keys().copied().collect())
                    .unwrap_or_default();
                let to_revision = rng.pick(&revisions).copied();
                let rollback =
                    RollbackStack { name, to_revision, version, dry_run: false, keep_failed: false };
                self.send_command(rollback);
            }
            _ => {
                let has_broken = rng.per_mille(300);
                let deploy = Self::random_deployment(rng, has_broken);
                self.send_command(deploy);
            }
        }
    }

    fn random_deployment(rng: &mut SimRng, has_broken: bool) -> DeployStack {
        let generation = rng.in_range(0..1_000).to_string();
        let mut ports = [9_001, 9_002];
        if rng.coin_flip() {
            ports.reverse();
        }
        let mut services = Vec::new();
        for (name, published) in ["steady-shop-web", "steady-shop-api"].into_iter().zip(ports) {
            let mut spec = specs::plain_spec(name, 1 + rng.in_range(0..3) as u32);
            let (protocol, mode, traffic) = (Protocol::Tcp, PortMode::Ingress, TrafficPolicy::Cluster);
            spec.ports = vec![PortSpec {
                protocol,
                mode,
                target: 80,
                published: Some(published),
                traffic,
                proxy_protocol: false,
                host_ips: Vec::new(),
                published_range: None,
            }];
            services.push(spec);
        }
        if has_broken {
            // This service never starts, so a stack never returns to a revision that contains it.
            let mut spec = specs::plain_spec("wild-shop", 1);
            spec.task.container.args = Behaviour::CannotStart.arguments();
            services.push(spec);
        }
        for spec in &mut services {
            let file = FileKey { kind: FileKind::Config, name: CONFIG.to_owned(), version: 0 };
            let target =
                FileTarget::Path { path: "/conf".to_owned(), uid: 0, gid: 0, mode: 0o444, writable: false };
            let container = &mut spec.task.container;
            container.files = vec![FileUse { file, target }];
            container.env = vec![format!("GENERATION={generation}")];
            container.networks = [(NETWORK.to_owned(), [].into())].into();
        }
        let config = CreateFile {
            kind: FileKind::Config,
            name: CONFIG.to_owned(),
            labels: [].into(),
            content: FileContent(generation.into()),
            is_template: false,
        };
        let spec = StackSpec {
            name: STACK_NAME.to_owned(),
            services,
            networks: vec![NetworkSpec { name: NETWORK.to_owned(), ..NetworkSpec::default() }],
            volumes: Vec::new(),
            files: vec![config],
        };
        DeployStack {
            spec,
            version: None,
            dry_run: false,
            keep_removed: false,
            keep_services: Vec::new(),
            backups: [].into(),
            client: swarm_manager_core::api::ClientIntent::default(),
            preview: None,
            keep_failed: false,
        }
    }

    /// Deploys a working version of the stack, if the stack exists.
    pub fn deploy_final_stack(&mut self, limit: Duration) {
        if self.committed.stacks.get(STACK_NAME).is_some_and(|stack| stack.current_revision().is_some()) {
            let request = Request::command(Self::random_deployment(self.rngs.get("final stack"), false));
            if let Some(Err(error)) = self.request_with_retry(limit, &request) {
                self.fail_check("stacks", format!("what can run is refused: {error:?}"));
            }
        }
    }

    pub fn await_stacks(&mut self) {
        let unfinished = |world: &Self| {
            let is_unfinished = |stack: &&std::sync::Arc<Stack>| match stack.status.state {
                StackState::Deploying | StackState::RollingBack | StackState::Removing => true,
                StackState::Done | StackState::Failed | StackState::RolledBack => false,
            };
            world.committed.stacks.values().find(is_unfinished).map(|stack| format!("{:?}", stack.status))
        };
        if !self.run_until(DEPLOY_TIMEOUT, |world| unfinished(world).is_none()) {
            let text = unfinished(self).unwrap_or_default();
            self.fail_check("stacks", format!("a deployment has no end: {text}"));
        }
    }
}
