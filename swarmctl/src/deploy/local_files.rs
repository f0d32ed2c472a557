//! Classifies the local paths that a Compose project mounts.
//!
//! "Content" is uploaded with each deployment. "Data" initializes a volume once.

use std::fs::{self, File, Metadata};
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::{Command, Stdio};

use swarm_compose::cluster::{LocalPathKind, Permissions};
use swarm_model::{FallbackFiles, FileKind, HostPathKind, SystemFields};

/// The limits of an uploaded directory. A directly mounted directory of this size has fallback files.
const MAX_UPLOADED_FILES: usize = FallbackFiles::MAX_FILES;
const MAX_UPLOADED_BYTES: u64 = FallbackFiles::MAX_BYTES;
/// Entries that the user may not want to copy into a volume.
const SENSITIVE_NAMES: [&str; 2] = [".env", ".git"];
/// Placeholder files, which indicate that a service stores data in their directory.
const PLACEHOLDER_FILES: [&str; 2] = [".gitkeep", ".keep"];
/// Entries that Git usually ignores and that do not indicate writes by a service.
const IGNORED_NAMES: [&str; 2] = [".DS_Store", "__pycache__"];

/// Returns [`LocalPathKind::HostBacked`] for a volume that has a host path, or had one before it was moved.
pub fn host_path(volume: &swarm_proto::v1::Volume) -> Option<LocalPathKind> {
    let labelled = || volume.labels.host_path_kind().map(|kind| kind == HostPathKind::File);
    let is_file = volume.directory.as_ref().map(|it| it.is_file).or_else(labelled);
    is_file.map(|is_file| LocalPathKind::HostBacked { is_file })
}

/// Returns the directory of a transient mount: a part of a CI job's checkout that no lasting service has mounted.
pub fn transient_directory(volume: &swarm_proto::v1::Volume) -> Option<&swarm_proto::v1::VolumeDirectory> {
    volume.directory.as_ref().filter(|_| volume.labels.is_transient())
}

/// Returns why a directory becomes a volume instead of an upload. `None` if uploadable or marked by `.gitkeep`.
pub fn implicit_data_reason(path: &str) -> Option<String> {
    let has_placeholder = PLACEHOLDER_FILES.iter().any(|name| Path::new(path).join(name).exists());
    classify_git_directory(path).ok()?.err().filter(|_| !has_placeholder)
}

/// Returns a Git-tracked directory as content.
///
/// The inner error is the reason why the directory is data instead, usually a sign that a service writes to it.
pub(super) fn classify_git_directory(path: &str) -> io::Result<Result<LocalPathKind, String>> {
    let has = |path: &str, names: &[&str]| path.split('/').any(|name| names.contains(&name));
    let mut listing = UploadListing::default();
    if let Err(reason) = listing.add_directory(Path::new(path), "") {
        return Ok(Err(reason));
    }
    let UploadListing { mut files, empty_directory, .. } = listing;
    files.retain(|(file, _)| !has(file, &IGNORED_NAMES));
    let is_sign = |file: &&String| {
        has(file, &PLACEHOLDER_FILES)
            || has(file, &SENSITIVE_NAMES)
            || has(file, &[".gitignore"])
            || is_database(&Path::new(path).join(file))
    };
    if let Some(sign) = files.iter().map(|(file, _)| file).find(is_sign) {
        return Ok(Err(format!("the directory contains {sign}, which suggests that a service writes to it")));
    }
    if let Some(empty) = empty_directory.filter(|_| !files.is_empty()) {
        return Ok(Err(format!("the directory contains the empty directory {empty}")));
    }
    let has_repository = fs::canonicalize(path)?
        .ancestors()
        .any(|it| it.join(".git").is_file() || it.join(".git/HEAD").exists());
    if files.is_empty() || !has_repository || git_files(path, &["--cached"])?.is_empty() {
        return Ok(Err("the directory contains no files tracked by git".to_owned()));
    }
    let ignored = git_files(path, &["--others", "--ignored", "--exclude-standard"])?;
    Ok(match ignored.iter().find(|file| !has(file, &IGNORED_NAMES)) {
        Some(file) => Err(format!("the directory contains {file}, which git ignores")),
        None => Ok(LocalPathKind::UploadedDirectory(files)),
    })
}

