//! The gRPC service on the local socket for operations on this node: status, init, join, leave, unlock and others.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::SystemTime;

use anyhow::Context;
use swarm_agent::host_checks::{Finding, Host, ReportKind};
use swarm_manager::keys::{KeyError, ParseUnlockKeyError, UnlockKey};
use swarm_model::{Availability, DataPort, MANAGER_PORT, NodeRole};
use swarm_pki::Credentials;
use swarm_proto::v1::local_server::{Local, LocalServer};
use swarm_proto::{FOREIGN_ADDRESS_TRAILER, UNREACHABLE_TRAILER, v1};
use tokio::sync::oneshot;
use tonic::{Request, Response, Status, Streaming};
use tracing::info;

use super::address::ForeignAddress;
use super::address_change::with_host_addresses;
use super::data_dir::{DataDir, MembershipRecord, RaftMembership, wildcard_address};
use super::membership::{ClusterSource, Membership, clean_up_offline, join_request};
use super::recovery::{UploadedBackup, restore_layer};
use super::suspension::Suspension;
use super::{CHANGE_LOCK_TIMEOUT, Node, RenewalReason, address, doctor, gateway_pool, shutdown};

/// This limit bounds the size of a join request from a host with a very large routing table.
const MAX_HOST_NETWORKS: usize = 1024;

pub struct LocalService(Arc<Node>);

impl LocalService {
    pub const URI_PREFIX: &'static str = "/swarm.v1.Local/";

    pub fn server(node: Arc<Node>) -> LocalServer<Self> {
        LocalServer::new(Self(node))
    }

    async fn status_response(&self) -> Response<v1::LocalStatus> {
        let node = &self.0;
        let forwarding = std::fs::read_to_string("/proc/sys/net/ipv4/ip_forward");
        let mut status = v1::LocalStatus {
            unsupported_limits: Some((&swarm_agent::unsupported_limits()).into()),
            ipv4_forwarding_off: forwarding.is_ok_and(|it| it.trim() == "0"),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            hostname: node.config.hostname.clone(),
            state_format: swarm_model::STATE_FORMAT,
            ..Default::default()
        };
        if let Some(membership) = &*node.membership.lock().await {
            membership.fill_status(&mut status);
            status.notice = expiry_notice(membership.credentials(), SystemTime::now());
        } else if node.locked_key.lock().await.is_some() {
            describe_locked(&DataDir::new(&node.config), &mut status);
        }
        if let Some(suspension) = &*node.suspension.lock().await {
            let identity = suspension.credentials.identity();
            status.node_id = identity.node.to_string();
            status.cluster_id = identity.cluster.to_string();
            status.role = v1::NodeRole::from(identity.role) as i32;
            status.notice = suspension.notice().to_owned();
        }
        if let Some(removal) = &*node.removal.lock().await {
            status.node_id = removal.node.to_string();
            status.cluster_id = removal.cluster.to_string();
            status.notice = removal.to_string();
        }
        Response::new(status)
    }

    async fn init(&self, request: v1::InitRequest) -> anyhow::Result<()> {
        let node = &self.0;
        let addresses = address::resolve_addresses(&request.advertise_address, &request.data_address)?;
        let data_port = match request.data_port {
            0 => DataPort::FOR_NEW_CLUSTERS,
            number => parse_data_port(number)?,
        };
        let pool = gateway_pool::choose(&request.gateway_pool, &swarm_network::host_networks()?)?;
        doctor::require_kernel().await?;
        let availability = v1::NodeAvailability::try_from(request.availability).unwrap_or_default();
        let bootstrap = swarm_manager::BootstrapOptions {
            gateway_pool: pool,
            data_port,
            availability: Availability::from(availability),
        };
        let listen = node.config.listen.unwrap_or(wildcard_address(MANAGER_PORT));
        let record = MembershipRecord::for_first_manager(addresses, listen);
        let membership = Membership::create_cluster(
            &node.config,
            record,
            node.engine_description(addresses.data_address),
            ClusterSource::New(bootstrap),
            &node.router,
        )
        .await?;
        info!(node.id = %membership.credentials().identity().node, "cluster created");
        node.set_membership(membership).await;
        Ok(())
    }

