//! Finds the local edits of paths that services mount from another machine. A deployment never writes there.

use std::collections::BTreeMap;
use std::fs::{self, Metadata};
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};

use swarm_proto::v1;

use crate::connection::client::Client;
use crate::connection::task_stream::copy;
use crate::deploy::directory_stats::walk;
use crate::deploy::seed_volumes::{display_path, is_placeholder};
use crate::failure::Failure;

const MAX_COMPARED_BYTES: u64 = 64 << 20;
const MAX_COMPARED_FILES: usize = 100_000;

#[derive(Debug)]
pub struct RemotePath {
    pub(super) source: String,
    pub(super) volume: v1::Volume,
    /// Whether no service writes to the path, and the Compose file does not state its storage.
    pub(super) is_content: bool,
}

#[derive(Debug, PartialEq, Eq)]
enum Comparison {
    Equal,
    /// This local file is missing on the node, or differs from the node's and is not older.
    Edited(PathBuf),
    /// The node has further or newer files, or the path cannot be compared.
    Unknown,
}

/// Call this for a deployment that changes nothing. Returns the paths that may have undelivered edits, and an error if one
/// has, because the command then does nothing of what it was run for.
pub async fn find_undelivered(client: &Client, paths: &[RemotePath]) -> (Vec<String>, Option<Failure>) {
    let (mut undelivered, mut rejection) = (Vec::new(), None);
    for RemotePath { source, volume, is_content } in paths {
        let ((sender, result), root) = (std::sync::mpsc::channel(), PathBuf::from(source));
        if *is_content {
            // The comparison may end the export early, which then fails.
            let read = move |archive: &mut dyn Read| compare(&root, archive).map(|it| drop(sender.send(it)));
            let _ = copy::read_volume(client, volume.name.clone(), read).await;
        }
        let (path, name) = (display_path(source), &volume.name);
        let result = result.try_recv().unwrap_or(Comparison::Unknown);
        if let (Comparison::Edited(file), Some(directory)) = (&result, &volume.directory) {
            let failure = Failure::failed(format!(
                "cannot deliver the local changes in {path}, e.g. to {}",
                file.display()
            ));
            let cause = format!(
                "services use {} on their node, which a deployment from here never changes",
                directory.path
            );
            rejection = Some(failure.cause(cause).hint(format!(
                "change the files there; or to upload {path} from now on: swarmctl down && swarmctl volume rm {name} && \
                 swarmctl up; or to keep the node's files: swarmctl up --merge-local-files"
)));
        }
        undelivered.extend((result != Comparison::Equal).then_some(path));
    }
    (undelivered, rejection)
}

fn compare(root: &Path, archive: &mut dyn Read) -> io::Result<Comparison> {
    let base = root.parent().filter(|_| root.is_file()).unwrap_or(root);
    let counts =
        |path: &Path| !is_placeholder(path) && path.iter().all(|it| it != ".git" && it != ".DS_Store");
    let mut local: BTreeMap<PathBuf, Metadata> = BTreeMap::new();
    walk(root, |path, found| {
        let path = path.strip_prefix(base).ok().filter(|it| found.is_file() && counts(it));
        local.extend(path.map(|it| (it.to_owned(), found.clone())));
        local.len() < MAX_COMPARED_FILES
    })?;
    let (mut archive, mut result) = (tar::Archive::new(archive.take(MAX_COMPARED_BYTES)), Comparison::Equal);
    for entry in archive.entries()? {
        let mut entry = entry?;
        let path: PathBuf = entry.path()?.components().filter(|it| *it != Component::CurDir).collect();
        let found = local.remove(&path);
        if !entry.header().entry_type().is_file() || !counts(&path) {
            continue;
        }
        let mut stored = Vec::new();
        if entry.read_to_end(&mut stored)? as u64 != entry.size() {
            return Ok(Comparison::Unknown);
        }
        match found {
            Some(it) if it.len() == entry.size() && fs::read(base.join(&path))? == stored => {}
            Some(it) if u64::try_from(it.mtime()).unwrap_or(0) >= entry.header().mtime()? => {
                return Ok(Comparison::Edited(path));
            }
            Some(_) | None => result = Comparison::Unknown,
        }
    }
    // A complete archive has a second end marker.
    archive.into_inner().read_exact(&mut [0])?;
    Ok(local.into_keys().next().filter(|_| result == Comparison::Equal).map_or(result, Comparison::Edited))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_newer_or_added_local_file_is_an_edit() {
        let home = tempfile::tempdir().unwrap();
        ["a", "b", ".gitkeep"].iter().for_each(|name| fs::write(home.path().join(name), "1").unwrap());
        let (old, new, same) = (1, u64::from(u32::MAX), ("./a", "1", 1));
        for (stored, expected) in [
            (vec![same, ("b", "1", new)], Comparison::Equal),
            (vec![same, ("b", "2", old)], Comparison::Edited("b".into())),
            (vec![same], Comparison::Edited("b".into())),
            (vec![same, ("b", "2", new)], Comparison::Unknown),
            (vec![same, ("c", "1", old)], Comparison::Unknown),
        ] {
            let mut archive = tar::Builder::new(Vec::new());
            for (name, text, modified) in &stored {
                let mut header = tar::Header::new_gnu();
                header.set_size(1);
                header.set_mtime(*modified);
                archive.append_data(&mut header, name, text.as_bytes()).unwrap();
            }
            let bytes = archive.into_inner().unwrap();
            assert_eq!(compare(home.path(), &mut &bytes[..]).unwrap(), expected, "{stored:?}");
            assert!(compare(home.path(), &mut &bytes[..1024]).is_err(), "a truncated export proves nothing");
        }
    }
}
