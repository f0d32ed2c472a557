//! The warning of a deployment about Traefik labels that nothing serves.

use std::collections::BTreeSet;

use swarm_compose::cluster::Stack;
use swarm_compose::{Project, traefik};
use swarm_proto::v1;

use crate::connection::client::Client;
use crate::failure::Result;

/// Returns the equivalent routes, unless Traefik runs in the stack or the cluster. Hosts with routes are omitted.
pub async fn unserved_labels_warning(
    client: &Client,
    project: &Project,
    stack: &Stack,
) -> Result<Option<String>> {
    let routes = stack.services.values().flat_map(|member| &member.spec.routes);
    let mut hosts: BTreeSet<String> = routes.map(|route| route.host.clone()).collect();
    if traefik::runs_traefik(project) || traefik::translate(project, &hosts).is_empty() {
        return Ok(None);
    }
    let is_replaced = |spec: &v1::ServiceSpec| stack.services.values().any(|it| it.spec.name == spec.name);
    for service in client.snapshot().list_services().await? {
        let is_stopped = service.is_stopped();
        let Some(spec) = service.spec.filter(|spec| !is_replaced(spec)) else { continue };
        let container = spec.task.and_then(|task| task.container).unwrap_or_default();
        let image = container.image.unwrap_or_default().name;
        if !is_stopped && traefik::is_traefik(&image, container.args.iter().map(String::as_str)) {
            return Ok(None);
        }
        hosts.extend(spec.routes.into_iter().map(|route| route.host));
    }
    let translation = traefik::translate(project, &hosts);
    let advice = if translation.routes.is_empty() {
        ""
    } else {
        " To serve their hosts, add this to the Compose file:"
    };
    let warning =
        format!("warning: the Traefik labels have no effect, because no service runs Traefik.{advice}");
    Ok((!translation.is_empty()).then(|| format!("{warning}\n\n{translation}")))
}
