//! The requests with which each operation is aimed at a stack. An operation without requests fails the test.

use prost::Message;
use swarm_proto::v1;
use swarm_proto::v1::begin_task_stream::What;
use tonic::transport::Channel;

const NODE: &str = "node-1";

/// The result of a request that names a foreign stack.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Expected {
    /// The operation is closed to scoped callers.
    Denied,
    /// It fails as denied or not found, while the same request gets past the guards for the caller's own stack.
    Rejected,
    /// Like `Rejected`, but not sent for the own stack, because it is denied there too or would end the task.
    RejectedUnchecked,
    /// It may succeed, but reveals and changes nothing.
    Filtered,
    /// Like `Filtered`, but the response must not even repeat the request's foreign texts.
    Omitted,
}
use Expected::{Filtered, Rejected, RejectedUnchecked};

type Case = (Expected, Vec<Vec<u8>>);

/// The objects of a stack, as an admin sees them.
#[derive(Debug, PartialEq)]
pub struct Objects {
    stack: String,
    pub service_id: String,
    version: u64,
    spec: v1::ServiceSpec,
    task_id: String,
    network_id: String,
    files: Vec<v1::FileObject>,
    images: Vec<v1::Image>,
    volumes: Vec<(String, bool)>,
    networks: Vec<String>,
}

impl Objects {
    pub async fn read(admin: &Channel, stack: &str) -> Self {
        let service = v1::GetServiceRequest { service: format!("{stack}_ledger") };
        let service =
            v1::services_client::ServicesClient::new(admin.clone()).get(service).await.unwrap().into_inner();
        let tasks = v1::ListTasksRequest { service_id: service.id.clone(), ..Default::default() };
        let tasks =
            v1::tasks_client::TasksClient::new(admin.clone()).list(tasks).await.unwrap().into_inner().tasks;
        assert_eq!(tasks.len(), 1, "{tasks:?}");
        let mut files = Vec::new();
        for (kind, name) in [(v1::FileKind::Secret, "pincode"), (v1::FileKind::Config, "tariff")] {
            let file = v1::GetFileRequest { kind: kind.into(), file: format!("{stack}_{name}") };
            files.push(
                v1::files_client::FilesClient::new(admin.clone()).get(file).await.unwrap().into_inner(),
            );
        }
        let networks =
            v1::networks_client::NetworksClient::new(admin.clone()).list(v1::ListNetworksRequest {}).await;
        let networks = networks.unwrap().into_inner().networks;
        let volumes =
            v1::volumes_client::VolumesClient::new(admin.clone()).list(v1::ListVolumesRequest {}).await;
        let volumes =
            volumes.unwrap().into_inner().volumes.into_iter().filter(|it| it.name.starts_with(stack));
        let images = v1::images_client::ImagesClient::new(admin.clone()).list(v1::ListImagesRequest {}).await;
        let mut images = images.unwrap().into_inner().images;
        images.retain(|it| it.name.contains(stack));
        Self {
            stack: stack.to_owned(),
            service_id: service.id,
            version: service.meta.unwrap().version,
            spec: service.spec.unwrap(),
            task_id: tasks[0].id.clone(),
            network_id: networks.iter().find(|it| it.name == format!("{stack}_wires")).unwrap().id.clone(),
            files,
            images,
            volumes: volumes.map(|it| (it.name, it.removed)).collect(),
            networks: networks.into_iter().map(|it| it.name).filter(|it| it.starts_with(stack)).collect(),
        }
    }

    fn name(&self, word: &str) -> String {
        format!("{}_{word}", self.stack)
    }

    fn image(&self) -> String {
        format!("{}-teller", self.stack)
    }

    fn digest(&self) -> String {
        self.images[0].digest.clone()
    }

