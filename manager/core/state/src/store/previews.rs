//! Finds the objects that are removed with a preview.

use std::sync::Arc;

use swarm_model::{FileKind, FileObject, Image, ObjectKind, PullSource, Scope, Volume};

use super::Store;

impl Store {
    /// Returns the kind and name of each service, volume, network, secret and config that a stack owns.
    pub fn owned_objects<'a>(&'a self, stack: &'a str) -> impl Iterator<Item = (ObjectKind, &'a str)> {
        let services = self.services().map(|it| (ObjectKind::Service, &it.spec.name, &it.spec.labels));
        let volumes =
            self.volumes().filter(|it| !it.removed).map(|it| (ObjectKind::Volume, &it.name, &it.labels));
        let networks = self.networks().map(|it| (ObjectKind::Network, &it.spec.name, &it.spec.labels));
        let files = self.files().map(|it| (it.kind.into(), &it.name, &it.labels));
        let objects = services.chain(volumes).chain(networks).chain(files);
        let owned = objects.filter(move |(.., labels)| Scope::owner(labels) == Some(stack));
        owned.map(|(kind, name, _)| (kind, name.as_str()))
    }

    /// Returns the config in which clients record their last upload to a volume. It has the volume's name.
    pub fn upload_record(&self, volume: &Volume) -> Option<&Arc<FileObject>> {
        self.file_by_name(FileKind::Config, &volume.name).filter(|it| Scope::owner(&it.labels).is_none())
    }

    /// Returns the images that were built for a preview and that no service uses.
    ///
    /// An earlier stack of the same name may have left images. They count only if they have the tag of a preview.
    pub fn unused_images_of<'a>(&'a self, stack: &'a str) -> impl Iterator<Item = &'a Arc<Image>> {
        let is_used = |image: &Image| {
            let mut used = self.services().map(|service| &service.spec.task.container.image);
            used.any(|it| it.source == PullSource::Cluster && it.name == image.name)
        };
        let created_at = self.stack(stack).map(|it| it.created_at);
        let is_own = move |image: &Image| {
            image.stack.as_deref() == Some(stack)
                && (created_at.is_some_and(|at| image.created_at >= at)
                    || Image::split_name(&image.name).1.starts_with(stack))
        };
        self.images().filter(move |image| is_own(image) && !is_used(image))
    }
}
