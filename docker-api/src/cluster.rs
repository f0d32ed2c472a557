//! A gRPC client for one Docker API caller. Its methods hide environment values in specs from restricted callers, and
//! the containers of other nodes from callers with node scope.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use axum::http::{Request, Response};
use swarm_client::Api;
use swarm_client::standalone::{is_standalone, newest_task};
use swarm_model::{OperatorRole, STATE_FORMAT};
use swarm_proto::v1;
use tokio::time::Instant;
use tonic::Status;
use tonic::body::Body;
use tower::{BoxError, Service};

use crate::catalog::Catalog;
use crate::error::{Error, Result, none_if_not_found};

const NODE_REPORT_TIMEOUT: Duration = Duration::from_secs(10);
const REPORT_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A connection to the managers with a caller's identity.
#[derive(Clone)]
pub struct Cluster {
    api: Api,
    pub(crate) role: OperatorRole,
    pub(crate) is_restricted: bool,
    /// The node that `/info` describes, if the connection does not go to a node's local socket.
    pub(crate) node_id: Option<String>,
    has_node_scope: bool,
    /// The directory of this node's volumes, if the caller is root on the node.
    pub(crate) volumes_directory: Option<Arc<std::path::Path>>,
}

#[derive(Clone)]
pub(crate) struct FullTask {
    pub task: v1::Task,
    pub service: Arc<v1::Service>,
    pub spec: Arc<v1::TaskSpec>,
}

impl Cluster {
    /// Wraps the `grpc` connection. `role` is the operator role that the managers grant to this connection.
    pub fn new<S>(grpc: S, role: OperatorRole) -> Self
    where
        S: Service<Request<Body>, Response = Response<Body>, Error: Into<BoxError>, Future: Send>,
        S: Clone + Send + Sync + 'static,
    {
        Self {
            api: Api::new(grpc).gated(),
            role,
            is_restricted: false,
            node_id: None,
            has_node_scope: false,
            volumes_directory: None,
        }
    }

    /// Hides environment values, logging options and config contents.
    pub fn restricted(self) -> Self {
        Self { is_restricted: true, ..self }
    }

    pub fn with_volumes_directory(self, directory: &std::path::Path) -> Self {
        Self { volumes_directory: Some(directory.into()), ..self }
    }

    pub fn with_node_id(self, node_id: String) -> Self {
        Self { node_id: Some(node_id), ..self }
    }

    /// Hides the tasks and containers of all nodes but that of [`Self::with_node_id`].
    pub fn with_node_scope(self) -> Self {
        Self { has_node_scope: true, ..self }
    }

    /// Whether the caller sees the containers of this node. An empty ID stands for no node.
    pub(crate) fn sees_node(&self, node_id: &str) -> bool {
        !self.has_node_scope || self.node_id.as_deref() == Some(node_id)
    }

    /// The placement constraint that keeps a new container where the caller sees it.
    pub fn node_constraint(&self) -> Option<String> {
        self.node_id.as_ref().filter(|_| self.has_node_scope).map(|id| format!("node.id=={id}"))
    }

    /// Removes the services of `docker run` whose container is on a node that the caller does not see.
    async fn in_scope(&self, mut services: Vec<v1::Service>) -> Result<Vec<v1::Service>> {
        if !self.has_node_scope || !services.iter().any(is_standalone) {
            return Ok(services);
        }
        let service_id = if let [only] = &services[..] { only.id.clone() } else { String::new() };
        let request = v1::ListTasksRequest { service_id, ..Default::default() };
        let tasks = self.tasks().list(request).await?.into_inner().tasks;
        services.retain(|service| {
            let own = tasks.iter().filter(|task| task.service_id == service.id);
            // A container without a node stays visible, so that its creator can start it.
            !is_standalone(service)
                || newest_task(own)
                    .is_none_or(|task| task.node_id.is_empty() || self.sees_node(&task.node_id))
        });
        Ok(services)
    }

    pub(crate) async fn settings(&self) -> Result<v1::Cluster> {
        Ok(self.clusters().get(v1::GetClusterRequest {}).await?.into_inner())
    }

    pub(crate) async fn node(&self, name: &str) -> Result<v1::Node> {
        Ok(self.nodes().get(v1::GetNodeRequest { node: name.to_owned() }).await?.into_inner())
    }

    pub(crate) async fn list_nodes(&self) -> Result<Vec<v1::Node>> {
        Ok(self.nodes().list(v1::ListNodesRequest {}).await?.into_inner().nodes)
    }

    pub(crate) async fn list_networks(&self) -> Result<Vec<v1::Network>> {
        Ok(self.networks().list(v1::ListNetworksRequest {}).await?.into_inner().networks)
    }

    pub(crate) async fn list_files(&self, kind: v1::FileKind) -> Result<Vec<v1::FileObject>> {
        Ok(self.files().list(v1::ListFilesRequest { kind: kind.into() }).await?.into_inner().files)
    }

    pub(crate) async fn list_images(&self) -> Result<Vec<v1::Image>> {
        Ok(self.images().list(v1::ListImagesRequest {}).await?.into_inner().images)
    }

    pub(crate) async fn catalog(&self) -> Result<Catalog> {
        let (networks, secrets, configs) = tokio::try_join!(
            self.list_networks(),
            self.list_files(v1::FileKind::Secret),
            self.list_files(v1::FileKind::Config)
        )?;
        Ok(Catalog::new(networks, secrets.into_iter().chain(configs)))
    }

    pub(crate) async fn service(&self, name: &str) -> Result<v1::Service> {
        let service = self.services().get(v1::GetServiceRequest { service: name.to_owned() }).await?;
        let service = self.in_scope(vec![self.redact_service(service.into_inner())]).await?.pop();
        service.ok_or_else(|| Error::not_found(format!("service {name} not found")))
    }