fn is_database(path: &Path) -> bool {
    let mut magic = [0; 16];
    File::open(path).and_then(|mut file| file.read_exact(&mut magic)).is_ok()
        && &magic == b"SQLite format 3\0"
}

pub(super) fn git_files(directory: &str, flags: &[&str]) -> io::Result<Vec<String>> {
    let mut git = Command::new("git");
    // With `core.fsmonitor`, a repository could run any program. The rest makes the result the same for every user.
    let settings = ["core.fsmonitor=false", "core.excludesFile=/dev/null", "safe.directory=*"];
    git.args(["-C", directory])
        .args(settings.iter().flat_map(|it| ["-c", it]))
        .args(["ls-files", "-z"])
        .args(flags);
    git.env_remove("GIT_DIR").env_remove("GIT_WORK_TREE").env_remove("GIT_INDEX_FILE");
    let output = git.env("GIT_DISCOVERY_ACROSS_FILESYSTEM", "1").stdin(Stdio::null()).output();
    let output = output.map_err(|error| io::Error::other(format!("cannot run git: {error}")))?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        return Err(io::Error::other(format!(
            "git ls-files failed: {}",
            stderr.lines().next().unwrap_or_default()
        )));
    }
    Ok(String::from_utf8_lossy(&output.stdout).split_terminator('\0').map(str::to_owned).collect())
}

/// Classifies a path as content or data. `is_written` means that a service has write access.
///
/// Text files count as content even then, because they are often mounted read-write but never written.
pub fn classify_path(path: &str, is_written: bool) -> LocalPathKind {
    let metadata = match fs::metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return LocalPathKind::Missing,
        // The error is reported later, when the path is read.
        Err(_) => return LocalPathKind::DataDirectory { reason: String::new() },
        Ok(metadata) => metadata,
    };
    if metadata.is_file() {
        return match file_data_reason(path, &metadata, is_written) {
            Some(reason) => LocalPathKind::DataFile { reason },
            None => LocalPathKind::UploadedFile(permissions(&metadata)),
        };
    }
    if is_written {
        let private: Vec<&str> =
            SENSITIVE_NAMES.into_iter().filter(|name| Path::new(path).join(name).exists()).collect();
        let reason =
            if private.is_empty() { String::new() } else { format!(", including {}", private.join(" and ")) };
        return LocalPathKind::DataDirectory { reason };
    }
    let mut listing = UploadListing::default();
    match listing.add_directory(Path::new(path), "") {
        Ok(()) => LocalPathKind::UploadedDirectory(listing.files),
        Err(reason) => LocalPathKind::DataDirectory {
            reason: format!("; up copies its changes there, because {reason}"),
        },
    }
}

#[derive(Default)]
struct UploadListing {
    files: Vec<(String, Permissions)>,
    bytes: u64,
    /// An empty subdirectory, if there is one.
    empty_directory: Option<String>,
}

impl UploadListing {
    /// Adds the directory `below`, relative to `root`, recursively. The error is the reason why it counts as data.
    fn add_directory(&mut self, root: &Path, below: &str) -> Result<(), String> {
        let mut names = fs::read_dir(root.join(below))
            .and_then(|entries| {
                entries.map(|entry| entry.map(|entry| entry.file_name())).collect::<Result<Vec<_>, _>>()
            })
            .map_err(|error| format!("cannot read directory {below}: {error}"))?;
        names.sort();
        if names.is_empty() {
            self.empty_directory = Some(below.to_owned());
        }
        for name in names {
            let name = name.to_str().ok_or("the directory contains a file name that is not valid UTF-8")?;
            let path = if below.is_empty() { name.to_owned() } else { format!("{below}/{name}") };
            // Symlinks to directories are not followed, because they may form a cycle.
            let is_directory = fs::symlink_metadata(root.join(&path)).is_ok_and(|metadata| metadata.is_dir());
            if is_directory { self.add_directory(root, &path)? } else { self.add_file(root, &path)? }
        }
        Ok(())
    }

