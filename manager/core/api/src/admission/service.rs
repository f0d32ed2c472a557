//! Admission of the commands that create, update and remove services.

mod revisions;

use std::collections::{BTreeMap, BTreeSet};
use std::mem::discriminant;
use std::sync::Arc;

use swarm_model::{
    DataOwner, FileKind, HostPort, Id, PortMode, PortSpec, Service, ServiceId, ServiceMode, ServiceSpec,
    SpecError, SystemFields, Timestamp, UpdateState, UpdateStatus,
};

use super::ports::{assign_ports, check_backend_count};
use super::routes::ServiceChanges;
use super::sidecars::check_has_no_sidecars;
use super::{
    Admission, AdmissionDecision, AdmittedCommand, Claims, Command, CommandSubject, MAX_SERVICES,
    MAX_SPEC_BYTES, MAX_TASKS, autoscale, data_rule, name_taken_error, proxy_ports, route_access,
};
use crate::orchestrator::{self, cron};
use crate::store::{Action, ServiceUpdate, Store};
use crate::views::{ApiError, ResourceKind, ServiceView, lookup};
pub(super) use revisions::is_paused;

/// How many slots of a new service are searched for existing volumes. With 4,000 nodes, that is 1M lookups.
const MAX_SEARCHED_SLOTS: u32 = 256;

/// Creates a service. The spec has already passed the checks that need no cluster state.
#[derive(Debug, Clone)]
pub struct CreateService {
    pub spec: Arc<ServiceSpec>,
    /// Becomes the service's ID, so that a repeated request returns the same service instead of creating another.
    pub request_id: Option<Id>,
}

impl Command for CreateService {
    type Response = ServiceView;

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        let Self { mut spec, request_id } = self;
        admission.require_cluster()?;
        let id = ServiceId(request_id.unwrap_or_else(|| (admission.random_id)()));
        if let Some(known) = admission.store.service_record(id) {
            let name = &known.service.spec.name;
            if *name == spec.name && !known.removed {
                return Ok(AdmissionDecision::AlreadyDone(CommandSubject::Service(id)));
            }
            return Err(ApiError::FailedPrecondition(format!(
                "cannot create the service: request ID {id} was already used for service {name:?}; use a new ID"
            )));
        }
        if admission.store.is_retired_service_id(id) {
            return Err(ApiError::FailedPrecondition(format!(
                "cannot create the service: request ID {id} was already used for a service that has \
                 been removed; use a new ID"
            )));
        }
        check_new_service(admission.store, &spec.name)?;
        autoscale::clamp_replicas(&mut spec, None)?;
        check_schedule(&spec, admission.now)?;
        admission.pin_file_versions(&mut spec)?;
        admission.choose_docker_api(&mut spec);
        admission.narrow_platforms(&mut spec, None);
        admission.check_host_access(&spec, None)?;
        check_follow_tag(&spec, None)?;
        admission.check_spec_limits(&spec, None)?;
        admission.check_host_ports(&spec, None)?;
        admission.check_volumes(&spec, None)?;
        admission.check_networks(&spec, None)?;
        admission.check_dependency_cycle(&spec, None)?;
        admission.check_sidecars(&spec, None)?;
        admission.check_routes(&spec, None)?;
        let ports = admission.assign_ports(&spec, None)?;
        let claims = Claims {
            ports: ingress_ports(&ports),
            used_files: used_files(&spec),
            networks: network_names(&spec),
            hosts: ServiceChanges::single(admission.store, &spec.name, Some(&spec)).claimed_hosts(),
            new_volumes: admission.new_volumes(&spec),
            ..Claims::default()
        };
        let data = admission.find_earlier_data(&spec)?;
        let mut actions = admission.adopt_existing_volumes(&spec)?;
        let service = Service {
            id,
            version: 0,
            created_at: admission.now,
            updated_at: admission.now,
            spec,
            revision: 1,
            revisions: BTreeMap::new(),
            ports,
            update: None,
            data,
            addresses: BTreeMap::new(),
            replica_addresses: BTreeMap::new(),
            kind: None,
            replaced_spec: None,
            overwritten_job_spec: None,
            is_unwritten: false,
            sleep_state: None,
            suspension: None,
        };
        actions.push(Action::CreateService(Box::new(service)));
        let subject = CommandSubject::Service(id);
        Ok(AdmissionDecision::Propose(AdmittedCommand { actions, claims, subject }))
    }
}

