//! Derives the temporary copy in which a stack's backups are verified.
//!
//! The copy runs with production data and secrets, so it must not act: all its networks are internal, and it has no
//! routes, ports, schedules, labels or log drivers. It is deployed as a preview, whose rules check that it uses only its
//! own objects.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use swarm_model::{
    ContainerSpec, FileKey, HealthCheck, HealthTest, MountKind, NetworkSpec, Protocol, Reach, ServiceMode,
    ServiceSpec, StackState, Verification, VolumeScope, VolumeSpec,
};

use super::{ClientIntent, DeployStack, PreviewRequest, StackSpec};
use crate::admission::file::CreateFile;
use crate::admission::{Admission, AdmissionDecision, AnyCommand, Command, CommandSubject};
use crate::store::{Action, stack_of};
use crate::views::{ApiError, DeploymentView, lookup};

/// The time for the restore, after which a copy whose client has died is removed.
const RESTORE_TTL: Duration = Duration::from_hours(24);

#[derive(Debug, Clone)]
pub struct VerifyStack {
    pub name: String,
    pub step: VerifyStep,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VerifyStep {
    /// Creates the copy with empty volumes and no services. The client then restores the backups into them.
    CreateVolumes,
    StartServices {
        ttl: Duration,
    },
    Record {
        has_passed: bool,
    },
}

impl Command for VerifyStack {
    type Response = DeploymentView;

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        let (store, stack) = (admission.store, self.name);
        let fail = |text: String| Err(ApiError::FailedPrecondition(text));
        if lookup::stack(store, &stack)?.preview.is_some() {
            return fail(format!("stack {stack} is a preview, which has no backups"));
        }
        let name = Verification::copy_of_stack(&stack);
        let ttl = match (self.step, store.stack(&name)) {
            (VerifyStep::Record { has_passed }, _) => {
                let action = Action::RecordVerification { stack: stack.clone(), has_passed };
                let subject = CommandSubject::Deployment {
                    stack,
                    changes: Vec::new(),
                    warnings: Vec::new(),
                    reruns: Vec::new(),
                };
                return Ok(AdmissionDecision::propose_one(action, subject));
            }
            (VerifyStep::CreateVolumes, None) => RESTORE_TTL,
            (VerifyStep::CreateVolumes, Some(_)) => {
                return fail(format!(
                    "stack {name} already exists; if no other verification is running, remove it: swarmctl stack rm {name}"
                ));
            }
            (VerifyStep::StartServices { ttl }, Some(copy)) if copy.status.state != StackState::Removing => {
                ttl
            }
            (VerifyStep::StartServices { .. }, _) => {
                return fail(format!("stack {name} was removed during the verification"));
            }
        };
        let (mut spec, notes) = StackCopy::derive(admission, &stack)?;
        if self.step == VerifyStep::CreateVolumes {
            spec.services.clear();
        }
        let preview = Some(PreviewRequest { of: stack, name: Verification::PREVIEW_NAME.to_owned(), ttl });
        let deploy = DeployStack {
            spec,
            version: None,
            dry_run: false,
            keep_removed: false,
            keep_services: Vec::new(),
            keep_failed: true,
            backups: [].into(),
            client: ClientIntent::default(),
            preview,
        };
        let mut decision = AnyCommand::from(deploy).admit(admission)?;
        if let AdmissionDecision::Propose(admitted) = &mut decision
            && let CommandSubject::Deployment { warnings, .. } = &mut admitted.subject
        {
            *warnings = notes;
        }
        Ok(decision)
    }
}

struct StackCopy<'a, 'b> {
    admission: &'a Admission<'b>,
    source: &'a str,
    networks: BTreeMap<String, NetworkSpec>,
    volumes: BTreeSet<String>,
    files: Vec<CreateFile>,
    /// What the copy lacks, for the operator.
    notes: Vec<String>,
}

