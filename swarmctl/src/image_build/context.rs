//! The local inputs of a build: the Dockerfile and the context directories, filtered by `.dockerignore`.

use std::ffi::OsString;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use swarm_archive::{Inclusion, Listing};
use swarm_build::Ignore;
use swarm_compose::text_file;
use swarm_errors::if_found;
use tempfile::TempDir;

use super::git;
use crate::connection::context::ContextStore;
use crate::failure::{Failure, Result};

const MAX_TEXT_BYTES: usize = 1 << 20;
const STDIN: &str = "-";

pub struct BuildContext {
    pub dockerfile: String,
    /// The path of the Dockerfile, or `None` if it was read from stdin.
    dockerfile_path: Option<PathBuf>,
    /// The named contexts, followed by the main context directory if there is one.
    directories: Vec<PathBuf>,
    ignore_rules: Vec<Ignore>,
    /// Temporary Git checkouts, which are deleted when this value is dropped.
    checkouts: Vec<TempDir>,
}

impl BuildContext {
    /// Reads the Dockerfile and the ignore rules. `dockerfile_path` overrides the Dockerfile in `directory`.
    pub fn read(
        directory: &Path,
        dockerfile_path: Option<&Path>,
        mut named_contexts: Vec<PathBuf>,
    ) -> Result<Self> {
        let mut checkouts = Vec::new();
        let mut fetch = |location: &Path| -> Result<Option<PathBuf>> {
            let repository = git::fetch(location.to_str().unwrap_or_default())?;
            Ok(repository.map(|(home, directory)| {
                checkouts.push(home);
                directory
            }))
        };
        for location in &mut named_contexts {
            *location = fetch(location)?.unwrap_or_else(|| location.clone());
        }
        let repository = fetch(directory)?;
        let in_repository = repository
            .as_ref()
            .zip(dockerfile_path)
            .map(|(directory, dockerfile_path)| directory.join(dockerfile_path));
        let dockerfile_path = in_repository.as_deref().or(dockerfile_path);
        let directory = repository.as_deref().unwrap_or(directory);
        let has_directory = directory != Path::new(STDIN);
        let [usual, lower] = ["Dockerfile", "dockerfile"].map(|name| directory.join(name));
        let in_directory = if !usual.exists() && lower.exists() { lower } else { usual };
        let dockerfile_path = match dockerfile_path {
            Some(dockerfile_path) => dockerfile_path,
            None if has_directory => &in_directory,
            None => Path::new(STDIN),
        };
        let mut directories = named_contexts;
        if has_directory {
            directories.push(directory.to_owned());
        }
        if let Some(missing) = directories.iter().find(|directory| !directory.is_dir()) {
            return Err(Failure::failed(format!(
                "build context {} is not a local directory",
                missing.display()
            ))
            .hint("to build from the current directory: swarmctl image build -t NAME ."));
        }
        let dockerfile = if dockerfile_path == Path::new(STDIN) {
            read_dockerfile(io::stdin().lock(), Path::new("standard input"))?
        } else {
            let opened = std::fs::File::open(dockerfile_path).map_err(|error| {
                let failure = Failure::unreadable(dockerfile_path.display(), error);
                failure.hint("use -f FILE to specify another Dockerfile")
            })?;
            read_dockerfile(opened, dockerfile_path)?
        };
        let mut ignore_rules =
            directories.iter().map(|directory| read_dockerignore(directory)).collect::<Result<Vec<_>>>()?;
        // A `<Dockerfile>.dockerignore` file overrides the context directory's `.dockerignore`.
        let mut specific = OsString::from(dockerfile_path);
        specific.push(".dockerignore");
        if has_directory
            && let Some(specific) = read_ignore_file(Path::new(&specific))?
            && let Some(last) = ignore_rules.last_mut()
        {
            *last = specific;
        }
        let dockerfile_path = (dockerfile_path != Path::new(STDIN)).then(|| dockerfile_path.to_owned());
        Ok(Self { dockerfile, dockerfile_path, directories, ignore_rules, checkouts })
    }

    /// Returns the Dockerfile's path and the context directories, or `None` if any comes from Git or stdin.
    pub fn local_paths(&self) -> Option<(&Path, &[PathBuf])> {
        Some((self.dockerfile_path.as_deref().filter(|_| self.checkouts.is_empty())?, &self.directories))
    }