    pub(crate) async fn list_services(&self) -> Result<Vec<v1::Service>> {
        let services = self.services().list(v1::ListServicesRequest {}).await?.into_inner().services;
        self.in_scope(services.into_iter().map(|service| self.redact_service(service)).collect()).await
    }

    pub(crate) async fn update_service(
        &self,
        id: &str,
        version: u64,
        spec: v1::ServiceSpec,
    ) -> std::result::Result<v1::UpdateServiceResponse, Status> {
        let (service_id, spec, knows_format) = (id.to_owned(), Some(spec), STATE_FORMAT);
        let request = v1::UpdateServiceRequest { service_id, version, spec, knows_format, at_once: false };
        Ok(self.services().update(request).await?.into_inner())
    }

    pub(crate) async fn remove_service(&self, id: &str) -> Result<()> {
        self.services().remove(v1::RemoveServiceRequest { service_id: id.to_owned() }).await?;
        Ok(())
    }

    pub(crate) async fn task(&self, name: &str) -> Result<FullTask> {
        let (task, spec) = self.task_and_spec(name).await?;
        let service = none_if_not_found(self.service(&task.service_id).await)?.unwrap_or_default();
        Ok(FullTask { task, service: Arc::new(service), spec: Arc::new(spec) })
    }

    /// Lists a service's tasks, or all tasks if `service_id` is empty.
    ///
    /// A new leader shows running tasks as assigned until their nodes report. This waits for those reports, because a
    /// proxy such as Traefik would drop the tasks.
    pub(crate) async fn list_tasks(&self, service_id: &str) -> Result<Vec<v1::Task>> {
        let mut tasks = self.list_reported_tasks(service_id).await?;
        tasks.retain(|task| self.sees_node(&task.node_id));
        Ok(tasks)
    }

    async fn list_reported_tasks(&self, service_id: &str) -> Result<Vec<v1::Task>> {
        let request = v1::ListTasksRequest { service_id: service_id.to_owned(), ..Default::default() };
        let is_assigned =
            |task: &v1::Task| task.status.iter().any(|it| it.state() == v1::TaskState::Assigned);
        let tasks = self.tasks().list(request.clone()).await?.into_inner().tasks;
        let nodes: BTreeSet<&String> =
            tasks.iter().filter(|it| is_assigned(it)).map(|it| &it.node_id).collect();
        if nodes.is_empty() {
            return Ok(tasks);
        }
        let is_awaited = |node: &v1::Node| node.state() == v1::NodeState::Unknown && nodes.contains(&node.id);
        let deadline = Instant::now() + NODE_REPORT_TIMEOUT;
        while self.list_nodes().await?.iter().any(is_awaited) {
            if Instant::now() > deadline {
                return Err(Error::unavailable(
                    "the cluster's leader changed, and a node has not reported its containers yet; retry in a few seconds",
                ));
            }
            tokio::time::sleep(REPORT_POLL_INTERVAL).await;
        }
        Ok(self.tasks().list(request).await?.into_inner().tasks)
    }

    /// Pairs each task with its service (empty if removed) and spec. Each older revision's spec costs one call.
    pub(crate) async fn load_task_specs(
        &self,
        tasks: Vec<v1::Task>,
        services: Vec<v1::Service>,
    ) -> Result<Vec<FullTask>> {
        let mut specs: BTreeMap<(String, u64), Arc<v1::TaskSpec>> = services
            .iter()
            .filter_map(|it| Some(((it.id.clone(), it.revision), Arc::new(it.spec.as_ref()?.task.clone()?))))
            .collect();
        let services: BTreeMap<_, _> = services.into_iter().map(|it| (it.id.clone(), Arc::new(it))).collect();
        let mut full = Vec::with_capacity(tasks.len());
        for task in tasks {
            let key = (task.service_id.clone(), task.revision);
            if !specs.contains_key(&key) {
                let Some((_, spec)) = none_if_not_found(self.task_and_spec(&task.id).await)? else {
                    continue;
                };
                specs.insert(key.clone(), Arc::new(spec));
            }
            let service = services.get(&task.service_id).cloned().unwrap_or_default();
            full.push(FullTask { task, service, spec: Arc::clone(&specs[&key]) });
        }
        Ok(full)
    }

    async fn task_and_spec(&self, name: &str) -> Result<(v1::Task, v1::TaskSpec)> {
        let mut task = self.tasks().get(v1::GetTaskRequest { task: name.to_owned() }).await?.into_inner();
        if !self.sees_node(&task.node_id) {
            return Err(Error::not_found(format!("task {name} not found")));
        }
        let mut spec = task.spec.take().unwrap_or_default();
        self.redact(&mut spec);
        Ok((task, spec))
    }

    pub(crate) fn redact_service(&self, mut service: v1::Service) -> v1::Service {
        let specs =
            service.spec.iter_mut().chain(&mut service.previous_spec).chain(&mut service.spec_before_update);
        specs.filter_map(|spec| spec.task.as_mut()).for_each(|task| self.redact(task));
        service
    }

    fn redact(&self, spec: &mut v1::TaskSpec) {
        if let Some(container) = spec.container.as_mut().filter(|_| self.is_restricted) {
            self.redact_env(&mut container.env);
            container.log_driver.iter_mut().for_each(|driver| driver.options.clear());
        }
    }

    pub(crate) fn redact_env(&self, env: &mut [String]) {
        for variable in env.iter_mut().filter(|_| self.is_restricted) {
            variable.truncate(variable.find('=').map_or(variable.len(), |at| at + 1));
        }
    }
}

impl std::ops::Deref for Cluster {
    type Target = Api;

    fn deref(&self) -> &Api {
        &self.api
    }
}