    async fn join(&self, request: v1::JoinRequest) -> anyhow::Result<()> {
        let node = &self.0;
        anyhow::ensure!(!request.managers.is_empty(), "a manager address is required to join: HOST[:PORT]");
        let addresses = address::resolve_addresses(&request.advertise_address, &request.data_address)?;
        let token = request.token.trim().parse::<swarm_pki::JoinToken>()?;
        let engine = node.engine_description(addresses.data_address);
        let manager_address = addresses.manager_address(node.config.listen);
        doctor::require_kernel().await?;
        let mut join_params = join_request(token, request.managers, &engine, manager_address);
        let networks = swarm_network::host_networks()?;
        join_params.host_networks =
            networks.iter().take(MAX_HOST_NETWORKS).map(ToString::to_string).collect();
        let joined = swarm_pki::join(&join_params).await?;
        let port = swarm_pki::port_of(&joined.responding_manager).unwrap_or(MANAGER_PORT);
        let listen = node.config.listen.unwrap_or(wildcard_address(port));
        let managers =
            if joined.managers.is_empty() { vec![joined.responding_manager] } else { joined.managers };
        let raft_member = joined.raft_id.map(|raft_id| RaftMembership { raft_id, joined: false });
        let defaults = MembershipRecord::for_first_manager(addresses, listen);
        let record = MembershipRecord { managers, raft_member, ..defaults };
        let entered =
            Membership::join_cluster(&node.config, record, engine, joined.credentials, &node.router);
        let membership = entered.await?;
        info!(node.id = %membership.credentials().identity().node, "joined the cluster");
        node.set_membership(membership).await;
        Ok(())
    }

    /// Rejoins with a token and a manager address, and keeps the node's ID. This is for a node whose certificate
    /// expired while it was off, or whose known managers are all gone.
    async fn rejoin(&self, request: v1::JoinRequest) -> anyhow::Result<()> {
        let node = &self.0;
        let token = request.token.trim().parse::<swarm_pki::JoinToken>()?;
        let (expired, join_params) = match &*node.membership.lock().await {
            None => anyhow::bail!("this node is not part of a cluster"),
            Some(member) => {
                let record = member.record();
                let engine = node.engine_description(record.data_address);
                let advertised = record.advertise.to_string();
                (Arc::clone(member.credentials()), join_request(token, request.managers, &engine, advertised))
            }
        };
        let joined = swarm_pki::rejoin(&expired, &join_params).await?;
        node.apply_credentials(joined).await
    }

    async fn ensure_not_member(&self) -> Result<(), Status> {
        if let Some(removal) = &*self.0.removal.lock().await {
            return Err(Status::failed_precondition(removal.to_string()));
        }
        if let Some(suspension) = &*self.0.suspension.lock().await {
            return Err(Status::failed_precondition(suspension.notice()));
        }
        if self.0.locked_key.lock().await.is_some() {
            return Err(Status::failed_precondition(
                "this node is a locked manager: run `swarmctl cluster unlock`; or to delete its \
                 cluster state: swarmctl cluster leave --force",
            ));
        }
        match &*self.0.membership.lock().await {
            None => Ok(()),
            Some(membership) => Err(Status::failed_precondition(format!(
                "this node is already part of cluster {}; to leave it: swarmctl cluster leave",
                membership.credentials().identity().cluster
            ))),
        }
    }
}

/// Finishes a membership change even if the caller disconnects. A half-joined node would stay in the managers' list.
async fn run_to_completion<T: Send + 'static>(
    change: impl Future<Output = Result<T, Status>> + Send + 'static,
) -> Result<T, Status> {
    tokio::spawn(change).await.map_err(|error| Status::internal(error.to_string()))?
}

impl Local for LocalService {
    async fn status(&self, _: Request<v1::LocalStatusRequest>) -> Result<Response<v1::LocalStatus>, Status> {
        // The lock is tested first, so that a status without this flag includes the result of each earlier change.
        let changing_membership = self.0.change_lock.try_lock().is_err();
        Ok(self.status_response().await.map(|status| v1::LocalStatus { changing_membership, ..status }))
    }