/// Replaces the spec of a service, provided that the service is still at `version`.
#[derive(Debug, Clone)]
pub struct UpdateService {
    pub service: String,
    pub version: u64,
    pub spec: Arc<ServiceSpec>,
    /// Whether to update all slots together. See [`UpdateStatus::at_once`].
    pub all_at_once: bool,
}

impl Command for UpdateService {
    type Response = ServiceView;

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        let Self { service, version, mut spec, all_at_once: at_once } = self;
        let service = lookup::service(admission.store, &service)?;
        check_version(service, version)?;
        admission.pin_file_versions(&mut spec)?;
        admission.check_rename(&service.spec, &spec)?;
        check_schedule(&spec, admission.now)?;
        if discriminant(&spec.mode) != discriminant(&service.spec.mode) {
            return Err(ApiError::Invalid(SpecError::Invalid {
                field: "mode",
                reason: format!(
                    "cannot change the mode of a {} service; remove the service and create it again",
                    service.spec.mode.name()
                ),
            }));
        }
        autoscale::clamp_replicas(&mut spec, Some(&service.spec))?;
        admission.forget_removed_slots(&mut spec, service);
        admission.choose_docker_api(&mut spec);
        admission.narrow_platforms(&mut spec, Some(service));
        admission.check_host_access(&spec, Some(service))?;
        check_follow_tag(&spec, Some(&service.spec))?;
        admission.check_spec_limits(&spec, Some(&service.spec))?;
        admission.check_host_ports(&spec, Some(service))?;
        let ports = admission.check_and_assign_ports(&spec, service)?;
        let (revision, update) = revisions::next_revision(admission, service, &spec, &ports, at_once);
        Ok(propose_update(
            admission,
            service,
            ServiceUpdate { service: service.id, base: version, spec, revision, ports, update },
        ))
    }
}

/// Removes a service. The response is sent once the removal is committed, before the tasks have stopped.
#[derive(Debug, Clone)]
pub struct RemoveService(pub String);

impl Command for RemoveService {
    type Response = ();
    const NEEDS_DISK_SPACE: bool = false;

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        let service = lookup::service(admission.store, &self.0)?;
        check_has_no_sidecars(admission.store, &service.spec.name, "remove")?;
        let changes = ServiceChanges::single(admission.store, &service.spec.name, None);
        changes.check(admission.claims).map_err(|(_, error)| error)?;
        let (service, hosts) = (service.id, changes.claimed_hosts());
        Ok(AdmissionDecision::Propose(AdmittedCommand {
            actions: vec![Action::RemoveService { service }],
            claims: Claims { services: vec![service], hosts, ..Claims::default() },
            subject: CommandSubject::Nothing,
        }))
    }
}

