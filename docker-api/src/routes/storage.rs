//! Makes mounts lead to the data that a Docker client expects, although its containers may run on several nodes.

use std::path::Path;

use swarm_client::standalone::service_label;
use swarm_model::{Stack, SystemFields};
use swarm_proto::v1;
use swarm_proto::v1::mount::Kind;

use super::volumes::find_settled;
use crate::cluster::Cluster;
use crate::error::{Error, Result};
use crate::from_docker::apply_driver_options;

/// Docker Compose sets this label on every container to the project's directory on the client.
const PROJECT_DIRECTORY_LABEL: &str = "com.docker.compose.project.working_dir";

/// Replaces the mounts of volumes that have driver options with the mounts that those options describe.
pub async fn resolve_volumes(cluster: &Cluster, spec: &mut v1::ServiceSpec) -> Result<()> {
    let Some(container) = spec.task.as_mut().and_then(|task| task.container.as_mut()) else { return Ok(()) };
    for mount in &mut container.mounts {
        if let Some(Kind::VolumeName(name)) = &mount.kind
            && swarm_model::check_volume_name(name).is_ok()
            && let Some(volume) = find_settled(cluster, name).await?
        {
            apply_driver_options(mount, &volume.driver_options)?;
        }
    }
    Ok(())
}

/// Resolves the volumes of a new standalone container, and restricts it to the nodes that have its data.
pub async fn prepare_container(cluster: &Cluster, spec: &mut v1::ServiceSpec) -> Result<()> {
    resolve_volumes(cluster, spec).await?;
    let task = spec.task.get_or_insert_default();
    let container = task.container.get_or_insert_default();
    if let Some(project) = compose_project(container) {
        reject_stack(cluster, project).await?;
    }
    let has_host_path = container.mounts.iter().any(|mount| host_path(mount).is_some());
    let has_data = has_host_path || !volume_names(task).is_empty();
    let home = if has_data { client_node(cluster).await? } else { None };
    spec.labels.set_home_node(home.as_ref());
    let client_node = home.filter(|_| has_host_path);
    place(task, client_node.as_deref())?;
    match client_node {
        Some(node) => require_volumes_on(cluster, task, &node).await,
        None => Ok(()),
    }
}

/// Rejects a container that could never start, because its host paths and its volumes are on different nodes. Compose
/// removes the old container after it has created the new one, so a failed start would be an outage.
async fn require_volumes_on(cluster: &Cluster, task: &v1::TaskSpec, node: &str) -> Result<()> {
    let constraint = format!("node.id=={node}");
    if !task.placement.iter().any(|it| it.constraints.contains(&constraint)) || volume_names(task).is_empty()
    {
        return Ok(());
    }
    let volumes = cluster.volumes().list(v1::ListVolumesRequest {}).await?.into_inner().volumes;
    let services = cluster.list_services().await?;
    let others: Vec<_> = services.into_iter().filter_map(|service| service.spec?.task).collect();
    let names = volumes_elsewhere(task, &others, &volumes, node).join(" ");
    if names.is_empty() {
        return Ok(());
    }
    let hostname = cluster.node(node).await?.engine.unwrap_or_default().hostname;
    Err(Error::conflict(format!(
        "the container's bind mounts are on {hostname}, but these volumes are on another node: {names}. To move \
         them, which restarts their containers without the files outside volumes: swarmctl volume move {names} \
         {hostname}"
    )))
}

fn volume_names(task: &v1::TaskSpec) -> Vec<&str> {
    let mounts = task.container.iter().flat_map(|container| &container.mounts);
    mounts
        .filter_map(|mount| match &mount.kind {
            Some(Kind::VolumeName(name)) => Some(name.as_str()),
            _ => None,
        })
        .collect()
}

fn placement_group(task: &v1::TaskSpec) -> &str {
    task.placement.as_ref().map_or("", |placement| placement.group.as_str())
}

