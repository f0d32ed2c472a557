//! Uploads changed files into running containers, and changes the file mounts of a service.

use std::fs::File;
use std::time::{Duration, Instant, UNIX_EPOCH};

use bytes::Bytes;
use swarm_compose::text_file;
use swarm_model::{Stack, SystemFields};
use swarm_proto::v1;

use super::plan::{LocalFile, ServicePlan};
use super::read_failure;
use crate::connection::client::Client;
use crate::connection::task_stream::copy;
use crate::deploy::seed_volumes::display_path;
use crate::failure::{Failure, FailureCode, Result};
use crate::services;

/// The file read limit. It exceeds the managers' size limit, so that an oversized file gets their error.
const MAX_FILE_BYTES: usize = 2 << 20;
/// A signal that processes ignore. Agents replace a file in a running container only together with a signal.
///
/// The real signal is sent once, after all files have arrived, and only to the named services.
const NOOP_SIGNAL: &str = "CONT";
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub struct Upload {
    object: v1::FileObject,
    path: String,
    content: Bytes,
    /// The selected services that mount the file, each with its path in the container.
    mounts: Vec<(String, String)>,
}

impl Upload {
    pub fn summary(&self) -> String {
        let kind = kind_name(&self.object);
        format!("  ~ {kind} {}   copy from {}", self.object.name, display_path(&self.path))
    }

    pub async fn send(&self, client: &Client) -> Result<()> {
        let (content, signal) = (Some(self.content.clone()), NOOP_SIGNAL.to_owned());
        client
            .files()
            .update(v1::UpdateFileRequest { content, signal, ..base_update_request(&self.object) })
            .await?;
        Ok(())
    }
}

fn kind_name(object: &v1::FileObject) -> &'static str {
    if object.kind() == v1::FileKind::Secret { "secret" } else { "config" }
}

fn base_update_request(object: &v1::FileObject) -> v1::UpdateFileRequest {
    v1::UpdateFileRequest {
        kind: object.kind,
        file: object.id.clone(),
        version: object.meta.map_or(0, |meta| meta.version),
        labels: object.labels.clone(),
        ..Default::default()
    }
}

async fn get(client: &Client, usage: &v1::FileUse) -> Result<Option<v1::FileObject>> {
    match client.files().get(v1::GetFileRequest { kind: usage.kind, file: usage.source.clone() }).await {
        Err(status) if status.code() == tonic::Code::NotFound => Ok(None),
        found => Ok(Some(found?.into_inner())),
    }
}

fn read(path: &str) -> Result<Bytes> {
    let content = File::open(path).and_then(|file| text_file::read_bytes(file, MAX_FILE_BYTES));
    content.map(Bytes::from).map_err(|error| read_failure(path, &error))
}

/// Returns the files whose local content differs from the services' content.
pub async fn changed_files(client: &Client, plans: &[ServicePlan]) -> Result<Vec<Upload>> {
    let mut uploads: Vec<Upload> = Vec::new();
    for plan in plans {
        for file in plan.kept_files.iter().chain(&plan.added_files) {
            let Some(object) = get(client, &file.file_use).await? else { continue };
            // The local file is the command's input, such as an encrypted file, and not the secret's content.
            if object.labels.is_from_command() {
                continue;
            }
            let content = match read(&file.path) {
                Ok(content) => content,
                Err(failure) => {
                    let reason = failure.to_one_line();
                    eprintln!("warning: {} is not refreshed: {reason}", file.file_use.target);
                    continue;
                }
            };
            let is_current = has_current_version(&object, &file.file_use);
            if is_current && has_content(client, &object, &content).await? || !may_replace(&object, file) {
                continue;
            }
            if is_current && file.file_use.writable && object.kind() == v1::FileKind::Config {
                check_copies_unmodified(client, &plan.service, file, [&object.content, &content]).await?;
            }
            let mount = (plan.service.clone(), file.file_use.target.clone());
            match uploads.iter_mut().find(|upload| upload.object.id == object.id) {
                Some(upload) => upload.mounts.push(mount),
                None => {
                    uploads.push(Upload { object, path: file.path.clone(), content, mounts: vec![mount] })
                }
            }
        }
    }
    Ok(uploads)
}

/// Whether the service uses the file's current version. After a rollback it may use an earlier version.
fn has_current_version(object: &v1::FileObject, usage: &v1::FileUse) -> bool {
    let mut numbers = object.versions.iter().map(|version| version.number);
    let newest = numbers.clone().max();
    usage.version == 0
        || numbers.find(|number| *number >= usage.version).or(newest) == Some(object.current_version)
}

async fn has_content(client: &Client, object: &v1::FileObject, content: &Bytes) -> Result<bool> {
    if object.kind() == v1::FileKind::Config {
        return Ok(object.content == *content);
    }
    // Secrets are unreadable, so send an update with the invalid version 0: the error shows if the content matches.
    let probe = v1::UpdateFileRequest {
        version: 0,
        unchanged_content: Some(content.clone()),
        ..base_update_request(object)
    };
    match client.files().update(probe).await {
        Err(status) if status.code() == tonic::Code::FailedPrecondition => Ok(false),
        Err(status) if status.code() != tonic::Code::Aborted => Err(status.into()),
        Ok(_) | Err(_) => Ok(true),
    }
}

