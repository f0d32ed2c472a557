//! Any operation and any answer: what crosses to the thread of the core and back. Operations are listed here and nowhere else.

use std::sync::Arc;

use derive_more::{From, TryInto};
use swarm_model::{Cluster, Content, Image, Node, OperatorAccount, Service, TaskId, Volume};

use super::*;
use crate::admission::{Admission, Decision};

/// What a manager is asked.
#[derive(Debug, Clone)]
pub enum Request {
    Command(AnyCommand),
    Query {
        query: AnyQuery,
        /// As [`Query::REPLICATED`].
        replicated: bool,
    },
    /// What this manager knows by itself: answered at once, with a leader or without. Not linearizable.
    OwnState,
}

impl Request {
    pub fn command(command: impl Command) -> Self {
        Self::Command(command.into())
    }

    pub fn query<Q: Query>(query: Q) -> Self {
        Self::Query { query: query.into(), replicated: Q::REPLICATED }
    }
}

#[derive(Debug, Clone, From)]
pub enum AnyCommand {
    CreateCluster(Box<CreateCluster>),
    RotateJoinSecret(RotateJoinSecret),
    RotateRoot(RotateRoot),
    SetCertificateLife(SetCertificateLife),
    SetNodeLoss(SetNodeLoss),
    SetBindPaths(SetBindPaths),
    SetHealthPort(SetHealthPort),
    RenewTunnelKeys(RenewTunnelKeys),
    SetEncryption(SetEncryption),
    SetAutolock(SetAutolock),
    AdmitNode(AdmitNode),
    UpdateNode(UpdateNode),
    RemoveNode(RemoveNode),
    SeatManager(SeatManager),
    CreateService(CreateService),
    UpdateService(UpdateService),
    RollbackService(RollbackService),
    RelocateService(RelocateService),
    RemoveService(RemoveService),
    NoteVisit(NoteVisit),
    InviteOperator(InviteOperator),
    EnrolOperator(EnrolOperator),
    RenewOperator(RenewOperator),
    RemoveOperator(RemoveOperator),
    PutImage(PutImage),
    NoteFailedBuild(NoteFailedBuild),
    RemoveImage(RemoveImage),
    CreateFile(CreateFile),
    UpdateFile(UpdateFile),
    RemoveFile(RemoveFile),
    CreateVolume(CreateVolume),
    VisitVolume(VisitVolume),
    MoveVolume(MoveVolume),
    UpdateVolume(UpdateVolume),
    RemoveVolume(RemoveVolume),
    SetBackups(SetBackups),
    NoteBackup(NoteBackup),
    CreateNetwork(CreateNetwork),
    RemoveNetwork(RemoveNetwork),
    DeployStack(DeployStack),
    RollbackStack(RollbackStack),
    RemoveStack(RemoveStack),
}

impl AnyCommand {
    pub(crate) fn admit(self, admission: &mut Admission<'_>) -> Result<Decision, ApiError> {
        match self {
            Self::CreateCluster(it) => it.admit(admission),
            Self::RotateJoinSecret(it) => it.admit(admission),
            Self::RotateRoot(it) => it.admit(admission),
            Self::SetCertificateLife(it) => it.admit(admission),
            Self::SetNodeLoss(it) => it.admit(admission),
            Self::SetBindPaths(it) => it.admit(admission),
            Self::SetHealthPort(it) => it.admit(admission),
            Self::RenewTunnelKeys(it) => it.admit(admission),
            Self::SetEncryption(it) => it.admit(admission),
            Self::SetAutolock(it) => it.admit(admission),
            Self::AdmitNode(it) => it.admit(admission),
            Self::UpdateNode(it) => it.admit(admission),
            Self::RemoveNode(it) => it.admit(admission),
            Self::SeatManager(it) => it.admit(admission),
            Self::CreateService(it) => it.admit(admission),
            Self::UpdateService(it) => it.admit(admission),
            Self::RollbackService(it) => it.admit(admission),
            Self::RelocateService(it) => it.admit(admission),
            Self::RemoveService(it) => it.admit(admission),
            Self::NoteVisit(it) => it.admit(admission),
            Self::InviteOperator(it) => it.admit(admission),
            Self::EnrolOperator(it) => it.admit(admission),
            Self::RenewOperator(it) => it.admit(admission),
            Self::RemoveOperator(it) => it.admit(admission),
            Self::PutImage(it) => it.admit(admission),
            Self::NoteFailedBuild(it) => it.admit(admission),
            Self::RemoveImage(it) => it.admit(admission),
            Self::CreateFile(it) => it.admit(admission),
            Self::UpdateFile(it) => it.admit(admission),
            Self::RemoveFile(it) => it.admit(admission),
            Self::CreateVolume(it) => it.admit(admission),
            Self::VisitVolume(it) => it.admit(admission),
            Self::MoveVolume(it) => it.admit(admission),
            Self::UpdateVolume(it) => it.admit(admission),
            Self::RemoveVolume(it) => it.admit(admission),
            Self::SetBackups(it) => it.admit(admission),
            Self::NoteBackup(it) => it.admit(admission),
            Self::CreateNetwork(it) => it.admit(admission),
            Self::RemoveNetwork(it) => it.admit(admission),
            Self::DeployStack(it) => it.admit(admission),
            Self::RollbackStack(it) => it.admit(admission),
            Self::RemoveStack(it) => it.admit(admission),
        }
    }
}