    async fn init(&self, request: Request<v1::InitRequest>) -> Result<Response<v1::LocalStatus>, Status> {
        let service = Self(Arc::clone(&self.0));
        run_to_completion(async move {
            let _change = service.0.change_lock.lock().await;
            service.ensure_not_member().await?;
            service.init(request.into_inner()).await.map_err(|error| to_status(&error))?;
            Ok(service.status_response().await)
        })
        .await
    }

    async fn join(&self, request: Request<v1::JoinRequest>) -> Result<Response<v1::LocalStatus>, Status> {
        let (service, request) = (Self(Arc::clone(&self.0)), request.into_inner());
        run_to_completion(async move {
            let _change = service.0.change_lock.lock().await;
            if service.0.can_rejoin(&request.managers).await {
                service.rejoin(request).await.map_err(|error| to_status(&error))?;
                return Ok(service.status_response().await);
            }
            service.ensure_not_member().await?;
            let has_default_address = request.advertise_address.is_empty() && request.data_address.is_empty();
            service.join(request).await.map_err(|error| to_status(&error))?;
            let warnings =
                service.0.prove_path(has_default_address).await.map_err(|error| to_status(&error))?;
            Ok(service.status_response().await.map(|status| v1::LocalStatus { warnings, ..status }))
        })
        .await
    }

    async fn reconnect(
        &self,
        request: Request<v1::ReconnectRequest>,
    ) -> Result<Response<v1::LocalStatus>, Status> {
        let node = Arc::clone(&self.0);
        run_to_completion(async move {
            node.reconnect(request.into_inner()).await.map_err(|error| to_status(&error))
        })
        .await?;
        Ok(self.status_response().await)
    }

    async fn renew(&self, _: Request<v1::RenewRequest>) -> Result<Response<v1::RenewResponse>, Status> {
        let node = &self.0;
        node.renew(RenewalReason::Replacement).await.map_err(|error| to_status(&error))?;
        let membership = node.membership.lock().await;
        let Some(member) = membership.as_ref() else {
            return Err(Status::failed_precondition("this node is not part of a cluster"));
        };
        let (_, until) = member.credentials().validity().map_err(|error| to_status(&error.into()))?;
        let until = until.duration_since(std::time::UNIX_EPOCH).unwrap_or_default().as_micros();
        let valid_until = u64::try_from(until).unwrap_or(u64::MAX);
        Ok(Response::new(v1::RenewResponse { valid_until }))
    }

    async fn unlock(&self, request: Request<v1::UnlockRequest>) -> Result<Response<v1::LocalStatus>, Status> {
        let _change = self.0.change_lock.lock().await;
        let key: UnlockKey = request
            .into_inner()
            .unlock_key
            .parse()
            .map_err(|error: ParseUnlockKeyError| Status::invalid_argument(error.to_string()))?;
        self.0.unlock(&key).await.map_err(|error| match error.downcast_ref::<KeyError>() {
            Some(KeyError::WrongKey { .. }) => Status::permission_denied(format!("{error:#}")),
            _ => to_status(&error),
        })?;
        Ok(self.status_response().await)
    }

    async fn restore(
        &self,
        request: Request<Streaming<v1::RestoreRequest>>,
    ) -> Result<Response<v1::RestoreResponse>, Status> {
        self.ensure_not_member().await?;
        doctor::require_kernel().await.map_err(|error| to_status(&error))?;
        let data_dir = super::data_dir::DataDir::new(&self.0.config);
        let upload = UploadedBackup::receive(request.into_inner(), &data_dir)
            .await
            .map_err(|error| to_status(&error))?;
        let service = Self(Arc::clone(&self.0));
        let restored = run_to_completion(async move {
            let _change = service.0.change_lock.lock().await;
            service.ensure_not_member().await?;
            service.0.restore(upload).await.map_err(|error| to_status(&error))
        })
        .await?;
        let status = Some(self.status_response().await.into_inner());
        Ok(Response::new(v1::RestoreResponse { status, ..restored }))
    }

