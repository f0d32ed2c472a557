//! Copies and removes files in a running task, and runs the command of a `sync+exec` rule.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use swarm_proto::task_stream::CHUNK_BYTES;
use swarm_proto::v1;
use swarm_proto::v1::begin_task_stream::What;
use swarm_proto::v1::from_task::Message as TaskReply;
use swarm_proto::v1::to_task::Message as TaskRequest;

use super::rules::Steps;
use crate::connection::client::Client;
use crate::connection::task_stream::copy::{open_stream, send_archive};
use crate::connection::task_stream::{disconnected_error, new_request_stream, send_to_task};
use crate::failure::{Failure, Result};

/// The number of paths per `rm` command, which keeps its arguments below the kernel's limit.
const MAX_REMOVALS_PER_COMMAND: usize = 200;

pub async fn apply(client: &Client, task: &v1::Task, steps: &Steps<'_>) -> Result<()> {
    let removals: Vec<String> =
        steps.removals.iter().map(|path| path.to_string_lossy().into_owned()).collect();
    for paths in removals.chunks(MAX_REMOVALS_PER_COMMAND) {
        let args = ["rm".to_owned(), "-rf".to_owned()].iter().chain(paths).cloned().collect();
        // Root owns the copied files.
        let command = v1::ExecCommand { args, user: "0".to_owned(), ..Default::default() };
        // An image without `rm` can still receive the other files.
        if let Err(failure) = run_command(client, task, &command).await {
            eprintln!("warning: cannot remove deleted files from {}: {}", task.name(), failure.to_one_line());
        }
    }
    if steps.copies.is_empty() {
        return Ok(());
    }
    let request = What::CopyIn(v1::CopyToTask { path: "/".to_owned(), owners: false });
    let mut stream = open_stream(client, &task.id, request).await?;
    stream.next_chunk().await?;
    stream.acknowledge().await;
    let copies = steps.copies.clone();
    send_archive(stream, move |chunks| pack(&copies, io::BufWriter::with_capacity(CHUNK_BYTES, chunks))).await
}

/// Writes an archive to unpack at `/`. It has no entries for parent directories, so those keep their owners and modes.
fn pack(copies: &BTreeMap<PathBuf, PathBuf>, out: impl Write) -> io::Result<()> {
    let mut archive = tar::Builder::new(out);
    for (target, source) in copies {
        match append(&mut archive, target.strip_prefix("/").unwrap_or(target), source) {
            // The file was removed meanwhile, which is a change of its own.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            result => result
                .map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", source.display())))?,
        }
    }
    archive.into_inner()?.flush()
}

/// Appends a file, a symbolic link or an empty directory, and skips other types.
fn append(archive: &mut tar::Builder<impl Write>, name: &Path, source: &Path) -> io::Result<()> {
    let metadata = source.symlink_metadata()?;
    let mut header = tar::Header::new_gnu();
    header.set_metadata(&metadata);
    if metadata.is_symlink() {
        archive.append_link(&mut header, name, fs::read_link(source)?)
    } else if metadata.is_dir() {
        archive.append_data(&mut header, name, io::empty())
    } else if metadata.is_file() {
        // Write exactly the size in the header, even if the file grows or shrinks meanwhile.
        archive.append_data(&mut header, name, File::open(source)?.chain(io::repeat(0)).take(metadata.len()))
    } else {
        Ok(())
    }
}

/// Runs a command and prints its output. Unlike `exec`, this installs no signal handlers, which would outlive the command.
pub async fn run_command(client: &Client, task: &v1::Task, command: &v1::ExecCommand) -> Result<()> {
    let begin = v1::BeginTaskStream { task: task.id.clone(), what: Some(What::Exec(command.clone())) };
    let (outbound, queue) = new_request_stream(begin).await;
    let mut inbound = client.task_streams().exec(queue).await?.into_inner();
    loop {
        match inbound.message().await?.and_then(|message| message.message) {
            Some(TaskReply::Stdout(bytes) | TaskReply::Stderr(bytes)) => {
                eprint!("{}", String::from_utf8_lossy(&bytes));
                send_to_task(&outbound, TaskRequest::Taken(1)).await;
            }
            Some(TaskReply::Ended(ended)) if ended.exit_code == 0 => return Ok(()),
            Some(TaskReply::Ended(ended)) => {
                let program = command.args.first().map_or("", String::as_str);
                return Err(Failure::failed(format!("{program} exited with code {}", ended.exit_code)));
            }
            Some(TaskReply::Refused(refused)) => return Err(Failure::failed(refused.reason)),
            Some(_) => {}
            None => return Err(disconnected_error()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_archive_has_the_files_that_still_exist_under_their_targets() {
        let [local, container] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        fs::write(local.path().join("file"), "text").unwrap();
        fs::create_dir(local.path().join("empty")).unwrap();
        std::os::unix::fs::symlink("file", local.path().join("link")).unwrap();
        let copies = ["file", "empty", "link", "gone"]
            .map(|name| (Path::new("/a/b").join(name), local.path().join(name)));
        let mut archive = Vec::new();
        pack(&copies.into(), &mut archive).unwrap();
        swarm_archive::unpack(archive.as_slice(), container.path(), false).unwrap();
        assert_eq!(fs::read_to_string(container.path().join("a/b/link")).unwrap(), "text");
        assert_eq!(container.path().join("a/b").read_dir().unwrap().count(), 3);
    }
}
