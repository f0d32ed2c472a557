//! The cluster's data model: IDs, specs, nodes, tasks, the task state machine and placement constraints.
//!
//! This crate has only values: no I/O, no clock, no randomness. `swarm-proto` converts wire types to these types at the
//! API boundary. After that, required values are not optional and nothing is left to parse.
#![forbid(unsafe_code)]

mod adoption;
mod autoscale;
mod backoff;
mod backup;
mod canary;
mod certificate;
mod change;
mod change_detail;
mod cluster;
mod container_files;
mod container_options;
mod data;
mod dependency;
mod device;
mod docker_api;
mod downtime;
mod ejection;
pub mod empty_values;
mod encryption;
mod event;
mod failover;
mod failure;
mod fallback_files;
mod file;
mod generic_resources;
mod health;
mod host_access;
mod id;
mod identity;
mod image;
mod lifecycle;
mod local_volume;
mod log_driver;
mod log_origin;
mod log_search;
mod machine;
mod mode;
mod name;
mod network;
mod node;
mod node_health;
mod oidc;
mod operator;
mod option_syntax;
mod placement;
mod policy;
mod port;
mod preview;
mod project_record;
mod readiness;
mod rebuild;
mod resources;
pub mod restore;
mod route;
pub mod route_options;
mod scope;
mod service;
mod service_kind;
mod session;
mod sleep;
mod spec;
mod stack;
mod stack_history;
pub mod standalone;
pub mod stored_text;
mod system_fields;
mod task;
mod task_state;
mod template;
pub mod terminal_text;
mod time;
mod traffic;
mod trash;
mod unmount;
mod validate;
mod verb;
mod verification;
mod volume;
mod volume_hold;
mod volume_host_path;