/// Lists the volumes that keep a task away from `node`. A task without data follows the volumes of its placement group.
fn volumes_elsewhere<'a>(
    task: &v1::TaskSpec,
    others: &[v1::TaskSpec],
    volumes: &'a [v1::Volume],
    node: &str,
) -> Vec<&'a str> {
    let with_data = |names: Vec<&str>| -> Vec<&'a v1::Volume> {
        let has_data = |volume: &&v1::Volume| !volume.removed && !volume.owner_id.is_empty();
        volumes.iter().filter(has_data).filter(|volume| names.contains(&volume.name.as_str())).collect()
    };
    let (mut found, group) = (with_data(volume_names(task)), placement_group(task));
    if found.is_empty() && !group.is_empty() {
        let members = others.iter().filter(|other| placement_group(other) == group);
        found = with_data(members.flat_map(volume_names).collect());
    }
    found.into_iter().filter(|volume| volume.owner_id != node).map(|volume| volume.name.as_str()).collect()
}

fn compose_project(container: &v1::ContainerSpec) -> Option<&String> {
    container
        .labels
        .get(Stack::COMPOSE_PROJECT_LABEL)
        .filter(|_| container.labels.contains_key(PROJECT_DIRECTORY_LABEL))
}

/// Returns the source of a bind mount. The Docker socket is the same on every node.
fn host_path(mount: &v1::Mount) -> Option<&Path> {
    let Some(Kind::BindSource(source)) = &mount.kind else { return None };
    let is_socket = swarm_model::Mount::try_from(mount.clone()).is_ok_and(|it| it.is_docker_socket());
    (!is_socket).then(|| Path::new(source))
}

/// A stack has the same volume names as the Compose project, so two databases would write to the same files.
async fn reject_stack(cluster: &Cluster, project: &str) -> Result<()> {
    if cluster.list_services().await?.iter().any(|it| service_label(it, Stack::LABEL) == Some(project)) {
        return Err(Error::conflict(format!(
            "project {project} is deployed as a stack, whose volumes its containers would share; update it with \
             `swarmctl up`, or remove it first with `swarmctl down`"
        )));
    }
    Ok(())
}

/// Returns the ID of the node that the client runs on, if it runs on a node that accepts tasks.
async fn client_node(cluster: &Cluster) -> Result<Option<String>> {
    let id = match &cluster.node_id {
        Some(id) => id.clone(),
        // The `Local` gRPC service exists only on a node's own socket.
        None => match cluster.local().status(v1::LocalStatusRequest {}).await {
            Ok(status) => status.into_inner().node_id,
            Err(_) => return Ok(None),
        },
    };
    let availability = cluster.node(&id).await?.spec.unwrap_or_default().availability();
    Ok(matches!(availability, v1::NodeAvailability::Unspecified | v1::NodeAvailability::Active).then_some(id))
}