    /// The names, IDs and values that only the stack's owners may learn.
    pub fn private_texts(&self) -> Vec<String> {
        let names = ["ledger", "vault", "wires", "pincode", "tariff", "spare"].map(|word| self.name(word));
        let values = ["classified", "teller", "spare"].map(|word| format!("{}-{word}", self.stack));
        let ids = [&self.service_id, &self.task_id, &self.network_id, &self.files[0].id, &self.files[1].id];
        let ids = ids.map(|id| id[..ID_PREFIX_LEN].to_owned());
        let others = [self.stack.clone(), format!("counter.{}", self.stack), self.digest()[7..19].to_owned()];
        [&names[..], &values, &ids, &others].concat()
    }

    /// The names and IDs that fit the `{id}` in a path of the Docker API.
    pub fn docker_targets(&self, route: &str) -> Vec<String> {
        match route.split('/').nth(1).unwrap() {
            "services" => with_prefix(self.name("ledger"), &self.service_id),
            "containers" | "tasks" | "exec" => with_prefix(self.name("ledger.1"), &self.task_id),
            "networks" => {
                [with_prefix(self.name("wires"), &self.network_id), vec![self.name("spare")]].concat()
            }
            "volumes" => vec![self.name("vault"), self.name("spare")],
            "secrets" => with_prefix(self.name("pincode"), &self.files[0].id),
            "configs" => with_prefix(self.name("tariff"), &self.files[1].id),
            "images" | "distribution" => vec![self.image(), self.digest()],
            other => panic!("add the foreign objects for /{other} to this test"),
        }
    }
}

const ID_PREFIX_LEN: usize = 10;

fn with_prefix(name: String, id: &str) -> Vec<String> {
    vec![name, id.to_owned(), id[..ID_PREFIX_LEN].to_owned()]
}

/// Builds a case from a request type and its fields.
macro_rules! case {
    ($expected:expr, $type:ident $(, $field:ident: $value:expr)*) => {{
        #[allow(unused_mut, reason = "some requests have no fields")]
        let mut request = v1::$type::default();
        $(request.$field = $value;)*
        ($expected, vec![request.encode_to_vec()])
    }};
}

/// Returns the requests of a caller who owns `own` and aims at `target`.
pub fn requests(operation: &str, own: &Objects, target: &Objects) -> Vec<Case> {
    let (service, method) = operation.split_once('/').unwrap();
    let cases = match service {
        "Services" => services(method, own, target),
        "Stacks" => stacks(method, own, target),
        "Files" => files(method, target),
        "Volumes" => volumes(method, target),
        "Images" => images(method, own, target),
        "TaskStreams" => task_streams(method, own, target),
        _ => others(operation, target),
    };
    assert!(!cases.is_empty(), "add requests for {operation} to this test, or deny it to scoped callers");
    cases
}

/// Returns specs of a new service of `own`, each of which refers to one object of `target`.
fn referring_specs(own: &Objects, target: &Objects) -> Vec<v1::ServiceSpec> {
    let container = |spec: &v1::ServiceSpec| spec.task.clone().unwrap().container.unwrap();
    let (ours, theirs) = (container(&own.spec), container(&target.spec));
    let bare = v1::ContainerSpec { image: ours.image, ..Default::default() };
    let by_digest =
        v1::ImageRef { digest: target.digest(), in_cluster_store: true, ..bare.image.clone().unwrap() };
    let containers = [
        v1::ContainerSpec { image: theirs.image, ..bare.clone() },
        v1::ContainerSpec { image: Some(by_digest), ..bare.clone() },
        v1::ContainerSpec { mounts: theirs.mounts, ..bare.clone() },
        v1::ContainerSpec { networks: theirs.networks, ..bare.clone() },
        v1::ContainerSpec { files: theirs.files[..1].to_vec(), ..bare.clone() },
        v1::ContainerSpec { files: theirs.files[1..].to_vec(), ..bare.clone() },
        v1::ContainerSpec { network_of: target.name("ledger"), ..bare.clone() },
    ];
    let spec = |container| v1::ServiceSpec {
        name: own.name("probe"),
        labels: own.spec.labels.clone(),
        mode: own.spec.mode,
        task: Some(v1::TaskSpec { container: Some(container), ..Default::default() }),
        stopped: true,
        ..Default::default()
    };
    let route = v1::Route { path: "/probe".to_owned(), ..target.spec.routes[0].clone() };
    let dependency = v1::Dependency { service: target.name("ledger"), ..Default::default() };
    let others = [
        v1::ServiceSpec { routes: vec![route], ..spec(bare.clone()) },
        v1::ServiceSpec { depends_on: vec![dependency], ..spec(bare.clone()) },
        v1::ServiceSpec { name: target.name("probe"), ..spec(bare) },
    ];
    containers.into_iter().map(spec).chain(others).collect()
}

