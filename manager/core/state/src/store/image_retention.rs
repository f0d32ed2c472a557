//! Selects the tags that `cluster update --image-retention` removes.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use swarm_model::Image;

use super::Store;

impl Store {
    /// Returns the digests of the unused tags beyond the newest `kept` of each repository and stack, by name. A tag without a
    /// digit, such as `latest`, names no single version, and stays.
    pub fn surplus_images(&self, kept: u32) -> BTreeMap<String, String> {
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        for image in self.images().filter(|it| Image::untagged_id(&it.name).is_none()) {
            let (repository, tag) = Image::split_name(&image.name);
            if tag.contains(|it: char| it.is_ascii_digit()) {
                groups.entry((repository, &image.stack)).or_default().push(image);
            }
        }
        groups.values_mut().for_each(|it| it.sort_by_key(|it| Reverse(it.version)));
        let used = BTreeSet::from_iter(self.services().map(|it| &it.spec.task.container.image.name));
        // Another repository may hold base images, or those of a project that is not deployed now.
        let deployed = BTreeSet::from_iter(used.iter().map(|it| Image::split_name(it).0));
        groups.retain(|(repository, _), _| deployed.contains(repository));
        let older = groups.values().flat_map(|it| it.iter().skip(kept as usize));
        older.filter(|it| !used.contains(&it.name)).map(|it| (it.name.clone(), it.digest.clone())).collect()
    }
}
