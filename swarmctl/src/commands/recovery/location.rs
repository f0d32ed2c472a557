//! Finds a cluster backup in a bucket or directory, without a cluster.

use std::io::Read;
use std::path::{Path, PathBuf};

use swarm_backup::{Backup, CLUSTER_PREFIX, Catalog, Credentials, Destination};
use swarm_compose::key_text;
use swarm_model::BackupLocation;
use swarm_proto::v1;

use crate::cli::BackupAccessArgs;
use crate::failure::{Failure, Result};
use crate::output::time_ago;

/// The secret through which nodes get the operator's keys during a rebuild, if the cluster's own keys fail.
const KEYS_SECRET: &str = "swarm-rebuild-keys";
const MAX_CREDENTIALS_BYTES: u64 = 64 << 10;

pub struct Location {
    /// For a bucket, this includes the operator's keys.
    pub place: v1::BackupPlace,
    pub catalog: Catalog,
    /// The directory with the cluster's backups.
    pub directory: String,
}

impl Location {
    /// `text` is `PLACE`, `PLACE/_cluster-ID` or `PLACE/_cluster-ID/FILE`. Without a file, selects the newest verified one.
    pub fn find(text: &str, access: &BackupAccessArgs) -> Result<(Self, Backup)> {
        let (root, cluster, file) = split(text);
        let (place, destination) = parse(root, access)?;
        let catalog = Catalog::read(destination).map_err(|error| {
            Failure::failed(format!("cannot list {root}"))
                .cause(error.to_string())
                .hint("check the location, --endpoint, --region and the keys")
        })?;
        let is_wanted =
            |it: &Backup| file.map_or(!it.is_unverified, |file| it.file_name() == file || it.name == file);
        let clusters = catalog
            .backups()
            .filter(|(name, _)| cluster.map_or(name.starts_with(CLUSTER_PREFIX), |it| it == *name));
        let found: Vec<(String, Backup)> = clusters
            .filter_map(|(name, all)| Some((name.to_owned(), all.into_iter().rfind(is_wanted)?)))
            .collect();
        if let [(directory, backup)] = &found[..] {
            return Ok((Self { place, catalog, directory: directory.clone() }, backup.clone()));
        }
        let others = catalog.backups().filter(|(name, _)| name.contains(CLUSTER_PREFIX));
        let others: Vec<String> = others
            .filter_map(|(name, all)| {
                all.last().map(|it| format!("{root}/{name}/{} ({})", it.file_name(), time_ago(it.at_micros)))
            })
            .collect();
        let failure = match found.len() {
            0 => Failure::failed(format!("no verified cluster backup was found at {text}")),
            _ => Failure::usage(format!("{text} has the backups of several clusters")),
        };
        Err(failure.hint(match others.is_empty() {
            true => "check the location; the cluster state is there only after swarmctl cluster backup --to"
                .to_owned(),
            false => format!("name one of these: {}", others.join(", ")),
        }))
    }

    /// Returns the location of a local backup file, if the layers of its images are still beside its directory.
    pub fn around(file: &Path) -> Result<Option<Self>> {
        let file = std::fs::canonicalize(file)?.to_string_lossy().into_owned();
        let (root, Some(directory), Some(_)) = split(&file) else { return Ok(None) };
        if !Path::new(root).join(swarm_backup::layer_directory(directory)).try_exists()? {
            return Ok(None);
        }
        let catalog =
            Catalog::read(local_directory(root)).map_err(|error| Failure::unreadable(root, error))?;
        Ok(Some(Self {
            place: v1::BackupPlace { to: root.to_owned(), ..Default::default() },
            catalog,
            directory: directory.to_owned(),
        }))
    }
}

fn split(text: &str) -> (&str, Option<&str>, Option<&str>) {
    let text = text.trim_end_matches('/');
    let Some(at) = text.rfind(&format!("/{CLUSTER_PREFIX}")) else { return (text, None, None) };
    let mut rest = text[at + 1..].splitn(2, '/');
    (&text[..at], rest.next(), rest.next())
}

fn local_directory(path: &str) -> Destination {
    Destination::Directory { path: path.into(), shared: Vec::new(), protected_path: PathBuf::new() }
}

fn parse(root: &str, access: &BackupAccessArgs) -> Result<(v1::BackupPlace, Destination)> {
    let secret = if root.starts_with('/') { "" } else { KEYS_SECRET };
    let location =
        BackupLocation::parse(root, &access.endpoint, &access.region, secret).map_err(Failure::usage)?;
    let place = v1::BackupPlace::from(&location);
    let BackupLocation::Bucket { bucket, prefix, endpoint, region, .. } = location else {
        return Ok((place, local_directory(root)));
    };
    let keys = read_keys(access.credentials.as_deref())?;
    let credentials =
        Credentials::parse(&keys).map_err(|reason| Failure::usage("invalid S3 keys").cause(reason))?;
    // The servers get only the profile that is used.
    let place = v1::BackupPlace { credentials: credentials.to_file().into(), ..place };
    Ok((place, Destination::Bucket { endpoint, region, bucket, prefix, credentials }))
}

fn read_keys(file: Option<&Path>) -> Result<Vec<u8>> {
    let lines = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"].map(|name| {
        Some(format!(
            "{name}={}\n",
            Some(key_text::trim(&std::env::var(name).ok()?)).filter(|it| !it.is_empty())?
        ))
    });
    if file.is_none() && lines[0].is_some() {
        return Ok(lines.into_iter().flatten().collect::<String>().into_bytes());
    }
    let default = std::env::home_dir().unwrap_or_default().join(".aws/credentials");
    let (path, mut keys) = (file.unwrap_or(&default), Vec::new());
    let read = std::fs::File::open(path).and_then(|it| it.take(MAX_CREDENTIALS_BYTES).read_to_end(&mut keys));
    read.map_err(|error| {
        Failure::unreadable(path.display(), error).hint(
            "pass the S3 keys with --credentials FILE, or set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
        )
    })?;
    Ok(keys)
}