    fn add_file(&mut self, root: &Path, path: &str) -> Result<(), String> {
        // The file may have been deleted, or may be a dangling symlink.
        let Ok(metadata) = fs::metadata(root.join(path)) else { return Ok(()) };
        if !metadata.is_file() {
            return Err(format!("{path} is not a regular file"));
        }
        self.bytes += metadata.len();
        if metadata.len() > max_file_bytes(&metadata) || self.bytes > MAX_UPLOADED_BYTES {
            return Err(format!(
                "{path} is too large to upload, or the directory exceeds the limit of {} MiB",
                MAX_UPLOADED_BYTES >> 20
            ));
        }
        if self.files.len() == MAX_UPLOADED_FILES {
            return Err(format!("the directory exceeds the limit of {MAX_UPLOADED_FILES} files"));
        }
        self.files.push((path.to_owned(), permissions(&metadata)));
        Ok(())
    }
}

fn permissions(metadata: &Metadata) -> Permissions {
    Permissions { mode: metadata.mode() & 0o777, uid: metadata.uid(), gid: metadata.gid() }
}

fn max_file_bytes(metadata: &Metadata) -> u64 {
    let kind = if permissions(metadata).is_private() { FileKind::Secret } else { FileKind::Config };
    kind.max_bytes() as u64
}

/// Returns why a file must be stored in a volume, or `None` if it can be uploaded with each deployment.
fn file_data_reason(path: &str, metadata: &Metadata, is_written: bool) -> Option<&'static str> {
    if metadata.len() > max_file_bytes(metadata) {
        Some("too large to upload with each deployment")
    } else if is_written && metadata.len() == 0 {
        Some("empty and mounted read-write")
    } else if is_written && !permissions(metadata).is_executable() && !is_text(path) {
        Some("binary and mounted read-write")
    } else {
        None
    }
}

fn is_text(path: &str) -> bool {
    let mut text = String::new();
    File::open(path).is_ok_and(|mut file| file.read_to_string(&mut text).is_ok()) && !text.contains('\0')
}

