//! Git repositories as build contexts. The local `git` fetches them with the user's own credentials.

use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

use crate::failure::{Failure, Result};

/// Checks out `URL#REF:DIR`, e.g. `https://…/shop.git#v1:backend`. Returns `None` for a local path.
pub fn fetch(location: &str) -> Result<Option<(TempDir, PathBuf)>> {
    parse_git_url(location)
        .map(|(address, reference, subdirectory)| check_out(address, reference, subdirectory))
        .transpose()
}

fn check_out(address: &str, reference: &str, subdirectory: &str) -> Result<(TempDir, PathBuf)> {
    let temp_dir = tempfile::tempdir()?;
    let root = temp_dir.path();
    run_git(root, &["init", "--quiet"])?;
    // Add the URL as the remote `origin`, because submodule URLs may be relative to that remote.
    run_git(root, &["remote", "add", "--", "origin", address])?;
    run_git(root, &["fetch", "--quiet", "--depth=1", "--", "origin", reference])?;
    run_git(root, &["checkout", "--quiet", "FETCH_HEAD"])?;
    run_git(root, &["submodule", "--quiet", "update", "--init", "--recursive", "--depth=1"])?;
    // Like Docker, excludes the Git history from the build context.
    std::fs::remove_dir_all(root.join(".git"))?;
    let directory = root
        .join(subdirectory.trim_start_matches('/'))
        .canonicalize()
        .ok()
        .filter(|directory| directory.is_dir());
    match directory.filter(|directory| root.canonicalize().is_ok_and(|root| directory.starts_with(root))) {
        Some(directory) => Ok((temp_dir, directory)),
        None => Err(Failure::failed(format!("directory {subdirectory} not found in repository {address}"))),
    }
}

fn parse_git_url(location: &str) -> Option<(&str, &str, &str)> {
    let (address, fragment) = location.split_once('#').unwrap_or((location, ""));
    let is_web = address.starts_with("https://") || address.starts_with("http://");
    let is_repository = ["git@", "git://", "ssh://"].iter().any(|start| address.starts_with(start))
        || is_web && (address.ends_with(".git") || location.contains('#'));
    let (reference, subdirectory) = fragment.split_once(':').unwrap_or((fragment, ""));
    is_repository.then_some((address, if reference.is_empty() { "HEAD" } else { reference }, subdirectory))
}

fn run_git(directory: &Path, arguments: &[&str]) -> Result<()> {
    let mut git = Command::new("git");
    // Unset these variables: if swarmctl runs in a Git hook, they point to the user's own repository.
    for name in ["GIT_DIR", "GIT_WORK_TREE", "GIT_INDEX_FILE", "GIT_OBJECT_DIRECTORY", "GIT_COMMON_DIR"] {
        git.env_remove(name);
    }
    let done = git.arg("-C").arg(directory).args(arguments).output();
    let done = done.map_err(|error| Failure::failed("cannot run git").cause(error.to_string()))?;
    if done.status.success() {
        return Ok(());
    }
    let text = String::from_utf8_lossy(&done.stderr);
    Err(Failure::failed("cannot fetch the Git repository").cause(text.trim().replace('\n', "; ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn git_urls_are_recognized_and_split() {
        assert_eq!(parse_git_url("."), None);
        assert_eq!(parse_git_url("https://example.com/files.tar"), None);
        assert_eq!(parse_git_url("git@host:shop.git"), Some(("git@host:shop.git", "HEAD", "")));
        let full = "https://host/shop.git#v1:backend";
        assert_eq!(parse_git_url(full), Some(("https://host/shop.git", "v1", "backend")));
        assert_eq!(parse_git_url("https://host/shop#main"), Some(("https://host/shop", "main", "")));
    }

    #[test]
    fn a_directory_of_a_branch_is_fetched_without_its_history() {
        let temp_dir = tempfile::tempdir().expect("a directory");
        std::fs::create_dir(temp_dir.path().join("app")).expect("made");
        std::fs::write(temp_dir.path().join("app/Dockerfile"), "FROM scratch").expect("written");
        let identity = ["-c", "user.name=x", "-c", "user.email=x@example.com"];
        for arguments in [&["init", "--quiet", "--initial-branch=main"][..], &["add", "."]] {
            run_git(temp_dir.path(), arguments).unwrap_or_else(|failure| panic!("{failure}"));
        }
        let commit = [&identity[..], &["commit", "--quiet", "-m", "first"]].concat();
        run_git(temp_dir.path(), &commit).unwrap_or_else(|failure| panic!("{failure}"));
        let address = temp_dir.path().display().to_string();
        let (copy, directory) =
            check_out(&address, "main", "app").unwrap_or_else(|failure| panic!("{failure}"));
        assert!(directory.join("Dockerfile").exists() && !copy.path().join(".git").exists());
        assert!(check_out(&address, "main", "..").is_err());
        assert!(check_out(&address, "other", "").is_err());
    }
}
