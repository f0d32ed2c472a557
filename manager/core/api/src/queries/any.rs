//! Enums of all queries and all responses, for passing them between the I/O layer and the state machine's thread.

use std::collections::BTreeSet;
use std::sync::Arc;

use derive_more::{From, TryInto};
use swarm_model::{Cluster, FileContent, Image, Node, OperatorAccount, Service, ServiceId, TaskId, Volume};

use super::*;
use crate::overview::{Explanation, OverviewView};
use crate::placement::{DrainData, RestorePlan};
use crate::store::{EventQuery, StateCapture};
use crate::views::{
    ClusterView, DeploymentView, EventView, FileView, LocalManagerState, NetworkView, NodeView, ServiceView,
    StackView, TaskView, VolumeView, WatchSnapshot,
};

macro_rules! any_query {
    ($($query:ident,)*) => {
        #[derive(Debug, Clone, From)]
        pub enum AnyQuery {
            $($query($query),)*
        }

        impl AnyQuery {
            pub fn execute(self, input: &QueryInput<'_>) -> Result<AnyResponse, ApiError> {
                match self {
                    $(Self::$query(query) => Ok(query.execute(input)?.into()),)*
                }
            }
        }
    };
}

any_query! {
    GetCluster,
    GetSecrets,
    CaptureState,
    TakeSnapshot,
    ListNodes,
    ListVoters,
    GetNode,
    GetMember,
    ListServices,
    GetService,
    ListTasks,
    GetTask,
    KeepKnownTasks,
    ListOperators,
    GetOperator,
    EventQuery,
    ListImages,
    GetImage,
    GetImageRoots,
    GetBuildPlatforms,
    CountSurplusImages,
    GetNodeImages,
    GetNodeRegistries,
    GetImageUse,
    ListOutdatedBuilders,
    ListFiles,
    GetFile,
    ListVolumes,
    GetVolume,
    ListNetworks,
    GetNetwork,
    ListRoutingTables,
    ListBackupSchedules,
    ReadSecret,
    RenewLeases,
    ListDrainData,
    PlanRestore,
    GetRestore,
    ListSilentCopies,
    PlanFallbackFiles,
    GetAnyVolume,
    GetDataRules,
    ListUnregisteredVolumes,
    GetProxy,
    ListRoutes,
    ListCertificates,
    ListTraffic,
    ListStacks,
    GetStack,
    GetOverview,
    Explain,
    GetCapacity,
    GetMetrics,
    ListScrapeTargets,
    ListNodeServices,
}

impl AnyQuery {
    /// Whether a scoped caller may run the query on its limited store. Before a query is listed here, it must take
    /// every name from that store: the leader's observations also cover foreign objects.
    pub fn allows_scoped_callers(&self) -> bool {
        matches!(
            self,
            Self::GetCluster(_)
                | Self::TakeSnapshot(_)
                | Self::ListNodes(_)
                | Self::GetNode(_)
                | Self::ListServices(_)
                | Self::GetService(_)
                | Self::ListTasks(_)
                | Self::GetTask(_)
                | Self::KeepKnownTasks(_)
                | Self::EventQuery(_)
                | Self::ListImages(_)
                | Self::GetImage(_)
                | Self::ListFiles(_)
                | Self::GetFile(_)
                | Self::ListVolumes(_)
                | Self::GetVolume(_)
                | Self::GetAnyVolume(_)
                | Self::ListUnregisteredVolumes(_)
                | Self::ListDrainData(_)
                | Self::PlanRestore(_)
                | Self::GetRestore(_)
                | Self::ListSilentCopies(_)
                | Self::ListNetworks(_)
                | Self::GetNetwork(_)
                | Self::ListRoutingTables(_)
                | Self::GetProxy(_)
                | Self::ListRoutes(_)
                | Self::ListStacks(_)
                | Self::GetStack(_)
                | Self::GetCapacity(_)
                | Self::GetBuildPlatforms(_)
                | Self::GetOverview(_)
                | Self::Explain(_)
        )
    }

    /// Whether the query needs the cluster overview, which is cached only while clients query it.
    pub fn needs_overview(&self) -> bool {
        matches!(self, Self::GetOverview(_) | Self::Explain(_) | Self::GetMetrics(_))
    }
}

#[derive(Debug, Clone, From, TryInto)]
pub enum AnyResponse {
    Nothing(()),
    Restore(Option<Arc<swarm_model::RestoreRun>>),
    SilentCopies(Vec<(String, u16)>),
    Cluster(ClusterView),
    Secrets(Arc<Cluster>),
    Capture(StateCapture),
    Snapshot(WatchSnapshot),
    LocalState(LocalManagerState),
    Node(NodeView),
    Nodes(Vec<NodeView>),
    Member(Arc<Node>),
    Service(ServiceView),
    Services(Vec<ServiceView>),
    Task(TaskView),
    Tasks(Vec<TaskView>),
    Operator(Arc<OperatorAccount>),
    Operators(Vec<Arc<OperatorAccount>>),
    Events(Vec<EventView>),
    Image(Arc<Image>),
    Images(Vec<Arc<Image>>),
    /// Image digests or registry domains.
    Strings(Vec<String>),
    ImageUse(ImageUse),
    BuildPlatforms(crate::store::BuildPlatforms),
    Count(usize),
    File(FileView),
    Files(Vec<FileView>),
    Volume(VolumeView),
    DataRules(Box<swarm_model::DataRules>),
    Volumes(Vec<VolumeView>),
    Network(NetworkView),
    Networks(Vec<NetworkView>),
    Tables(Vec<TableProgress>),
    BackupSchedules(Vec<Arc<Volume>>),
    TagFollowers(Vec<Arc<Service>>),
    Content(FileContent),
    Leases(Vec<TaskId>),
    DrainData(Vec<DrainData>),
    RestorePlan(RestorePlan),
    FallbackPlan(FallbackPlan),
    Proxy(ProxyView),
    Routes(Vec<RouteView>),
    Certificates(Vec<CertificateView>),
    Traffic(Vec<TrafficView>),
    Stacks(Vec<StackView>),
    Stack(StackView),
    Deployment(DeploymentView),
    Overview(Option<OverviewView>),
    Explanation(Explanation),
    Capacity(crate::overview::CapacityReport),
    Metrics(ClusterMetrics),
    ScrapeTargets(Vec<ScrapeTarget>),
    ServiceIds(BTreeSet<ServiceId>),
}

impl AnyResponse {
    /// Converts the response into its concrete type. Panics if it belongs to an operation of another type.
    pub fn into_typed<A: TryFrom<Self>>(self) -> A {
        A::try_from(self).ok().expect("an operation is answered as its type says")
    }
}
