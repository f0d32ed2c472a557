//! Finds the reasons not to tie a project path's services to one node.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use swarm_compose::cluster::{ProjectPath, Stack};
use swarm_model::{
    FileTarget, Mount, MountKind, OnNodeLoss, Scope, ServiceMode, ServiceSpec, SystemFields, UpdateOrder,
};
use swarm_proto::v1;

use crate::connection::client::Client;
use crate::connection::local_node;
use crate::deploy::seed_volumes::Volumes;
use crate::failure::{FailureCode, Result};

#[derive(Debug, Default)]
pub struct ClusterSnapshot {
    /// Whether volumes may use host paths: the caller is an admin on Linux.
    pub allows_host_paths: bool,
    nodes: Vec<v1::Node>,
    /// The deployed services of the stack, by full name.
    deployed_services: BTreeMap<String, ServiceSpec>,
    /// For each deployed service that writes to a bind mount, the IDs of the nodes that run its tasks.
    bind_mount_nodes: BTreeMap<String, BTreeSet<String>>,
    /// The paths that operators with the deployer role may mount, or `None` if none of them may deploy the stack.
    deployer_allowed_paths: Option<Vec<String>>,
}

impl ClusterSnapshot {
    pub async fn read(client: &Client, name: &str, stack: &Stack) -> Result<Self> {
        let (settings, mut cluster) = (client.get_cluster().await?, Self::default());
        cluster.nodes = client.list_nodes().await?;
        match client.list_operators().await {
            Err(failure) if failure.code == FailureCode::NotAllowed => {}
            operators => {
                let includes = |scope: &v1::Scope| {
                    Scope { stacks: scope.stacks.clone(), ..Scope::default() }.allows_stack(name)
                };
                let deploys = |it: &v1::Operator| {
                    it.role() == v1::OperatorRole::Deployer && it.scope.as_ref().is_none_or(includes)
                };
                let has_deployers = operators?.iter().any(deploys);
                cluster.allows_host_paths = local_node::boot_id().is_some();
                cluster.deployer_allowed_paths = has_deployers.then_some(settings.bind_paths);
            }
        }
        let names: BTreeSet<&str> = stack.services.values().map(|member| member.spec.name.as_str()).collect();
        for v1::Service { id, spec, .. } in client.list_services().await? {
            let spec = spec.filter(|spec| names.contains(spec.name.as_str()));
            let Some(spec) = spec.and_then(|spec| ServiceSpec::try_from(spec).ok()) else { continue };
            let is_bound = |mount: &Mount| mount.holds_data() && matches!(mount.kind, MountKind::Bind { .. });
            if cluster.allows_host_paths && spec.task.container.mounts.iter().any(is_bound) {
                let tasks = client.tasks_of(&id).await?.into_iter();
                let live = tasks
                    .filter(|task| task.desired() == v1::DesiredState::Running && !task.node_id.is_empty());
                cluster.bind_mount_nodes.insert(spec.name.clone(), live.map(|task| task.node_id).collect());
            }
            cluster.deployed_services.insert(spec.name.clone(), spec);
        }
        Ok(cluster)
    }

    /// Whether the service is deployed, is not stopped and is not a job.
    pub fn is_started(&self, service: &str) -> bool {
        let has_replicas =
            |spec: &ServiceSpec| matches!(spec.mode, ServiceMode::Replicated { replicas: 1.. });
        self.deployed_services.get(service).is_some_and(|spec| !spec.stopped && has_replicas(spec))
    }

    pub fn hostname(&self, id: &str) -> &str {
        let engine = self.nodes.iter().find(|node| node.id == id).and_then(|node| node.engine.as_ref());
        engine.map_or("a removed node", |engine| &engine.hostname)
    }