impl Admission<'_> {
    /// Only a standalone container can be renamed, and only if no sidecar refers to its name.
    fn check_rename(&self, current: &ServiceSpec, spec: &ServiceSpec) -> Result<(), ApiError> {
        if spec.name == current.name {
            return Ok(());
        }
        if !self.store.changes_live(current, spec) {
            return Err(ApiError::Invalid(SpecError::Invalid {
                field: "name",
                reason: format!("cannot rename service {:?}; create a new service instead", current.name),
            }));
        }
        if let Some(holder) = self.store.service_by_name(&spec.name) {
            return Err(name_taken_error(&spec.name, &format!("service {}", holder.id)));
        }
        check_has_no_sidecars(self.store, &current.name, "rename")
    }

    /// Checks the objects that the new spec of `service` refers to or shares, and returns the service's ports.
    pub(super) fn check_and_assign_ports(
        &self,
        spec: &ServiceSpec,
        service: &Service,
    ) -> Result<Vec<PortSpec>, ApiError> {
        self.check_volumes(spec, Some(service))?;
        self.check_networks(spec, Some(service))?;
        self.check_dependency_cycle(spec, Some(&service.spec))?;
        self.check_sidecars(spec, Some(&service.spec))?;
        self.check_routes(spec, Some(service))?;
        self.assign_ports(spec, Some(service))
    }

    /// A new replica may get the number of a removed one, and must not be stopped or removed in its place.
    fn forget_removed_slots(&self, spec: &mut Arc<ServiceSpec>, current: &Service) {
        if spec.labels.has_containers() && spec.mode.slot_count() > current.spec.mode.slot_count() {
            let kept = self
                .store
                .tasks_of_service(current.id)
                .filter(|it| it.desired != swarm_model::DesiredState::Remove);
            let (stopped, labels) = (spec.labels.stopped_slots(), &mut Arc::make_mut(spec).labels);
            labels.set_stopped_slots(kept.map(|it| it.slot).filter(|it| stopped.contains(it)).collect());
            labels.set_removed_slot(None);
        }
    }

    fn assign_ports(&self, spec: &ServiceSpec, current: Option<&Service>) -> Result<Vec<PortSpec>, ApiError> {
        // As in Docker, a stopped container holds no ports. A number that the managers chose for a service stays.
        let has_fixed_ports = spec.labels.has_containers()
            && spec.ports.iter().all(|it| it.published.is_some() && it.mode == PortMode::Ingress);
        if (spec.stopped || spec.is_held()) && (spec.labels.docker_container().is_some() || has_fixed_ports) {
            return Ok(Vec::new());
        }
        let ports =
            assign_ports(self.store, self.claims, &|port| self.program_on_port(port), &spec.ports, current)?;
        proxy_ports::check_nodes(self.store, self.committed_store, self.claims, spec, &ports)?;
        Ok(ports)
    }

    /// Describes the host program that listens on a port of some node.
    fn program_on_port(&self, port: HostPort) -> Option<String> {
        (self.programs_on_port)(port).into_iter().next().map(|(_, program)| program)
    }

    fn check_spec_limits(&self, spec: &ServiceSpec, current: Option<&ServiceSpec>) -> Result<(), ApiError> {
        let size = rmp_serde::to_vec_named(spec).map_or(u64::MAX, |bytes| bytes.len() as u64);
        if size > MAX_SPEC_BYTES {
            let subject = "the service spec size in bytes";
            return Err(ApiError::TooLarge { subject, size, limit: MAX_SPEC_BYTES });
        }
        let backends = |spec: &ServiceSpec| {
            let is_balanced =
                self.store.is_proxied(spec) || spec.ports.iter().any(|port| port.mode == PortMode::Ingress);
            if is_balanced { self.max_concurrent_tasks(spec) } else { 0 }
        };
        if backends(spec) > current.map_or(0, backends) {
            check_backend_count(
                "the number of tasks of a service with a published port or route",
                backends(spec),
            )?;
        }
        let (replicas, replicas_before) =
            (self.slot_count(spec), current.map_or(0, |spec| self.slot_count(spec)));
        let others: u64 =
            self.store.services().map(|service| u64::from(self.slot_count(&service.spec))).sum();
        let wanted = others - u64::from(replicas_before) + u64::from(replicas);
        if replicas > replicas_before && wanted > MAX_TASKS {
            return Err(ApiError::TooLarge {
                subject: "the total number of desired tasks in the cluster",
                size: wanted,
                limit: MAX_TASKS,
            });
        }
        Ok(())
    }

    /// Finds, for each slot, the node that has the data which an earlier service wrote to the slot's volumes.
    fn find_earlier_data(&self, spec: &ServiceSpec) -> Result<BTreeMap<u32, DataOwner>, ApiError> {
        // Search beyond the current replica count, so that slots added by later scaling find their data too.
        let has_slots =
            spec.mode.slot_count().is_some() && spec.keeps_data() && spec.volumes_of_slot(1).next().is_some();
        data_rule::check_binds_reachable(self.store, spec)?;
        let mut owners = data_rule::previous_data_nodes(self.store, spec);
        for slot in (1..=MAX_SEARCHED_SLOTS).filter(|_| has_slots) {
            for name in spec.volumes_of_slot(slot) {
                let holders = self
                    .volume_reports
                    .nodes_with_volume(&name)
                    .filter(|node| self.store.node(*node).is_some());
                match holders.collect::<Vec<_>>()[..] {
                    [] => {}
                    [node] => _ = owners.entry(slot).or_insert(DataOwner { node: Some(node), epoch: 0 }),
                    [one, other, ..] => {
                        return Err(ApiError::FailedPrecondition(format!(
                            "nodes {} and {} both have a volume {name} left by an earlier service, \
                             but replica {slot} can use only one. Move the unwanted copy out of \
                             volumes/ in its node's data directory, or remove that node if it is \
                             permanently lost",
                            self.hostname(one),
                            self.hostname(other)
                        )));
                    }
                }
            }
        }
        Ok(owners)
    }

    /// Returns the maximum number of tasks that the service is meant to run at the same time.
    pub(super) fn max_concurrent_tasks(&self, spec: &ServiceSpec) -> u32 {
        match spec.mode {
            ServiceMode::ReplicatedJob { completions, max_concurrent: most @ 1.. } => completions.min(most),
            ServiceMode::Replicated { .. }
            | ServiceMode::Global
            | ServiceMode::ReplicatedJob { .. }
            | ServiceMode::GlobalJob => self.slot_count(spec),
        }
    }

    fn slot_count(&self, spec: &ServiceSpec) -> u32 {
        let nodes = u32::try_from(self.store.nodes().len()).unwrap_or(u32::MAX);
        spec.mode.slot_count().unwrap_or(nodes)
    }

    /// Rejects routing mesh ports that a host program uses. If the update is forced, that program keeps the port.
    fn check_host_ports(&self, spec: &ServiceSpec, current: Option<&Service>) -> Result<(), ApiError> {
        let forced_before = current.map_or(0, |service| service.spec.task.force_update);
        if spec.task.force_update > forced_before {
            return Ok(());
        }
        self.check_first_route(spec)?;
        // Skip ports with `host_ips`, because nodes do not report which address a host program listens on.
        let unrestricted = |ports: &[PortSpec]| -> BTreeSet<HostPort> {
            let ports =
                ports.iter().filter(|port| port.mode == PortMode::Ingress && port.host_ips.is_empty());
            ports
                .filter_map(|port| Some(HostPort { protocol: port.protocol, published: port.published? }))
                .collect()
        };
        let held = current.map(|service| unrestricted(&service.ports)).unwrap_or_default();
        // A later check rejects the cluster's own ports, for which --force is no remedy.
        let reserved = super::ports::reserved_ports(self.store);
        let mut new = unrestricted(&spec.ports)
            .into_iter()
            .filter(|it| !held.contains(it) && !reserved.contains_key(it));
        match new.find_map(|port| Some((port, self.program_on_port(port)?))) {
            Some((port, holder)) => Err(ApiError::AlreadyExists {
                object: format!("port {port}"),
                holder,
                advice: "publish another port, or add --force to publish it only on the nodes where it \
                     is free (on an update, --force also replaces the service's tasks)",
            }),
            None => Ok(()),
        }
    }

    /// Returns the status of a newly started update, or `None` if the service has nothing to update yet.
    pub(super) fn new_update_status(&self, service: &Service, revision: u64) -> Option<UpdateStatus> {
        (self.has_tasks(service.id) || service.spec.mode.is_job()).then(|| {
            UpdateStatus::new(
                UpdateState::Updating,
                self.now,
                "update in progress".to_owned(),
                orchestrator::last_good_revision(service),
                revision,
            )
        })
    }

    fn has_tasks(&self, service: ServiceId) -> bool {
        self.store.tasks_of_service(service).next().is_some()
    }
}

