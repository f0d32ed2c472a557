//! A cluster backup that was found, decrypted and checked, and its upload to the node that restores it.

use std::io::Read;
use std::path::{Path, PathBuf};

use swarm_backup::{Layer, layer_directory};
use swarm_model::BackupContents;
use swarm_proto::backup::BackupDecoder;
use swarm_proto::v1;
use swarm_proto::v1::local_client::LocalClient;
use tempfile::TempDir;
use tokio_stream::StreamExt;
use tonic::transport::Channel;

use super::location::Location;
use super::{backup_file, format_counts, format_managers, image_summary, invalid_backup};
use crate::cli::BackupAccessArgs;
use crate::commands::autolock::read_key;
use crate::commands::volume::backup::read_identity;
use crate::display::output::{format_size, rfc3339};
use crate::failure::{Failure, Result};

const CHUNK_BYTES: usize = 256 << 10;
/// The progress of the images is printed at most this many times.
const PROGRESS_STEPS: u64 = 10;

pub struct ClusterBackup {
    pub name: String,
    pub header: v1::BackupHeader,
    pub location: Option<Location>,
    pub contents: Option<BackupContents>,
    /// The age private keys.
    pub identity: String,
    path: PathBuf,
    layers: Option<Vec<Layer>>,
    /// Holds a backup from a location, still encrypted.
    _download: Option<TempDir>,
}

impl ClusterBackup {
    pub fn from_file(path: &Path, identity: Option<&Path>) -> Result<Self> {
        let identity = read_identity(identity.filter(|_| backup_file::is_encrypted(path)))?;
        let (header, layers) =
            (read_header(path, &identity)?, backup_file::attachment(path, &identity, Layer::LIST_FILE)?);
        let location = if layers.is_some() { Location::around(path)? } else { None };
        Ok(Self {
            name: path.display().to_string(),
            header,
            contents: backup_file::attachment(path, &identity, BackupContents::FILE)?,
            location,
            identity,
            path: path.to_owned(),
            layers,
            _download: None,
        })
    }

    /// Opens a file, or downloads a backup from a location.
    pub async fn find(source: &Path, access: &BackupAccessArgs) -> Result<Self> {
        let (source, access) = (source.to_owned(), access.clone());
        let find = move || {
            let mut backup = match source.to_string_lossy() {
                url if url.starts_with("s3://") => Self::download(&url, &access)?,
                _ if source.is_dir() => {
                    Self::download(&std::fs::canonicalize(&source)?.to_string_lossy(), &access)?
                }
                _ => Self::from_file(&source, access.identity.as_deref())?,
            };
            backup.layers.take_if(|_| access.no_images);
            Ok(backup)
        };
        tokio::task::spawn_blocking(find).await.map_err(std::io::Error::other)?
    }

    /// Lists the backups of the named volumes, of those that the cluster had, and of those that it may have got since.
    pub async fn with_volume_backups(mut self, mut names: Vec<String>) -> Result<Self> {
        let load = move || {
            names.extend(self.contents.iter().flat_map(|it| &it.volumes).map(|it| it.name.clone()));
            self.location
                .iter_mut()
                .try_for_each(|it| {
                    it.load_volumes(names.clone(), self.contents.is_some() || !names.is_empty())
                })
                .map(|()| self)
        };
        tokio::task::spawn_blocking(load).await.map_err(std::io::Error::other)?
    }

    fn download(source: &str, access: &BackupAccessArgs) -> Result<Self> {
        let (location, backup) = Location::find(source, access)?;
        let (file, directory) = (backup.file_name(), tempfile::tempdir()?);
        let (name, path) =
            (format!("{}/{}/{file}", location.place.to, location.directory), directory.path().join(&file));
        let downloaded =
            location.catalog.download(&location.directory, &file, &mut std::fs::File::create(&path)?);
        downloaded.map_err(|error| Failure::unreadable(&name, error))?;
        let backup = Self::from_file(&path, access.identity.as_deref())
            .map_err(|it| it.with_subject(&format!("cannot open {name}")))?;
        Ok(Self { name, location: Some(location), _download: Some(directory), ..backup })
    }

    fn available_layers(&self) -> impl Iterator<Item = &Layer> {
        let exists = |layer: &&Layer| {
            self.location
                .as_ref()
                .is_some_and(|it| it.catalog.has_file(&layer_directory(&it.directory), &layer.file))
        };
        self.layers.iter().flatten().filter(exists)
    }

    /// Whether the cluster has stored images that a restore does not bring back.
    pub fn lacks_images(&self) -> bool {
        match &self.layers {
            Some(layers) => self.available_layers().count() < layers.len(),
            None => {
                self.header.images.is_none() && self.header.state.as_ref().is_some_and(|it| it.images > 0)
            }
        }
    }

