//! Performs the phases of an adoption on the leader. The core decides which phase follows. See ADR 55.

mod replacement;
mod services;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use parking_lot::Mutex;
use swarm_manager_core::api::{
    AccessTarget, AccessVolume, AdoptionStep, ApiError, ChangeAdoption, CreateVolume, DeployStack,
    GetAnyVolume, GetSecrets, ListNodes, RemoveStack, RemoveVolume, VolumeAccessKind, VolumeView,
};
use swarm_model::{
    Adoption, AdoptionPhase, AdoptionPlan, NodeState, Principal, Stack, UndoOptions, VolumeSpec,
};
use swarm_proto::v1;
use swarm_proto::v1::begin_task_stream::What;
use swarm_proto::v1::docker_request::Action;

use super::node_stream::{NodeStream, docker_request, failure};
use super::{OperationError, Operations};
use crate::images::QueryRegistry;

const PULL_TIMEOUT: Duration = Duration::from_mins(30);

type Result<T = ()> = std::result::Result<T, OperationError>;

/// What the leader knows about adoptions besides their records.
#[derive(Default)]
pub struct AdoptionMemory {
    /// By request. A deployment contains secrets, so it is never stored, and a new leader reverses its adoption.
    deployments: Mutex<BTreeMap<u64, (Principal, DeployStack)>>,
    /// The stacks whose clients have called since the last check.
    renewed: Mutex<BTreeSet<String>>,
}

impl AdoptionMemory {
    pub fn renew(&self, stack: String) {
        self.renewed.lock().insert(stack);
    }
}

struct Run<'a> {
    operations: &'a Operations,
    stack: &'a str,
    record: Arc<Adoption>,
    deployment: Option<(Principal, DeployStack)>,
    /// The copies that wait for their last round.
    copies: Vec<NodeStream>,
}

fn if_found<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(OperationError::Api(ApiError::NotFound { .. })) => Ok(None),
        result => result.map(Some),
    }
}

/// Docker still has the ports.
fn check_writers(engine: v1::AdoptedEngine) -> Action {
    Action::Check(v1::AdoptedEngine { task_ports: Vec::new(), ..engine })
}

fn check_objects(engine: v1::AdoptedEngine) -> Action {
    Action::Check(v1::AdoptedEngine { writers: Vec::new(), ..engine })
}

fn check_volumes(engine: v1::AdoptedEngine) -> Action {
    Action::Check(v1::AdoptedEngine { volumes: engine.volumes, ..Default::default() })
}

impl Operations {
    pub async fn start_adoption(
        &self,
        by: Principal,
        plan: AdoptionPlan,
        mut deploy: DeployStack,
        lookups: Vec<QueryRegistry>,
    ) -> Result {
        (deploy.client.tasks.replaces_docker, deploy.keep_failed, deploy.version, deploy.dry_run) =
            (true, true, None, true);
        // The deployment must not depend on a registry while the project is down.
        self.deploy_stack(by.clone(), &mut deploy, lookups, QueryRegistry::No).await?;
        let (request, stack) = (rand::random(), deploy.spec.name.clone());
        self.adoptions
            .deployments
            .lock()
            .insert(request, (by.clone(), DeployStack { dry_run: false, ..deploy }));
        let started =
            self.command(by, ChangeAdoption { stack, step: AdoptionStep::Start { request, plan } }).await;
        started.inspect_err(|_| drop(self.adoptions.deployments.lock().remove(&request)))
    }

    /// Fails if Docker could not start the project, or if it has writes that the copy would replace.
    pub async fn check_undo(&self, stack: &str, copies_back: bool) -> Result {
        let record = self.query(&Principal::Manager, GetSecrets).await?.adoptions.get(stack).cloned();
        let Some(record) = record.filter(|it| it.phase == AdoptionPhase::Adopted) else { return Ok(()) };
        let run = Run { operations: self, stack, record, deployment: None, copies: Vec::new() };
        run.on_engines(check_objects).await?;
        for engine in Vec::from_iter(run.record.plan.engines.iter().filter(|it| it.is_idle())) {
            // Swarm does not need a node without data, so that node may be gone.
            let request = docker_request(stack, Action::CheckHost(engine.into()));
            if let Ok(check) = self.open_node_stream(engine.node, request).await {
                check.output().await?;
            }
        }
        if !copies_back {
            return Ok(());
        }
        for (_, name) in Vec::from_iter(run.record.plan.volumes()) {
            let volume = if_found(self.query(&Principal::Manager, GetAnyVolume(name.clone())).await)?;
            if volume.is_some_and(|it| it.volume.created_at > run.record.since) {
                return Err(failure(format!(
                    "volume {name} was created again after the adoption, and may lack Docker's data; see: swarmctl volume undo {name}. \
                     To continue with Docker's data, add --no-copy-back; with the cluster's, add --force"
                )));
            }
        }
        run.on_engines(Action::CheckUnchanged).await.map_err(|error| {
            failure(format!(
                "{error}. To continue with Docker's data, add --no-copy-back; with the cluster's, add --force"
            ))
        })
    }