fn check_schedule(spec: &ServiceSpec, now: Timestamp) -> Result<(), ApiError> {
    let invalid = |reason| ApiError::Invalid(SpecError::Invalid { field: "schedule", reason });
    spec.schedule.iter().try_for_each(|it| cron::next_run_after(it, now).map(drop).map_err(invalid))
}

/// Rejects `follow_tag` without a tag, unless the current spec has the same defect: scaling must always work.
fn check_follow_tag(spec: &ServiceSpec, current: Option<&ServiceSpec>) -> Result<(), ApiError> {
    // The image name contains the digest only if there is no tag.
    let lacks_tag = |spec: &ServiceSpec| spec.follow_tag && spec.task.container.image.name.contains('@');
    if !lacks_tag(spec) || current.is_some_and(lacks_tag) {
        return Ok(());
    }
    let reason = format!(
        "image {} has no tag to follow, and a digest never changes; specify the image by tag, e.g. \
         web:1",
        spec.task.container.image.name
    );
    Err(ApiError::Invalid(SpecError::Invalid { field: "follow-tag", reason }))
}

pub(super) fn propose_update(
    admission: &Admission<'_>,
    service: &Service,
    update: ServiceUpdate,
) -> AdmissionDecision {
    let held: BTreeSet<HostPort> = ingress_ports(&service.ports).into_iter().collect();
    let new = ingress_ports(&update.ports).into_iter().filter(|port| !held.contains(port)).collect();
    let mut subject = data_rule::update_subject(admission.store, service, &update.spec);
    if let CommandSubject::UpdatedService { warnings, .. } = &mut subject {
        warnings.extend(route_access::lost_protection_warnings(&[&service.spec], &[&update.spec]));
    }
    AdmissionDecision::Propose(AdmittedCommand {
        subject,
        claims: Claims {
            ports: new,
            services: vec![service.id],
            used_files: used_files(&update.spec),
            networks: network_names(&update.spec),
            hosts: ServiceChanges::single(admission.store, &service.spec.name, Some(&update.spec))
                .claimed_hosts(),
            new_volumes: admission.new_volumes(&update.spec),
            ..Claims::default()
        },
        actions: vec![Action::UpdateService(Box::new(update))],
    })
}

