//! The typed content of an audit record, and its display text. The text is not stored, so it can be reworded freely.

use std::fmt;
use std::time::Duration;

use ipnet::{Ipv4Net, Ipv6Net};
use serde::{Deserialize, Serialize};

use crate::change::write_list;
use crate::stored_text::has_tolerated_failures;
use crate::{
    CertificateSource, ClusterEncryption, FieldChange, NodeLossTimeouts, NodeRole, OperatorRole,
    PrivilegeProfile, ServiceMode, StackChange, StackState, UpdateState,
};

/// The values of a change. A `node` is a host name, because the node may be removed later.
///
/// `secrets` names the secrets that the change gives to the tasks of a service which did not have them.
///
/// `Message` is a text that the log entry itself holds, e.g. the error of a build.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChangeDetail {
    Message(String),
    Options(Vec<FieldChange>),

    JoinTokenRotated(NodeRole),
    CertificateLife(Duration),
    HeartbeatTimeouts(NodeLossTimeouts),
    BindPaths(Vec<String>),
    HealthPort(u16),
    DockerSettings,
    Privileges(PrivilegeProfile),
    AlertWebhook { is_set: bool },
    AcmeDirectory(String),
    LocalCaCreated,
    CertificateRequested { host: String },
    CertificateIssued { host: String, source: CertificateSource },
    CertificateFailed { host: String, reason: String },
    TunnelKeysRenewed,
    Encryption(ClusterEncryption),
    RootRotationStarted,
    RootRotationFinished,
    Autolock { is_enabled: bool },
    FormatRaised(u32),

    NodeJoined(NodeRole),
    Promoted,
    Demoted,
    OperatorInvited(OperatorRole),
    FileRotated { version: u64, signal: Option<String>, labels: Vec<FieldChange> },
    NetworkCreated { subnet: Option<Ipv4Net>, ipv6_subnet: Option<Ipv6Net> },

    ServiceCreated { image: String, mode: ServiceMode },
    ServiceCreatedWithSecrets { image: String, mode: ServiceMode, secrets: Vec<String> },
    Autoscaled { before: u32, after: u32, reason: String },
    ScheduledRun,
    DependencyRestart,
    UpdateProgress { state: UpdateState, message: String },
    DataAbandoned { slot: u32, node: String },
    SlotRestored { slot: u32, node: String },
    TaskAccessed { node: String, command: String },
    Deployed(Vec<StackChange>),
    DeployedWithSecrets { changes: Vec<StackChange>, secrets: Vec<String> },
    StackProgress { state: StackState, message: String },

    VolumeAccessed { node: String },
    BackupsScheduled { location: String, every: Duration, keep: u32 },
    BackupsUnscheduled,
    WarmCopies { before: u32, after: u32 },
    CopyDiscarded { node: String },
    CopyAdopted { node: String },
    MoveStarted { node: String },
    MoveStopsTasks,
    MoveFinished { node: String },
    MoveAborted { reason: String },
    FailedOver { node: String },
    FailedOverWithLoss { node: String, old_nodes: Vec<String>, lost: crate::LostWrites },
    Unmounted { service: String, target: String },
    VolumeRemoved { nodes: Vec<String> },
}

impl ChangeDetail {
    /// Returns a service's image before and after the change. The image before a creation is empty.
    pub fn image_change(&self) -> Option<(String, String)> {
        if let Self::ServiceCreated { image, .. } | Self::ServiceCreatedWithSecrets { image, .. } = self {
            return Some((String::new(), image.clone()));
        }
        let Self::Options(options) = self else { return None };
        let image = options.iter().find(|it| it.field == FieldChange::IMAGE_FIELD)?;
        Some((image.before.to_string(), image.after.to_string()))
    }

    /// Whether this record reports that an update or a deployment failed, paused or rolled back.
    pub fn is_setback(&self) -> bool {
        use StackState::{Failed, RolledBack, RollingBack};
        if let Self::UpdateProgress { state, message } = self {
            let is_regular = matches!(state, UpdateState::Updating | UpdateState::Completed);
            return !is_regular || has_tolerated_failures(message);
        }
        matches!(self, Self::StackProgress { state: Failed | RollingBack | RolledBack, .. })
    }
}

