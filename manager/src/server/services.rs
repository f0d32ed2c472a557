//! The `Services` gRPC service.

use swarm_manager_core::api::{
    GetService, ListServices, PromoteService, RelocateService, RemoveService, RollbackService, WakeService,
    check_client_format,
};
use swarm_model::ServiceSpec;
use swarm_proto::v1;
use swarm_proto::v1::services_server::Services;
use tonic::{Request, Response, Status};

use super::callers::{principal, split_principal};
use super::grpc_status::from_convert_error;
use super::{Reply, views};
use crate::images::QueryRegistry;
use crate::operations::{OperationError, Operations};

impl Services for Operations {
    async fn create(&self, request: Request<v1::CreateServiceRequest>) -> Reply<v1::CreateServiceResponse> {
        let (by, v1::CreateServiceRequest { spec, request_id }) = split_principal(request)?;
        let request_id = match request_id.as_str() {
            "" => None,
            id => Some(id.parse().map_err(|_| {
                Status::invalid_argument("invalid request ID: must be 25 characters of 0-9 and a-z")
            })?),
        };
        let spec = parse_spec(spec)?;
        let mut warnings = self.survey_for_service(&by, &spec.0).await?;
        let create = || self.create_service(by.clone(), spec.clone(), request_id);
        let (service, more) = self.with_current_ports(std::slice::from_ref(&spec.0), create).await?;
        warnings.extend(more);
        Ok(Response::new(v1::CreateServiceResponse {
            service: Some(views::wire_service(&service)),
            warnings,
        }))
    }

    async fn update(&self, request: Request<v1::UpdateServiceRequest>) -> Reply<v1::UpdateServiceResponse> {
        let (by, v1::UpdateServiceRequest { service_id, version, spec, knows_format, at_once }) =
            split_principal(request)?;
        let spec = parse_spec(spec);
        // The spec may be invalid only because the client dropped a field, e.g. the redirect of a route without a port.
        if spec.is_err()
            && let Ok(current) = self.query(&by, GetService(service_id.clone())).await
        {
            check_client_format(&current.service.spec, knows_format).map_err(OperationError::from)?;
        }
        let spec = spec?;
        let mut warnings = self.survey_for_service(&by, &spec.0).await?;
        let update = || {
            self.update_service(by.clone(), service_id.clone(), version, spec.clone(), knows_format, at_once)
        };
        let (service, more) = self.with_current_ports(std::slice::from_ref(&spec.0), update).await?;
        warnings.extend(more);
        Ok(Response::new(v1::UpdateServiceResponse {
            service: Some(views::wire_service(&service)),
            warnings,
        }))
    }

    async fn list(&self, request: Request<v1::ListServicesRequest>) -> Reply<v1::ListServicesResponse> {
        let by = principal(&request)?;
        let services = self.query(&by, ListServices).await?.iter().map(views::wire_service).collect();
        Ok(Response::new(v1::ListServicesResponse { services }))
    }

    async fn get(&self, request: Request<v1::GetServiceRequest>) -> Reply<v1::Service> {
        let by = principal(&request)?;
        let service = self.query(&by, GetService(request.into_inner().service)).await?;
        let previous_spec = RollbackService::previous_spec(&service.service).map(|spec| spec.as_ref().into());
        let spec_before_update = service.service.spec_before_update().map(|spec| spec.as_ref().into());
        Ok(Response::new(v1::Service { previous_spec, spec_before_update, ..views::wire_service(&service) }))
    }

    async fn list_revisions(
        &self,
        request: Request<v1::GetServiceRequest>,
    ) -> Reply<v1::ListServiceRevisionsResponse> {
        let by = principal(&request)?;
        let service = self.query(&by, GetService(request.into_inner().service)).await?.service;
        let revisions = service.revisions.iter().map(|(&number, spec)| v1::ServiceRevision {
            number,
            image: spec.task.container.image.name.clone(),
            changes: RollbackService::revision_changes(&service, number)
                .iter()
                .map(|it| format!("{it:#}"))
                .collect(),
            is_current: number == service.revision,
        });
        Ok(Response::new(v1::ListServiceRevisionsResponse { revisions: revisions.collect() }))
    }

    async fn remove(&self, request: Request<v1::RemoveServiceRequest>) -> Reply<v1::RemoveServiceResponse> {
        let (by, request) = split_principal(request)?;
        self.command(by, RemoveService(request.service_id)).await?;
        Ok(Response::new(v1::RemoveServiceResponse {}))
    }

    async fn rollback(
        &self,
        request: Request<v1::RollbackServiceRequest>,
    ) -> Reply<v1::UpdateServiceResponse> {
        let (by, v1::RollbackServiceRequest { service_id: service, version, to_revision }) =
            split_principal(request)?;
        let to_revision = Some(to_revision).filter(|revision| *revision != 0);
        let view = self.command(by, RollbackService { service, version, to_revision }).await?;
        let service = Some(views::wire_service(&view));
        Ok(Response::new(v1::UpdateServiceResponse { service, warnings: view.warnings }))
    }

    async fn promote(&self, request: Request<v1::PromoteServiceRequest>) -> Reply<v1::UpdateServiceResponse> {
        let (by, v1::PromoteServiceRequest { service }) = split_principal(request)?;
        let service = self.command(by, PromoteService(service)).await?;
        let service = Some(views::wire_service(&service));
        Ok(Response::new(v1::UpdateServiceResponse { service, warnings: Vec::new() }))
    }

    async fn wake(&self, request: Request<v1::GetServiceRequest>) -> Reply<v1::Service> {
        let (by, v1::GetServiceRequest { service }) = split_principal(request)?;
        Ok(Response::new(views::wire_service(&self.command(by, WakeService(service)).await?)))
    }

    async fn relocate(
        &self,
        request: Request<v1::RelocateServiceRequest>,
    ) -> Reply<v1::RelocateServiceResponse> {
        let (by, v1::RelocateServiceRequest { service_id: service, slots }) = split_principal(request)?;
        let service = self.command(by, RelocateService { service, slots }).await?;
        Ok(Response::new(v1::RelocateServiceResponse { service: Some(views::wire_service(&service)) }))
    }
}

/// For requests that only prepare a deployment, which reports an invalid spec itself.
pub(super) fn valid_specs(specs: Vec<v1::ServiceSpec>) -> Vec<ServiceSpec> {
    const MAX_SPECS: usize = 500;
    specs.into_iter().take(MAX_SPECS).flat_map(ServiceSpec::try_from).collect()
}

/// Converts a spec, and also returns whether its image may be resolved in its registry.
pub(super) fn parse_spec(spec: Option<v1::ServiceSpec>) -> Result<(ServiceSpec, QueryRegistry), Status> {
    let wire = spec
        .ok_or_else(|| Status::invalid_argument("invalid request: the service specification is missing"))?;
    let container = wire.task.as_ref().and_then(|task| task.container.as_ref());
    let image = container.and_then(|container| container.image.as_ref());
    let query_registry =
        if image.is_some_and(|image| image.no_resolve) { QueryRegistry::No } else { QueryRegistry::Yes };
    Ok((wire.try_into().map_err(from_convert_error)?, query_registry))
}
