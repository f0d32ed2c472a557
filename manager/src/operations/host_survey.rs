//! Checks the hosts before a service first gets a host path or a volume: which nodes have the path, and what Docker has.

mod findings;

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use swarm_manager_core::api::{ApiError, DeployStack, GetSecrets, GetService, ListServices, ListVolumes};
use swarm_model::{
    Mount, MountKind, OperatorRole, PathNodes, Principal, SECOND_WRITER_LABEL, ServiceSpec, VolumeHostPath,
};
use swarm_proto::v1;
use swarm_proto::v1::docker_request::Action;

use super::node_stream::{docker_request, failure};
use super::{OperationError, Operations};
use findings::{Findings, HostMount};

const SURVEY_TIMEOUT: Duration = Duration::from_secs(5);
/// A node reports its ports on its session, which may lag behind its reply.
const PORT_REPORT_DELAYS: [Duration; 3] =
    [Duration::ZERO, Duration::from_millis(100), Duration::from_millis(500)];

/// The host path of each volume that has one.
type HostPaths = BTreeMap<String, VolumeHostPath>;

fn host_mounts<'a>(spec: &'a ServiceSpec, paths: &HostPaths) -> Vec<HostMount<'a>> {
    let with_data = spec
        .task
        .container
        .mounts
        .iter()
        .filter(|it| Mount { read_only: false, ..(*it).clone() }.holds_data());
    let describe = |mount: &'a Mount| {
        let (path, node) = match &mount.kind {
            MountKind::Bind { source, .. } => (source.clone(), None),
            MountKind::Volume { name, subpath, .. } => {
                let host = paths.get(name).filter(|_| !mount.read_only)?;
                let is_whole = host.is_file || subpath.is_empty();
                (
                    if is_whole { host.path.clone() } else { format!("{}/{subpath}", host.path) },
                    Some(host.node),
                )
            }
            MountKind::Anonymous { .. } | MountKind::Nfs { .. } | MountKind::Tmpfs { .. } => return None,
        };
        Some(HostMount { spec, mount, path, node })
    };
    with_data.filter_map(describe).collect()
}

fn has_mount(spec: &ServiceSpec, paths: &HostPaths, new: &HostMount<'_>) -> bool {
    host_mounts(spec, paths).iter().any(|it| it.path == new.path && it.mount.read_only <= new.mount.read_only)
}

fn is_conflict(error: &ApiError) -> bool {
    match error {
        ApiError::ForObject { source, .. } => is_conflict(source),
        other => matches!(other, ApiError::AlreadyExists { .. } | ApiError::ProxyPortInUse { .. }),
    }
}

impl Operations {
    /// Adds the nodes that have the new host paths to the deployment, and returns warnings.
    pub(super) async fn survey_for_stack(
        &self,
        by: &Principal,
        deploy: &mut DeployStack,
    ) -> Result<Vec<String>, OperationError> {
        let (stack, intent) = (&deploy.spec, &deploy.client.tasks);
        if deploy.preview.is_some() || stack.services.iter().all(|it| it.task.container.mounts.is_empty()) {
            return Ok(Vec::new());
        }
        let (volumes, services) = (self.query(by, ListVolumes).await?, self.query(by, ListServices).await?);
        let before = self.host_paths(by).await?;
        let mut after = before.clone();
        after.extend(stack.volumes.iter().filter_map(|it| Some((it.name.clone(), it.host_path.clone()?))));
        let current: BTreeMap<_, _> =
            services.iter().map(|it| (&it.service.spec.name, &it.service.spec)).collect();
        let known =
            |it: &HostMount<'_>| current.get(&it.spec.name).filter(|spec| has_mount(spec, &before, it));
        let mut mounts = Vec::from_iter(stack.services.iter().flat_map(|it| host_mounts(it, &after)));
        // Docker may have taken over while a service was stopped.
        mounts.retain(|it| known(it).is_none_or(|spec| spec.stopped));
        let has_data = |name: &&str| {
            volumes
                .iter()
                .any(|it| it.volume.name == *name && !it.volume.removed && !it.volume.nodes.is_empty())
        };
        let mounted = stack.services.iter().flat_map(|it| it.task.container.volumes());
        let new_volumes = Vec::from_iter(mounted.filter(|it| !has_data(it) && !after.contains_key(*it)));
        if mounts.is_empty() && new_volumes.is_empty() {
            return Ok(Vec::new());
        }
        let findings = self.survey(by, &stack.name, &mounts).await?;
        for spec in &stack.services {
            let own =
                Vec::from_iter(mounts.iter().filter(|it| it.spec.name == spec.name && known(it).is_none()));
            if let Some(nodes) = findings.nodes_with_paths(&own) {
                deploy.client.project.path_nodes.entry(spec.name.clone()).or_insert(PathNodes { nodes });
            }
        }
        if intent.replaces_docker {
            return Ok(Vec::new());
        }
        let checked = findings.check_writers(&mounts, intent.allows_second_writer);
        let mut warnings = checked
            .map_err(|it| failure(format!("{it}; or to start it anyway, add --allow-second-writer")))?;
        let is_new = stack.services.iter().all(|it| !current.contains_key(&it.name));
        warnings.extend(findings.data_left_behind(&stack.name, &new_volumes, is_new));
        Ok(warnings)
    }