    pub async fn continue_adoption(&self, stack: &str, request: u64) -> Result {
        let deployment = self.adoptions.deployments.lock().remove(&request);
        let Some(record) = self.unfinished_adoption(stack, request).await? else { return Ok(()) };
        let mut run = Run { operations: self, stack, record, deployment, copies: Vec::new() };
        loop {
            let failure = run.perform().await.err().map(|it| swarm_errors::chain(&it));
            run.copies.retain(|_| failure.is_none());
            let step = AdoptionStep::Record { token: run.record.token(), failure };
            self.command(Principal::Manager, ChangeAdoption { stack: stack.to_owned(), step }).await?;
            match self.unfinished_adoption(stack, request).await? {
                Some(next) if next.phase != run.record.phase => run.record = next,
                Some(_) | None => return Ok(()),
            }
        }
    }

    async fn unfinished_adoption(&self, stack: &str, request: u64) -> Result<Option<Arc<Adoption>>> {
        let cluster = self.query(&Principal::Manager, GetSecrets).await?;
        Ok(cluster
            .adoptions
            .get(stack)
            .filter(|it| it.request == request && !it.phase.is_finished())
            .cloned())
    }
}

impl Run<'_> {
    async fn perform(&mut self) -> Result {
        match self.record.phase {
            AdoptionPhase::Replacing => Err(self.await_silent_client().await),
            AdoptionPhase::Copying => {
                self.pull_images().await?;
                self.create_volumes().await?;
                self.start_copies().await?;
                self.on_engines(check_writers).await
            }
            AdoptionPhase::StoppingDocker => {
                self.deployment()?;
                self.on_engines(Action::HoldVolumes).await?;
                self.on_engines(Action::Stop).await?;
                self.finish_copies().await
            }
            AdoptionPhase::Deploying if !self.services().await?.is_empty() => Ok(()),
            AdoptionPhase::Deploying => {
                let (by, deploy) = self.deployment()?.clone();
                self.operations.command(by, deploy).await.map(drop)
            }
            AdoptionPhase::AwaitingTasks => self.await_ready().await,
            AdoptionPhase::CopyingBack => {
                // An operator's request has had the full check, or has waived it.
                self.on_engines(if self.record.failure.is_empty() { check_volumes } else { check_objects })
                    .await?;
                self.start_copies().await
            }
            AdoptionPhase::StoppingTasks => {
                self.stop_services().await?;
                // Someone may have started Docker's containers since the adoption.
                self.on_engines(Action::Stop).await?;
                self.start_copies().await?;
                self.finish_copies().await
            }
            AdoptionPhase::ResumingTasks => self.resume_services().await,
            AdoptionPhase::StartingDocker => {
                let removal = RemoveStack { name: self.stack.to_owned(), remove_volumes: None };
                self.stop_services().await?;
                if_found(self.operations.command(Principal::Manager, removal).await)?;
                if self.record.copies_back {
                    self.on_engines(Action::SwapVolumes).await?;
                }
                self.on_engines(Action::Start).await
            }
            AdoptionPhase::CheckingDocker => self.on_engines(Action::CheckRunning).await,
            AdoptionPhase::Cleaning => self.remove_volumes().await,
            AdoptionPhase::RestoringReplaced => self.restore_replaced().await,
            AdoptionPhase::Adopted | AdoptionPhase::Returned => Ok(()),
        }
    }

    async fn volume(&self, name: &str) -> Result<Option<VolumeView>> {
        if_found(self.operations.query(&Principal::Manager, GetAnyVolume(name.to_owned())).await)
    }

    fn deployment(&self) -> Result<&(Principal, DeployStack)> {
        self.deployment.as_ref().ok_or_else(|| failure("the leader has changed or was restarted"))
    }

    /// Waits for all nodes even after a failure, so that no action overlaps with the one that reverses it. A Swarm's manager
    /// comes first, because the other nodes wait for its changes.
    async fn on_engines(&self, action: fn(v1::AdoptedEngine) -> Action) -> Result {
        let includes_idle = self.record.phase == AdoptionPhase::StoppingDocker;
        for is_worker in [false, true] {
            let mut requests = Vec::new();
            for engine in &self.record.plan.engines {
                if engine.services.is_empty() == is_worker && (includes_idle || !engine.is_idle()) {
                    let request = docker_request(self.stack, action(engine.into()));
                    requests.push(async move {
                        self.operations.open_node_stream(engine.node, request).await?.output().await.map(drop)
                    });
                }
            }
            join_all(requests).await.into_iter().collect::<Result>()?;
        }
        Ok(())
    }

    /// Pulls each image on the nodes that may need it. A failed pull is left to the task, which reports it.
    async fn pull_images(&self) -> Result {
        let (deploy, nodes) =
            (&self.deployment()?.1, self.operations.query(&Principal::Manager, ListNodes).await?);
        let pulls = nodes.iter().filter(|it| it.state == NodeState::Ready).map(|view| async move {
            for spec in &deploy.spec.services {
                let has_project = self.record.plan.engines.iter().any(|it| it.node == view.node.id);
                if (has_project || !spec.keeps_data())
                    && spec.task.placement.constraints.iter().all(|it| it.matches(&view.node))
                {
                    let request = v1::FetchLayers {
                        node: String::new(),
                        image: Some((&spec.task.container.image).into()),
                    };
                    if let Ok(pull) =
                        self.operations.open_node_stream(view.node.id, What::FetchLayers(request)).await
                    {
                        let _ = pull.output().await;
                    }
                }
            }
        });
        tokio::time::timeout(PULL_TIMEOUT, join_all(pulls))
            .await
            .map(drop)
            .map_err(|_| failure("timed out pulling the images"))
    }

    async fn create_volumes(&self) -> Result {
        let (by, deploy) = self.deployment()?;
        for (node, volume) in Vec::from_iter(self.record.plan.volumes()) {
            let exists = if_found(self.operations.query(by, GetAnyVolume(volume.clone())).await)?.is_some();
            if let Some(spec) = deploy.spec.volumes.iter().find(|it| it.name == *volume && !exists) {
                let VolumeSpec { name, mut labels, scope, .. } = spec.clone();
                labels.insert(Stack::LABEL.to_owned(), self.stack.to_owned());
                let create =
                    CreateVolume { name, labels, scope, warm_copies: 0, driver_options: BTreeMap::new() };
                self.operations.command(by.clone(), create).await?;
            }
            let (access, target) = (VolumeAccessKind::Import, AccessTarget::Volume);
            self.operations
                .command(
                    by.clone(),
                    AccessVolume { volume: volume.clone(), node, access, target, hold: None },
                )
                .await?;
        }
        Ok(())
    }

    /// Copies until little is left, unless the copies are already running.
    async fn start_copies(&mut self) -> Result {
        let is_to_docker = self.record.phase != AdoptionPhase::Copying;
        if !self.copies.is_empty() || is_to_docker && !self.record.copies_back {
            return Ok(());
        }
        for engine in &self.record.plan.engines {
            // One at a time, so that each check of the free space includes the earlier copies.
            for (name, docker_name) in engine.volumes.clone() {
                let request = docker_request(
                    self.stack,
                    Action::Copy(v1::CopyDockerVolume { name, docker_name, is_to_docker }),
                );
                let mut copy = self.operations.open_node_stream(engine.node, request).await?;
                copy.next().await?;
                self.copies.push(copy);
            }
        }
        Ok(())
    }

    async fn finish_copies(&mut self) -> Result {
        try_join_all(self.copies.drain(..).map(NodeStream::finish)).await.map(drop)
    }

    /// A volume that another service has mounted in the meantime stays.
    async fn remove_volumes(&self) -> Result {
        let copied = self.record.plan.volumes().map(|it| (it.1, None));
        let replaced = self
            .record
            .replaced
            .iter()
            .flat_map(|all| all.volumes.iter().map(|it| (&it.name, Some(all.removed_at))));
        for (name, removed_at) in Vec::from_iter(copied.chain(replaced)) {
            let volume = self.volume(name).await?;
            if volume.is_some_and(|it| it.services.is_empty() && Some(it.volume.created_at) > removed_at) {
                self.operations
                    .command(
                        Principal::Manager,
                        RemoveVolume { name: name.clone(), undo: UndoOptions::default() },
                    )
                    .await?;
            }
        }
        Ok(())
    }
}