impl<'a, 'b> StackCopy<'a, 'b> {
    fn derive(admission: &'a Admission<'b>, source: &'a str) -> Result<(StackSpec, Vec<String>), ApiError> {
        let (networks, volumes, files, notes) = Default::default();
        let mut copy = Self { admission, source, networks, volumes, files, notes };
        let specs =
            admission.store.services().map(|it| &*it.spec).filter(|it| stack_of(&it.labels) == Some(source));
        let specs: Vec<&ServiceSpec> = specs.collect();
        let is_copied = |name: &String| specs.iter().any(|it| it.name == *name && exclusion(it).is_none());
        let mut services = Vec::new();
        for spec in &specs {
            for volume in spec.task.container.volumes().filter_map(|name| admission.store.volume(name)) {
                copy.check_scopes(&volume.labels)?;
            }
            let volumes = spec.task.container.volumes().filter(|name| copy.is_restorable(name));
            copy.volumes.extend(volumes.map(|name| copy.rename(name)).collect::<Vec<_>>());
            let has_primary = spec.task.container.network_of.as_ref().is_none_or(is_copied);
            match exclusion(spec)
                .or((!has_primary).then_some("is the sidecar of a service that is not started"))
            {
                Some(reason) => {
                    copy.notes.push(format!("service {} is not started, because it {reason}", spec.name))
                }
                None => services.push(copy.service(spec)?),
            }
        }
        let names: BTreeSet<String> = services.iter().map(|it| it.name.clone()).collect();
        services.iter_mut().for_each(|it| it.depends_on.retain(|name, _| names.contains(name)));
        let volume = |name| VolumeSpec {
            name,
            labels: BTreeMap::new(),
            scope: VolumeScope::Single,
            warm_copies: 0,
            max_lag: None,
            host_path: None,
        };
        let (networks, volumes) =
            (copy.networks.into_values().collect(), copy.volumes.into_iter().map(volume).collect());
        Ok((
            StackSpec {
                name: Verification::copy_of_stack(source),
                services,
                networks,
                volumes,
                files: copy.files,
            },
            copy.notes,
        ))
    }

    /// Every scope with the source owns the copy, so the copy must contain nothing that one of them may not read.
    fn check_scopes(&self, labels: &BTreeMap<String, String>) -> Result<(), ApiError> {
        let mut scopes = self.admission.store.operators().accounts().filter_map(|it| it.scope.as_ref());
        if !self.admission.is_foreign(labels)
            && !scopes.any(|it| it.allows_stack(self.source) && !it.owns(labels))
        {
            return Ok(());
        }
        Err(ApiError::Denied(format!(
            "stack {} uses a volume, secret or config that its scoped operators may not read, and a copy would give them \
             access; move that object into the stack, or add its stack to their scopes",
            self.source
        )))
    }

    fn rename(&self, name: &str) -> String {
        Verification::copy_of_object(self.source, name)
    }

    /// Only single volumes have backup schedules.
    fn is_restorable(&self, volume: &str) -> bool {
        self.admission.store.volume(volume).is_some_and(|it| it.scope == VolumeScope::Single)
    }

    /// Every field is listed, so that a new option needs a decision here.
    fn service(&mut self, spec: &ServiceSpec) -> Result<ServiceSpec, ApiError> {
        let mut task = spec.task.clone();
        task.placement.group = task.placement.group.map(|group| self.rename(&group));
        let container = &mut task.container;
        (container.labels, container.log_driver, container.dns, container.chosen_addresses) =
            Default::default();
        container.health = container.health.take().or_else(|| port_check(spec));
        self.isolate_networks(&spec.name, container);
        self.isolate_mounts(&spec.name, container);
        for usage in &mut container.files {
            usage.file = self.file(&usage.file)?;
        }
        Ok(ServiceSpec {
            name: self.rename(&spec.name),
            mode: match spec.mode.is_job() {
                true => ServiceMode::ReplicatedJob { completions: 1, max_concurrent: 1 },
                false => ServiceMode::Replicated { replicas: 1 },
            },
            task,
            update: spec.update.clone(),
            rollback: spec.rollback.clone(),
            endpoint_mode: spec.endpoint_mode,
            session_affinity: spec.session_affinity,
            readiness: spec.readiness,
            depends_on: spec.depends_on.iter().map(|(name, it)| (self.rename(name), *it)).collect(),
            labels: BTreeMap::new(),
            ports: Vec::new(),
            routes: Vec::new(),
            exposed_ports: Vec::new(),
            docker_as_sent: String::new(),
            on_node_loss: None,
            schedule: None,
            autoscale: None,
            canary: None,
            sleep: None,
            replace_outliers: None,
            follow_tag: false,
            stopped: false,
        })
    }