fn services(method: &str, own: &Objects, target: &Objects) -> Vec<Case> {
    let names = with_prefix(target.name("ledger"), &target.service_id);
    let by_name = |case: &dyn Fn(String) -> Case| names.iter().cloned().map(case).collect::<Vec<_>>();
    let update = |id: String, of: &Objects, spec: v1::ServiceSpec| case!(Rejected, UpdateServiceRequest, service_id: id, version: of.version, spec: Some(spec), knows_format: swarm_model::STATE_FORMAT);
    match method {
        "List" => vec![case!(Filtered, ListServicesRequest)],
        "Get" | "ListRevisions" => by_name(&|it| case!(Rejected, GetServiceRequest, service: it)),
        "Promote" => by_name(&|it| case!(Rejected, PromoteServiceRequest, service: it)),
        "Wake" => by_name(&|it| case!(Rejected, GetServiceRequest, service: it)),
        "Relocate" => by_name(&|it| case!(Rejected, RelocateServiceRequest, service_id: it)),
        "Rollback" => {
            by_name(&|it| case!(Rejected, RollbackServiceRequest, service_id: it, version: target.version))
        }
        "Remove" => {
            let first = case!(Rejected, RemoveServiceRequest, service_id: target.service_id.clone());
            [by_name(&|it| case!(RejectedUnchecked, RemoveServiceRequest, service_id: it)), vec![first]]
                .concat()
        }
        "Create" => {
            let mut specs = referring_specs(own, target);
            specs.push(v1::ServiceSpec { labels: target.spec.labels.clone(), ..specs[0].clone() });
            specs.into_iter().map(|it| case!(Rejected, CreateServiceRequest, spec: Some(it))).collect()
        }
        "Update" => {
            let mut cases = by_name(&|it| update(it, target, target.spec.clone()));
            let relabelled = v1::ServiceSpec { labels: target.spec.labels.clone(), ..own.spec.clone() };
            let with_their_task = v1::ServiceSpec { task: target.spec.task.clone(), ..own.spec.clone() };
            cases.extend([relabelled, with_their_task].map(|spec| update(own.service_id.clone(), own, spec)));
            cases
        }
        _ => Vec::new(),
    }
}

