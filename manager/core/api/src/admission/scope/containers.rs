//! Decides whether a container reaches anything foreign: a secret, config, volume, network or the host.
//!
//! An unscoped operator may give such access to a scoped caller's service. Control of the container would give the same
//! access to the caller, so they can then only scale, restart or remove the service, or drop the access.

use std::sync::Arc;

use swarm_model::{
    FileUse, HostAccess, Mount, MountKind, Reach, Scope, Service, ServiceSpec, matches_pattern,
};

use super::{ScopeCheck, Verdict, not_found};
use crate::admission::host_access::keeps_containers;
use crate::store::Store;
use crate::views::{ApiError, ResourceKind, lookup};

/// The placeholders that a volume name may have. The caller cannot choose their values.
const TASK_PLACEHOLDERS: [&str; 5] =
    ["{{.Task.Slot}}", "{{.Task.ID}}", "{{.Service.ID}}", "{{.Node.ID}}", "{{.Node.Hostname}}"];

impl ScopeCheck<'_, '_> {
    /// Accepts a spec that passes `rule`, or that keeps the containers of a `current` spec that does not pass it either.
    pub(super) fn check_or_keep(
        &self,
        spec: &ServiceSpec,
        current: Option<&Service>,
        rule: impl Fn(&ServiceSpec) -> Verdict,
    ) -> Verdict {
        let Err(error) = rule(spec) else { return Ok(()) };
        let Some(current) = current.filter(|it| rule(&it.spec).is_err()) else { return Err(error) };
        let mut stored = Arc::new(spec.clone());
        self.admission.choose_docker_api(&mut stored);
        let files = &mut Arc::make_mut(&mut stored).task.container.files;
        for key in files.iter_mut().map(|usage| &mut usage.file).filter(|key| key.version == 0) {
            key.version = self.store.file_by_name(key.kind, &key.name).map_or(0, |it| it.current_version());
        }
        if keeps_containers(&current.spec, &stored) { Ok(()) } else { Err(self.control_error(current)) }
    }

    /// Checks the secrets and configs of a deployed spec before its templates are expanded, because a template's error
    /// can quote their contents.
    pub(in crate::admission) fn check_template_inputs(&self, spec: &ServiceSpec) -> Verdict {
        let current = self.store.service_by_name(&spec.name).map(|it| &**it);
        self.check_or_keep(spec, current, |spec| self.check_files(&spec.task.container.files))
    }

    /// Checks that the caller may choose the inputs of the service's running and future containers.
    pub(in crate::admission) fn check_control(&self, service: &Service) -> Verdict {
        if self.is_foreign(service) {
            return Err(self.denied("the command would change a service outside your scope"));
        }
        let tasks = self.store.tasks_of_service(service.id).filter(|task| task.outcome.is_none());
        let mut revisions: Vec<u64> = tasks.map(|task| task.revision).collect();
        revisions.sort_unstable();
        revisions.dedup();
        let running = revisions.iter().filter_map(|revision| service.revisions.get(revision));
        let mut specs = service.active_specs().chain(running);
        specs.try_for_each(|spec| self.check_access(spec)).map_err(|_| self.control_error(service))
    }

    pub(super) fn control_error(&self, service: &Service) -> ApiError {
        self.denied(&format!(
            "service {} uses a secret, config, volume, network, sidecar or host resource outside your scope. You can \
             scale, restart or remove the service, but not change or enter its containers",
            service.spec.name
        ))
    }

    /// Checks everything that the containers of `spec` can reach, also through a shared network namespace.
    pub(super) fn check_access(&self, spec: &ServiceSpec) -> Verdict {
        self.check_container(spec)?;
        self.check_no_foreign_sidecar(&spec.name)?;
        let Some(name) = spec.primary_service() else { return Ok(()) };
        let primary = self.store.service_by_name(name).filter(|it| !self.is_foreign(it));
        let primary = primary.ok_or_else(|| not_found(ResourceKind::Service, name))?;
        self.check_container(&primary.spec).map_err(|_| self.control_error(primary))?;
        self.check_no_foreign_sidecar(name)
    }

    pub(in crate::admission) fn check_no_foreign_sidecar(&self, service: &str) -> Verdict {
        let is_shared = self.store.sidecars_of(service).any(|it| self.is_foreign(it));
        self.check_not_shared(ResourceKind::Service, service, is_shared)
    }

