//! `--link`: a DNS alias on the cluster's networks, and environment variables on the default bridge.

use bollard_stubs::models as docker;
use swarm_proto::v1;

use super::RunContext;
use crate::error::Result;
use crate::from_docker::Warnings;
use crate::to_docker::container::parse_link;

pub(super) fn add_links(
    own_name: &str,
    container: &mut v1::ContainerSpec,
    host: &docker::HostConfig,
    context: RunContext<'_>,
    warnings: &mut Warnings,
) -> Result<()> {
    let mut variables = Vec::new();
    for (name, alias) in host.links.iter().flatten().map(|link| parse_link(link)) {
        if !container.networks.is_empty() {
            // On a network, the other container may be created later.
            let name =
                context.container(name).map_or_else(|_| name.to_owned(), crate::container::Container::name);
            container.links.extend((name != alias).then(|| (alias.to_owned(), name)));
            continue;
        }
        let prefix = alias.to_uppercase().replace('-', "_");
        let inherited = context.container(name)?.container_spec().env.iter();
        let inherited =
            inherited.filter(|variable| !variable.starts_with("HOME=") && !variable.starts_with("PATH="));
        variables.push(format!("{prefix}_NAME=/{own_name}/{alias}"));
        variables.extend(inherited.map(|variable| format!("{prefix}_ENV_{variable}")));
        warnings.push(
            "--link only sets environment variables here, because containers on the default bridge cannot reach each \
             other; create a network and run both containers with --network",
        );
    }
    container.env.splice(..0, variables);
    Ok(())
}
