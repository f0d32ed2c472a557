//! `inspect`: finds objects of any type by name.

use clap::ValueEnum;
use serde_json::Value;
use swarm_docker::inspect;

use super::{image, network, node, print_objects, short_names, task, volume};
use crate::cli::{InspectArgs, ObjectKind};
use crate::connection::client::Client;
use crate::failure::{Failure, FailureCode, Result};
use crate::services;

/// Like Docker, prints the objects that were found even if others were not.
pub async fn run(client: &Client, args: InspectArgs) -> Result<()> {
    let kinds = args.kind.as_ref().map_or(ObjectKind::value_variants(), std::slice::from_ref);
    let mut objects = Vec::new();
    let result = super::for_each_name(&args.names, async |name| {
        objects.push(find(client, kinds, name).await?);
        Ok(())
    })
    .await;
    print_objects(objects, args.format.as_ref())?;
    result
}

/// Finds an object by exact name, else by its short name in the current Compose project, else by ID prefix.
async fn find(client: &Client, kinds: &[ObjectKind], name: &str) -> Result<Value> {
    let (mut by_prefix, mut reasons) = (None, Vec::new());
    for kind in kinds {
        match get(client, *kind, name).await {
            Ok(object) if has_id_prefix(&object, name) => by_prefix = by_prefix.or(Some(object)),
            Ok(object) => return Ok(object),
            // The name is unknown, ambiguous or invalid for this type.
            Err(failure) if failure.code == FailureCode::Failed => reasons.push(failure.to_one_line()),
            Err(failure) => return Err(failure),
        }
    }
    let mut full = name.to_owned();
    short_names::expand_names(client, vec![&mut full]).await;
    for kind in [ObjectKind::Service, ObjectKind::Task] {
        if full != name && kinds.contains(&kind) {
            match get(client, kind, &full).await {
                Err(failure) if failure.code == FailureCode::Failed => reasons.push(failure.to_one_line()),
                result => return result,
            }
        }
    }
    by_prefix
        .ok_or_else(|| Failure::failed(format!("no such object: {name}")).cause(reasons.join("\n       ")))
}

fn has_id_prefix(object: &Value, name: &str) -> bool {
    let id = object["ID"].as_str().or(object["Id"].as_str()).unwrap_or_default();
    let is_named = [&object["Name"], &object["Spec"]["Name"]].iter().any(|it| **it == name);
    id.starts_with(name) && !is_named
}

async fn get(client: &Client, kind: ObjectKind, name: &str) -> Result<Value> {
    Ok(match kind {
        ObjectKind::Service => inspect::service(
            &services::get(client, name).await?,
            super::cluster::fetch_privilege_profile(client).await?,
        ),
        ObjectKind::Task => task::inspect(client, name.to_owned()).await?,
        ObjectKind::Image => image::inspect::get(client, name.to_owned()).await?,
        ObjectKind::Network => inspect::network(&network::get(client, name).await?),
        ObjectKind::Volume => volume::inspect_json(&volume::get(client, name).await?),
        ObjectKind::Node => node::to_json(&node::get(client, name).await?),
    })
}
