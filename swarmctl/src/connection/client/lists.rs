//! Lists of the cluster's objects. A step that only reads can fetch all that it needs in one round trip.

use std::sync::Arc;

use swarm_proto::v1;
use tokio::sync::OnceCell;

use super::Client;
use crate::failure::Result;

macro_rules! lists {
    ($($name:ident -> $result:ty = $api:ident.$call:ident($request:expr)$(.$field:ident)?;)*) => {
        #[derive(Default)]
        pub(super) struct Snapshot {
            $($name: OnceCell<Result<$result>>,)*
        }

        impl Client {$(
            pub async fn $name(&self) -> Result<$result> {
                let call = || async { self.$api().$call($request).await.map(|it| it.into_inner()$(.$field)?) };
                match &self.snapshot {
                    Some(snapshot) => snapshot.$name.get_or_init(|| async { Ok(self.retry(call).await?) }).await.clone(),
                    None => Ok(call().await?),
                }
            }
        )*}
    };
}

lists! {
    get_cluster -> v1::Cluster = clusters.get(v1::GetClusterRequest {});
    get_proxy -> v1::ProxyStatus = clusters.get_proxy(v1::GetProxyRequest {});
    list_nodes -> Vec<v1::Node> = nodes.list(v1::ListNodesRequest {}).nodes;
    list_operators -> Vec<v1::Operator> = operators.list(v1::ListOperatorsRequest {}).operators;
    list_routes -> v1::ListRoutesResponse = routes.list(v1::ListRoutesRequest {});
    list_services -> Vec<v1::Service> = services.list(v1::ListServicesRequest {}).services;
    list_stacks -> Vec<v1::Stack> = stacks.list(v1::ListStacksRequest {}).stacks;
    list_tasks -> Vec<v1::Task> = tasks.list(v1::ListTasksRequest::default()).tasks;
    list_volumes -> Vec<v1::Volume> = volumes.list(v1::ListVolumesRequest {}).volumes;
}

impl Client {
    /// Returns a client that fetches each list once, with retries, and keeps that answer. Never wait for a change with it.
    pub fn snapshot(&self) -> Self {
        Self { snapshot: self.snapshot.clone().or_else(|| Some(Arc::default())), ..self.clone() }
    }

    /// Returns a client whose lists are current.
    pub fn live(&self) -> Self {
        Self { snapshot: None, ..self.clone() }
    }

    /// Whether [`Self::list_tasks`] needs no request.
    pub fn has_listed_tasks(&self) -> bool {
        self.snapshot.as_ref().is_some_and(|it| it.list_tasks.initialized())
    }

    pub async fn list_service_specs(&self) -> Result<Vec<v1::ServiceSpec>> {
        Ok(self.list_services().await?.into_iter().filter_map(|service| service.spec).collect())
    }

    pub async fn tasks_of(&self, service_id: &str) -> Result<Vec<v1::Task>> {
        let request = v1::ListTasksRequest { service_id: service_id.to_owned(), ..Default::default() };
        Ok(self.retry(|| async { self.tasks().list(request.clone()).await }).await?.into_inner().tasks)
    }
}
