//! The `Adoptions` gRPC service.

use std::time::Duration;

use swarm_manager_core::api::{AdoptionStep, ChangeAdoption, GetSecrets, ReplacementRequest};
use swarm_model::Principal;
use swarm_proto::v1;
use swarm_proto::v1::adoptions_server::Adoptions;
use swarm_proto::v1::docker_request::Action;
use tonic::{Request, Response, Status};

use super::Reply;
use super::callers::split_principal;
use super::grpc_status::from_convert_error;
use super::images::Upload;
use super::stacks::parse_deployment;
use crate::operations::{OperationError, Operations, docker_request};

/// The nodes measure the volumes in this time.
const INSPECT_TIMEOUT: Duration = Duration::from_mins(3);

impl Adoptions for Operations {
    async fn inspect(&self, request: Request<v1::InspectDockerRequest>) -> Reply<v1::InspectDockerResponse> {
        let (request, mut response) = (request.into_inner(), v1::InspectDockerResponse::default());
        let what = docker_request(&request.project.clone(), Action::Inspect(request));
        for (node, result) in self.query_nodes(what, INSPECT_TIMEOUT).await? {
            match result {
                Ok(inventory) => drop(response.engines.insert(node.id.to_string(), inventory)),
                Err(error) => drop(response.errors.insert(node.id.to_string(), error.to_string())),
            }
        }
        Ok(Response::new(response))
    }

    async fn import_image(
        &self,
        request: Request<v1::ImportDockerImageRequest>,
    ) -> Reply<v1::ImportDockerImageResponse> {
        let (by, v1::ImportDockerImageRequest { node_id, image_id, name }) = split_principal(request)?;
        let node = node_id.parse().map_err(|_| Status::invalid_argument("invalid node ID"))?;
        let name =
            name.parse().map_err(|_| Status::invalid_argument(format!("invalid image name {name:?}")))?;
        let mut saved = self.open_node_stream(node, docker_request("", Action::SaveImage(image_id))).await?;
        let (chunks, archive) = Upload::channel();
        let relay = async move {
            while let Some(chunk) = saved.next().await?
                && chunks.send(Ok(chunk)).await.is_ok()
            {}
            Ok::<_, OperationError>(())
        };
        let ((), images) =
            tokio::try_join!(relay, self.load_built_image(by, (vec![name], ""), archive, None))?;
        let digest = images.first().map(|it| it.digest.to_string()).unwrap_or_default();
        Ok(Response::new(v1::ImportDockerImageResponse { digest }))
    }

    async fn replace(
        &self,
        request: Request<v1::ReplaceForAdoptionRequest>,
    ) -> Reply<v1::ListAdoptionsResponse> {
        let (by, v1::ReplaceForAdoptionRequest { name, volumes, force, undo }) = split_principal(request)?;
        let undo_id = super::volumes::undo_options(undo)?.id;
        let (request, volumes) = (rand::random(), volumes.into_iter().collect());
        let step = AdoptionStep::Replace(ReplacementRequest { request, volumes, undo_id, force });
        self.command(by, ChangeAdoption { stack: name, step }).await?;
        list_adoptions(self).await
    }

    async fn renew(&self, request: Request<v1::RenewAdoptionRequest>) -> Reply<v1::RenewAdoptionResponse> {
        let name = request.into_inner().name;
        // A manager that is not the leader fails here.
        if self.query(&Principal::Manager, GetSecrets).await?.adoptions.contains_key(&name) {
            self.adoptions.renew(name);
        }
        Ok(Response::new(v1::RenewAdoptionResponse {}))
    }

    async fn start(&self, request: Request<v1::StartAdoptionRequest>) -> Reply<v1::ListAdoptionsResponse> {
        let (by, v1::StartAdoptionRequest { plan, deployment }) = split_principal(request)?;
        let plan = plan.unwrap_or_default().try_into().map_err(from_convert_error)?;
        let (deploy, lookups) = parse_deployment(deployment.unwrap_or_default())?;
        self.start_adoption(by, plan, deploy, lookups).await?;
        list_adoptions(self).await
    }

    async fn undo(&self, request: Request<v1::UndoAdoptionRequest>) -> Reply<v1::ListAdoptionsResponse> {
        let (by, request) = split_principal(request)?;
        if !request.force {
            self.check_undo(&request.name, !request.discards_changes).await?;
        }
        let step = AdoptionStep::Undo { request: rand::random(), copies_back: !request.discards_changes };
        self.command(by, ChangeAdoption { stack: request.name, step }).await?;
        list_adoptions(self).await
    }

    async fn forget(&self, request: Request<v1::ForgetAdoptionRequest>) -> Reply<v1::ListAdoptionsResponse> {
        let (by, request) = split_principal(request)?;
        self.command(by, ChangeAdoption { stack: request.name, step: AdoptionStep::Forget }).await?;
        list_adoptions(self).await
    }

    async fn list(&self, _: Request<v1::ListAdoptionsRequest>) -> Reply<v1::ListAdoptionsResponse> {
        list_adoptions(self).await
    }
}

async fn list_adoptions(operations: &Operations) -> Reply<v1::ListAdoptionsResponse> {
    let cluster = operations.query(&Principal::Manager, GetSecrets).await?;
    let adoptions = cluster.adoptions.iter().map(|(name, it)| (name.clone(), it.as_ref().into())).collect();
    Ok(Response::new(v1::ListAdoptionsResponse { adoptions }))
}
