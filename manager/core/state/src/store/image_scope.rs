//! The rule for which tags of the image store a scoped operator may read.

use std::collections::BTreeSet;
use std::sync::Arc;

use swarm_model::{Image, PullSource, Scope};

use super::Store;

impl Store {
    /// Returns the tags of the scope's stacks, the tags in its image patterns, and the tags whose image its services
    /// run or ran. No result names a foreign stack.
    pub fn images_readable_by<'a>(&'a self, scope: &'a Scope) -> impl Iterator<Item = Arc<Image>> {
        let services = self.services().filter(|service| scope.owns(&service.spec.labels));
        let used: BTreeSet<(&str, &str)> = services
            .flat_map(|service| service.revisions.values().map(|spec| &spec.task.container.image))
            .filter(|image| image.source == PullSource::Cluster)
            .filter_map(|image| Some((image.name.as_str(), image.digest.as_deref()?)))
            .collect();
        self.images().filter_map(move |image| {
            if image.is_owned_by(scope) {
                return Some(Arc::clone(image));
            }
            let is_granted = !image.is_private && scope.grants_repository_of(&image.name);
            let is_used = used.contains(&(image.name.as_str(), image.digest.as_str()));
            (is_granted || is_used).then(|| Arc::new(Image { stack: None, ..Image::clone(image) }))
        })
    }
}
