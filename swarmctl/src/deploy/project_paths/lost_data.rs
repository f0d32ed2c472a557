//! Detects that a host path that held data is missing or has been replaced by another path.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;
use std::{fs, io};

use swarm_compose::cluster::ProjectPath;
use swarm_model::SystemFields;
use swarm_proto::v1;

use crate::deploy::directory_stats::{DirectoryStats, content_digest};
use crate::deploy::seed_volumes;
use crate::failure::{Failure, Result};

/// The mount point of the file system that has the path, or its nearest existing ancestor.
pub fn mount_point(path: &Path) -> Option<PathBuf> {
    let real = path.ancestors().find_map(|path| fs::canonicalize(path).ok())?;
    let device = |path: &Path| fs::metadata(path).ok().map(|found| found.dev());
    real.ancestors().take_while(|ancestor| device(ancestor) == device(&real)).last().map(Path::to_owned)
}

/// Checks a missing directory that backs `volume`, and returns a warning.
///
/// Deleting the directory while nothing runs is allowed, because Compose users reset their data that way.
pub fn check_missing_directory(
    source: &str,
    path: &ProjectPath,
    volume: &v1::Volume,
    is_running: bool,
) -> Result<String> {
    let is_unmounted = |disk: &&String| {
        let nearest = Path::new(source).ancestors().find_map(|path| fs::canonicalize(path).ok());
        nearest.is_some_and(|it| it.starts_with(disk))
            && mount_point(Path::new(disk)).is_some_and(|it| it != Path::new(disk))
    };
    let (cause, fix) = match volume.labels.mount_point().filter(is_unmounted) {
        Some(disk) => {
            (format!("it was on the file system at {disk}, which is not mounted"), "mount that file system")
        }
        None if is_running && path.is_written => {
            ("it was moved or deleted while a running service used it".to_owned(), "move it back")
        }
        None => {
            return Ok(format!(
                "{} no longer exists, so the services start with an empty directory there",
                path.display_path
            ));
        }
    };
    let quoted = shlex::try_quote(source).unwrap_or_default();
    Err(Failure::failed(format!("cannot deploy: the data directory {source} is missing")).cause(cause).hint(
        format!("{fix}; to start with an empty directory: mkdir -p {quoted} && swarmctl up --force-recreate"),
    ))
}

/// Whether the path is missing, or is a directory that contains only placeholder files such as `.gitkeep`.
pub fn is_placeholder(path: &str) -> bool {
    let is_marker =
        |entry: io::Result<fs::DirEntry>| entry.is_ok_and(|it| seed_volumes::is_placeholder(&it.path()));
    fs::read_dir(path)
        .map_or_else(|error| error.kind() == io::ErrorKind::NotFound, |mut entries| entries.all(is_marker))
}

/// A transient mount may leave files in the `old` directory. That is no error, as each job has its own checkout.
pub fn new_checkout_warning(source: &str, path: &ProjectPath, old: &str) -> Option<String> {
    (source != old && path.is_written && !is_placeholder(old)).then(|| {
        format!(
            "{} is now mounted from this checkout; the files that containers wrote to {old} stay there",
            path.display_path
        )
    })
}