/// Recognizes UTF-8 and UTF-16 by their byte order marks, and 8-bit encodings by the absence of control characters.
pub(super) fn classify_encoded_text(path: &str) -> Option<LocalPathKind> {
    let metadata =
        fs::metadata(path).ok().filter(|metadata| file_data_reason(path, metadata, false).is_none())?;
    let bytes = fs::read(path).ok().filter(|bytes| !bytes.is_empty())?;
    let has_mark = encoding_rs::Encoding::for_bom(&bytes).is_some();
    let is_printable = |byte: &u8| !byte.is_ascii_control() || byte.is_ascii_whitespace();
    (has_mark || bytes.iter().all(is_printable)).then(|| LocalPathKind::UploadedFile(permissions(&metadata)))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn git_tracked_directory_is_content_unless_it_shows_signs_of_writes() {
        let home = tempfile::tempdir().expect("a directory");
        let path = |name: &str| home.path().join(name).display().to_string();
        let write = |name: &str, text: &str| {
            fs::create_dir_all(home.path().join(name).parent().expect("the directory contains one"))
                .expect("made");
            fs::write(path(name), text).expect("written");
        };
        let git = |arguments: &[&str]| {
            let status = Command::new("git").arg("-C").arg(home.path()).args(arguments).status();
            assert!(status.expect("git is installed").success());
        };
        write(".gitignore", "*.db\n.DS_Store\n");
        for name in ["html/index", "uploads/.gitkeep", "app/settings", "app/state.db"] {
            write(name, "x");
        }
        write("seeded/app.sqlite", "SQLite format 3\0");
        write("site/index", "x");
        fs::create_dir(path("site/logs")).expect("made");
        git(&["init", "--quiet"]);
        git(&["add", "."]);
        for name in ["html/new", "html/.DS_Store", "postgres/PG_VERSION"] {
            write(name, "x");
        }
        let Ok(LocalPathKind::UploadedDirectory(files)) = classify_git_directory(&path("html")).unwrap()
        else {
            panic!("it is content")
        };
        assert_eq!(files.iter().map(|(name, _)| name).collect::<Vec<_>>(), ["index", "new"]);
        for (data, why) in [
            ("uploads", "the directory contains .gitkeep, which suggests that a service writes to it"),
            ("app", "the directory contains state.db, which git ignores"),
            ("postgres", "the directory contains no files tracked by git"),
            ("seeded", "the directory contains app.sqlite, which suggests that a service writes to it"),
            ("site", "the directory contains the empty directory logs"),
        ] {
            assert_eq!(classify_git_directory(&path(data)).unwrap(), Err(why.to_owned()));
            assert_eq!(implicit_data_reason(&path(data)).is_none(), data == "uploads");
        }
        assert!(
            classify_git_directory(&path(".")).unwrap().is_err()
                && classify_git_directory(&path("html/index")).unwrap().is_err()
        );
    }

    #[test]
    fn text_in_other_encodings_is_uploaded() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let path = file.path().display().to_string();
        let cases: [(&[u8], bool); 4] =
            [(b"# caf\xe9\r\n", true), (b"\xff\xfea\0", true), (b"SQLite format 3\0", false), (b"", false)];
        for (listing, is_text) in cases {
            fs::write(&path, listing).expect("written");
            assert!(matches!(classify_path(&path, true), LocalPathKind::DataFile { .. }));
            assert_eq!(
                matches!(classify_encoded_text(&path), Some(LocalPathKind::UploadedFile(_))),
                is_text,
                "{listing:?}"
            );
        }
    }

    #[test]
    fn writable_paths_are_data_except_text_files() {
        let home = tempfile::tempdir().expect("a directory");
        let path = |name: &str| home.path().join(name).display().to_string();
        for directory in ["conf/more", "src"] {
            fs::create_dir_all(path(directory)).expect("made");
        }
        for file in ["conf/more/a", "conf/b", "conf/key", "src/.env", "src/main.py"] {
            fs::write(path(file), "x").expect("written");
            fs::set_permissions(path(file), fs::Permissions::from_mode(0o644)).expect("changed");
        }
        fs::write(path("acme.json"), "").expect("written");
        fs::write(path("db.sqlite"), "SQLite format 3\0").expect("written");
        for file in ["acme.json", "db.sqlite"] {
            fs::set_permissions(path(file), fs::Permissions::from_mode(0o644)).expect("changed");
        }
        fs::set_permissions(path("conf/b"), fs::Permissions::from_mode(0o755)).expect("changed");
        fs::set_permissions(path("conf/key"), fs::Permissions::from_mode(0o600)).expect("changed");
        let owner = fs::metadata(path("conf/b")).expect("it exists");
        let none = Permissions { mode: 0o644, uid: owner.uid(), gid: owner.gid() };
        let program = Permissions { mode: 0o755, ..none };
        let private = Permissions { mode: 0o600, ..none };
        let files = vec![("b".to_owned(), program), ("key".to_owned(), private), ("more/a".to_owned(), none)];
        let data = |reason: &str| LocalPathKind::DataDirectory { reason: reason.to_owned() };
        assert_eq!(classify_path(&path("conf"), false), LocalPathKind::UploadedDirectory(files));
        assert_eq!(classify_path(&path("conf"), true), data(""));
        assert_eq!(classify_path(&path("src"), true), data(", including .env"));
        assert_eq!(classify_path(&path("nothing"), true), LocalPathKind::Missing);
        assert_eq!(classify_path(&path("conf/b"), true), LocalPathKind::UploadedFile(program));
        assert_eq!(classify_path(&path("conf/more/a"), true), LocalPathKind::UploadedFile(none));
        for (name, reason) in
            [("acme.json", "empty and mounted read-write"), ("db.sqlite", "binary and mounted read-write")]
        {
            assert_eq!(classify_path(&path(name), true), LocalPathKind::DataFile { reason });
            assert_eq!(classify_path(&path(name), false), LocalPathKind::UploadedFile(none));
        }
        rustix::fs::mkfifoat(rustix::fs::CWD, path("conf/pipe"), rustix::fs::Mode::RUSR).expect("made");
        assert_eq!(
            classify_path(&path("conf"), false),
            data("; up copies its changes there, because pipe is not a regular file")
        );
    }
}
