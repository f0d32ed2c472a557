//! Warns when services that look like the members of one replicated database have all their data on one node.

use std::collections::{BTreeMap, BTreeSet};

use swarm_model::SystemFields;
use swarm_proto::v1;

use super::seed_volumes::{Volumes, list_volumes};
use crate::connection::client::Client;
use crate::failure::Result;

/// Services with the same image and node, each with its writable volumes.
type Group<'a> = Vec<(&'a str, Vec<&'a v1::Volume>)>;

/// Considers only the groups that the deployment has added a service to.
pub async fn warn(client: &Client, services: &[v1::ServiceSpec], changes: &[v1::Change]) -> Result<()> {
    let is_new = |name: &str| changes.iter().any(|it| it.name == name && it.act() == v1::change::Act::Create);
    if services.len() < 2 || !services.iter().any(|it| is_new(&it.name)) {
        return Ok(());
    }
    let volumes = list_volumes(client).await?;
    let nodes = client.list_nodes().await?;
    for ((_, node), members) in find_groups(services, &volumes) {
        let others = nodes.iter().filter(|it| it.id != node && it.state() == v1::NodeState::Ready);
        let others = others.filter(|it| {
            it.spec.as_ref().is_some_and(|it| it.availability() == v1::NodeAvailability::Active)
        });
        let moves: Vec<String> = (members.iter().skip(1).zip(others.filter_map(|it| it.engine.as_ref())))
            .map(|((_, own), to)| {
                format!(
                    "swarmctl volume move {} {}",
                    own[0].name,
                    shlex::try_quote(&to.hostname).unwrap_or_default()
                )
            })
            .collect();
        let names: Vec<&str> = members.iter().map(|(name, _)| *name).collect();
        if !moves.is_empty() && names.iter().any(|name| is_new(name)) {
            let is_project_path = |it: &&v1::Volume| it.labels.project_path().is_some();
            let placement = match members.iter().flat_map(|it| &it.1).any(is_project_path) {
                true => "constraints: [node.hostname==ITS_OWN_NODE]",
                false => "max_replicas_per_node: 1",
            };
            eprintln!(
                "warning: {} have the same image and separate volumes, but run on one node. If they are members of a \
                 replicated database, add this line to each, which spreads new volumes:\n    \
                 deploy: {{placement: {{{placement}}}}}\n  To spread the existing volumes:\n    {}",
                names.join(", "),
                moves.join(" && ")
            );
        }
    }
    Ok(())
}

/// Returns the groups by image and node ID. It omits jobs, and services without a writable volume of their own.
fn find_groups<'a>(
    services: &'a [v1::ServiceSpec],
    volumes: &'a Volumes,
) -> BTreeMap<(&'a str, &'a str), Group<'a>> {
    let (mut groups, mut seen) = (BTreeMap::<_, Group<'a>>::new(), BTreeSet::new());
    for service in services {
        let image = service.image().map_or("", |image| &image.name);
        let written = service.volume_mounts().filter(|(mount, _)| !mount.read_only);
        let written = written.filter_map(|(_, name)| volumes.get(name)).filter(|it| !it.owner_id.is_empty());
        let own: Vec<&v1::Volume> = written.filter(|it| seen.insert((image, &it.name))).collect();
        let mode = service.mode.as_ref().and_then(|it| it.mode.as_ref());
        if let (Some(first), Some(v1::service_mode::Mode::Replicated(_))) = (own.first(), mode) {
            groups.entry((image, &*first.owner_id)).or_default().push((&service.name, own));
        }
    }
    groups
}
