//! Suggests an image retention. Only the shell knows how much of its disk the store takes.

use swarm_image::{ContentStore, DiskSpace};
use swarm_manager_core::api::CountSurplusImages;
use swarm_proto::v1;

use super::Images;

const SUGGESTED_TAGS: u32 = 10;

impl Images {
    pub async fn retention_notice(&self) -> Option<v1::Problem> {
        let disk = DiskSpace::for_path(&self.0.directory).ok()?;
        if self.scope().is_some() || disk.free_bytes > disk.total_bytes / 3 {
            return None;
        }
        let tags = self.0.engine.query(CountSurplusImages(SUGGESTED_TAGS)).await.ok().filter(|it| *it > 0)?;
        let bytes: u64 = self.with_content(ContentStore::list).await.ok()?.ok()?.iter().map(|it| it.1).sum();
        (bytes > disk.free_bytes).then(|| v1::Problem {
            id: "image retention".to_owned(),
            subject: Some(v1::Subject {
                kind: v1::ObjectKind::Cluster.into(),
                id: String::new(),
                name: "cluster".to_owned(),
            }),
            is_warning: true,
            state: "old images fill the disk".to_owned(),
            since: self.0.engine.clock().now().as_micros(),
            cause: format!(
                "the image store takes {} MiB on the leader, where {} MiB are free",
                bytes >> 20,
                disk.free_bytes >> 20
            ),
            remedies: vec![v1::Remedy {
                command: format!("swarmctl cluster update --image-retention {SUGGESTED_TAGS}"),
                host: String::new(),
                caution: format!("removes {tags} unused tags now, and others as they get old"),
            }],
            ..Default::default()
        })
    }
}