fn network_names(spec: &ServiceSpec) -> Vec<String> {
    spec.task.container.networks.keys().cloned().collect()
}

fn used_files(spec: &ServiceSpec) -> Vec<(FileKind, String)> {
    let of_routes = spec.route_secrets().map(|name| (FileKind::Secret, name.clone()));
    let files = spec.task.container.files.iter();
    files.map(|usage| (usage.file.kind, usage.file.name.clone())).chain(of_routes).collect()
}

fn ingress_ports(ports: &[PortSpec]) -> Vec<HostPort> {
    let ingress = ports.iter().filter(|port| port.mode == PortMode::Ingress);
    ingress
        .filter_map(|port| Some(HostPort { protocol: port.protocol, published: port.published? }))
        .collect()
}

pub(super) fn check_version(service: &Service, version: u64) -> Result<(), ApiError> {
    if service.version == version {
        Ok(())
    } else {
        let current = service.version;
        Err(ApiError::VersionMismatch { kind: ResourceKind::Service, base_version: version, current })
    }
}

fn check_new_service(store: &Store, name: &str) -> Result<(), ApiError> {
    if let Some(holder) = store.service_by_name(name) {
        return Err(name_taken_error(name, &format!("service {}", holder.id)));
    }
    check_service_count(store.service_count())
}

fn check_service_count(existing: usize) -> Result<(), ApiError> {
    if existing >= MAX_SERVICES {
        let limit = MAX_SERVICES as u64;
        return Err(ApiError::TooLarge { subject: "the number of services", size: limit + 1, limit });
    }
    Ok(())
}
