//! The endpoints, without their version prefix.

mod anonymous_volumes;
mod archive;
mod attach;
mod build;
mod connect;
mod containers;
mod create;
mod detach_keys;
mod disk_usage;
mod earlier_runs;
mod events;
mod exec;
mod files;
mod image_layers;
mod image_prune;
mod image_transfers;
mod images;
#[cfg(test)]
mod interface_tests;
mod lifecycle;
mod live_changes;
mod logs;
mod networks;
mod nodes;
mod registry_auth;
mod replicas;
mod services;
mod stats;
mod storage;
mod swarm;
mod system;
mod tasks;
mod volume_labels;
mod volumes;

use axum::Router;
use axum::http::{Method, StatusCode, Uri};
use axum::routing::{any, get, post};
use swarm_proto::v1::FileKind;

use crate::call::ApiCall;
use crate::error::Error;
use crate::response::json;

/// The unsupported endpoints: the path, the feature, and the `swarmctl` command that replaces it.
const NOT_IMPLEMENTED: &[(&str, &str, &str)] = &[
    ("/build/cancel", build::BUILDKIT, "build"),
    ("/session", build::BUILDKIT, "build"),
    ("/grpc", build::BUILDKIT, "build"),
    ("/images/search", "searching a registry", "images"),
    ("/containers/{id}/attach/ws", "attaching over WebSocket", "attach"),
];

pub fn router() -> Router {
    let mut router = Router::new()
        .route("/_ping", get(system::ping))
        .route("/version", get(system::version))
        .route("/info", get(system::info))
        .route("/events", get(events::subscribe))
        .route("/auth", post(registry_auth::login))
        .route("/plugins", get(async || json([(); 0])))
        .merge(image_routes())
        .merge(swarm_routes())
        .merge(file_routes("/secrets", FileKind::Secret))
        .merge(file_routes("/configs", FileKind::Config))
        .merge(container_routes());
    for (path, feature, command) in NOT_IMPLEMENTED {
        let reject = async move |call: ApiCall| {
            call.discard_body().await;
            Error::not_implemented(feature, command)
        };
        router = router.route(path, any(reject));
    }
    router.fallback(unknown_path).method_not_allowed_fallback(wrong_method)
}

fn image_routes() -> Router {
    Router::new()
        .route("/build", post(build::build))
        .route("/build/prune", post(image_prune::prune_build_cache))
        .route("/commit", post(image_layers::commit))
        .route("/system/df", get(disk_usage::report))
        .route("/distribution/{*name}", get(images::inspect_distribution))
        .route("/images/json", get(images::list))
        .route("/images/create", post(images::create))
        .route("/images/load", post(image_transfers::load))
        .route("/images/get", get(image_transfers::save))
        .route("/images/prune", post(image_prune::prune_images))
        .route(
            "/images/{*name}",
            get(images::dispatch_get).post(images::dispatch_post).delete(images::remove),
        )
}

fn swarm_routes() -> Router {
    Router::new()
        .route("/swarm", get(swarm::inspect))
        .route("/swarm/init", post(swarm::init))
        .route("/swarm/join", post(swarm::join))
        .route("/swarm/leave", post(swarm::leave))
        .route("/swarm/update", post(swarm::update))
        .route("/swarm/unlock", post(swarm::unlock))
        .route("/swarm/unlockkey", get(swarm::unlock_key))
        .route("/nodes", get(nodes::list))
        .route("/nodes/{id}", get(nodes::inspect).delete(nodes::remove))
        .route("/nodes/{id}/update", post(nodes::update))
        .route("/services", get(services::list))
        .route("/services/create", post(services::create))
        .route("/services/{id}", get(services::inspect).delete(services::remove))
        .route("/services/{id}/update", post(services::update))
        .route("/services/{id}/logs", get(logs::service_logs))
        .route("/tasks", get(tasks::list))
        .route("/tasks/{id}", get(tasks::inspect))
        .route("/tasks/{id}/logs", get(logs::task_logs))
        .route("/networks", get(networks::list))
        .route("/networks/", get(networks::list))
        .route("/networks/create", post(networks::create))
        .route("/networks/prune", post(networks::prune))
        .route("/networks/{id}", get(networks::inspect).delete(networks::remove))
        .route("/networks/{id}/connect", post(connect::connect))
        .route("/networks/{id}/disconnect", post(connect::disconnect))
        .route("/volumes", get(volumes::list))
        .route("/volumes/create", post(volumes::create))
        .route("/volumes/prune", post(volumes::prune))
        .route("/volumes/{id}", get(volumes::inspect).delete(volumes::remove))
}

fn file_routes(path: &str, kind: FileKind) -> Router {
    let by_id = get(move |call| files::inspect(call, kind)).delete(move |call| files::remove(call, kind));
    Router::new()
        .route(path, get(move |call| files::list(call, kind)))
        .route(&format!("{path}/create"), post(move |call| files::create(call, kind)))
        .route(&format!("{path}/{{id}}"), by_id)
        .route(&format!("{path}/{{id}}/update"), post(move |call| files::update(call, kind)))
}

fn container_routes() -> Router {
    Router::new()
        .route("/containers/json", get(containers::list))
        .route("/containers/create", post(create::create))
        .route("/containers/prune", post(lifecycle::prune))
        .route("/containers/{id}", axum::routing::delete(lifecycle::remove))
        .route("/containers/{id}/json", get(containers::inspect))
        .route("/containers/{id}/start", post(lifecycle::start))
        .route("/containers/{id}/stop", post(lifecycle::stop))
        .route("/containers/{id}/restart", post(lifecycle::restart))
        .route("/containers/{id}/kill", post(lifecycle::kill))
        .route("/containers/{id}/pause", post(|call| live_changes::set_paused(call, true)))
        .route("/containers/{id}/unpause", post(|call| live_changes::set_paused(call, false)))
        .route("/containers/{id}/rename", post(live_changes::rename))
        .route("/containers/{id}/update", post(live_changes::update))
        .route("/containers/{id}/wait", post(containers::wait))
        .route("/containers/{id}/logs", get(logs::container_logs))
        .route("/containers/{id}/stats", get(stats::stats))
        .route("/containers/{id}/top", get(stats::top))
        .route("/containers/{id}/archive", get(archive::download).put(archive::upload))
        .route("/containers/{id}/export", get(archive::export))
        .route("/containers/{id}/changes", get(archive::changes))
        .route("/containers/{id}/attach", post(attach::attach))
        .route("/containers/{id}/resize", post(attach::resize))
        .route("/containers/{id}/exec", post(exec::create))
        .route("/exec/{id}/start", post(exec::start))
        .route("/exec/{id}/resize", post(exec::resize))
        .route("/exec/{id}/json", get(exec::inspect))
}

/// A link's name is `CONTAINER/ALIAS`, so its removal matches no route.
async fn unknown_path(method: Method, uri: Uri) -> Error {
    let mut query = form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes());
    let is_link =
        query.any(|(key, value)| key == "link" && (value == "1" || value.eq_ignore_ascii_case("true")));
    if is_link && method == Method::DELETE && uri.path().starts_with("/containers/") {
        let message = "rm --link is not supported by this cluster; use `docker network disconnect`";
        return Error::new(StatusCode::NOT_IMPLEMENTED, message);
    }
    Error::not_found("page not found")
}

async fn wrong_method(method: Method, uri: Uri) -> Error {
    Error::new(StatusCode::METHOD_NOT_ALLOWED, format!("method {method} is not allowed for {}", uri.path()))
}