    pub fn check_layers(&self) -> Result<()> {
        if self.layers.is_none() || !self.lacks_images() {
            return Ok(());
        }
        Err(Failure::failed("the backup's images are incomplete; nothing was changed")
            .cause(self.describe_images())
            .hint("put the missing files back, choose an older backup with --from, or add --no-images"))
    }

    fn describe_images(&self) -> String {
        let Some(layers) = &self.layers else { return image_summary(self.header.images.as_ref()) };
        match layers.len() - self.available_layers().count() {
            0 => format!("included ({})", format_size(layers.iter().map(|it| it.bytes).sum())),
            _ if self.location.is_none() => {
                "not in this file; to get them, restore from the backup's location".to_owned()
            }
            missing => format!("{missing} of {} layers are MISSING from the location", layers.len()),
        }
    }

    pub fn print(&self) {
        let Self { header, path, .. } = self;
        let state = header.state.clone().unwrap_or_default();
        println!("  cluster     {}", state.cluster_id);
        let created = rfc3339(header.taken_at);
        println!("  created     {created}, at Raft index {}, term {}", state.index, state.term);
        println!("  last change {}", rfc3339(state.at));
        println!("  contains    {}", format_counts(&state));
        println!("  images      {}", self.describe_images());
        println!("  managers    {}", format_managers(&state.managers));
        let encrypted = match header.unlock_key_id.as_str() {
            "" if backup_file::is_encrypted(path) => "with age".to_owned(),
            "" => "no (contains the CA private key in plain text)".to_owned(),
            id => format!("with unlock key {id}"),
        };
        println!("  encrypted   {encrypted}");
    }

    /// Makes the node the only manager of the restored cluster. The node downloads the images itself.
    pub async fn restore(
        &self,
        mut node: LocalClient<Channel>,
        begin: v1::RestoreBegin,
    ) -> Result<v1::RestoreResponse> {
        let unlock_key =
            if self.header.unlock_key_id.is_empty() { String::new() } else { read_key().await? };
        let (mut done, total) = (0, self.available_layers().map(|it| it.bytes).sum::<u64>().max(1));
        for (layer, location) in self.available_layers().zip(self.location.iter().cycle()) {
            let request = v1::RestoreLayerRequest {
                place: Some(location.place.clone()),
                directory: layer_directory(&location.directory),
                file: layer.file.clone(),
                digest: layer.digest.clone(),
                identity: self.identity.clone(),
            };
            node.restore_layer(request).await.map_err(|status| {
                Failure::from(status).with_subject("cannot restore the images").hint(
                    "repeat the command to resume; to restore without the remaining images, add --no-images",
                )
            })?;
            if (done + layer.bytes) * PROGRESS_STEPS / total > done * PROGRESS_STEPS / total {
                eprintln!("images: {} of {} restored", format_size(done + layer.bytes), format_size(total));
            }
            done += layer.bytes;
        }
        let file = backup_file::open(&self.path, &self.identity)?;
        Ok(node.restore(restore_requests(file, v1::RestoreBegin { unlock_key, ..begin })).await?.into_inner())
    }
}

/// Validates the whole backup file and returns its header.
fn read_header(path: &Path, identity: &str) -> Result<v1::BackupHeader> {
    let shown = path.display().to_string();
    let read_failure = |error: std::io::Error| Failure::unreadable(&shown, error);
    let mut file = backup_file::open(path, identity)?;
    let mut reader = BackupDecoder::default();
    let mut buffer = vec![0; CHUNK_BYTES];
    loop {
        let count = file.read(&mut buffer).map_err(read_failure)?;
        if count == 0 {
            return reader.finish().map_err(|error| invalid_backup(&shown, &error));
        }
        reader.push(&buffer[..count]).map_err(|error| invalid_backup(&shown, &error))?;
    }
}

/// Streams the file in chunks. A read error stops the upload, and the daemon rejects the backup as truncated.
fn restore_requests(
    file: Box<dyn Read + Send>,
    begin: v1::RestoreBegin,
) -> impl tokio_stream::Stream<Item = v1::RestoreRequest> + use<> {
    let first = v1::RestoreRequest { begin: Some(begin), ..v1::RestoreRequest::default() };
    let chunks = futures_util::stream::unfold(file, |mut file| async move {
        let mut data = vec![0; CHUNK_BYTES];
        let count = file.read(&mut data).ok().filter(|count| *count > 0)?;
        data.truncate(count);
        Some((v1::RestoreRequest { begin: None, data: data.into() }, file))
    });
    tokio_stream::once(first).chain(chunks)
}
