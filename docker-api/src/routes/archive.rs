//! `docker cp`, `export` and `diff`: the files of a container, whether or not it runs.

use std::io::Write;
use std::path::Path;
use std::time::Duration;

use axum::http::StatusCode;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use flate2::write::MultiGzDecoder;
use serde::Serialize;
use swarm_client::{Api, ContainerState, first_placement};
use swarm_proto::v1;
use swarm_proto::v1::begin_task_stream::What;
use swarm_proto::v1::copy_from_task::Content;
use swarm_proto::v1::from_task::Message as Received;

use crate::call::ApiCall;
use crate::cluster::Cluster;
use crate::container::Container;
use crate::error::{Error, Result};
use crate::response::{TAR_CONTENT_TYPE, empty, json, stream};
use crate::task_stream::{TaskSender, TaskStream};
use crate::to_docker::format_time;

/// Enough bytes for the first tar entry's header, with the longest name and link target.
const HEADER_BYTES: usize = 16 << 10;
/// The first byte of gzip data. A tar archive starts with a file name instead.
const GZIP_FIRST_BYTE: u8 = 0x1f;
/// The amount of gzip data that is decompressed at once. It can expand a thousandfold.
const GZIP_STEP_BYTES: usize = 4 << 10;
const SIZE_TIMEOUT: Duration = Duration::from_secs(30);
/// Nodes send no longer list of changes.
const MAX_CHANGES_BYTES: usize = 64 << 20;
/// Bits of Go's `os.FileMode`.
const MODE_DIRECTORY: u32 = 1 << 31;
const MODE_SYMLINK: u32 = 1 << 27;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct PathStat {
    name: String,
    size: u64,
    mode: u32,
    mtime: Option<String>,
    link_target: String,
}

pub struct ArchiveTransfer {
    stream: TaskStream,
    errors: Vec<u8>,
}

impl ArchiveTransfer {
    async fn open(cluster: &Cluster, container: &Container, request: What) -> Result<Self> {
        let stream = TaskStream::open(cluster, &task_with_files(cluster, container).await?, request).await?;
        Ok(Self { stream, errors: Vec::new() })
    }

    /// Returns `None` at the end. After an error, the output so far is incomplete.
    pub async fn next_chunk(&mut self) -> Result<Option<Bytes>> {
        read_chunk(self, StatusCode::INTERNAL_SERVER_ERROR).await
    }
}

/// Returns the ID of a task whose node has the container's files.
async fn task_with_files(cluster: &Cluster, container: &Container) -> Result<String> {
    if !container.outlives_tasks() || container.state() != ContainerState::Created {
        return Ok(container.task_id().to_owned());
    }
    // The work continues if the client disconnects, so that the service does not stay held.
    let placed = tokio::spawn(first_placement::place(
        Api::clone(cluster),
        container.service.id.clone(),
        container.slot,
    ));
    Ok(placed.await.map_err(|error| Error::failed(error.to_string()))??.id)
}

async fn open(call: &ApiCall, request: What) -> Result<ArchiveTransfer> {
    ArchiveTransfer::open(call.cluster(), &Container::find(call.cluster(), &call.id).await?, request).await
}

fn content_request(content: Content) -> What {
    What::CopyOut(v1::CopyFromTask { content: content.into(), ..Default::default() })
}

/// Streams the container's changes as an uncompressed OCI layer, without its mounts. With `pause`, the node pauses a
/// running container until the transfer ends or is dropped.
pub async fn open_layer(cluster: &Cluster, container: &Container, pause: bool) -> Result<ArchiveTransfer> {
    let request = v1::CopyFromTask { content: Content::Layer.into(), pause, ..Default::default() };
    ArchiveTransfer::open(cluster, container, What::CopyOut(request)).await
}

/// Returns the disk usage of the container's changes, or 0 if it never ran or its node does not report the usage.
pub async fn layer_bytes(cluster: &Cluster, container: &Container) -> u64 {
    let measure = async {
        let task = &container.task.as_ref()?.id;
        match TaskStream::request(cluster, task, content_request(Content::Size)).await.ok()? {
            Received::Stdout(text) => std::str::from_utf8(&text).ok()?.parse::<u64>().ok(),
            _ => None,
        }
    };
    tokio::time::timeout(SIZE_TIMEOUT, measure).await.ok().flatten().unwrap_or(0)
}

