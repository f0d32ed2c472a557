//! `cp`, and the local ends of `volume export` and `volume import`.

use std::fs::File;
use std::io::{self, IsTerminal, Read};
use std::path::Path;
use std::process::ExitCode;

use swarm_archive::{CopyTarget, entry_name, pack, unpack};
use swarm_proto::task_stream::CHUNK_BYTES;
use swarm_proto::v1;
use swarm_proto::v1::begin_task_stream::What;

use super::exec::await_task;
use crate::cli::CopyArgs;
use crate::connection::client::Client;
use crate::connection::task_stream::copy::{open_stream, receive_archive, send_archive};
use crate::failure::{Failure, Result};

pub async fn run(client: &Client, args: CopyArgs) -> Result<ExitCode> {
    match (split_task_path(&args.source), split_task_path(&args.target)) {
        (Some((task, path)), None) => copy_from_task(client, task, path, &args).await,
        (None, Some((task, path))) => copy_to_task(client, task, path, &args).await,
        (Some(_), Some(_)) => Err(Failure::usage("copying between tasks is not supported")
            .hint("use a pipe, e.g. swarmctl cp web.1:/data - | swarmctl cp - web.2:/")),
        (None, None) => Err(Failure::usage("either the source or the destination must be TASK:PATH")
            .hint("swarmctl cp web.1:/etc/hosts ./hosts")),
    }
}

/// Splits `TASK:PATH`, e.g. `web.1:/etc`. Returns `None` for a local path such as `./a:b`.
pub fn split_task_path(text: &str) -> Option<(&str, &str)> {
    text.split_once(':').filter(|(task, _)| !task.is_empty() && !task.contains('/'))
}

/// Copies from a task to this machine. The target `-` writes the archive to stdout.
async fn copy_from_task(client: &Client, task: &str, path: &str, args: &CopyArgs) -> Result<ExitCode> {
    let source_name = entry_name(Path::new(path));
    let (name, destination) = if args.target == "-" {
        (source_name, None)
    } else {
        let destination = CopyTarget::resolve(Path::new(&args.target))
            .map_err(|error| Failure::failed(error.to_string()))?;
        (destination.name.clone().unwrap_or(source_name), Some(destination))
    };
    await_task(client, task).await;
    let copy =
        v1::CopyFromTask { path: path.to_owned(), name, follow: args.follow_link, ..Default::default() };
    let stream = open_stream(client, task, What::CopyOut(copy)).await?;
    let owners = args.archive;
    receive_archive(stream, move |mut archive| match destination {
        Some(destination) => unpack(archive, &destination.directory, owners),
        None => io::copy(&mut archive, &mut io::stdout()).map(drop),
    })
    .await?;
    Ok(ExitCode::SUCCESS)
}

/// Copies from this machine to a task. The source `-` reads an archive from stdin.
async fn copy_to_task(client: &Client, task: &str, path: &str, args: &CopyArgs) -> Result<ExitCode> {
    let source = args.source.clone();
    if source != "-"
        && let Err(error) = std::fs::symlink_metadata(&source)
    {
        return Err(Failure::failed(format!("{source}: {error}")));
    }
    await_task(client, task).await;
    let copy = v1::CopyToTask { path: path.to_owned(), owners: args.archive };
    let mut stream = open_stream(client, task, What::CopyIn(copy)).await?;
    let line = stream.next_chunk().await?.unwrap_or_default();
    stream.acknowledge().await;
    let name = String::from_utf8_lossy(&line).trim_end().to_owned();
    if source == "-" && !name.is_empty() {
        return Err(Failure::usage(format!("cannot extract the archive: {path} is not a directory")));
    }
    let follow = args.follow_link;
    send_archive(stream, move |mut chunks| {
        if source == "-" {
            return io::copy(&mut io::stdin(), &mut chunks).map(drop);
        }
        let source = Path::new(&source);
        let name = if name.is_empty() { entry_name(source) } else { name };
        pack(source, &name, follow, io::BufWriter::with_capacity(CHUNK_BYTES, chunks))
    })
    .await?;
    Ok(ExitCode::SUCCESS)
}

pub async fn export(client: &Client, name: String, node: String) -> Result<()> {
    if io::stdout().is_terminal() {
        return Err(Failure::usage("cannot write a tar archive to a terminal")
            .hint(format!("swarmctl volume export {name} > {name}.tar")));
    }
    let stream =
        open_stream(client, "", What::ExportVolume(v1::ExportVolume { name, node, group: None })).await?;
    receive_archive(stream, |mut archive| io::copy(&mut archive, &mut io::stdout()).map(drop)).await
}

/// Writes the files of a task's container, without its mounts, as a tar archive to `file` or to stdout.
pub async fn export_file_system(client: &Client, task: &str, file: Option<std::path::PathBuf>) -> Result<()> {
    if file.is_none() && io::stdout().is_terminal() {
        return Err(Failure::usage("cannot write a tar archive to a terminal")
            .hint("redirect stdout, or add -o FILE"));
    }
    let content = v1::copy_from_task::Content::FileSystem.into();
    let stream =
        open_stream(client, task, What::CopyOut(v1::CopyFromTask { content, ..Default::default() })).await?;
    receive_archive(stream, move |mut archive| match file {
        Some(file) => io::copy(&mut archive, &mut std::fs::File::create(file)?).map(drop),
        None => io::copy(&mut archive, &mut io::stdout()).map(drop),
    })
    .await
}

/// Opens the archive to import into a volume. Reads stdin if `file` is `None` or `-`.
pub fn open_archive(name: &str, file: Option<&Path>) -> Result<Box<dyn Read + Send>> {
    match file.filter(|file| *file != Path::new("-")) {
        Some(file) => match File::open(file) {
            Ok(archive) => Ok(Box::new(archive)),
            Err(error) => Err(Failure::unreadable(file.display(), error)),
        },
        None if io::stdin().is_terminal() => {
            Err(Failure::usage("no archive was given").hint(format!("swarmctl volume import {name} FILE")))
        }
        None => Ok(Box::new(io::stdin())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_task_is_named_before_a_colon_and_never_holds_a_slash() {
        assert_eq!(split_task_path("web.1:/etc/hosts"), Some(("web.1", "/etc/hosts")));
        assert_eq!(split_task_path("web:"), Some(("web", "")));
        for local in ["./a:b", "/a:b", "a", "-", ":x"] {
            assert_eq!(split_task_path(local), None, "{local}");
        }
    }
}
