//! The images of previews, which a node deletes with their last task instead of keeping them for reuse.

use std::collections::BTreeSet;
use std::time::Duration;

use swarm_model::{Assignment, Stack, SystemFields};

use crate::interface::ImageRefKey;

/// The delay from a task's removal to the garbage collection, in which the other tasks of its preview go too.
pub(crate) const COLLECTION_DELAY: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(crate) struct PreviewImages {
    new: BTreeSet<ImageRefKey>,
    previous: BTreeSet<ImageRefKey>,
}

impl PreviewImages {
    /// Records a removed task's image if it was built for the task's preview. Returns whether it was.
    pub fn add(&mut self, assignment: &Assignment) -> bool {
        let (labels, image) = (&assignment.service_labels, &assignment.spec.container.image);
        let tag = image.name.rsplit_once(':').map_or("", |(_, tag)| tag);
        let is_own = labels.preview().is_some()
            && labels.get(Stack::LABEL).is_some_and(|stack| tag.starts_with(stack.as_str()));
        self.new.extend(is_own.then(|| ImageRefKey::from(image)));
        is_own
    }

    /// Returns the images to delete unless a task needs them. Each is returned twice, because a node skips a
    /// collection while it prepares an image.
    pub fn take_due(&mut self) -> BTreeSet<ImageRefKey> {
        let mut due = std::mem::replace(&mut self.previous, self.new.clone());
        due.append(&mut self.new);
        due
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use swarm_model::{DesiredState, TaskId};

    use super::*;

    #[test]
    fn only_images_that_were_built_for_a_preview_are_due() {
        let mut images = PreviewImages::default();
        for (name, is_preview, expected) in
            [("web:shop-pr-1", true, true), ("postgres:16", true, false), ("api:shop-pr-1", false, false)]
        {
            let mut assignment = crate::fake::test_assignment(TaskId::from_u128(1), DesiredState::Remove);
            Arc::make_mut(&mut assignment.spec).container.image.name = name.to_owned();
            assignment.service_labels.insert(Stack::LABEL.to_owned(), "shop-pr-1".to_owned());
            assignment
                .service_labels
                .extend(is_preview.then(|| ("swarm.preview".to_owned(), "pr-1".to_owned())));
            assert_eq!(images.add(&assignment), expected, "{name}");
        }
        assert_eq!([(); 3].map(|()| images.take_due().len()), [1, 1, 0]);
    }
}
