//! The record of the last upload to a volume.
//!
//! A volume's labels are immutable and describe the first upload, so a config with the volume's name describes the latest one.

use std::collections::BTreeMap;
use std::time::Duration;

use swarm_proto::v1;

use super::FILES_LABEL;
use super::snapshot::UploadedHashes;
use super::stamp::UploadStamp;
use crate::client::Client;
use crate::failure::Result;

/// A label on a volume and on the config that records its last upload. The value is an encoded [`UploadStamp`].
pub const STAMP_LABEL: &str = "swarm.path.stamp";
/// A label on a config that lists the uploaded files: the creation time of its volume.
///
/// The config does not apply to a later volume of the same name.
const VOLUME_CREATED_LABEL: &str = "swarm.volume.created";
/// Replaces [`VOLUME_CREATED_LABEL`] on a config without a file list, so that older clients ignore the config.
const UNLISTED_LABEL: &str = "swarm.volume.unlisted";

pub struct UploadRecord {
    /// The uploaded files. `None` for a single file, a large directory, or an upload by an old release.
    pub uploaded_hashes: Option<UploadedHashes>,
    pub stamp: UploadStamp,
    /// The version of the volume's config, if it has one.
    version: Option<u64>,
}

impl UploadRecord {
    pub fn first(volume: &v1::Volume) -> Self {
        let hashes = volume.labels.get(FILES_LABEL).map(|text| UploadedHashes::decode(text.as_bytes()));
        Self::new(hashes, &volume.labels, created_at(volume))
    }

    pub async fn read(client: &Client, volume: &v1::Volume) -> Result<Self> {
        let first = Self::first(volume);
        let request = v1::GetFileRequest { kind: v1::FileKind::Config as i32, file: volume.name.clone() };
        let config = match client.files().get(request).await {
            Err(status) if status.code() == tonic::Code::NotFound => return Ok(first),
            config => config?.into_inner(),
        };
        let listed = config.labels.get(VOLUME_CREATED_LABEL);
        let Some(created) = listed.or(config.labels.get(UNLISTED_LABEL)) else { return Ok(first) };
        let meta = config.meta.unwrap_or_default();
        let record = if *created == created_at(volume).to_string() {
            let hashes = listed.map(|_| UploadedHashes::decode(&config.content));
            Self::new(hashes, &config.labels, meta.updated_at)
        } else {
            first
        };
        Ok(Self { version: Some(meta.version), ..record })
    }

    /// Creates a record. If an older client stored no [`STAMP_LABEL`], `written_micros` is used as the upload time.
    fn new(
        uploaded_hashes: Option<UploadedHashes>,
        labels: &BTreeMap<String, String>,
        written_micros: u64,
    ) -> Self {
        let stamp = labels.get(STAMP_LABEL).and_then(|text| UploadStamp::decode(text)).unwrap_or_else(|| {
            UploadStamp {
                taken_at: Duration::from_micros(written_micros),
                has_files: uploaded_hashes != Some(UploadedHashes::default()),
                ..UploadStamp::default()
            }
        });
        Self { uploaded_hashes, stamp, version: None }
    }

    pub async fn save(&self, client: &Client, volume: &v1::Volume) -> Result<()> {
        let (kind, name) = (v1::FileKind::Config as i32, volume.name.clone());
        let created = if self.uploaded_hashes.is_some() { VOLUME_CREATED_LABEL } else { UNLISTED_LABEL };
        let labels = BTreeMap::from([
            (created.to_owned(), created_at(volume).to_string()),
            (STAMP_LABEL.to_owned(), self.stamp.encode()),
        ]);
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

fn created_at(volume: &v1::Volume) -> u64 {
    volume.meta.map_or(0, |meta| meta.created_at)
}
