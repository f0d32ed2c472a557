//! The `Nodes` gRPC service.

use swarm_manager_core::api::{GetNode, ListDrainData, ListNodes, NodeView, RemoveNode, UpdateNode};
use swarm_proto::v1;
use swarm_proto::v1::nodes_server::Nodes;
use tonic::{Request, Response, Status};

use super::callers::{principal, split_principal};
use super::grpc_status::from_convert_error;
use super::{Reply, usage, views};
use crate::operations::Operations;

impl Nodes for Operations {
    async fn list(&self, request: Request<v1::ListNodesRequest>) -> Reply<v1::ListNodesResponse> {
        let by = principal(&request)?;
        let nodes =
            self.query(&by, ListNodes).await?.iter().map(|node| wire_with_usage(self, node)).collect();
        Ok(Response::new(v1::ListNodesResponse { nodes }))
    }

    async fn get(&self, request: Request<v1::GetNodeRequest>) -> Reply<v1::Node> {
        let by = principal(&request)?;
        let node = self.query(&by, GetNode(request.into_inner().node)).await?;
        Ok(Response::new(wire_with_usage(self, &node)))
    }

    async fn list_leaving_data(
        &self,
        request: Request<v1::ListLeavingDataRequest>,
    ) -> Reply<v1::ListLeavingDataResponse> {
        let by = principal(&request)?;
        let data = self.query(&by, ListDrainData(request.into_inner().node)).await?;
        let data = data.into_iter().map(views::wire_drain_data).collect();
        Ok(Response::new(v1::ListLeavingDataResponse { data }))
    }

    async fn update(&self, request: Request<v1::UpdateNodeRequest>) -> Reply<v1::Node> {
        let (by, v1::UpdateNodeRequest { node_id: node, version, spec }) = split_principal(request)?;
        let spec = spec
            .ok_or_else(|| Status::invalid_argument("invalid request: the node specification is missing"))?;
        let spec = spec.try_into().map_err(from_convert_error)?;
        let node = self.command(by, UpdateNode { node, version, spec }).await?;
        Ok(Response::new(views::wire_node(&node)))
    }

    async fn remove(&self, request: Request<v1::RemoveNodeRequest>) -> Reply<v1::RemoveNodeResponse> {
        let (by, v1::RemoveNodeRequest { node_id: node, force }) = split_principal(request)?;
        self.command(by, RemoveNode { node, force }).await?;
        Ok(Response::new(v1::RemoveNodeResponse {}))
    }
}

fn wire_with_usage(operations: &Operations, view: &NodeView) -> v1::Node {
    v1::Node { usage: usage::node_usage(operations, view), ..views::wire_node(view) }
}
