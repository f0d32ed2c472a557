//! Notices about global services that skip nodes because their image lacks a platform.

use swarm_model::{PullSource, ServiceMode, Timestamp};

use super::view::{Problem, Remedy, Subject};
use crate::store::stack_of;
use crate::views::LeaderView;

/// Only a stack's own images are reported, because a build can add the platform.
pub(super) fn missing_platform_notices<'a>(
    view: &'a LeaderView<'_>,
    now: Timestamp,
) -> impl Iterator<Item = Problem> + 'a {
    let services = view.store.services().filter(|it| {
        it.spec.mode == ServiceMode::Global
            && it.spec.task.container.image.source == PullSource::Cluster
            && stack_of(&it.spec.labels).is_some()
            && !it.lifecycle().is_off()
    });
    services.filter_map(move |service| {
        let cause = view.store.image_platform_warning(&service.spec)?;
        let subject = Subject::service(service.id, &service.spec.name);
        let notice = Problem::new(format!("platform {}", service.id), subject, "skips nodes", now, cause);
        let remedy = Remedy::on_any_host("swarmctl up --build")
            .with_caution("in the project's directory; replaces the service's tasks");
        Some(Problem { is_warning: true, remedies: vec![remedy], ..notice })
    })
}
