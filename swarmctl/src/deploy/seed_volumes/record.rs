//! The record of the last upload to a volume.
//!
//! A volume's labels are immutable and describe the first upload, so a config with the volume's name describes the latest one.

use std::collections::BTreeMap;
use std::time::Duration;

use swarm_model::SystemFields;
use swarm_proto::v1;

use super::snapshot::UploadedHashes;
use super::stamp::UploadStamp;
use crate::connection::client::Client;
use crate::failure::Result;

#[derive(Clone)]
pub struct UploadRecord {
    /// The uploaded files. `None` for a single file, a large directory, or an upload by an old release.
    pub uploaded_hashes: Option<UploadedHashes>,
    pub stamp: UploadStamp,
    /// By the leader's clock.
    pub written_micros: u64,
    /// The version of the volume's config, if it has one.
    version: Option<u64>,
}

impl UploadRecord {
    pub fn first(volume: &v1::Volume) -> Self {
        let hashes = volume.labels.upload_hashes().map(|text| UploadedHashes::decode(text.as_bytes()));
        Self::new(hashes, &volume.labels, created_at(volume))
    }

    pub async fn read(client: &Client, volume: &v1::Volume) -> Result<Self> {
        let first = Self::first(volume);
        let request = v1::GetFileRequest { kind: v1::FileKind::Config as i32, file: volume.name.clone() };
        let config = match client.files().get(request).await {
            Err(status) if status.code() == tonic::Code::NotFound => return Ok(first),
            config => config?.into_inner(),
        };
        let listed = config.labels.listed_volume_micros();
        let Some(created) = listed.or(config.labels.unlisted_volume_micros()) else { return Ok(first) };
        let meta = config.meta.unwrap_or_default();
        let record = if created == created_at(volume) {
            let hashes = listed.map(|_| UploadedHashes::decode(&config.content));
            Self::new(hashes, &config.labels, meta.updated_at)
        } else {
            first
        };
        Ok(Self { version: Some(meta.version), ..record })
    }

    /// Creates a record. If an older client stored no stamp, `written_micros` is used as the upload time.
    fn new(
        uploaded_hashes: Option<UploadedHashes>,
        labels: &BTreeMap<String, String>,
        written_micros: u64,
    ) -> Self {
        let stamp =
            labels.upload_stamp().and_then(|text| UploadStamp::decode(text)).unwrap_or_else(|| UploadStamp {
                taken_at: Duration::from_micros(written_micros),
                has_files: uploaded_hashes != Some(UploadedHashes::default()),
                ..UploadStamp::default()
            });
        Self { uploaded_hashes, stamp, written_micros, version: None }
    }

    /// Makes the record match no directory, so that the next deployment sends all files.
    pub fn forget_files(&mut self) {
        self.stamp.full_upload.iter_mut().for_each(|it| it.digest = 0);
        (self.uploaded_hashes, self.stamp.workspace_hash, self.stamp.replaced) = (None, None, None);
    }

    pub async fn save(&self, client: &Client, volume: &v1::Volume) -> Result<()> {
        let (kind, name) = (v1::FileKind::Config as i32, volume.name.clone());
        let mut labels = BTreeMap::new();
        labels.set_upload_stamp(Some(&self.stamp.encode()));
        match self.uploaded_hashes {
            Some(_) => labels.set_listed_volume_micros(Some(created_at(volume))),
            None => labels.set_unlisted_volume_micros(Some(created_at(volume))),
        }
        let content = self.uploaded_hashes.as_ref().map(UploadedHashes::encode).unwrap_or_default().into();
        if let Some(version) = self.version {
            let content = Some(content);
            let request =
                v1::UpdateFileRequest { kind, file: name, version, labels, content, ..Default::default() };
            client.files().update(request).await?;
        } else {
            let request = v1::CreateFileRequest { kind, name, labels, content, is_template: false };
            client.files().create(request).await?;
        }
        Ok(())
    }
}

/// Records an upload into an existing, empty volume. Does nothing if that upload is already recorded.
pub async fn record_refill(
    client: &Client,
    name: String,
    uploaded_hashes: Option<UploadedHashes>,
    stamp: UploadStamp,
) -> Result<()> {
    let Some(volume) = super::list_volumes(client).await?.remove(&name) else { return Ok(()) };
    let before = UploadRecord::read(client, &volume).await?;
    if before.stamp == stamp {
        return Ok(());
    }
    UploadRecord { uploaded_hashes, stamp, ..before }.save(client, &volume).await
}

/// Call this when a volume has got an earlier upload back.
pub async fn forget_upload(client: &Client, name: String) -> Result<()> {
    let volume = client.volumes().get(v1::GetVolumeRequest { name }).await?.into_inner();
    let mut record = UploadRecord::read(client, &volume).await?;
    if record.stamp.full_upload.is_none() {
        return Ok(());
    }
    record.forget_files();
    record.save(client, &volume).await
}

fn created_at(volume: &v1::Volume) -> u64 {
    volume.meta.map_or(0, |meta| meta.created_at)
}
