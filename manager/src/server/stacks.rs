//! The `Stacks` gRPC service.

use std::collections::BTreeMap;
use std::time::Duration;

use swarm_manager_core::api::{
    ChangeAction, ClientIntent, CountDefaults, CreateFile, DeployStack, DeploymentView, ExitedPolicy,
    GetStack, ListSilentCopies, ListStacks, PreviewRequest, RemoveStack, RollbackStack, StackChange,
    StackSpec, StackView, TaskIntent, VerifyStack, VerifyStep,
};
use swarm_model::{
    BackupSchedule, FieldChange, FieldValue, FileKind, RevisionOutcome, Stack, StackRevision, stored_text,
};
use swarm_proto::convert::WireField;
use swarm_proto::v1::stack::revision::Outcome;
use swarm_proto::v1::stacks_server::Stacks;
use swarm_proto::v1::verify_stack_request::Step;
use swarm_proto::{SCOPED_TRAILER, v1};
use tonic::metadata::MetadataValue;
use tonic::{Request, Response, Status};

use super::callers::{principal, split_principal};
use super::grpc_status::from_convert_error;
use super::{Reply, files, networks, services, volumes};
use crate::images::QueryRegistry;
use crate::operations::Operations;

impl Stacks for Operations {
    async fn deploy(&self, request: Request<v1::DeployStackRequest>) -> Reply<v1::DeployStackResponse> {
        let (by, request) = split_principal(request)?;
        let refresh = if request.ask_registries { QueryRegistry::Yes } else { QueryRegistry::No };
        let lists_image_volumes = request.list_image_volumes;
        let (mut deploy, lookup_modes) = parse_deployment(request)?;
        let (view, images) = self.deploy_stack(by, &mut deploy, lookup_modes, refresh).await?;
        let mut response = wire_deployment(view);
        if lists_image_volumes {
            response.image_volumes =
                self.image_volumes(images).await.into_iter().map(image_volumes).collect();
        }
        Ok(Response::new(response))
    }

    async fn list(&self, request: Request<v1::ListStacksRequest>) -> Reply<v1::ListStacksResponse> {
        let by = principal(&request)?;
        let without_revisions = |view: &StackView| v1::Stack { revisions: Vec::new(), ..wire_stack(view) };
        let stacks = self.query(&by, ListStacks).await?.iter().map(without_revisions).collect();
        Ok(Response::new(v1::ListStacksResponse { stacks }))
    }

    async fn get(&self, request: Request<v1::GetStackRequest>) -> Reply<v1::Stack> {
        let by = principal(&request)?;
        let name = request.into_inner().name;
        // The mark depends only on the name, so it does not reveal whether the stack exists.
        let is_foreign = by.scope().is_some_and(|scope| !scope.allows_stack(&name));
        let view = self.query(&by, GetStack(name)).await.map_err(|error| {
            let mut status = Status::from(error);
            if is_foreign {
                status.metadata_mut().insert(SCOPED_TRAILER, MetadataValue::from_static("1"));
            }
            status
        })?;
        Ok(Response::new(wire_stack(&view)))
    }

    async fn rollback(&self, request: Request<v1::RollbackStackRequest>) -> Reply<v1::DeployStackResponse> {
        let (by, request) = split_principal(request)?;
        let rollback = RollbackStack {
            name: request.name,
            to_revision: Some(request.to_revision).filter(|revision| *revision != 0),
            version: expected_version(request.version),
            dry_run: request.dry_run,
            keep_failed: request.keep_failed,
        };
        Ok(Response::new(wire_deployment(self.command(by, rollback).await?)))
    }

    async fn verify(&self, request: Request<v1::VerifyStackRequest>) -> Reply<v1::DeployStackResponse> {
        let (by, request) = split_principal(request)?;
        let step = match request.step() {
            Step::Unspecified => {
                return Err(Status::invalid_argument("invalid request: the step is missing"));
            }
            Step::CreateVolumes => VerifyStep::CreateVolumes,
            Step::StartServices => VerifyStep::StartServices { ttl: Duration::from_millis(request.ttl_ms) },
            Step::CheckListeners => {
                let silent = self.query(&by, ListSilentCopies(request.name)).await?;
                let warnings = silent
                    .iter()
                    .map(|(service, port)| format!("the copy of {service} does not listen on port {port}"))
                    .collect();
                return Ok(Response::new(v1::DeployStackResponse { warnings, ..Default::default() }));
            }
            Step::RecordSuccess => VerifyStep::Record { has_passed: true },
            Step::RecordFailure => VerifyStep::Record { has_passed: false },
        };
        Ok(Response::new(wire_deployment(self.command(by, VerifyStack { name: request.name, step }).await?)))
    }