    fn check_container(&self, spec: &ServiceSpec) -> Verdict {
        let container = &spec.task.container;
        container.mounts.iter().try_for_each(|mount| self.check_mount(spec, mount))?;
        if let Some(HostAccess::Option(option) | HostAccess::Bind(option)) = container.host_access(&[]) {
            return Err(
                self.denied(&format!("{option} gives access to the host, which is outside your scope"))
            );
        }
        container.reach().into_iter().try_for_each(|reach| match reach {
            Reach::Files => self.check_files(&container.files),
            Reach::Networks => {
                container.networks.keys().try_for_each(|name| self.check_own(ResourceKind::Network, name))
            }
            Reach::Privileged | Reach::NodeNetwork | Reach::NodeNamespace | Reach::NodeDevices => {
                Err(self.denied("access to the host is outside your scope"))
            }
            // The mounts are checked above. `check_access` checks the primary service, `check_spec` the identity, and the
            // shell checks the image when it resolves the name.
            Reach::Container | Reach::Mounts | Reach::PrimaryService | Reach::Identity | Reach::Image => {
                Ok(())
            }
        })
    }

    fn check_files(&self, files: &[FileUse]) -> Verdict {
        files.iter().try_for_each(|usage| self.check_own(usage.file.kind.into(), &usage.file.name))
    }

    fn check_mount(&self, spec: &ServiceSpec, mount: &Mount) -> Verdict {
        match &mount.kind {
            MountKind::Anonymous { .. } | MountKind::Tmpfs { .. } => Ok(()),
            MountKind::Bind { .. } if mount.is_docker_socket() => {
                Err(self
                    .denied("the Docker socket shows the containers of all stacks, so you cannot mount it"))
            }
            // All stacks share the paths that deployers may mount.
            MountKind::Bind { source, .. } | MountKind::Nfs { source, .. } => {
                Err(self.denied(&format!("the path {source} is outside your scope; mount a volume instead")))
            }
            MountKind::Volume { name, .. } if name.contains("{{") => self.check_volume_template(spec, name),
            MountKind::Volume { name, .. } => {
                self.check_name(ResourceKind::Volume, name, None)?;
                self.check_no_host_path(name)
            }
        }
    }

    pub(super) fn check_no_host_path(&self, volume: &str) -> Verdict {
        match self.store.volume(volume).is_some_and(|it| it.host_path.is_some()) {
            true => Err(self
                .denied(&format!("volume {volume} is backed by a host path, which is outside your scope"))),
            false => Ok(()),
        }
    }

    /// Nodes create the volumes of a template without labels, so every name that it can produce must be an own one.
    fn check_volume_template(&self, spec: &ServiceSpec, template: &str) -> Verdict {
        let name = template.replace(' ', "").replace("{{.Service.Name}}", &spec.name);
        let pattern = TASK_PLACEHOLDERS.iter().fold(name, |name, field| name.replace(field, "*"));
        // A template that the service already has needs only its stack's prefix.
        let is_kept = self.store.service_by_name(&spec.name).is_some_and(|current| {
            current.spec.task.container.templated_volumes().any(|it| it == template)
                && Store::stack_prefixes(&pattern).any(|it| Some(it) == Scope::owner(&current.spec.labels))
        });
        let has_own_prefix =
            Store::stack_prefixes(&pattern).all(|it| !it.contains('*')) && self.owns_volume(&pattern);
        let is_foreign = |name: &str| matches_pattern(&pattern, name) && !self.owns_volume(name);
        let reaches_foreign = self.store.volumes().any(|it| is_foreign(&it.name))
            || self.admission.volume_reports.all_copies().any(|(_, name)| !is_kept && is_foreign(name))
            || self
                .store
                .slot_volumes()
                .any(|(name, service, _)| self.is_foreign(service) && matches_pattern(&pattern, &name));
        if !pattern.contains("{{") && (is_kept || has_own_prefix) && !reaches_foreign {
            return Ok(());
        }
        Err(self.denied(&format!(
            "the volume name {:?} could be outside your scope: use STACK_NAME, where NAME has no _ or . and no \
             placeholders other than {}",
            lookup::truncate_query(template),
            TASK_PLACEHOLDERS.join(", ")
        )))
    }
}