fn stacks(method: &str, own: &Objects, target: &Objects) -> Vec<Case> {
    let name = target.stack.clone();
    match method {
        "List" => vec![case!(Filtered, ListStacksRequest)],
        "Get" => vec![case!(Rejected, GetStackRequest, name: name)],
        "Verify" => vec![case!(Rejected, VerifyStackRequest, name: name, step: 3)],
        "Rollback" => vec![case!(Rejected, RollbackStackRequest, name: name, dry_run: true)],
        "Remove" => vec![case!(Rejected, RemoveStackRequest, name: name, volumes: true)],
        "Deploy" => {
            let empty = v1::StackSpec { name: own.stack.clone(), ..Default::default() };
            let volume = v1::CreateVolumeRequest {
                name: target.name("spare"),
                scope: v1::VolumeScope::Single.into(),
                ..Default::default()
            };
            let network = v1::CreateNetworkRequest { name: target.name("future"), ..Default::default() };
            let others = [
                v1::StackSpec { name, ..empty.clone() },
                v1::StackSpec { volumes: vec![volume], ..empty.clone() },
                v1::StackSpec { networks: vec![network], ..empty.clone() },
            ];
            let specs = referring_specs(own, target).into_iter();
            let specs = specs.map(|it| v1::StackSpec { services: vec![it], ..empty.clone() }).chain(others);
            let deploy = |spec: v1::StackSpec| {
                [(Rejected, true), (RejectedUnchecked, false)].map(|(expected, dry_run)| case!(expected, DeployStackRequest, spec: Some(spec.clone()), dry_run: dry_run, keep_removed: true, list_image_volumes: true, knows_format: swarm_model::STATE_FORMAT))
            };
            specs.flat_map(deploy).collect()
        }
        _ => Vec::new(),
    }
}

fn files(method: &str, target: &Objects) -> Vec<Case> {
    let of_file = |file: &v1::FileObject| -> Vec<Case> {
        let (kind, version) = (file.kind, file.meta.unwrap().version);
        let names = with_prefix(file.name.clone(), &file.id).into_iter();
        let (labels, content) = (|| file.labels.clone(), || bytes::Bytes::from("changed"));
        match method {
            "List" => vec![case!(Filtered, ListFilesRequest, kind: kind)],
            "Get" => names.map(|it| case!(Rejected, GetFileRequest, kind: kind, file: it)).collect(),
            "Remove" => names.map(|it| case!(Rejected, RemoveFileRequest, kind: kind, file: it)).collect(),
            "Update" => names.map(|it| case!(Rejected, UpdateFileRequest, kind: kind, file: it, version: version, labels: labels())).collect(),
            "Create" => vec![case!(Rejected, CreateFileRequest, kind: kind, name: target.name("future"), content: content())],
            _ => Vec::new(),
        }
    };
    target.files.iter().flat_map(of_file).collect()
}

fn backup_place() -> Option<v1::BackupPlace> {
    Some(v1::BackupPlace { to: "/backups".to_owned(), ..Default::default() })
}

fn volumes(method: &str, target: &Objects) -> Vec<Case> {
    let (name, node) = (target.name("vault"), NODE.to_owned());
    vec![match method {
        "List" | "ListUnregistered" => case!(Filtered, ListVolumesRequest),
        "Get" => case!(Rejected, GetVolumeRequest, name: name),
        "Create" => {
            case!(Rejected, CreateVolumeRequest, name: target.name("future"), scope: v1::VolumeScope::Single.into())
        }
        "Update" => case!(Rejected, UpdateVolumeRequest, name: name, warm_copies: 1),
        "Move" => case!(Rejected, MoveVolumeRequest, name: name, node: node),
        "Remove" => case!(Rejected, RemoveVolumeRequest, name: name),
        "RemoveCopy" => case!(Rejected, RemoveCopyRequest, name: name, node: node),
        "SetBackups" => case!(Rejected, SetBackupsRequest, name: name),
        "RecordBackup" => case!(Rejected, RecordBackupRequest, name: name),
        "PlanRestore" => case!(Rejected, PlanRestoreRequest, name: name, node: node),
        "Hold" => {
            let (operation, volumes) = (v1::VolumeOperation::Undo.into(), vec![target.name("undone")]);
            case!(Rejected, HoldVolumesRequest, id: "1".to_owned(), operation: operation, volumes: volumes)
        }
        "UpdateHold" => {
            case!(Rejected, UpdateHoldRequest, id: "1".to_owned(), event: v1::HoldEvent::Finish.into())
        }
        "AcceptMixedData" => case!(Rejected, AcceptMixedDataRequest, service: target.name("ledger")),
        "StartRestore" => {
            let owner = v1::start_restore_request::Target::NewOwner(v1::NewOwner {
                name,
                node,
                ..Default::default()
            });
            case!(Rejected, StartRestoreRequest, id: "1".to_owned(), target: Some(owner))
        }
        "GetRestore" | "EndRestore" => case!(RejectedUnchecked, RestoreSelector, id: "1".to_owned()),
        "ResumeRestore" => case!(RejectedUnchecked, ResumeRestoreRequest, id: "1".to_owned()),
        _ => return Vec::new(),
    }]
}