    /// Whether the file at `path` would be sent. `directory` is an index into [`Self::local_paths`].
    pub fn includes_file(&self, directory: usize, path: &Path) -> bool {
        apply_rules(&self.ignore_rules[directory], path) != Inclusion::Exclude
    }

    pub fn list(&self) -> io::Result<Listing> {
        Listing::scan(&self.directories, |number, path| apply_rules(&self.ignore_rules[number], path))
    }

    /// Returns the ID under which nodes cache this context. It includes a secret key, so others cannot guess it.
    pub fn cache_id(&self) -> String {
        let key = ContextStore::open().and_then(|files| files.build_cache_key());
        // If the key cannot be stored, a random key is used and all files are sent for every build.
        let key = key.unwrap_or_else(|_| format!("{:032x}", rand::random::<u128>()));
        let directories = self.directories.iter().map(|it| it.canonicalize().unwrap_or_else(|_| it.clone()));
        directories.fold(key, |id, directory| format!("{id}\0{}", directory.display()))
    }
}

fn apply_rules(rules: &Ignore, path: &Path) -> Inclusion {
    let path = path.to_string_lossy();
    match rules.excludes(&path) {
        false => Inclusion::Include,
        true if rules.may_include_below(&path) => Inclusion::Descend,
        true => Inclusion::Exclude,
    }
}

pub fn read_dockerignore(directory: &Path) -> Result<Ignore> {
    Ok(read_ignore_file(&directory.join(".dockerignore"))?.unwrap_or_default())
}

fn read_ignore_file(path: &Path) -> Result<Option<Ignore>> {
    let Some(file) =
        if_found(std::fs::File::open(path)).map_err(|error| Failure::unreadable(path.display(), error))?
    else {
        return Ok(None);
    };
    let text =
        text_file::read(file, MAX_TEXT_BYTES).map_err(|error| Failure::unreadable(path.display(), error))?;
    text_file::check_lines(&text, |line| line.trim_start().starts_with('#'))
        .map_err(|error| Failure::unreadable(path.display(), error))?;
    let rules = Ignore::parse(&text);
    rules.map(Some).map_err(|error| Failure::failed(format!("{}: {error}", path.display())))
}

fn read_dockerfile(source: impl Read, path: &Path) -> Result<String> {
    let text = text_file::read(source, MAX_TEXT_BYTES)
        .map_err(|error| Failure::unreadable(path.display(), error))?;
    if let Some(first_line) = swarm_build::find_line_with(&text, text_file::INVALID_UTF8_MARKER) {
        let mut lines = text.lines().zip(1..).skip_while(|(_, number)| *number < first_line);
        let invalid = lines.find(|(line, _)| line.contains(text_file::INVALID_UTF8_MARKER));
        let line = invalid.map_or(first_line, |(_, number)| number);
        return Err(Failure::unreadable(path.display(), text_file::invalid_utf8(line as usize)));
    }
    Ok(text.replace(text_file::INVALID_UTF8_MARKER, "\u{fffd}"))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn dockerfile_ignore_file_overrides_the_directory_ignore_file() {
        let home = std::env::temp_dir().join(format!("swarmctl-build-{}", std::process::id()));
        fs::create_dir_all(home.join("deploy")).unwrap();
        for (name, content) in [
            ("deploy/Dockerfile", "FROM scratch"),
            ("Dockerfile", "FROM busybox"),
            (".dockerignore", "*\n!a"),
            ("deploy/Dockerfile.dockerignore", "a"),
        ] {
            fs::write(home.join(name), content).unwrap();
        }
        let takes = |file: Option<&Path>| {
            let source =
                BuildContext::read(&home, file, Vec::new()).unwrap_or_else(|failure| panic!("{failure}"));
            let takes =
                |path: &str| apply_rules(&source.ignore_rules[0], Path::new(path)) == Inclusion::Include;
            (source.dockerfile.clone(), takes("a"), takes("b"))
        };
        assert_eq!(takes(None), ("FROM busybox".to_owned(), true, false));
        assert_eq!(takes(Some(&home.join("deploy/Dockerfile"))), ("FROM scratch".to_owned(), false, true));
        fs::remove_dir_all(home).unwrap();
    }
}