pub use adoption::{
    AdoptedContainer, AdoptedEngine, AdoptedService, Adoption, AdoptionPhase, AdoptionPlan, DockerBind,
    DockerObjects, ReplacedObjects,
};
pub use autoscale::Autoscale;
pub use backoff::backoff;
pub use backup::{
    BackupCommand, BackupFailure, BackupLocation, BackupSchedule, FirstBackup, check_age_recipients,
};
pub use canary::{CanaryPolicy, CanaryStep, CanaryWait, CanaryWeight};
pub use certificate::{
    AcmeOrder, AcmeSettings, CertificateFailure, CertificateSource, HostCertificate, IssuedCertificate,
    Issuers,
};
pub use change::{ChangeAction, FieldChange, FieldValue, MAX_CHANGE_BYTES, StackChange, shorten};
pub use change_detail::ChangeDetail;
pub use cluster::{
    AlertFormat, AnnouncedProblem, Autolock, Cluster, DockerSettings, JoinSecrets, NodeLossTimeouts,
    PREVIOUS_FORMAT, PREVIOUS_RELEASE, PrivilegeProfile, RootRotation, STATE_FORMAT, Secret,
};
pub use container_options::{AuditValue, ContainerSpec, Reach, SetOption};
pub use data::{DataOwner, FAILOVER_DELAY, LEASE_DURATION, OnNodeLoss};
pub use dependency::{Dependency, DependencyCondition};
pub use device::{MAX_DEVICE_NAME_BYTES, MAX_DEVICE_NAMES, is_device_kind, split_device_name};
pub use docker_api::DockerApiAccess;
pub use downtime::{Downtime, DowntimeCause, ShutdownNotice, ShutdownResponse};
pub use ejection::{Ejection, EjectionReason};
pub use encryption::{ClusterEncryption, EncryptionReport, EncryptionSettings, TunnelKey};
pub use event::{ChangeRecord, Event, EventId, EventPayload, NodeRecord, ObjectKind, TaskRecord, TaskStep};
pub use failover::{LostAddress, LostTask, LostWrites, WarmGroup};
pub use failure::FailureCause;
pub use fallback_files::{FallbackFile, FallbackFiles};
pub use file::{FileContent, FileKey, FileKind, FileObject, FileTarget, FileUse, FileVersion};
pub use generic_resources::{GenericDemand, GenericSupply, NamedResources, resource_env_var};
pub use health::{Command, HealthCheck, HealthState, HealthTest, Hook, only_tcp_port};
pub use host_access::{HostAccess, is_normalized_path, is_normalized_source, split_nfs_source};
pub use id::{ClusterId, FileId, Id, NetworkId, NodeId, OperatorId, ParseIdError, ServiceId, TaskId};
pub use identity::SINGLE_REPLICA_SLOT;
pub use image::Image;
pub use lifecycle::{Lifecycle, StartDelays, Suspension, SuspensionCause};
pub use local_volume::LocalVolume;
pub use log_driver::{LogDriver, LogReceiver, Syslog, SyslogAddress, SyslogFormat, SyslogTls};
pub use log_origin::LogOrigin;
pub use log_search::LogSearch;
pub use machine::{ClaimVerdict, Machine, MachineId};
pub use mode::{OverlapPolicy, Schedule, ServiceMode};
pub use name::{
    NameError, check_file_name, check_service_name, check_volume_dir_name, check_volume_name,
    service_prefixes,
};
pub use network::{
    AddressRelease, Endpoint, EndpointMode, Network, NetworkChange, NetworkService, NetworkSpec,
    NetworkTable, NetworksDelta, StaticAddress, TaskNetwork, embed_in_ipv6, extract_ipv4, merge_rows,
};
pub use node::{
    Availability, EngineDescription, MAX_CERTIFICATE_LIFE, Node, NodeRole, NodeSpec, NodeState, Platform,
    RemovedNode, UnsupportedLimits,
};
pub use node_health::{FaultScope, HealthReport, NodeCheck, NodeFault};
pub use oidc::{CiJob, OidcClaims, OidcMismatch, OidcProvider, OidcRule};
pub use operator::{
    Actor, Invitation, OperatorAccount, OperatorKind, OperatorRegistration, OperatorRole, ParseRoleError,
    Principal, RemovedOperator, ReusableToken, TokenProof,
};
pub use option_syntax::{DeviceCgroupRule, parse_exposed_ports, parse_mac_address};
pub use placement::{Constraint, ConstraintError, ConstraintKey, ConstraintOperator, Placement, SpreadBy};
pub use policy::{FailureAction, RestartCondition, RestartPolicy, UpdateOrder, UpdatePolicy};
pub use port::{
    DataPort, FORMER_MANAGER_PORT, HostPort, MANAGER_PORT, MAX_BACKENDS, PortMode, PortNumbers, PortPolicy,
    PortRange, PortSpec, Protocol, SessionAffinity, TrafficPolicy,
};
pub use preview::{Preview, RestoredPreview};
pub use project_record::{Delivery, FullUpload, PathNodes, PathRecord, PathStorage, ProjectRecord};
pub use readiness::{FailingCheck, PortStatus, ReadinessPolicy, WaivablePorts};
pub use rebuild::{BackupContents, ListedVolume, Rebuild};
pub use resources::{Limits, Resources, format_size};
pub use restore::run::{
    NewOwner, OldDataOutcome, RestoreFailure, RestoreFailureKind, RestoreRun, RestoreState, RestoreStep,
    RestoreTarget,
};
pub use route::{
    Cors, ForwardAuth, HostKeys, Hsts, HtpasswdError, MAX_HTPASSWD_BYTES, PasswordHash, ProxyOptions,
    ProxySettings, RateLimit, RedirectTarget, Route, RouteBackend, RouteRules, RouteTls, RoutedService,
    RoutesApplied, RoutesDelta, Sticky, parse_htpasswd,
};
pub use scope::{Scope, matches_pattern};
pub use service::{MAX_DOCKER_AS_SENT_BYTES, SecondTry, Service, ServiceSpec, UpdateState, UpdateStatus};
pub use service_kind::ServiceKind;
pub use session::{
    AgentMessage, Assignment, AssignmentsDelta, CertificateReport, FilesDelta, HostProbe, LogSubscription,
    ManagerMessage, MeshDelta, Registration, TableVersion, TaskStreamCall, VolumeOrders, Welcome,
};
pub use sleep::{SleepPolicy, SleepState};
pub use spec::{BindFlags, Device, ImageRef, Mount, MountKind, PullSource, SpecError, TaskSpec, Ulimit};
pub use stack::{Stack, StackRevision, StackState, StackStatus, VolumeSpec};
pub use stack_history::RevisionOutcome;
pub use swarm_text::{shell_quote, units};
pub use system_fields::{
    BridgeState, DockerContainer, HostPathKind, PulledImage, SECOND_WRITER_LABEL, SECRET_COMMAND_LABEL,
    SystemFields,
};
pub use task::{ContainerRestarts, Outcome, Task, TaskStatus};
pub use task_state::{DesiredState, StateOwner, TaskState};
pub use template::{Template, TemplateContext, TemplateError, TemplateLookup};
pub use time::Timestamp;
pub use traffic::{RequestStats, RouteTraffic};
pub use trash::{DataRules, ProtectedPath, TrashAccess, TrashCause, TrashMetadata, TrashTerms, UndoOptions};
pub use unmount::{RemovedBinds, Unmount};
pub use validate::{RouteError, check_docker_as_sent};
pub use verb::Verb;
pub use verification::Verification;
pub use volume::{
    CopyProgress, Failover, MoveKey, MoveOrder, MoveStage, MoveState, NodeVolumes, Refresh, SendStage,
    SnapshotVersion, Successor, Volume, VolumeMove, VolumeScope, VolumeSize, WarmCopy,
};
pub use volume_hold::{HeldData, HoldEvent, Holder, VolumeHold, VolumeOperation};
pub use volume_host_path::{HostSource, VolumeHostPath};

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