fn images(method: &str, own: &Objects, target: &Objects) -> Vec<Case> {
    let by_name = |case: &dyn Fn(String) -> Case| vec![case(target.image()), case(target.digest())];
    let add_layer = |name: String, base: &Objects| {
        let base = Some(v1::ImageRef {
            name: base.image(),
            digest: base.digest(),
            in_cluster_store: true,
            ..Default::default()
        });
        case!(Rejected, AddLayerRequest, image: Some(v1::NewImage { name, base, ..Default::default() }), chunk: vec![0; 1024].into(), is_last: true)
    };
    match method {
        "List" => vec![case!(Filtered, ListImagesRequest)],
        "Inspect" => by_name(&|it| case!(Rejected, InspectImageRequest, name: it)),
        "Save" => by_name(&|it| case!(Rejected, SaveImagesRequest, names: vec![it])),
        "Push" => by_name(&|it| case!(RejectedUnchecked, PushImageRequest, name: it)),
        "Pull" => vec![case!(RejectedUnchecked, PullImageRequest, name: target.image())],
        "Resolve" => by_name(&|it| case!(Filtered, ResolveImageRequest, name: it, with_volumes: true)),
        "Remove" => vec![case!(Rejected, RemoveImageRequest, name: target.image(), force: true)],
        "Prune" => {
            let images = target.images.iter().map(|it| (it.name.clone(), it.digest.clone())).collect();
            vec![case!(Filtered, PruneImagesRequest, images: images), case!(Filtered, PruneImagesRequest)]
        }
        "GetDefaults" => vec![
            case!(Rejected, GetImageDefaultsRequest, service_id: target.service_id.clone(), digest: target.digest()),
            case!(Filtered, GetImageDefaultsRequest, service_id: own.service_id.clone(), digest: target.digest()),
        ],
        "Combine" => vec![
            case!(Expected::Omitted, CombineImagesRequest, digests: vec![target.digest()], names: vec![own.name("combined")]),
        ],
        "PlanBuild" => vec![case!(Expected::Omitted, PlanBuildRequest, services: vec![target.spec.clone()])],
        "Tag" => {
            let mut cases =
                by_name(&|it| case!(Rejected, TagImageRequest, source: it, target: own.name("copy")));
            cases.push(case!(Rejected, TagImageRequest, source: own.image(), target: target.image()));
            cases
        }
        "AddLayer" => vec![add_layer(own.name("layered"), target), add_layer(target.name("layered"), own)],
        "Load" => {
            let archive = swarm_tests::e2e::busybox_image(&format!("{}:loaded", target.image())).bytes();
            let chunk = |it: &[u8]| {
                v1::LoadImageRequest { chunk: it.to_vec().into(), ..Default::default() }.encode_to_vec()
            };
            vec![(Rejected, archive.chunks(1 << 18).map(chunk).collect())]
        }
        _ => Vec::new(),
    }
}

