//! Names the secrets that a change gives to tasks. Anyone who can run a task with a secret can read that secret.

use std::collections::BTreeSet;

use swarm_model::stored_text::audit::file_field;
use swarm_model::{ChangeDetail, FieldChange, FieldValue, FileKind, ServiceSpec};

use crate::store::{Action, Store};

/// The number of names that one event stores. Fewer may fit into its displayed text.
const MAX_NAMED_SECRETS: usize = 64;

/// Adds the secrets of `action` to its typed detail. `store` is the state before the action.
pub(super) fn name_secrets(store: &Store, action: &Action, detail: ChangeDetail) -> ChangeDetail {
    let given = given_secrets(store, action).into_iter();
    let secrets: Vec<String> = given.take(MAX_NAMED_SECRETS).map(str::to_owned).collect();
    match detail {
        _ if secrets.is_empty() => detail,
        ChangeDetail::ServiceCreated { image, mode } => {
            ChangeDetail::ServiceCreatedWithSecrets { image, mode, secrets }
        }
        ChangeDetail::Deployed(changes) => ChangeDetail::DeployedWithSecrets { changes, secrets },
        // An update already lists them. They follow the image, so that other options cannot push them out of the event.
        ChangeDetail::Options(mut fields) => {
            let given: Vec<_> = secrets.iter().map(|name| file_field(FileKind::Secret, name)).collect();
            let is_given = |it: &FieldChange| it.before == FieldValue::Unset && given.contains(&it.field);
            fields.sort_by_key(|it| (it.field != FieldChange::IMAGE_FIELD, !is_given(it)));
            ChangeDetail::Options(fields)
        }
        other => other,
    }
}

fn given_secrets<'a>(store: &'a Store, action: &'a Action) -> BTreeSet<&'a str> {
    match action {
        Action::CreateService(new) => secrets_of(&new.spec),
        Action::UpdateService(update) => {
            let before = store.service(update.service).map(|it| secrets_of(&it.spec)).unwrap_or_default();
            &secrets_of(&update.spec) - &before
        }
        Action::DeployStack(deployment) => {
            deployment.parts.iter().flat_map(|part| given_secrets(store, part)).collect()
        }
        _ => BTreeSet::new(),
    }
}

fn secrets_of(spec: &ServiceSpec) -> BTreeSet<&str> {
    let files = spec.task.container.files.iter().map(|usage| &usage.file);
    files.filter(|file| file.kind == FileKind::Secret).map(|file| file.name.as_str()).collect()
}