    /// Sorts the nodes by how well they suit the stack. The order matters only if several nodes see the same files.
    pub fn nodes_by_preference(&self, stack: &Stack, volumes: &Volumes) -> Vec<&v1::Node> {
        let volume_names = || {
            stack.volumes.keys().chain(
                stack.project_paths.values().flat_map(|it| it.volume.iter().chain([&it.dedicated_volume])),
            )
        };
        let mut nodes: Vec<&v1::Node> = self.nodes.iter().collect();
        nodes.sort_by_cached_key(|node| {
            let on_node = || {
                volume_names()
                    .filter_map(|name| volumes.get(name))
                    .filter(|volume| volume.owner_id == node.id)
            };
            let lacks_host_paths = on_node().all(|volume| volume.directory.is_none());
            let obstacles = self.mount_blockers(stack, volumes, node).len();
            (lacks_host_paths, obstacles, on_node().next().is_none(), self.hostname(&node.id))
        });
        nodes
    }

    /// Whether a deployed service has the path as an uploaded file or directory.
    pub fn is_uploaded(&self, stack: &Stack, path: &ProjectPath) -> bool {
        let is_uploaded = |(service, target): &(String, String)| {
            let container =
                &self.deployed_services.get(&stack.services.get(service)?.spec.name)?.task.container;
            let is_directory = |it: &Mount| {
                it.target == *target && it.read_only && matches!(it.kind, MountKind::Tmpfs { .. })
            };
            let is_file = |it: &FileTarget| matches!(it, FileTarget::Path { path, .. } if path == target);
            Some(
                container.mounts.iter().any(is_directory)
                    || container.files.iter().any(|it| is_file(&it.target)),
            )
        };
        path.mounts.iter().any(|mount| is_uploaded(mount) == Some(true))
    }

    pub fn deployer_mount_blocker(&self, source: &str) -> Option<String> {
        let is_allowed = self
            .deployer_allowed_paths
            .as_ref()?
            .iter()
            .any(|allowed| Path::new(source).starts_with(allowed));
        (!is_allowed).then(|| {
            format!(
                "the cluster has deployers, who may not mount {source}; to allow it: swarmctl cluster update \
                 --bind-path-add PATH"
            )
        })
    }

    /// Returns the reason for each project path that should not be mounted from `node`.
    pub fn mount_blockers(
        &self,
        stack: &Stack,
        volumes: &Volumes,
        node: &v1::Node,
    ) -> BTreeMap<String, String> {
        let specs: Vec<&ServiceSpec> = stack.services.values().map(|member| &member.spec).collect();
        let mut excluded: Vec<(&ServiceSpec, String)> = specs
            .iter()
            .filter_map(|spec| Some((*spec, self.exclusion_reason(stack, spec, volumes, node)?)))
            .collect();
        // If a service cannot run on this node, neither can the services that must share a node with it.
        let mut next = 0;
        while let Some((spec, reason)) = excluded.get(next).cloned() {
            for other in specs.iter().filter(|other| must_share_node(stack, spec, other)) {
                if excluded.iter().all(|(known, _)| known.name != other.name) {
                    excluded.push((other, reason.clone()));
                }
            }
            next += 1;
        }
        let obstacle = |source: &str, path: &ProjectPath| {
            let is_free = path.volume.is_none() && !stack.stated_storage.contains_key(source);
            let directory = volumes.get(&path.dedicated_volume).and_then(|it| it.directory.as_ref());
            let is_mounted = directory.is_some_and(|it| it.node_id == node.id);
            path.mounts.iter().filter_map(|(service, _)| stack.services.get(service)).find_map(|member| {
                let exclusion = excluded.iter().find(|(spec, _)| spec.name == member.spec.name);
                let preference = || {
                    self.upload_reason(&member.spec, path)
                        .filter(|_| is_free && volumes_of(stack, &member.spec).is_empty())
                };
                // A service that runs with the path's fallback files keeps the mount, and returns with the node.
                let fails_over = is_mounted && member.spec.on_node_loss.is_none();
                let inactive =
                    (is_inactive(node) && !fails_over).then(|| "this node is drained or paused".to_owned());
                inactive.or_else(|| exclusion.map(|(_, reason)| reason.clone())).or_else(preference)
            })
        };
        let paths = stack.project_paths.iter();
        paths.filter_map(|(source, path)| Some((source.clone(), obstacle(source, path)?))).collect()
    }