    async fn remove(&self, request: Request<v1::RemoveStackRequest>) -> Reply<v1::RemoveStackResponse> {
        let (by, v1::RemoveStackRequest { name, volumes, undo }) = split_principal(request)?;
        let remove_volumes = volumes.then_some(volumes::undo_options(undo)?);
        let removed = wire_deployment(self.command(by, RemoveStack { name, remove_volumes }).await?);
        Ok(Response::new(v1::RemoveStackResponse { changes: removed.changes, warnings: removed.warnings }))
    }
}

pub(super) fn parse_deployment(
    request: v1::DeployStackRequest,
) -> Result<(DeployStack, Vec<QueryRegistry>), Status> {
    let wire = request
        .spec
        .ok_or_else(|| Status::invalid_argument("invalid request: the stack specification is missing"))?;
    let v1::StackSpec { name, services, networks, volumes, files, backups, preview, project } = wire;
    let schedule = |(volume, it): (String, v1::BackupSchedule)| it.try_into().map(|it| (volume, it));
    let backups: BTreeMap<String, BackupSchedule> =
        backups.into_iter().map(schedule).collect::<Result<_, _>>().map_err(from_convert_error)?;
    let mut specs = Vec::with_capacity(services.len());
    for service in services {
        let service_name = service.name.clone();
        let wanted = services::parse_spec(Some(service));
        specs.push(wanted.map_err(|error| {
            Status::new(error.code(), format!("service {service_name}: {}", error.message()))
        })?);
    }
    let (services, lookup_modes) = specs.into_iter().unzip();
    let spec = StackSpec {
        name,
        services,
        networks: networks.into_iter().map(networks::network_spec).collect::<Result<_, _>>()?,
        volumes: volumes.into_iter().map(volumes::volume_spec).collect::<Result<_, _>>()?,
        files: files.into_iter().map(files::create_command).collect::<Result<Vec<CreateFile>, _>>()?,
    };
    let deploy = DeployStack {
        spec,
        version: expected_version(request.version),
        dry_run: request.dry_run,
        keep_removed: request.keep_removed,
        keep_services: request.keep,
        keep_failed: request.keep_failed,
        backups,
        client: ClientIntent {
            supported_format: request.knows_format,
            is_draft: request.dry_run && request.list_image_volumes,
            unmount_volumes: request.unmount_volumes.into_iter().collect(),
            project: project.unwrap_or_default().try_into().map_err(from_convert_error)?,
            tasks: task_intent(request.tasks.unwrap_or_default())?.into(),
        },
        preview: preview.map(|v1::PreviewSpec { of, name, ttl_ms }| PreviewRequest {
            of,
            name,
            ttl: Duration::from_millis(ttl_ms),
        }),
    };
    Ok((deploy, lookup_modes))
}

fn task_intent(wire: v1::TaskIntent) -> Result<TaskIntent, Status> {
    let exited = match v1::task_intent::Exited::try_from(wire.exited) {
        Ok(v1::task_intent::Exited::Keep) => ExitedPolicy::Keep,
        Ok(v1::task_intent::Exited::Rerun) => ExitedPolicy::Rerun,
        Ok(v1::task_intent::Exited::Start) => ExitedPolicy::Start,
        Err(_) => return Err(Status::invalid_argument("invalid request: unknown value of tasks.exited")),
    };
    let mut other_count_defaults = BTreeMap::new();
    for (service, it) in wire.other_count_defaults {
        let restart = it.restart.unwrap_or_default().try_into().map_err(from_convert_error)?;
        other_count_defaults.insert(service, CountDefaults { restart, keep_unhealthy: it.keep_unhealthy });
    }
    Ok(TaskIntent {
        recreate: wire.recreate.into_iter().collect(),
        renew_anonymous_volumes: wire.renew_anonymous_volumes.into_iter().collect(),
        no_recreate: wire.no_recreate,
        no_start: wire.no_start,
        allows_second_writer: wire.allows_second_writer,
        replaces_docker: wire.replaces_docker,
        exited,
        other_count_defaults,
    })
}

/// Converts an expected version, where 0 means any version.
fn expected_version(version: u64) -> Option<u64> {
    Some(version).filter(|version| *version != 0)
}

fn wire_deployment(view: DeploymentView) -> v1::DeployStackResponse {
    v1::DeployStackResponse {
        stack: view.stack.as_ref().map(wire_stack),
        changes: view.changes.into_iter().map(wire_change).collect(),
        warnings: view.warnings,
        reruns: view.reruns,
        image_volumes: BTreeMap::new(),
    }
}

fn image_volumes((service, paths): (String, Result<Vec<String>, String>)) -> (String, v1::ImageVolumes) {
    let volumes = match paths {
        Ok(paths) => v1::ImageVolumes { paths, error: String::new() },
        Err(error) => v1::ImageVolumes { paths: Vec::new(), error },
    };
    (service, volumes)
}