    async fn restore_layer(
        &self,
        request: Request<v1::RestoreLayerRequest>,
    ) -> Result<Response<v1::RestoreLayerResponse>, Status> {
        let _change = self.0.change_lock.lock().await;
        self.ensure_not_member().await?;
        restore_layer(request.into_inner(), &DataDir::new(&self.0.config))
            .await
            .map_err(|error| to_status(&error))?;
        Ok(Response::new(v1::RestoreLayerResponse {}))
    }

    async fn recover(
        &self,
        request: Request<v1::RecoverRequest>,
    ) -> Result<Response<v1::RecoverResponse>, Status> {
        let _change = self.0.change_lock.lock().await;
        if self.0.locked_key.lock().await.is_some() {
            return Err(Status::failed_precondition(
                "this manager is locked: run `swarmctl cluster unlock` first; unlocking works \
                 without the other managers",
            ));
        }
        Ok(Response::new(self.0.recover(request.into_inner().confirmed).await?))
    }

    async fn examine(&self, _: Request<v1::ExamineRequest>) -> Result<Response<v1::ExamineResponse>, Status> {
        let findings = self.run_diagnostics().await.map_err(|error| to_status(&error))?;
        Ok(Response::new(v1::ExamineResponse { findings: findings.into_iter().map(Into::into).collect() }))
    }

    /// Runs in a separate task, so that a caller that disconnects late cannot leave the operation half done.
    async fn leave(&self, request: Request<v1::LeaveRequest>) -> Result<Response<v1::LeaveResponse>, Status> {
        let (_caller_guard, caller) = oneshot::channel();
        let (local, force) = (Self(Arc::clone(&self.0)), request.into_inner().force);
        let left = tokio::spawn(async move { local.leave_cluster(force, caller).await });
        left.await.map_err(|error| Status::internal(error.to_string()))?
    }
}

/// Fills in the parts of the status that are readable without the unlock key.
fn describe_locked(data_dir: &DataDir, status: &mut v1::LocalStatus) {
    status.locked = true;
    status.role = v1::NodeRole::Manager as i32;
    if let Ok(identity) = data_dir.identity() {
        status.node_id = identity.node.to_string();
        status.cluster_id = identity.cluster.to_string();
    }
    if let Ok(Some(record)) = data_dir.read_record() {
        status.managers = record.managers;
        status.data_address = record.data_address.to_string();
    }
}

impl LocalService {
    async fn leave_cluster(
        &self,
        force: bool,
        caller: oneshot::Receiver<Infallible>,
    ) -> Result<Response<v1::LeaveResponse>, Status> {
        let node = &self.0;
        let Ok(_change) = tokio::time::timeout(CHANGE_LOCK_TIMEOUT, node.change_lock.lock()).await else {
            return Err(Status::unavailable(
                "another command is changing this node's cluster membership, e.g. a `cluster leave` that is \
                 waiting for tasks to move; cancel it with Ctrl-C, then retry",
            ));
        };
        let suspended = node.suspension.lock().await.as_ref().map(Suspension::notice);
        match suspended {
            Some(notice) if !force => return Err(Status::failed_precondition(notice)),
            Some(_) => return self.leave_offline().await,
            None => {}
        }
        let leaving = match &*node.membership.lock().await {
            // The node was already removed, so the managers need no notice.
            None if node.removal.lock().await.is_some() => None,
            None if node.locked_key.lock().await.is_some() => return self.leave_locked(force).await,
            None => return Err(Status::failed_precondition("this node is not part of a cluster")),
            Some(member) => Some(shutdown::LeavingMember::new(member)),
        };
        if let Some(leaving) = leaving.filter(|_| !force) {
            shutdown::leave(leaving, caller).await?;
        }
        if let Some(member) = node.membership.lock().await.take() {
            member.stop(&node.router, true).await;
        }
        DataDir::new(&node.config).delete_membership().map_err(|error| to_status(&error))?;
        *node.removal.lock().await = None;
        info!("left the cluster");
        Ok(Response::new(shutdown::leave_response(&self.0.volumes_directory())))
    }

    /// Leaves the cluster as a locked manager. This needs `force`, because the node cannot notify the other managers.
    async fn leave_locked(&self, force: bool) -> Result<Response<v1::LeaveResponse>, Status> {
        if !force {
            return Err(Status::failed_precondition(
                "this manager is locked and cannot leave gracefully: run `swarmctl cluster unlock` \
                 first, or to delete its state permanently: swarmctl cluster leave --force",
            ));
        }
        self.leave_offline().await
    }