    /// Returns the reason why a service cannot be tied to the node, if any.
    fn exclusion_reason(
        &self,
        stack: &Stack,
        spec: &ServiceSpec,
        volumes: &Volumes,
        node: &v1::Node,
    ) -> Option<String> {
        let (name, own) = (&spec.name, volumes_of(stack, spec));
        let mounted = || {
            let is_mounted = |it: &&v1::Volume| {
                it.services.contains(name)
                    || it.labels.anonymous_owner() == Some(name)
                    || own.contains(it.name.as_str())
            };
            volumes.values().filter(is_mounted)
        };
        let is_only_read = |volume: &v1::Volume| {
            stack.project_paths.values().any(|it| it.dedicated_volume == volume.name && !it.is_written)
        };
        let owners = mounted().filter(|it| it.directory.is_none()).map(|volume| &volume.owner_id);
        let mut data_nodes = owners.chain(self.bind_mount_nodes.get(name).into_iter().flatten());
        if spec.mode.is_global() {
            Some(format!("{name} runs on every node"))
        } else if !spec.task.placement.constraints.iter().all(|it| node.satisfies(it)) {
            Some(format!("the placement constraints of {name} exclude this node"))
        } else if spec.on_node_loss.is_some_and(|it| it != OnNodeLoss::Wait)
            || mounted().any(|it| it.warm_copies > 0)
            || stack.follows_data(spec) && mounted().all(|it| it.directory.is_none() || is_only_read(it))
        {
            Some(format!("{name} is set up to fail over to another node"))
        } else {
            let other = data_nodes.find(|id| !id.is_empty() && **id != node.id)?;
            Some(format!("{name} has data on node {}", self.hostname(other)))
        }
    }

    /// Returns the reason why uploading `path` suits a service without volumes better than a host path, if any.
    pub fn upload_reason(&self, spec: &ServiceSpec, path: &ProjectPath) -> Option<String> {
        let has_replicas = spec.autoscale.is_some()
            || matches!(
                spec.mode,
                ServiceMode::Replicated { replicas: 2.. }
                    | ServiceMode::ReplicatedJob { completions: 2.., .. }
            );
        if has_replicas && self.nodes.len() > 1 {
            Some(format!("the replicas of {} can run on several nodes", spec.name))
        } else if path.is_written
            && (spec.update.order == Some(UpdateOrder::StartFirst) || spec.canary.is_some())
        {
            Some(format!(
                "old and new tasks of {} overlap, and could both write there; to mount it directly, add :ro",
                spec.name
            ))
        } else {
            None
        }
    }
}

/// Returns the volumes of a service in an outline, including those that its project paths would get from a laptop.
fn volumes_of<'a>(stack: &'a Stack, spec: &'a ServiceSpec) -> BTreeSet<&'a str> {
    let mut volumes: BTreeSet<&str> = spec.task.container.volumes().collect();
    let is_own =
        |path: &ProjectPath| path.mounts.iter().any(|(it, _)| stack.services[it].spec.name == spec.name);
    for (source, path) in stack.project_paths.iter().filter(|(_, it)| is_own(it)) {
        // An uploaded directory brings the volumes inside it.
        let has_inner = path.volume.is_none() && !spec.mode.is_global();
        let parts = stack
            .project_paths
            .iter()
            .filter(|(it, _)| *it == source || has_inner && Path::new(it).starts_with(source));
        volumes.extend(parts.filter_map(|(_, it)| it.volume.as_deref()));
    }
    volumes
}

fn must_share_node(stack: &Stack, one: &ServiceSpec, other: &ServiceSpec) -> bool {
    let group = &one.task.placement.group;
    !volumes_of(stack, one).is_disjoint(&volumes_of(stack, other))
        || one.primary_service() == Some(&other.name)
        || other.primary_service() == Some(&one.name)
        || group.is_some() && *group == other.task.placement.group
}

/// Whether the node is drained or paused. The services that only read its host paths then use fallback files elsewhere.
pub fn is_inactive(node: &v1::Node) -> bool {
    node.spec.as_ref().is_some_and(|it| it.availability() != v1::NodeAvailability::Active)
}