/// Whether the local file may overwrite the secret or config. Warns if that is newer or has another source.
fn may_replace(object: &v1::FileObject, file: &LocalFile) -> bool {
    let Some(source) = &file.declared_source else { return true };
    let newest = object.versions.last().map_or(0, |version| version.created_at);
    let modified = std::fs::metadata(&file.path).and_then(|metadata| metadata.modified());
    let reason = if object.labels.source_path() != Some(source) {
        "it may have been deployed from another file"
    } else if modified.is_ok_and(|at| at < UNIX_EPOCH + Duration::from_micros(newest)) {
        "it is newer than the local file"
    } else if object.is_template {
        "it is a template"
    } else {
        return true;
    };
    eprintln!(
        "warning: {} {} differs from {} and is not refreshed, because {reason}; to deploy the file: swarmctl up",
        kind_name(object),
        object.name,
        display_path(&file.path)
    );
    false
}

/// Fails if a task has written to its copy of the file, because new content would overwrite that copy.
async fn check_copies_unmodified(
    client: &Client,
    service: &str,
    file: &LocalFile,
    accepted: [&Bytes; 2],
) -> Result<()> {
    let (target, path) = (&file.file_use.target, display_path(&file.path));
    for task in running_tasks(client, service).await? {
        // The task may have exited by now.
        let Ok(content) = copy::read_file(client, &task.id, target, MAX_FILE_BYTES).await else { continue };
        if !accepted.iter().any(|accepted| **accepted == content) {
            let name = task.name();
            return Err(Failure::failed(format!("cannot copy {path} to {target} in {name}"))
                .cause("the file changed both locally and in the container")
                .hint(format!(
                    "to keep the container's version: swarmctl cp {}:{target} {path}; to discard it: swarmctl up",
                    task.id
                )));
        }
    }
    Ok(())
}

/// Returns the tasks whose containers run and are not being stopped.
async fn running_tasks(client: &Client, service: &str) -> Result<Vec<v1::Task>> {
    let mut tasks = client.tasks_of(&services::get(client, service).await?.id).await?;
    tasks.retain(|task| {
        let is_waiting = task.container_restarts().is_waiting;
        task.desired() == v1::DesiredState::Running && task.has_container() && !is_waiting
    });
    Ok(tasks)
}

/// Waits until the containers of all services except `replaced` show the uploaded content.
pub async fn await_delivery(client: &Client, uploads: &[Upload], replaced: &[String]) -> Result<()> {
    let deadline = Instant::now() + DELIVERY_TIMEOUT;
    for upload in uploads {
        for (service, target) in upload.mounts.iter().filter(|(service, _)| !replaced.contains(service)) {
            while let Some((task, cause)) =
                find_outdated_task(client, service, target, &upload.content).await?
            {
                if Instant::now() >= deadline {
                    let what = format!("timed out waiting for the new content of {target} in {task}");
                    return Err(Failure::new(FailureCode::Timeout, what)
                        .cause(cause)
                        .hint(format!("swarmctl explain {task}")));
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    }
    Ok(())
}

/// Returns the name of a task that does not have `content` at `target`, and the reason.
async fn find_outdated_task(
    client: &Client,
    service: &str,
    target: &str,
    content: &Bytes,
) -> Result<Option<(String, String)>> {
    for task in running_tasks(client, service).await? {
        let cause = match copy::read_file(client, &task.id, target, MAX_FILE_BYTES).await {
            Ok(found) if found == *content => continue,
            Ok(_) => "the container still has other content".to_owned(),
            Err(failure) if failure.code == FailureCode::NotAllowed => return Err(failure),
            Err(failure) => failure.to_one_line(),
        };
        return Ok(Some((task.name(), cause)));
    }
    Ok(None)
}

/// Adds and removes file mounts, which replaces the service's tasks.
pub async fn change_mounts(client: &Client, stack: &str, plan: &ServicePlan) -> Result<v1::Service> {
    let mut created = Vec::new();
    let changed = async {
        for file in &plan.added_files {
            if get(client, &file.file_use).await?.is_none() {
                let (kind, name, content) =
                    (file.file_use.kind, file.file_use.source.clone(), read(&file.path)?);
                let request = v1::CreateFileRequest { kind, name, content, ..Default::default() };
                created.push(client.files().create(request).await?.into_inner());
            }
        }
        let edit = |spec: &mut v1::ServiceSpec| {
            let files = &mut spec.task.get_or_insert_default().container.get_or_insert_default().files;
            files.retain(|usage| !plan.removed_files.contains(usage));
            files.extend(plan.added_files.iter().map(|file| file.file_use.clone()));
        };
        services::edit_spec(client, &plan.service, edit).await
    };
    let changed = changed.await;
    // Add the stack label only after the files are mounted, because the leader removes a stack's unused files.
    for object in created {
        let labels = [(Stack::LABEL.to_owned(), stack.to_owned())].into();
        client.files().update(v1::UpdateFileRequest { labels, ..base_update_request(&object) }).await?;
    }
    changed
}
