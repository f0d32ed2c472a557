//! `/secrets` and `/configs`.

use axum::http::StatusCode;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bollard_stubs::models as docker;
use bytes::Bytes;
use swarm_proto::v1;
use swarm_proto::v1::FileKind;

use super::services::precondition_error;
use crate::call::ApiCall;
use crate::error::{Error, Result, none_if_not_found};
use crate::from_docker::{is_set, reject_if_set, sorted_map, str_or_empty};
use crate::response::{created, empty, json};
use crate::to_docker;

pub async fn list(call: ApiCall, kind: FileKind) -> Result {
    let filters = call.filters(&["id", "name", "names", "label"])?;
    let mut files = call.cluster().list_files(kind).await?;
    files.retain(|file| {
        filters.matches_prefix("id", &file.id)
            && filters.matches_prefix("name", &file.name)
            && filters.matches_exact("names", &file.name)
            && filters.matches_labels("label", &file.labels)
    });
    if kind == FileKind::Secret {
        return json(files.iter().map(to_docker::secret).collect::<Vec<_>>());
    }
    // Docker lists configs with their contents.
    let mut configs = Vec::new();
    for file in files {
        configs.extend(none_if_not_found(get(&call, kind, &file.id).await)?.as_ref().map(to_docker::config));
    }
    json(configs)
}

async fn get(call: &ApiCall, kind: FileKind, name: &str) -> Result<v1::FileObject> {
    let request = v1::GetFileRequest { kind: kind.into(), file: name.to_owned() };
    let mut file = call.cluster().files().get(request).await?.into_inner();
    if call.cluster().is_restricted {
        file.content.clear();
    }
    Ok(file)
}

pub async fn inspect(call: ApiCall, kind: FileKind) -> Result {
    let file = get(&call, kind, &call.id).await?;
    if kind == FileKind::Secret { json(to_docker::secret(&file)) } else { json(to_docker::config(&file)) }
}

fn decode_content(data: &str) -> Result<Bytes> {
    let decoded = BASE64_STANDARD.decode(data.replace(['\r', '\n'], ""));
    decoded.map(Bytes::from).map_err(|_| Error::invalid("invalid Data: must be base64"))
}

/// Whether the content is a template. Fails for the drivers that would have to produce the content.
fn is_template(driver: Option<docker::Driver>, templating: Option<docker::Driver>) -> Result<bool> {
    // Docker's only template driver has no options.
    let docker::Driver { name, options: _ } = templating.unwrap_or_default();
    reject_if_set(&[
        ("an external secret driver", is_set(&driver)),
        ("a template driver other than \"golang\"", !matches!(name.as_str(), "" | "golang")),
    ])?;
    Ok(!name.is_empty())
}

/// A config's spec has the fields of a secret's spec, except for `Driver`.
pub async fn create(call: ApiCall, kind: FileKind) -> Result {
    let docker::SecretSpec { name, labels, data, driver, templating } = call.json().await?;
    let request = v1::CreateFileRequest {
        kind: kind.into(),
        is_template: is_template(driver, templating)?,
        content: decode_content(str_or_empty(&data))?,
        name: name.unwrap_or_default(),
        labels: sorted_map(labels),
    };
    let id = call.cluster().files().create(request).await?.into_inner().id;
    created(docker::ServiceCreateResponse { id: Some(id), warnings: None })
}

/// Updates the labels. As in Docker, nothing else can change.
pub async fn update(call: ApiCall, kind: FileKind) -> Result {
    let version = call.object_version()?;
    let docker::SecretSpec { name, labels, data, driver, templating } = call.json().await?;
    let current = get(&call, kind, &call.id).await?;
    reject_if_set(&[
        ("renaming a secret or config", is_set(&name) && str_or_empty(&name) != current.name),
        ("adding a template driver", is_template(driver, templating)? && !current.is_template),
    ])?;
    // Only verify the content: `docker stack deploy` always resends it, and storing it would restart the services.
    let unchanged_content = to_docker::non_default(&decode_content(str_or_empty(&data))?);
    let request = v1::UpdateFileRequest {
        kind: kind.into(),
        file: current.id,
        version,
        content: None,
        labels: sorted_map(labels),
        signal: String::new(),
        unchanged_content,
    };
    call.cluster().files().update(request).await.map_err(precondition_error)?;
    empty(StatusCode::OK)
}

pub async fn remove(call: ApiCall, kind: FileKind) -> Result {
    call.cluster()
        .files()
        .remove(v1::RemoveFileRequest { kind: kind.into(), file: call.id.clone() })
        .await
        .map_err(precondition_error)?;
    empty(StatusCode::NO_CONTENT)
}