    fn isolate_networks(&mut self, service: &str, container: &mut ContainerSpec) {
        let mut networks = std::mem::take(&mut container.networks);
        // A task without networks would have a route out.
        if networks.is_empty() && container.has_gateway() && container.network_of.is_none() {
            networks.insert(format!("{}_default", self.source), BTreeSet::new());
        }
        for (original, mut aliases) in networks {
            let (name, original) = (self.rename(&original), self.admission.store.network_by_name(&original));
            let (ipv6, encrypted) = original.map_or((false, false), |it| (it.spec.ipv6, it.spec.encrypted));
            aliases.insert(service.to_owned());
            container.networks.insert(name.clone(), aliases);
            self.networks.insert(
                name.clone(),
                NetworkSpec { name, internal: true, ipv6, encrypted, ..NetworkSpec::default() },
            );
        }
        for name in container.primary_network.iter_mut().chain(&mut container.network_of) {
            *name = self.rename(name);
        }
    }

    fn isolate_mounts(&mut self, service: &str, container: &mut ContainerSpec) {
        container.mounts.retain_mut(|mount| {
            match &mut mount.kind {
                MountKind::Volume { name, .. } if self.is_restorable(name) => *name = self.rename(name),
                MountKind::Volume { no_copy, .. } => {
                    mount.kind = MountKind::Anonymous { no_copy: *no_copy };
                    self.notes.push(format!(
                        "{} of service {service} starts empty, because it is a per-node or per-slot volume",
                        mount.target
                    ));
                }
                MountKind::Anonymous { .. } | MountKind::Tmpfs { .. } => {}
                MountKind::Bind { source, .. } | MountKind::Nfs { source, .. } => {
                    self.notes.push(format!(
                        "service {service} starts without its mount of {source}, which no backup contains"
                    ));
                    return false;
                }
            }
            true
        });
    }

    fn file(&mut self, key: &FileKey) -> Result<FileKey, ApiError> {
        let (kind, name) = (key.kind, self.rename(&key.name));
        let original = lookup::file(self.admission.store, kind, &key.name)?;
        self.check_scopes(&original.labels)?;
        if let Some((_, version)) = original.resolve_version(key.version)
            && !self.files.iter().any(|it| it.kind == kind && it.name == name)
        {
            let (content, is_template) = (version.content.clone(), version.is_template);
            self.files.push(CreateFile {
                kind,
                name: name.clone(),
                labels: BTreeMap::new(),
                content,
                is_template,
            });
        }
        Ok(FileKey { kind, name, version: 0 })
    }
}

/// Returns the reason why the copy omits a service.
fn exclusion(spec: &ServiceSpec) -> Option<&'static str> {
    let container = &spec.task.container;
    let reaches_node = container.reach().iter().any(|reach| match reach {
        Reach::Privileged | Reach::NodeNetwork | Reach::NodeNamespace | Reach::NodeDevices => true,
        Reach::Container
        | Reach::Mounts
        | Reach::Files
        | Reach::Networks
        | Reach::Image
        | Reach::PrimaryService
        | Reach::Identity => false,
    });
    let reasons = [
        (spec.schedule.is_some(), "runs on a schedule"),
        (spec.stopped || spec.mode == ServiceMode::Replicated { replicas: 0 }, "is stopped"),
        (reaches_node || container.docker_api.is_some(), "has access to its node or the cluster"),
        (!container.generic_resources.is_empty() || !container.named_devices.is_empty(), "uses devices"),
    ];
    reasons.into_iter().find_map(|(applies, reason)| applies.then_some(reason))
}

/// The copy has no routes or ports by which its readiness could be judged, so a health check tests such a port.
fn port_check(spec: &ServiceSpec) -> Option<HealthCheck> {
    let published = spec.ports.iter().filter(|it| it.protocol == Protocol::Tcp).map(|it| it.target);
    let port = spec
        .routes
        .iter()
        .map(|it| it.port)
        .chain(published)
        .find(|port| *port != 0 && !spec.readiness.skips_ports)?;
    Some(HealthCheck {
        test: Some(HealthTest::Tcp { port }),
        start_period: Some(Duration::from_hours(1)),
        ..HealthCheck::default()
    })
}