fn place(task: &mut v1::TaskSpec, client_node: Option<&str>) -> Result<()> {
    let container = task.container.get_or_insert_default();
    // Compose starts containers one by one. Without a group, two volumes that a later container mounts together could
    // already be on different nodes.
    if let Some(project) = compose_project(container)
        && container.mounts.iter().any(|mount| matches!(mount.kind, Some(Kind::VolumeName(_))))
    {
        task.placement.get_or_insert_default().group = format!("compose.{project}");
    }
    let directory = container.labels.get(PROJECT_DIRECTORY_LABEL);
    for mount in &mut container.mounts {
        let Some(source) = host_path(mount) else { continue };
        match (client_node, directory) {
            (Some(node), _) => {
                // `--volumes-from` may have chosen the node that has the other container's host paths.
                let constraints = &mut task.placement.get_or_insert_default().constraints;
                if !constraints.iter().any(|it| it.starts_with("node.id==")) {
                    constraints.push(format!("node.id=={node}"));
                }
            }
            (None, Some(directory)) if source.starts_with(directory) => {
                return Err(Error::invalid(format!(
                    "cannot mount {} of the Compose project: the client does not run on an active node; run \
                     Docker Compose on an active manager, or use `swarmctl up`, which uploads the files",
                    source.display()
                )));
            }
            // The path may be one of the client's, e.g. `../shared`. An empty directory must not replace it.
            (None, Some(_)) => mount.bind_create = false,
            (None, None) => {}
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn describe(is_compose: bool, source: &str, client_node: Option<&str>) -> String {
        let labels = [(Stack::COMPOSE_PROJECT_LABEL, "shop"), (PROJECT_DIRECTORY_LABEL, "/home/shop")];
        let labels =
            labels.iter().filter(|_| is_compose).map(|(key, value)| (key.to_string(), value.to_string()));
        let kind =
            if source.starts_with('/') { Kind::BindSource } else { Kind::VolumeName }(source.to_owned());
        let mounts = vec![v1::Mount { kind: Some(kind), bind_create: true, ..Default::default() }];
        let container = v1::ContainerSpec { labels: labels.collect(), mounts, ..Default::default() };
        let mut task = v1::TaskSpec { container: Some(container), ..Default::default() };
        if place(&mut task, client_node).is_err() {
            return "rejected".to_owned();
        }
        let placement = task.placement.unwrap_or_default();
        let creation = if task.container.unwrap().mounts[0].bind_create { "" } else { "must exist" };
        [&placement.constraints.concat(), &placement.group, creation].concat()
    }

    #[test]
    fn volumes_on_other_nodes_are_found() {
        let task = |group: &str, names: &[&str]| {
            let mount = |name: &&str| v1::Mount {
                kind: Some(Kind::VolumeName((*name).to_owned())),
                ..Default::default()
            };
            let mounts = names.iter().map(mount).collect();
            v1::TaskSpec {
                container: Some(v1::ContainerSpec { mounts, ..Default::default() }),
                placement: Some(v1::Placement { group: group.to_owned(), ..Default::default() }),
                ..Default::default()
            }
        };
        let volumes = [("near", "n"), ("far", "other"), ("new", "")].map(|(name, owner)| v1::Volume {
            name: name.to_owned(),
            owner_id: owner.to_owned(),
            ..Default::default()
        });
        let others = [task("shop", &["far"]), task("", &["far"])];
        for (group, names, expected) in [
            ("", "near new", ""),
            ("", "far new", "far"),
            ("", "new", ""),
            ("shop", "new", "far"),
            ("shop", "near", ""),
            ("blog", "new", ""),
        ] {
            let own = task(group, &names.split(' ').collect::<Vec<_>>());
            assert_eq!(
                volumes_elsewhere(&own, &others, &volumes, "n").join(" "),
                expected,
                "{group} {names}"
            );
        }
    }

    #[test]
    fn a_node_that_is_already_chosen_is_kept() {
        let mounts =
            vec![v1::Mount { kind: Some(Kind::BindSource("/srv".to_owned())), ..Default::default() }];
        let placement =
            v1::Placement { constraints: vec!["node.id==other".to_owned()], ..Default::default() };
        let container = Some(v1::ContainerSpec { mounts, ..Default::default() });
        let mut task = v1::TaskSpec { container, placement: Some(placement.clone()), ..Default::default() };
        assert!(place(&mut task, Some("n")).is_ok());
        assert_eq!(task.placement, Some(placement));
    }

    #[test]
    fn a_container_runs_where_its_data_is() {
        for (is_compose, source, client_node, expected) in [
            (true, "/home/shop/site", Some("n"), "node.id==n"),
            (true, "/home/shop/site", None, "rejected"),
            (true, "/home/shop", None, "rejected"),
            (true, "/home/shop2", None, "must exist"),
            (true, "/var/run/docker.sock", Some("n"), ""),
            (true, "data", None, "compose.shop"),
            (false, "/srv", Some("n"), "node.id==n"),
            (false, "/srv", None, ""),
            (false, "data", Some("n"), ""),
        ] {
            assert_eq!(describe(is_compose, source, client_node), expected, "{source} on {client_node:?}");
        }
    }
}