/// Fails if the project is deployed from a new directory while the path's data is still in the `old` one, which
/// services have mounted `since` that time.
pub fn check_path_change(
    source: &str,
    path: &ProjectPath,
    (old, since): (&str, SystemTime),
    is_forced: bool,
) -> Result<Option<String>> {
    let identity = |path: &str| fs::metadata(path).map(|found| (found.dev(), found.ino()));
    let holds_data = match identity(old) {
        Ok(found) if identity(source).is_ok_and(|new| new == found) => false,
        Ok(_) => !fs::read_dir(old).is_ok_and(|mut entries| entries.next().is_none()),
        Err(error) => error.kind() != io::ErrorKind::NotFound,
    };
    if source == old {
        return Ok(None);
    }
    // A text file or a tracked directory is data only if it has changed while it was mounted.
    let has_writes = || {
        let [old_digest, digest] = [old, source].map(|it| content_digest(Path::new(it)).ok().flatten());
        !DirectoryStats::scan(Path::new(old)).is_ok_and(|it| it.last_modified < Some(since))
            && (digest.is_none() || digest != old_digest)
    };
    let is_data = path.is_written && (path.volume.is_some() || has_writes())
        || is_placeholder(source) && !is_placeholder(old);
    if holds_data && is_data && !is_forced {
        return Err(Failure::failed(format!("cannot mount {source}: the data of {} is in {old}", path.display_path))
            .cause("the stack was last deployed from another directory; nothing was changed")
            .hint(format!(
                "run swarmctl stop, move the data here or make {} a symbolic link to it, then run swarmctl up; to use \
                 {source} as it is: swarmctl up --project-files direct. Add :ro if no service writes to it",
                path.display_path
            )));
    }
    Ok(Some(format!("{} is now mounted from {source} instead of {old}", path.display_path)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn data() -> ProjectPath {
        ProjectPath {
            display_path: "./data".to_owned(),
            position: swarm_compose::SourcePosition { file: "compose.yaml".into(), line: 1, column: 1 },
            dedicated_volume: "app.data".to_owned(),
            volume: Some("app.data".to_owned()),
            root: "./data".to_owned(),
            is_written: true,
            mounts: Vec::new(),
        }
    }

    #[test]
    fn a_missing_directory_is_recreated_only_if_its_disk_is_mounted_and_nothing_runs() {
        let project = tempfile::tempdir().expect("a directory");
        let disk = fs::canonicalize(project.path()).expect("it exists");
        let mounted = mount_point(&disk).expect("every path has one");
        let source = format!("{}/data", disk.display());
        for (recorded, is_running, is_accepted) in
            [(&mounted, false, true), (&mounted, true, false), (&disk, false, false)]
        {
            let labels = [("swarm.path.mount-point".to_owned(), recorded.display().to_string())].into();
            let volume = v1::Volume { labels, ..Default::default() };
            let is_ok = check_missing_directory(&source, &data(), &volume, is_running).is_ok();
            assert_eq!(is_ok, is_accepted, "{recorded:?}");
        }
    }

    #[test]
    fn another_directory_is_rejected_while_the_old_one_has_data() {
        let project = tempfile::tempdir().expect("a directory");
        let path = |name: &str| project.path().join(name).display().to_string();
        fs::create_dir_all(path("full/rows")).expect("created");
        fs::create_dir(path("empty")).expect("created");
        std::os::unix::fs::symlink("full", path("link")).expect("created");
        for (old, new, is_forced, is_accepted) in [
            ("full", "empty", false, false),
            ("full", "missing", false, false),
            ("full", "empty", true, true),
            ("full", "link", false, true),
            ("empty", "full", false, true),
            ("missing", "full", false, true),
        ] {
            let is_ok =
                check_path_change(&path(new), &data(), (&path(old), SystemTime::UNIX_EPOCH), is_forced)
                    .is_ok();
            assert_eq!(is_ok, is_accepted, "{old} {new}");
        }

        let text = ProjectPath { volume: None, ..data() };
        fs::write(path("users"), "admin customer").expect("written");
        for (content, since, is_accepted) in [
            ("admin", SystemTime::UNIX_EPOCH, false),
            ("admin customer", SystemTime::UNIX_EPOCH, true),
            ("admin", SystemTime::now(), true),
        ] {
            fs::write(path("checkout"), content).expect("written");
            assert_eq!(
                check_path_change(&path("checkout"), &text, (&path("users"), since), false).is_ok(),
                is_accepted
            );
        }

        fs::write(path("empty/.gitkeep"), "").expect("written");
        fs::create_dir_all(path("newer/rows")).expect("created");
        let read_only = ProjectPath { is_written: false, volume: None, ..data() };
        assert!(
            check_path_change(&path("empty"), &read_only, (&path("full"), SystemTime::UNIX_EPOCH), false)
                .is_err()
        );
        assert!(
            check_path_change(&path("newer"), &read_only, (&path("full"), SystemTime::UNIX_EPOCH), false)
                .is_ok()
        );
    }
}