    /// Deletes the membership without contacting the managers.
    async fn leave_offline(&self) -> Result<Response<v1::LeaveResponse>, Status> {
        let node = &self.0;
        let data_dir = DataDir::new(&node.config);
        let cleanup = async {
            if let Some(record) = data_dir.read_record()? {
                let record = with_host_addresses(&record, &node.config);
                let engine = node.engine_description(record.data_address);
                clean_up_offline(&node.config, &record, engine, &data_dir.identity()?).await?;
            }
            data_dir.delete_membership()
        };
        cleanup.await.map_err(|error| to_status(&error))?;
        *node.locked_key.lock().await = None;
        *node.suspension.lock().await = None;
        node.router.set_no_cluster();
        info!("left the cluster");
        Ok(Response::new(shutdown::leave_response(&self.0.volumes_directory())))
    }

    /// Runs the checks of `cluster doctor` on a copy of the membership data, to avoid holding its lock for long.
    async fn run_diagnostics(&self) -> anyhow::Result<Vec<Finding>> {
        let node = &self.0;
        let member = node.membership.lock().await.as_ref().map(Membership::diagnostic_inputs);
        let data_address = member.as_ref().map(|member| member.data_address);
        let host = Host { directory: node.config.data_dir.clone(), data_address, other_disks: Vec::new() };
        let checks = tokio::task::spawn_blocking(move || host.findings(ReportKind::ClusterDoctor).collect());
        let mut findings: Vec<Finding> = checks.await?;
        if let Some(own) = data_address.filter(|_| !node.config.guard_public_addresses) {
            findings.extend(doctor::check_public_addresses(own, &swarm_network::host_addresses()?));
        }
        findings.extend(
            address::require_ipv4()
                .err()
                .map(|error| Finding::failure("address", error.to_string(), address::IPV4_ADVICE)),
        );
        if node.locked_key.lock().await.is_some() {
            findings.push(doctor::locked_finding());
        }
        if let Some(member) = member {
            findings.extend(doctor::check_membership(&member).await);
        }
        Ok(findings)
    }
}

fn parse_data_port(number: u32) -> anyhow::Result<DataPort> {
    let choice = DataPort::ALLOWED_RANGE;
    let port = u16::try_from(number).ok().filter(|port| choice.contains(port)).map(DataPort);
    port.with_context(|| {
        format!("invalid data path port {number}: must be between {} and {}", choice.start(), choice.end())
    })
}

/// Converts an error to a gRPC status with the whole error chain, because the operator sees nothing else.
fn to_status(error: &anyhow::Error) -> Status {
    let text = format!("{error:#}");
    let marked = |mut status: Status, trailer: &'static str| {
        status.metadata_mut().insert(trailer, 1_u32.into());
        status
    };
    match error.downcast_ref::<swarm_pki::JoinError>() {
        Some(swarm_pki::JoinError::Unreachable(_)) => {
            marked(Status::permission_denied(text), UNREACHABLE_TRAILER)
        }
        Some(_) => Status::permission_denied(text),
        None if error.is::<ForeignAddress>() => {
            marked(Status::failed_precondition(text), FOREIGN_ADDRESS_TRAILER)
        }
        None => Status::failed_precondition(text),
    }
}

/// Returns the notice for the operator if the node's certificate has expired, and otherwise an empty string.
pub fn expiry_notice(credentials: &Credentials, now: SystemTime) -> String {
    let (Ok(true), Ok((_, until))) = (credentials.has_expired(now), credentials.validity()) else {
        return String::new();
    };
    let seconds = until.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
    let at =
        swarm_runtime::Timestamp::from_second(i64::try_from(seconds).unwrap_or_default()).unwrap_or_default();
    let role = match credentials.identity().role {
        NodeRole::Worker => "worker",
        NodeRole::Manager => "manager",
    };
    format!(
        "this node's certificate expired at {at}, so the managers reject it; run `swarmctl cluster \
         join-token {role}` on a manager, then run the printed command on this node; the node keeps \
         its identity and tasks"
    )
}