pub async fn export(call: ApiCall) -> Result {
    let mut archive = open(&call, content_request(Content::FileSystem)).await?;
    let mut next = archive.next_chunk().await?;
    stream(TAR_CONTENT_TYPE, |output| async move {
        while let Some(data) = next {
            output.send_bytes(data).await;
            next = archive.next_chunk().await?;
        }
        Ok(())
    })
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct FileChange {
    path: String,
    kind: usize,
}

pub async fn changes(call: ApiCall) -> Result {
    let mut transfer = open(&call, content_request(Content::Changes)).await?;
    let mut list = Vec::new();
    while let Some(data) = transfer.next_chunk().await? {
        list.extend_from_slice(&data);
        if list.len() > MAX_CHANGES_BYTES {
            return Err(Error::failed("too many files have changed to list them"));
        }
    }
    let parse = |record: &[u8]| {
        let (letter, path) = record.split_first()?;
        // Docker numbers the kinds in this order.
        let kind = b"CAD".iter().position(|it| it == letter)?;
        Some(FileChange { path: String::from_utf8_lossy(path).into_owned(), kind })
    };
    json(list.split(|byte| *byte == 0).filter_map(parse).collect::<Vec<_>>())
}

/// Returns the `path` parameter as an absolute path. Docker's paths are relative to the container's root.
fn absolute_path_param(call: &ApiCall) -> Result<String> {
    Ok(format!("/{}", call.required_query("path")?.trim_start_matches('/')))
}

/// Reads the next chunk of output. If the copy fails, the error has the HTTP status `failure`.
async fn read_chunk(
    ArchiveTransfer { stream, errors }: &mut ArchiveTransfer,
    failure: StatusCode,
) -> Result<Option<Bytes>> {
    loop {
        match stream.next().await? {
            Received::Stdout(data) => return Ok(Some(data)),
            Received::Stderr(text) if errors.len() < HEADER_BYTES => errors.extend_from_slice(&text),
            Received::Ended(ended) if ended.exit_code == 0 => return Ok(None),
            Received::Ended(_) => {
                return Err(Error::new(failure, String::from_utf8_lossy(errors).trim_end()));
            }
            Received::Refused(refused) => return Err(Error::conflict(refused.reason)),
            _ => {}
        }
    }
}

/// Serves GET and HEAD. HEAD drops the body, which cancels the copy.
pub async fn download(call: ApiCall) -> Result {
    let path = absolute_path_param(&call)?;
    let name = swarm_archive::entry_name(Path::new(&path));
    let mut archive =
        open(&call, What::CopyOut(v1::CopyFromTask { path: path.clone(), name, ..Default::default() }))
            .await?;
    let (mut start, mut next) = (Vec::new(), read_chunk(&mut archive, StatusCode::NOT_FOUND).await?);
    while let Some(data) = next.take_if(|_| start.len() < HEADER_BYTES) {
        start.extend_from_slice(&data);
        // A missing path produces an empty archive and then an error, so an error after only zeros means 404.
        let is_empty = start.iter().all(|byte| *byte == 0);
        next = read_chunk(
            &mut archive,
            if is_empty { StatusCode::NOT_FOUND } else { StatusCode::INTERNAL_SERVER_ERROR },
        )
        .await?;
    }
    let stat = stat_first_entry(Path::new(&path), &start)
        .ok_or_else(|| Error::invalid(format!("{path} is not a file, directory or symbolic link")))?;
    let stat = BASE64_STANDARD.encode(serde_json::to_vec(&stat).expect("a struct of plain values"));
    let mut response = stream(TAR_CONTENT_TYPE, |output| async move {
        output.send_bytes(start).await;
        while let Some(data) = next {
            output.send_bytes(data).await;
            next = read_chunk(&mut archive, StatusCode::INTERNAL_SERVER_ERROR).await?;
        }
        Ok(())
    })?;
    response.headers_mut().insert("x-docker-container-path-stat", stat.try_into().expect("base64 is ASCII"));
    Ok(response)
}

fn stat_first_entry(path: &Path, archive: &[u8]) -> Option<PathStat> {
    let mut archive = tar::Archive::new(archive);
    let entry = archive.entries().ok()?.next()?.ok()?;
    let kind = match entry.header().entry_type() {
        tar::EntryType::Directory => MODE_DIRECTORY,
        tar::EntryType::Symlink => MODE_SYMLINK,
        _ => 0,
    };
    let link = entry.link_name().ok()?.map(|target| path_clean::clean(path.with_file_name(&*target)));
    Some(PathStat {
        name: swarm_archive::entry_name(path),
        size: entry.size(),
        mode: kind | entry.header().mode().ok()? & 0o777,
        mtime: format_time(entry.header().mtime().ok()?.saturating_mul(1_000_000)),
        link_target: link.unwrap_or_default().to_string_lossy().into_owned(),
    })
}

/// Extracts the request's archive. The archive's owners are kept with and without `copyUIDGID`. A file never replaces a
/// directory or the reverse, whatever `noOverwriteDirNonDir` is.
pub async fn upload(call: ApiCall) -> Result {
    // The trailing slash requires the target to be an existing directory.
    let path = format!("{}/", absolute_path_param(&call)?.trim_end_matches('/'));
    let unpacked = unpack(&call, path).await;
    call.discard_body().await;
    unpacked.and_then(|()| empty(StatusCode::OK))
}

async fn unpack(call: &ApiCall, path: String) -> Result<()> {
    let mut archive = open(call, What::CopyIn(v1::CopyToTask { path, owners: true })).await?;
    read_chunk(&mut archive, StatusCode::NOT_FOUND).await?;
    let sender = archive.stream.sender.clone();
    let send = async {
        send_body(call, &sender).await?;
        sender.close_input().await;
        std::future::pending().await
    };
    tokio::select! {
        result = send => result,
        result = archive.next_chunk() => result.map(drop),
    }
}

/// Sends the request's body, and decompresses it if it is gzip data.
async fn send_body(call: &ApiCall, sender: &TaskSender) -> Result<()> {
    let invalid = |error| Error::invalid(format!("cannot decompress the archive: {error}"));
    let (mut is_gzip, mut decoder) = (None, MultiGzDecoder::new(Vec::new()));
    while let Some(data) = call.next_chunk().await? {
        is_gzip = is_gzip.or(data.first().map(|byte| *byte == GZIP_FIRST_BYTE));
        if is_gzip != Some(true) {
            sender.send_input(data).await;
            continue;
        }
        for step in data.chunks(GZIP_STEP_BYTES) {
            decoder.write_all(step).map_err(invalid)?;
            sender.send_input(std::mem::take(decoder.get_mut()).into()).await;
        }
    }
    if is_gzip == Some(true) {
        sender.send_input(decoder.finish().map_err(invalid)?.into()).await;
    }
    Ok(())
}
