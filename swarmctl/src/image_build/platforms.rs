//! Repeats a build for each platform that the leader asks for.

use std::collections::BTreeSet;

use swarm_proto::v1;

use super::progress::BuildDisplay;
use crate::connection::client::Client;
use crate::failure::{Failure, Result};

async fn plan(client: &Client, listed: &str, services: Vec<v1::ServiceSpec>) -> Result<v1::BuildPlan> {
    let listed =
        BTreeSet::from_iter(listed.split(',').map(str::trim).filter(|it| !it.is_empty()).map(str::to_owned));
    if !listed.is_empty() && services.is_empty() {
        return Ok(v1::BuildPlan { required: Vec::from_iter(listed), ..Default::default() });
    }
    let plan = client.images().plan_build(v1::PlanBuildRequest { services }).await?.into_inner();
    if listed.is_empty() {
        return Ok(plan);
    }
    // A Compose file may list platforms for other clusters too.
    let (required, optional) = listed.into_iter().partition(|it| plan.required.contains(it));
    Ok(v1::BuildPlan { required, optional, ..plan })
}

/// Skips a platform whose build fails, unless a service cannot leave it. An unchanged image keeps a platform whose nodes are away.
pub async fn build_each(
    client: &Client,
    mut request: v1::BuildImage,
    users: Vec<v1::ServiceSpec>,
    display: &mut BuildDisplay,
    build: impl AsyncFn(v1::BuildImage, &mut BuildDisplay) -> Result<v1::BuiltImage>,
) -> Result<v1::BuiltImage> {
    let v1::BuildPlan { required, optional, unavailable } = plan(client, &request.platform, users).await?;
    let is_blocked = required.iter().any(|it| unavailable.contains(it));
    let explain = |failure: Failure| {
        if !is_blocked || failure.has_hint() {
            return failure;
        }
        failure.hint(
            "make a node of that platform available, or deploy the earlier images: swarmctl up --no-build",
        )
    };
    let mut platforms = [&required[..], &optional].concat();
    if platforms.len() < 2 {
        request.platform = platforms.pop().unwrap_or_default();
        return build(request, display).await.map_err(explain);
    }
    let (mut digests, mut failures) = (Vec::new(), Vec::new());
    for platform in platforms {
        display.restart(&format!("building for {platform}"));
        let part = v1::BuildImage {
            platform: platform.clone(),
            is_part: true,
            tells_finished_layers: false,
            ..request.clone()
        };
        match build(part, display).await {
            Ok(built) => digests.extend(built.images.into_iter().map(|it| it.digest)),
            Err(failure) if required.contains(&platform) && !unavailable.contains(&platform) => {
                return Err(failure.with_subject(&platform));
            }
            Err(failure) => failures.push((platform, failure)),
        }
    }
    if digests.is_empty() && !failures.is_empty() {
        return Err(explain(failures.swap_remove(0).1));
    }
    let name = request.names.join(", ");
    let missing = Vec::from_iter(failures.iter().map(|it| it.0.clone()));
    let required = Vec::from_iter(required.into_iter().filter(|it| missing.contains(it)));
    let combination =
        v1::CombineImagesRequest { digests, names: request.names, stack: request.stack, required, missing };
    let images = client.images().combine(combination).await?.into_inner().images;
    if images.is_empty() && !failures.is_empty() {
        return Err(explain(failures.swap_remove(0).1));
    }
    for (platform, failure) in failures {
        let mut stored = images.iter().flat_map(|it| it.platform.iter().chain(&it.other_platforms));
        let effect = if stored.any(|it| format!("{}/{}", it.os, it.arch) == platform) {
            "keeps its earlier build for"
        } else {
            "will not run on"
        };
        eprintln!("warning: {name} {effect} {platform} nodes: {}", failure.to_one_line());
    }
    Ok(v1::BuiltImage { images })
}