/// Converts a field change. To keep scripts working, sizes stay in bytes and health check values stay empty.
fn wire_field_change(FieldChange { field, before, after }: FieldChange) -> v1::FieldChange {
    let text = |value| match value {
        _ if field.starts_with("health") => String::new(),
        FieldValue::Bytes(bytes) => bytes.to_string(),
        value => value.to_string(),
    };
    let after = if field == FieldChange::OTHER_FIELD { "changed".to_owned() } else { text(after) };
    v1::FieldChange { before: text(before), after, field }
}

fn wire_change(change: StackChange) -> v1::Change {
    let act = match change.action {
        ChangeAction::Create => v1::change::Act::Create,
        ChangeAction::Update => v1::change::Act::Update,
        ChangeAction::Remove => v1::change::Act::Remove,
    };
    v1::Change {
        act: act as i32,
        kind: change.kind.to_string(),
        name: change.name,
        fields: change.fields.into_iter().map(wire_field_change).collect(),
        tasks: change.tasks,
    }
}

fn wire_stack(view: &StackView) -> v1::Stack {
    let stack = &view.stack;
    let files = |kind: FileKind| {
        let files = view.files.iter().filter(move |(file_kind, _)| *file_kind == kind);
        files.map(|(_, name)| name.clone()).collect()
    };
    v1::Stack {
        name: stack.name.clone(),
        meta: Some(v1::Meta::new(stack.version, stack.created_at, stack.updated_at)),
        revision: stack.revision,
        services: view.services.iter().map(|service| service.spec.name.clone()).collect(),
        networks: view.networks.clone(),
        project: stack.current_revision().map(|revision| (&revision.project).into()),
        volumes: view.volumes.clone(),
        secrets: files(FileKind::Secret),
        configs: files(FileKind::Config),
        state: stack.status.state.to_wire(),
        message: stack.status.message.clone(),
        failed_service: Some(
            stored_text::failed_service(&stack.status.message).unwrap_or_default().to_owned(),
        ),
        verification: stack.verification.as_ref().map(|it| v1::Verification {
            at: it.at.as_micros(),
            has_passed: it.has_passed,
            lists_volumes: it.volumes.is_some(),
            volumes: it.volumes.iter().flatten().cloned().collect(),
        }),
        preview: stack.preview.clone().map(|it| v1::Preview {
            of: it.of,
            name: it.name,
            expires_at: it.expires_at.as_micros(),
        }),
        revisions: stack.revisions.iter().map(|(number, it)| wire_revision(stack, *number, it)).collect(),
    }
}

fn wire_revision(stack: &Stack, number: u64, revision: &StackRevision) -> v1::stack::Revision {
    let is_automatic_rollback = stack.is_automatic_rollback(number);
    let author = revision.by.as_ref().filter(|_| !is_automatic_rollback);
    let rollback = if is_automatic_rollback { "automatic rollback" } else { "rollback" };
    let summary = revision.description();
    let (outcome, reason) = match stack.outcome(number) {
        None if number == stack.revision => (Outcome::Deploying, String::new()),
        None => (Outcome::Unknown, String::new()),
        Some(RevisionOutcome::Succeeded) => (Outcome::Succeeded, String::new()),
        Some(RevisionOutcome::Failed { reason }) => (Outcome::Failed, reason),
        Some(RevisionOutcome::Superseded { during_canary: false }) => (Outcome::Superseded, String::new()),
        Some(RevisionOutcome::Superseded { during_canary: true }) => {
            (Outcome::SupersededDuringCanary, String::new())
        }
    };
    v1::stack::Revision {
        number,
        at: revision.at.as_micros(),
        by: author.map(|actor| actor.name.clone()).unwrap_or_default(),
        summary: match revision.rollback_to {
            Some(before) if summary.is_empty() => format!("{rollback} to revision {before}"),
            Some(before) => format!("{rollback} to revision {before}: {summary}"),
            None => summary,
        },
        outcome: outcome.into(),
        reason,
        is_automatic_rollback,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plans_keep_the_released_form_of_values() {
        for (field, value, expected) in [
            ("limit-memory", FieldValue::Bytes(64 << 20), "67108864"),
            ("memory-swap", FieldValue::Bytes(u64::MAX), "18446744073709551615"),
            ("read-only", FieldValue::Enabled, "true"),
            ("health-retries", FieldValue::Text("3".to_owned()), ""),
            ("env.KEY", FieldValue::Hidden, ""),
            (FieldChange::OTHER_FIELD, FieldValue::Hidden, "changed"),
        ] {
            let wire = wire_field_change(FieldChange {
                field: field.to_owned(),
                before: FieldValue::Unset,
                after: value,
            });
            assert_eq!((wire.before.as_str(), wire.after.as_str()), ("", expected), "{field}");
        }
    }
}