/// The alternate format (`{:#}`) is the short form of [`FieldChange`].
impl fmt::Display for ChangeDetail {
    #[expect(clippy::too_many_lines, reason = "a table: one arm for each variant")]
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Message(text) => f.write_str(text),
            Self::Options(options) => write_list(f, options, ", "),
            Self::JoinTokenRotated(role) => write!(f, "{} join token rotated", lowercase_variant(role)),
            Self::CertificateLife(life) => write!(f, "certificate validity set to {} s", life.as_secs()),
            Self::HeartbeatTimeouts(NodeLossTimeouts { host, agent, mass_outage }) => write!(
                f,
                "node heartbeat timeouts: host-silence {host:?}, agent-silence {agent:?}, \
                 mass-silence {mass_outage:?}"
            ),
            Self::BindPaths(paths) if paths.is_empty() => f.write_str("paths that deployers may mount: none"),
            Self::BindPaths(paths) => write!(f, "paths that deployers may mount: {}", paths.join(", ")),
            Self::DockerSettings => f.write_str("settings changed through the Docker API"),
            Self::HealthPort(port) => write!(f, "port for load balancer health checks set to {port}"),
            Self::Privileges(profile) => write!(f, "privilege profile {}", lowercase_variant(profile)),
            Self::AlertWebhook { is_set: true } => f.write_str("alert webhook set"),
            Self::AlertWebhook { is_set: false } => f.write_str("alert webhook removed"),
            Self::AcmeDirectory(url) => write!(f, "ACME settings changed; the directory is {url}"),
            Self::LocalCaCreated => f.write_str("local CA for routes created"),
            Self::CertificateRequested { host } => write!(f, "new certificate for {host} requested"),
            Self::CertificateIssued { host, source } => write!(f, "new certificate for {host} from {source}"),
            Self::CertificateFailed { host, reason } => {
                write!(f, "cannot obtain a certificate for {host}: {reason}")
            }
            Self::TunnelKeysRenewed => f.write_str("keys of encrypted networks renewed"),
            Self::Encryption(encryption) => {
                let state = match encryption {
                    ClusterEncryption::Off => "off",
                    ClusterEncryption::Starting => "being enabled",
                    ClusterEncryption::On => "on",
                };
                write!(f, "encryption of all networks and published ports: {state}")
            }
            Self::RootRotationStarted => f.write_str("CA rotation started"),
            Self::RootRotationFinished => f.write_str("CA rotation finished"),
            Self::Autolock { is_enabled: true } => f.write_str("autolock enabled with a new unlock key"),
            Self::Autolock { is_enabled: false } => f.write_str("autolock off"),
            // The migration of old data does not wait for the workers.
            Self::FormatRaised(to @ ..=crate::PREVIOUS_FORMAT) => {
                write!(f, "the cluster state was migrated to storage format {to}")
            }
            Self::FormatRaised(to) => {
                write!(f, "all nodes are upgraded: the cluster state now uses storage format {to}")
            }
            Self::NodeJoined(role) => write!(f, "as {}", lowercase_variant(role)),
            Self::Promoted => f.write_str("promoted to manager"),
            Self::Demoted => f.write_str("no longer a manager"),
            Self::OperatorInvited(role) => write!(f, "as {role}"),
            Self::FileRotated { version, signal, labels } => {
                write!(f, "version {version}")?;
                signal.iter().try_for_each(|signal| write!(f, ", in place, with {signal}"))?;
                labels.iter().try_for_each(|label| write!(f, ", {label}"))
            }
            Self::NetworkCreated { subnet, ipv6_subnet } => {
                let subnets =
                    [subnet.map(|it| format!("subnet {it}")), ipv6_subnet.map(|it| format!("subnet {it}"))];
                write_list(f, &Vec::from_iter(subnets.into_iter().flatten()), ", ")
            }
            Self::ServiceCreated { image, mode: ServiceMode::Replicated { replicas } } => {
                write!(f, "image {image}, replicas {replicas}")
            }
            Self::ServiceCreated { image, mode } => write!(f, "image {image}, mode {}", mode.name()),
            Self::ServiceCreatedWithSecrets { image, mode, secrets } => {
                Self::ServiceCreated { image: image.clone(), mode: *mode }.fmt(f)?;
                if f.alternate() { Ok(()) } else { write!(f, "; secrets: {}", secrets.join(", ")) }
            }
            // The secrets come first, because a long text is cut off.
            Self::DeployedWithSecrets { changes, secrets } => {
                if !f.alternate() {
                    write!(f, "secrets: {}; ", secrets.join(", "))?;
                }
                write_list(f, changes, "; ")
            }
            Self::Autoscaled { before, after, reason } => {
                FieldChange::new("replicas", before, after).fmt(f)?;
                write!(f, ", autoscaled: {reason}")
            }
            Self::ScheduledRun => f.write_str("scheduled run started"),
            Self::DependencyRestart => f.write_str("restarting because a dependency was updated"),
            Self::UpdateProgress { state, message } => write_progress(f, update_state_label(*state), message),
            Self::DataAbandoned { slot, node } => {
                write!(f, "replica {slot}: without its data, which stays on {node}")
            }
            Self::SlotRestored { slot, node } => write!(f, "volumes of replica {slot} on {node}"),
            Self::TaskAccessed { node, command } => write!(f, "on {node}: {command}"),
            Self::Deployed(changes) => write_list(f, changes, "; "),
            Self::StackProgress { state, message } => write_progress(f, stack_state_label(*state), message),
            Self::VolumeAccessed { node } => write!(f, "started on {node}"),
            Self::BackupsScheduled { location, every, keep } => {
                write!(f, "to {location} every {every:?}, keeping the last {keep}")
            }
            Self::BackupsUnscheduled => f.write_str("schedule removed"),
            Self::WarmCopies { before, after } => {
                FieldChange::new("warm (standby) copies:", before, after).fmt(f)
            }
            Self::CopyDiscarded { node } => write!(f, "deleting the old copy on {node}"),
            Self::CopyAdopted { node } => write!(f, "adopted the existing data on {node}"),
            Self::MoveStarted { node } => write!(f, "to {node}"),
            Self::MoveStopsTasks => f.write_str("stopping the tasks that mount the volume"),
            Self::MoveFinished { node } => write!(f, "moved to {node}"),
            Self::MoveAborted { reason } => write!(f, "move aborted: {reason}"),
            Self::FailedOver { node } => write!(f, "failover to the warm (standby) copy on {node}"),
            Self::FailedOverWithLoss { node, old_nodes, lost } => {
                write!(f, "failover to the warm (standby) copy on {node}; {lost}")?;
                old_nodes.iter().try_for_each(|it| write!(f, "; {it} has an old copy"))
            }
            Self::Unmounted { service, target } => write!(f, "last mounted by {service} at {target}"),
            Self::VolumeRemoved { nodes } if nodes.is_empty() => f.write_str("the volume had no data"),
            Self::VolumeRemoved { nodes } => write!(f, "deleting the data on {}", nodes.join(", ")),
        }
    }
}

fn lowercase_variant(variant: &impl fmt::Debug) -> String {
    format!("{variant:?}").to_lowercase()
}

/// Writes the state and its message. The state is omitted if the message starts with it.
fn write_progress(f: &mut fmt::Formatter<'_>, state: &str, message: &str) -> fmt::Result {
    match message {
        "" => f.write_str(state),
        _ if message.starts_with(state) => f.write_str(message),
        _ => write!(f, "{state}: {message}"),
    }
}

fn update_state_label(state: UpdateState) -> &'static str {
    match state {
        UpdateState::Updating => "updating",
        UpdateState::Paused => "update paused",
        UpdateState::Completed => "update completed",
        UpdateState::RollbackStarted => "rollback started",
        UpdateState::RollbackPaused => "rollback paused",
        UpdateState::RollbackCompleted => "rollback completed",
    }
}

fn stack_state_label(state: StackState) -> &'static str {
    match state {
        StackState::Deploying => "deploying",
        StackState::Done => "all services are running",
        StackState::Failed => "failed",
        StackState::RollingBack => "rolling back",
        StackState::RolledBack => "rolled back",
        StackState::Removing => "removing",
    }
}
