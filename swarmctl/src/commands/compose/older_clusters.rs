//! `up -V` before state format 16. It is the part of `deploy::older_clusters` that needs other commands.

use super::down;
use super::remove::{anonymous_volumes, remove_services};
use crate::cli::{DeployArgs, WaitArgs};
use crate::connection::client::Client;
use crate::deploy::images::BuildPurpose;
use crate::deploy::prepare::prepare;
use crate::failure::Result;
use crate::services::stop_timeout;

/// Removes the selected services that have anonymous volumes, and those volumes. Returns the short
/// names of the removed services, which include sidecars.
pub async fn remove_anonymous_volumes(
    client: &Client,
    args: &DeployArgs,
    names: &[String],
) -> Result<Vec<String>> {
    // Nothing is removed unless the project builds and is accepted.
    let prepared = prepare(client, &args.stack_args, names, BuildPurpose::Store, args.wait.quiet).await?;
    let spec = prepared.request.spec.unwrap_or_default();
    let is_named =
        |name: &String| names.is_empty() || names.iter().any(|it| *name == format!("{}_{it}", spec.name));
    let selected: Vec<String> = spec.services.iter().map(|spec| spec.name.clone()).filter(is_named).collect();
    let volumes = anonymous_volumes(client, &selected).await?;
    let mut users = client.list_service_specs().await?;
    let mounts_one = |spec: &swarm_proto::v1::ServiceSpec| {
        spec.volume_mounts().any(|(_, it)| volumes.iter().any(|name| name == it))
    };
    let primaries: Vec<String> =
        users.iter().filter(|spec| mounts_one(spec)).map(|spec| spec.name.clone()).collect();
    // A service cannot be removed before its sidecars.
    users.retain(|spec| {
        primaries.contains(&spec.name)
            || spec.container().is_some_and(|it| primaries.contains(&it.network_of))
    });
    let users: Vec<String> = users.into_iter().map(|spec| spec.name).collect();
    stop_timeout::set(client, &users, args.stack_args.up.stop_timeout).await?;
    remove_services(client, &users, &WaitArgs { detach: false, quiet: true, timeout: args.wait.timeout })
        .await?;
    down::remove_volumes(client, volumes, false).await?;
    let prefix = format!("{}_", spec.name);
    Ok(users.iter().filter_map(|name| name.strip_prefix(&prefix)).map(str::to_owned).collect())
}
