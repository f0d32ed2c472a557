//! Builders for the specs and objects that test scenarios start from.

use std::sync::Arc;

use swarm_manager_core::api::{ClientIntent, DeployStack, NewNode, StackSpec};
use swarm_model::{
    ContainerSpec, Dependency, DependencyCondition, Mount, MountKind, Route, RouteTls, ServiceMode,
    ServiceSpec,
};

/// The name of a volume whose first warm copy never completes.
pub const NEVER_COPIED: &str = "never-copied";

pub use crate::specs::{constraint, mount, node_id, port};

/// A node with four CPUs and 8 GiB, and without labels or generic resources.
pub fn new_node(host: usize, is_manager: bool) -> NewNode {
    let mut node = crate::specs::new_node(host, host, is_manager);
    node.engine.resources.memory_bytes = 8 << 30;
    node.engine.labels.clear();
    node.engine.generic_resources.clear();
    node
}

pub fn service(name: &str, replicas: u32) -> ServiceSpec {
    let mut spec = crate::specs::plain_spec(name, replicas);
    spec.task.container.stop_grace_period = ContainerSpec::DEFAULT_STOP_GRACE;
    spec
}

/// The service `db`, which has one replica and mounts the volume `data`.
pub fn database() -> ServiceSpec {
    with_volumes("db", 1, &["data"])
}

/// A service that mounts each volume at a path with the volume's name.
pub fn with_volumes(name: &str, replicas: u32, volumes: &[&str]) -> ServiceSpec {
    let mut spec = service(name, replicas);
    spec.task.container.mounts = volumes.iter().map(|it| volume_mount(it, &format!("/{it}"))).collect();
    spec
}

pub fn volume_mount(volume: &str, target: &str) -> Mount {
    mount(MountKind::volume(volume.to_owned()), target)
}

pub fn bind_mount(source: &str, target: &str) -> Mount {
    mount(MountKind::bind(source.to_owned()), target)
}

/// A required dependency that causes no restarts.
pub fn dependency(condition: DependencyCondition) -> Dependency {
    Dependency { condition, restart: false, required: true }
}

/// A service with a plain HTTP route for `path` at shop.example.com.
pub fn routed(name: &str, replicas: u32, path: &str) -> ServiceSpec {
    ServiceSpec { routes: vec![route("shop.example.com", path, 8080)], ..service(name, replicas) }
}

pub fn route(host: &str, path: &str, port: u16) -> Route {
    Route { tls: RouteTls::Off, ..Route::new(host, path, port) }
}

/// A stack that has only services.
pub fn stack(name: &str, services: &[&ServiceSpec]) -> StackSpec {
    let services = services.iter().copied().cloned().collect();
    let name = name.to_owned();
    StackSpec { name, services, networks: Vec::new(), volumes: Vec::new(), files: Vec::new() }
}

pub fn deploy_request(spec: &StackSpec) -> DeployStack {
    DeployStack {
        spec: spec.clone(),
        version: None,
        dry_run: false,
        keep_removed: false,
        keep_services: Vec::new(),
        backups: [].into(),
        keep_failed: false,
        client: ClientIntent::default(),
        preview: None,
    }
}

/// The spec with another image tag.
pub fn with_image(spec: &ServiceSpec, tag: &str) -> Arc<ServiceSpec> {
    let mut spec = spec.clone();
    spec.task.container.image.name = format!("docker.io/library/web:{tag}");
    Arc::new(spec)
}

pub fn with_replicas(spec: &ServiceSpec, replicas: u32) -> Arc<ServiceSpec> {
    Arc::new(ServiceSpec { mode: ServiceMode::Replicated { replicas }, ..spec.clone() })
}