    /// Checks the host paths that no service writes to yet, and returns warnings.
    pub async fn survey_for_service(
        &self,
        by: &Principal,
        spec: &ServiceSpec,
    ) -> Result<Vec<String>, OperationError> {
        let own = &spec.task.container.mounts;
        if spec.stopped
            || !own.iter().any(Mount::holds_data)
            || self
                .query(by, GetService(spec.name.clone()))
                .await
                .is_ok_and(|it| !it.service.spec.stopped && it.service.spec.task.container.mounts == *own)
        {
            return Ok(Vec::new());
        }
        let (paths, services) = (self.host_paths(by).await?, self.query(by, ListServices).await?);
        let mut mounts = host_mounts(spec, &paths);
        mounts.retain(|new| {
            !new.mount.read_only
                && !services
                    .iter()
                    .any(|it| !it.service.spec.stopped && has_mount(&it.service.spec, &paths, new))
        });
        if mounts.is_empty() {
            return Ok(Vec::new());
        }
        let checked = self.survey(by, "", &mounts).await?.check_writers(&mounts, false);
        checked.map_err(|it| {
            failure(format!("{it}; or to start it anyway, add --label {SECOND_WRITER_LABEL}=true"))
        })
    }

    async fn host_paths(&self, by: &Principal) -> Result<HostPaths, OperationError> {
        let volumes = self.query(by, ListVolumes).await?;
        Ok(volumes
            .iter()
            .filter_map(|it| Some((it.volume.name.clone(), it.volume.current_host_path()?.clone())))
            .collect())
    }

    /// Callers learn nothing about paths that they may not mount.
    async fn survey(
        &self,
        by: &Principal,
        project: &str,
        mounts: &[HostMount<'_>],
    ) -> Result<Findings, OperationError> {
        let cluster = self.query(&Principal::Manager, GetSecrets).await?;
        let is_allowed = |path: &String| {
            by.actor_lacking_role(OperatorRole::Admin).is_none()
                || !path.contains("..") && cluster.bind_paths.iter().any(|it| Path::new(path).starts_with(it))
        };
        let paths = mounts.iter().map(|it| it.path.clone()).filter(is_allowed).collect();
        let request = docker_request(project, Action::Survey(v1::SurveyHost { paths, scans_ports: false }));
        let replies = self.query_nodes(request, SURVEY_TIMEOUT).await?.into_iter();
        let or_error =
            |error: OperationError| v1::HostSurvey { error: error.to_string(), ..Default::default() };
        Ok(Findings(replies.map(|(node, it)| (node, it.unwrap_or_else(or_error))).collect()))
    }

    /// Repeats a rejected `attempt` if a host program has released a port since the nodes' last reports.
    pub async fn with_current_ports<T, F: Future<Output = Result<T, OperationError>>>(
        &self,
        specs: &[ServiceSpec],
        attempt: impl Fn() -> F,
    ) -> Result<T, OperationError> {
        let is_rejected = |it: &Result<T, OperationError>| matches!(it, Err(OperationError::Api(error)) if is_conflict(error));
        let mut result = attempt().await;
        if !is_rejected(&result) || specs.iter().all(|it| it.ports.is_empty() && it.routes.is_empty()) {
            return result;
        }
        let request =
            docker_request("", Action::Survey(v1::SurveyHost { paths: Vec::new(), scans_ports: true }));
        let replies = self.query_nodes::<v1::HostSurvey>(request, SURVEY_TIMEOUT).await?;
        let has_changes = replies.iter().flat_map(|it| &it.1).any(|it| it.have_ports_changed);
        for delay in PORT_REPORT_DELAYS {
            if is_rejected(&result) && (has_changes || delay.is_zero()) {
                tokio::time::sleep(delay).await;
                result = attempt().await;
            }
        }
        result
    }
}
