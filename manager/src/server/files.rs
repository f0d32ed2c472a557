//! The gRPC service for secrets and configs. A secret's content is sent only to nodes, never to clients.

use swarm_manager_core::api::{CreateFile, FileView, GetFile, ListFiles, RemoveFile, UpdateFile};
use swarm_model::{FileContent, FileKind, FileVersion, Principal};
use swarm_proto::convert::WireField;
use swarm_proto::v1;
use swarm_proto::v1::files_server::Files;
use tonic::{Request, Response, Status};

use super::Reply;
use super::callers::{principal, split_principal};
use super::grpc_status::from_convert_error;
use crate::operations::Operations;

impl Files for Operations {
    async fn create(&self, request: Request<v1::CreateFileRequest>) -> Reply<v1::FileObject> {
        let (by, request) = split_principal(request)?;
        Ok(Response::new(wire_file(&self.command(by, create_command(request)?).await?)))
    }

    async fn list(&self, request: Request<v1::ListFilesRequest>) -> Reply<v1::ListFilesResponse> {
        let by = principal(&request)?;
        let files = self.query(&by, ListFiles(model_kind(request.into_inner().kind())?)).await?;
        Ok(Response::new(v1::ListFilesResponse { files: files.iter().map(wire_file).collect() }))
    }

    async fn get(&self, request: Request<v1::GetFileRequest>) -> Reply<v1::FileObject> {
        let by = principal(&request)?;
        let request = request.into_inner();
        let found = self.query(&by, GetFile(model_kind(request.kind())?, request.file)).await?;
        let current = found.file.resolve_version(0).filter(|_| found.file.kind == FileKind::Config);
        let content = current.map(|(_, version)| version.content.0.clone()).unwrap_or_default();
        Ok(Response::new(v1::FileObject { content, ..wire_file(&found) }))
    }

    async fn update(&self, request: Request<v1::UpdateFileRequest>) -> Reply<v1::FileObject> {
        let (by, request) = split_principal(request)?;
        let kind = model_kind(request.kind())?;
        let v1::UpdateFileRequest { file, version, labels, content, signal, unchanged_content, .. } = request;
        if let Some(expected) = unchanged_content {
            self.check_content(&by, GetFile(kind, file.clone()), &FileContent(expected)).await?;
        }
        let (content, signal) = (content.map(FileContent), Some(signal).filter(|signal| !signal.is_empty()));
        let update = UpdateFile { kind, file, version, labels, content, signal };
        Ok(Response::new(wire_file(&self.command(by, update).await?)))
    }

    async fn remove(&self, request: Request<v1::RemoveFileRequest>) -> Reply<v1::RemoveFileResponse> {
        let (by, request) = split_principal(request)?;
        let kind = model_kind(request.kind())?;
        self.command(by, RemoveFile { kind, file: request.file }).await?;
        Ok(Response::new(v1::RemoveFileResponse {}))
    }
}

impl Operations {
    /// Fails if the content differs from `expected`. The update's version check catches any later change.
    async fn check_content(
        &self,
        by: &Principal,
        query: GetFile,
        expected: &FileContent,
    ) -> Result<(), Status> {
        let file = self.query(by, query).await?.file;
        if file.resolve_version(0).is_some_and(|(_, current)| current.content == *expected) {
            return Ok(());
        }
        let (kind, name) = (file.kind, &file.name);
        Err(Status::failed_precondition(format!(
            "cannot change the content of {kind} {name}: this request can update only its labels; use a new \
             name, or run `swarmctl {kind} update {name} FILE`"
        )))
    }
}

pub(super) fn create_command(request: v1::CreateFileRequest) -> Result<CreateFile, Status> {
    let kind = model_kind(request.kind())?;
    let v1::CreateFileRequest { name, labels, content, is_template, .. } = request;
    Ok(CreateFile { kind, name, labels, content: FileContent(content), is_template })
}

fn model_kind(kind: v1::FileKind) -> Result<FileKind, Status> {
    kind.to_model().map_err(from_convert_error)
}

fn wire_file(FileView { file, used_by }: &FileView) -> v1::FileObject {
    let version = |(number, version): (&u64, &FileVersion)| v1::file_object::Version {
        number: *number,
        created_at: version.created_at.as_micros(),
    };
    v1::FileObject {
        id: file.id.to_string(),
        meta: Some(v1::Meta::new(file.version, file.created_at, file.updated_at)),
        kind: file.kind.to_wire(),
        name: file.name.clone(),
        labels: file.labels.clone(),
        versions: file.versions.iter().map(version).collect(),
        used_by: used_by.clone(),
        content: bytes::Bytes::new(),
        is_template: file.is_template(),
        current_version: file.current_version(),
    }
}