/// Returns each kind of task stream, with the operation that carries it.
#[expect(clippy::too_many_lines, reason = "a table")]
fn stream_requests(own: &Objects, target: &Objects) -> Vec<(&'static str, Expected, What)> {
    let (name, node) = (|| target.name("vault"), || NODE.to_owned());
    let path = || "/data".to_owned();
    let image = v1::ImageRef {
        name: target.image(),
        digest: target.digest(),
        in_cluster_store: true,
        ..Default::default()
    };
    let exec = v1::ExecCommand {
        args: ["sh", "-c", "echo $PASSWORD"].map(str::to_owned).into(),
        ..Default::default()
    };
    let backups = v1::ListBackups { name: name(), node: node(), place: backup_place(), ..Default::default() };
    let restore = v1::RestoreVolume {
        name: own.name("vault"),
        node: node(),
        place: backup_place(),
        of: name(),
        ..Default::default()
    };
    vec![
        ("Exec", Rejected, What::Exec(exec)),
        ("Exec", RejectedUnchecked, What::Connect(v1::ConnectToPort { port: 80 })),
        ("Attach", Rejected, What::Attach(Default::default())),
        ("Exec", RejectedUnchecked, What::Kill(Default::default())),
        ("Exec", RejectedUnchecked, What::Restart(Default::default())),
        ("Exec", RejectedUnchecked, What::Signal(v1::SignalTask { signal: "KILL".to_owned() })),
        ("Exec", RejectedUnchecked, What::Pause(v1::PauseTask { is_paused: true })),
        ("Exec", RejectedUnchecked, What::SetStopTimeout(Default::default())),
        (
            "Copy",
            Rejected,
            What::CopyOut(v1::CopyFromTask { path: path(), name: "data".to_owned(), ..Default::default() }),
        ),
        ("Copy", RejectedUnchecked, What::CopyIn(v1::CopyToTask { path: path(), ..Default::default() })),
        ("Copy", Rejected, What::ExportVolume(v1::ExportVolume { name: name(), node: node(), group: None })),
        (
            "Copy",
            RejectedUnchecked,
            What::ImportVolume(v1::ImportVolume { name: name(), node: node(), ..Default::default() }),
        ),
        (
            "Copy",
            RejectedUnchecked,
            What::BackUpVolume(v1::BackUpVolume {
                name: name(),
                node: node(),
                place: backup_place(),
                ..Default::default()
            }),
        ),
        ("Copy", Filtered, What::ListTrash(v1::ListTrash { node: node(), ..Default::default() })),
        ("Copy", RejectedUnchecked, What::ListBackups(backups)),
        ("Copy", RejectedUnchecked, What::RestoreVolume(restore)),
        ("Stats", Rejected, What::Stats(Default::default())),
        (
            "Stats",
            RejectedUnchecked,
            What::ExamineNetworks(v1::ExamineNetworks { node: node(), ..Default::default() }),
        ),
        ("Top", Rejected, What::Top(Default::default())),
        (
            "Build",
            RejectedUnchecked,
            What::Build(v1::BuildImage {
                names: vec![target.image()],
                dockerfile: "FROM scratch\n".to_owned(),
                ..Default::default()
            }),
        ),
        (
            "Exec",
            RejectedUnchecked,
            What::PruneNode(v1::PruneNode { node: node(), images: true, ..Default::default() }),
        ),
        (
            "FetchLayers",
            RejectedUnchecked,
            What::FetchLayers(v1::FetchLayers { node: node(), image: Some(image) }),
        ),
    ]
}

fn task_streams(method: &str, own: &Objects, target: &Objects) -> Vec<Case> {
    let requests = stream_requests(own, target);
    let message = |task: String, what| v1::BeginTaskStream { task, what: Some(what) };
    let stream =
        |begin| vec![v1::ToTask { message: Some(v1::to_task::Message::Begin(begin)) }.encode_to_vec()];
    let mut cases = Vec::new();
    for (_, expected, what) in requests.into_iter().filter(|(of, ..)| *of == method || method == "Call") {
        for task in [target.name("ledger"), target.task_id.clone()] {
            let begin = message(task, what.clone());
            cases.push(match method {
                // The call only invites a node. The image is checked by the manager that has the stream,
                // and the node filters its trash.
                "Call" if matches!(what, What::FetchLayers(_) | What::ListTrash(_)) => {
                    case!(Filtered, CallTaskRequest, begin: Some(begin), stream_id: "1".to_owned())
                }
                "Call" => {
                    case!(RejectedUnchecked, CallTaskRequest, begin: Some(begin), stream_id: "1".to_owned())
                }
                _ => (expected, stream(begin)),
            });
        }
    }
    if method == "Stats" {
        let stats = What::Stats(v1::StatsRequest { task_ids: vec![target.task_id.clone()] });
        cases.push((Expected::Omitted, stream(message(own.task_id.clone(), stats))));
    }
    cases
}

