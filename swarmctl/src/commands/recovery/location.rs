//! Finds a cluster backup in a bucket or directory, without a cluster.

use std::io::Read;
use std::path::{Path, PathBuf};

use swarm_backup::{Backup, CLUSTER_PREFIX, Catalog, Credentials, Destination, layer_directory};
use swarm_compose::key_text;
use swarm_model::BackupLocation;
use swarm_proto::v1;

use crate::cli::BackupAccessArgs;
use crate::display::output::time_ago;
use crate::failure::{Failure, Result};

/// The secret through which nodes get the operator's keys during a rebuild, if the cluster's own keys fail.
const KEYS_SECRET: &str = "swarm-rebuild-keys";
const MAX_SEARCHED_DIRECTORIES: usize = 100;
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
        let from_environment = Defaults::from_environment(access);
        let (place, mut catalog) = match list_clusters(root, access, &from_environment) {
            // Scripts may set these variables for other programs, and rely on the first profile and the default region.
            Err(failure) if from_environment != Defaults::default() => {
                let found = list_clusters(root, access, &Defaults::default()).map_err(|_| failure)?;
                eprintln!("warning: ignoring AWS_PROFILE and AWS_REGION, with which {root} cannot be listed");
                found
            }
            listed => listed?,
        };
        let is_wanted =
            |it: &Backup| file.map_or(!it.is_unverified, |file| it.file_name() == file || it.name == file);
        let clusters = catalog
            .backups()
            .filter(|(name, _)| cluster.map_or(name.starts_with(CLUSTER_PREFIX), |it| it == *name));
        let found: Vec<(String, Backup)> = clusters
            .filter_map(|(name, all)| Some((name.to_owned(), all.into_iter().rfind(is_wanted)?)))
            .collect();
        if let [(directory, backup)] = &found[..] {
            catalog.load(&layer_directory(directory)).map_err(|error| list_failure(root, &error))?;
            return Ok((Self { place, catalog, directory: directory.clone() }, backup.clone()));
        }
        if found.is_empty() {
            load_nested_clusters(&mut catalog);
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
        if !Path::new(root).join(layer_directory(directory)).try_exists()? {
            return Ok(None);
        }
        let mut catalog = Catalog::new(local_directory(root));
        catalog.load(&layer_directory(directory)).map_err(|error| Failure::unreadable(root, error))?;
        Ok(Some(Self {
            place: v1::BackupPlace { to: root.to_owned(), ..Default::default() },
            catalog,
            directory: directory.to_owned(),
        }))
    }

    /// Also looks at the directories that are named like the volumes of a stack, or at any if no names are known.
    pub fn load_volumes(&mut self, mut names: Vec<String>, knows_names: bool) -> Result<()> {
        let directories = self.catalog.find_directories("", "").unwrap_or_default().into_iter();
        let others = directories
            .filter(|it| !names.contains(it) && it.find(['_', '.']).map_or(!knows_names, |at| at > 0))
            .take(MAX_SEARCHED_DIRECTORIES);
        names.extend(others.filter(|it| self.catalog.has_backups(it)).collect::<Vec<_>>());
        names
            .iter()
            .try_for_each(|it| self.catalog.load(it))
            .map_err(|error| list_failure(&self.place.to, &error))
    }
}

/// The settings that no flag gives.
#[derive(Default, PartialEq)]
struct Defaults {
    profile: Option<String>,
    region: Option<String>,
}

impl Defaults {
    fn from_environment(access: &BackupAccessArgs) -> Self {
        let variable =
            |name| Some(key_text::trim(&std::env::var(name).ok()?).to_owned()).filter(|it| !it.is_empty());
        Self {
            profile: variable("AWS_PROFILE")
                .filter(|_| access.credentials.is_some() || variable("AWS_ACCESS_KEY_ID").is_none()),
            region: variable("AWS_REGION")
                .or_else(|| variable("AWS_DEFAULT_REGION"))
                .filter(|_| access.region.is_empty()),
        }
    }
}

fn list_clusters(
    root: &str,
    access: &BackupAccessArgs,
    defaults: &Defaults,
) -> Result<(v1::BackupPlace, Catalog)> {
    let (place, destination) = parse(root, access, defaults)?;
    let mut catalog = Catalog::new(destination);
    let found = catalog
        .find_directories("", CLUSTER_PREFIX)
        .and_then(|all| all.iter().try_for_each(|it| catalog.load(it)));
    found.map(|()| (place, catalog)).map_err(|error| list_failure(root, &error))
}

/// Looks one level deeper, for the hint of an error.
fn load_nested_clusters(catalog: &mut Catalog) {
    for parent in catalog.find_directories("", "").into_iter().flatten().take(MAX_SEARCHED_DIRECTORIES) {
        for name in catalog.find_directories(&parent, CLUSTER_PREFIX).into_iter().flatten() {
            drop(catalog.load(&format!("{parent}/{name}")));
        }
    }
}

fn list_failure(root: &str, error: &std::io::Error) -> Failure {
    Failure::failed(format!("cannot list {root}"))
        .cause(error.to_string())
        .hint("check the location, --endpoint, --region and the keys")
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

fn parse(
    root: &str,
    access: &BackupAccessArgs,
    defaults: &Defaults,
) -> Result<(v1::BackupPlace, Destination)> {
    let secret = if root.starts_with('/') { "" } else { KEYS_SECRET };
    let region = defaults.region.as_ref().filter(|_| !secret.is_empty()).unwrap_or(&access.region);
    let location = BackupLocation::parse(root, &access.endpoint, region, secret).map_err(Failure::usage)?;
    let place = v1::BackupPlace::from(&location);
    let BackupLocation::Bucket { bucket, prefix, endpoint, region, .. } = location else {
        return Ok((place, local_directory(root)));
    };
    let keys = read_keys(access.credentials.as_deref())?;
    let credentials = Credentials::parse_profile(&keys, defaults.profile.as_deref()).map_err(|reason| {
        let profile = defaults.profile.as_ref().map(|it| format!(" for AWS_PROFILE {it:?}"));
        Failure::usage(format!("invalid S3 keys{}", profile.unwrap_or_default())).cause(reason)
    })?;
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