#[derive(Debug, Clone, From)]
pub enum AnyQuery {
    GetCluster(GetCluster),
    GetSecrets(GetSecrets),
    TakeCapture(TakeCapture),
    TakeSnapshot(TakeSnapshot),
    ListNodes(ListNodes),
    GetNode(GetNode),
    GetMember(GetMember),
    ListServices(ListServices),
    GetService(GetService),
    ListTasks(ListTasks),
    GetTask(GetTask),
    ListOperators(ListOperators),
    ListEvents(EventQuery),
    ListImages(ListImages),
    GetImage(GetImage),
    GetImageRoots(GetImageRoots),
    GetNodeImages(GetNodeImages),
    GetNodeRegistries(GetNodeRegistries),
    GetImageUse(GetImageUse),
    ListFiles(ListFiles),
    GetFile(GetFile),
    ListVolumes(ListVolumes),
    GetVolume(GetVolume),
    ListNetworks(ListNetworks),
    GetNetwork(GetNetwork),
    ListTables(ListTables),
    ListBackupSchedules(ListBackupSchedules),
    ListFollowing(ListFollowing),
    ReadSecret(ReadSecret),
    RenewLeases(RenewLeases),
    ListLeavingData(ListLeavingData),
    ListStacks(ListStacks),
    GetStack(GetStack),
    GetOverview(GetOverview),
    Explain(Explain),
}

impl AnyQuery {
    /// Whether it needs the cluster at a glance, which is kept only while somebody looks.
    pub(crate) fn needs_overview(&self) -> bool {
        matches!(self, Self::GetOverview(_) | Self::Explain(_))
    }

    pub(crate) fn answer(self, input: &QueryInput<'_>) -> Result<AnyAnswer, ApiError> {
        Ok(match self {
            Self::GetCluster(it) => it.answer(input)?.into(),
            Self::GetSecrets(it) => it.answer(input)?.into(),
            Self::TakeCapture(it) => it.answer(input)?.into(),
            Self::TakeSnapshot(it) => it.answer(input)?.into(),
            Self::ListNodes(it) => it.answer(input)?.into(),
            Self::GetNode(it) => it.answer(input)?.into(),
            Self::GetMember(it) => it.answer(input)?.into(),
            Self::ListServices(it) => it.answer(input)?.into(),
            Self::GetService(it) => it.answer(input)?.into(),
            Self::ListTasks(it) => it.answer(input)?.into(),
            Self::GetTask(it) => it.answer(input)?.into(),
            Self::ListOperators(it) => it.answer(input)?.into(),
            Self::ListEvents(it) => it.answer(input)?.into(),
            Self::ListImages(it) => it.answer(input)?.into(),
            Self::GetImage(it) => it.answer(input)?.into(),
            Self::GetImageRoots(it) => it.answer(input)?.into(),
            Self::GetNodeImages(it) => it.answer(input)?.into(),
            Self::GetNodeRegistries(it) => it.answer(input)?.into(),
            Self::GetImageUse(it) => it.answer(input)?.into(),
            Self::ListFiles(it) => it.answer(input)?.into(),
            Self::GetFile(it) => it.answer(input)?.into(),
            Self::ListVolumes(it) => it.answer(input)?.into(),
            Self::GetVolume(it) => it.answer(input)?.into(),
            Self::ListNetworks(it) => it.answer(input)?.into(),
            Self::GetNetwork(it) => it.answer(input)?.into(),
            Self::ListTables(it) => it.answer(input)?.into(),
            Self::ListBackupSchedules(it) => it.answer(input)?.into(),
            Self::ListFollowing(it) => it.answer(input)?.into(),
            Self::ReadSecret(it) => it.answer(input)?.into(),
            Self::RenewLeases(it) => it.answer(input)?.into(),
            Self::ListLeavingData(it) => it.answer(input)?.into(),
            Self::ListStacks(it) => it.answer(input)?.into(),
            Self::GetStack(it) => it.answer(input)?.into(),
            Self::GetOverview(it) => it.answer(input)?.into(),
            Self::Explain(it) => it.answer(input)?.into(),
        })
    }
}

#[derive(Debug, Clone, From, TryInto)]
pub enum AnyAnswer {
    Nothing(()),
    Cluster(ClusterView),
    Secrets(Arc<Cluster>),
    Capture(Capture),
    Snapshot(Snapshot),
    OwnState(OwnState),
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
    /// Digests, or domains of registries.
    Texts(Vec<String>),
    ImageUse(ImageUse),
    File(FileView),
    Files(Vec<FileView>),
    Volume(VolumeView),
    Volumes(Vec<VolumeView>),
    Network(NetworkView),
    Networks(Vec<NetworkView>),
    Tables(Vec<TablesView>),
    BackupSchedules(Vec<Arc<Volume>>),
    Following(Vec<Arc<Service>>),
    Content(Content),
    Leases(Vec<TaskId>),
    LeavingData(Vec<LeavingData>),
    Stacks(Vec<StackView>),
    Stack(StackView),
    Deployment(DeploymentView),
    Overview(Option<OverviewView>),
    Explanation(Explanation),
}

impl AnyAnswer {
    /// # Panics
    /// It answers an operation of another type.
    pub fn of<A: TryFrom<Self>>(self) -> A {
        A::try_from(self).ok().expect("an operation is answered as its type says")
    }
}