fn others(operation: &str, target: &Objects) -> Vec<Case> {
    let (service, task, node) = (|| target.service_id.clone(), || target.task_id.clone(), || NODE.to_owned());
    let networks = with_prefix(target.name("wires"), &target.network_id).into_iter();
    match operation {
        "Clusters/Get" | "Clusters/GetProxy" | "Networks/List" | "Nodes/List" | "Registries/List"
        | "Routes/List" => {
            vec![(Filtered, vec![Vec::new()])]
        }
        _ if operation.starts_with("CertificateAuthority/") => vec![(Filtered, vec![Vec::new()])],
        "Events/Subscribe" => {
            vec![
                case!(Filtered, SubscribeEventsRequest, begin: Some(v1::subscribe_events_request::Begin::Newest(1000))),
            ]
        }
        "Logs/Subscribe" => vec![
            case!(Rejected, SubscribeLogsRequest, service_id: service()),
            case!(Rejected, SubscribeLogsRequest, task_id: task()),
            case!(Filtered, SubscribeLogsRequest, name: target.name("ledger"), source: v1::LogSource::All.into()),
            case!(Filtered, SubscribeLogsRequest, stack: target.stack.clone(), source: v1::LogSource::All.into()),
            case!(Filtered, SubscribeLogsRequest, source: v1::LogSource::All.into()),
        ],
        "Networks/Create" => vec![case!(Rejected, CreateNetworkRequest, name: target.name("future"))],
        "Networks/Get" => networks.map(|it| case!(Rejected, GetNetworkRequest, network: it)).collect(),
        "Networks/Remove" => {
            networks.map(|it| case!(RejectedUnchecked, RemoveNetworkRequest, network: it)).collect()
        }
        "Nodes/Get" => vec![case!(Filtered, GetNodeRequest, node: node())],
        "Nodes/ListLeavingData" => vec![case!(Filtered, ListLeavingDataRequest, node: node())],
        "Overview/Get" | "Overview/Watch" => [String::new(), target.name("ledger")]
            .map(|it| case!(Filtered, GetOverviewRequest, r#where: it))
            .into(),
        "Overview/GetCapacity" => [String::new(), target.name("ledger")]
            .map(|it| case!(Filtered, GetCapacityRequest, name: it))
            .into(),
        "Overview/Explain" => {
            let objects = [target.name("ledger"), service(), task()]
                .map(|it| case!(Rejected, ExplainRequest, object: it));
            let others = [
                node(),
                target.name("vault"),
                target.stack.clone(),
                "ledger".to_owned(),
                target.name("ledgr"),
            ];
            [&objects[..], &others.map(|it| case!(Filtered, ExplainRequest, object: it))].concat()
        }
        "Routes/Renew" => vec![case!(Rejected, RenewRouteRequest, host: target.spec.routes[0].host.clone())],
        "Tasks/Get" => with_prefix(target.name("ledger.1"), &task())
            .into_iter()
            .map(|it| case!(Rejected, GetTaskRequest, task: it))
            .collect(),
        "Tasks/List" => {
            vec![case!(Filtered, ListTasksRequest), case!(Filtered, ListTasksRequest, service_id: service())]
        }
        "Watch/Watch" => [String::new(), service()]
            .map(|it| case!(Filtered, WatchRequest, services: true, tasks: true, nodes: true, service_id: it))
            .into(),
        _ => Vec::new(),
    }
}
