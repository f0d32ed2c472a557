//! Creates, updates and removes secrets and configs, and updates the services that use them. Also handles registry
//! logins, which no service uses.

use std::collections::BTreeMap;
use std::sync::Arc;

use swarm_model::{
    FileContent, FileId, FileKey, FileKind, FileObject, FileTarget, FileUse, Service, ServiceSpec, SpecError,
    TemplateContext, check_file_name,
};

use super::{
    Admission, AdmissionDecision, AdmittedCommand, Claims, Command, CommandSubject, concurrent_change_error,
};
use crate::orchestrator::has_completed;
use crate::store::{Action, NewContent, ServiceUpdate, Store};
use crate::views::{ApiError, FileView, lookup};

const MAX_FILES: usize = 10_000;
/// The limit for the total content of all secrets and configs, which every manager keeps in memory.
const MAX_TOTAL_BYTES: u64 = 256 << 20;
/// The limit for the keys and values of one file's labels.
const MAX_LABEL_BYTES: u64 = 64 << 10;
/// The limit for the total size of the service specs that one file update rewrites in a single log entry.
const MAX_UPDATED_SPEC_BYTES: u64 = 16 << 20;
const MAX_LISTED_SERVICES: usize = 5;

#[derive(Debug, Clone)]
pub struct CreateFile {
    pub kind: FileKind,
    pub name: String,
    pub labels: BTreeMap<String, String>,
    pub content: FileContent,
    /// Whether the content is a template that is expanded for each task.
    pub is_template: bool,
}

impl Command for CreateFile {
    type Response = FileView;

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        let Self { kind, name, labels, content, is_template } = self;
        admission.require_cluster()?;
        match kind {
            FileKind::Secret | FileKind::Config => {
                check_file_name(&name).map_err(|error| ApiError::Invalid(SpecError::Name(error)))?;
            }
            // The name is a registry's domain, which the caller has validated.
            FileKind::Registry => {}
        }
        admission.check_file(kind, &content, &labels)?;
        if is_template {
            check_template_syntax(&content)?;
        }
        if let Some(holder) = admission.store.file_by_name(kind, &name) {
            return Err(ApiError::AlreadyExists {
                object: format!("the name {name:?}"),
                holder: format!("{kind} {}", holder.id),
                advice: "choose another name, or update the existing one",
            });
        }
        if admission.store.files().count() >= MAX_FILES {
            let limit = MAX_FILES as u64;
            let subject = "the number of secrets and configs";
            return Err(ApiError::TooLarge { subject, size: limit + 1, limit });
        }
        let id = FileId((admission.random_id)());
        let file = FileObject {
            id,
            kind,
            name,
            version: 0,
            created_at: admission.now,
            updated_at: admission.now,
            labels,
            versions: BTreeMap::new(),
            restored: None,
            is_rotated: false,
        };
        let content = NewContent { content, signal: None, is_template };
        Ok(AdmissionDecision::propose_one(
            Action::CreateFile { file: Box::new(file), content },
            CommandSubject::File(kind, id),
        ))
    }
}

/// Updates a secret or config, if it is still at `version`.
#[derive(Debug, Clone)]
pub struct UpdateFile {
    pub kind: FileKind,
    pub file: String,
    pub version: u64,
    pub labels: BTreeMap<String, String>,
    /// `None` leaves the content unchanged.
    pub content: Option<FileContent>,
    /// If set, running tasks get the new content and then this signal. With `None`, the services are updated.
    pub signal: Option<String>,
}

impl Command for UpdateFile {
    type Response = FileView;

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        let Self { kind, file, version, labels, content, signal } = self;
        let file = lookup::file(admission.store, kind, &file)?;
        if file.version != version {
            let current = file.version;
            return Err(ApiError::VersionMismatch { kind: kind.into(), base_version: version, current });
        }
        let signal = signal.map(|signal| parse_reload_signal(&signal)).transpose()?;
        let (mut service_updates, mut claims) = (Vec::new(), Claims::default());
        match (&content, &signal) {
            (None, None) => admission.check_labels(&labels)?,
            (None, Some(_)) => {
                return Err(ApiError::Invalid(SpecError::Missing {
                    field: "with --signal, new content for the secret or config",
                }));
            }
            (Some(content), signal) => {
                admission.check_content(file, content, file.is_template(), &labels)?;
                super::route_auth::check_new_content(admission.store, file, content)?;
                for service in admission.store.services_with_file(kind, &file.name) {
                    admission.check_templates(&service.spec, Some((file, content)))?;
                }
                claims.files = vec![(kind, file.name.clone())];
                match signal {
                    Some(_) => check_replaceable(admission.store, file)?,
                    None => service_updates = admission.service_updates(file)?,
                }
            }
        }
        claims.services = service_updates.iter().map(|update| update.service).collect();
        let content = content.map(|content| NewContent { content, signal, is_template: file.is_template() });
        let update = Action::UpdateFile { file: file.id, base: version, labels, content };
        let service_updates =
            service_updates.into_iter().map(|update| Action::UpdateService(Box::new(update)));
        Ok(AdmissionDecision::Propose(AdmittedCommand {
            actions: std::iter::once(update).chain(service_updates).collect(),
            claims,
            subject: CommandSubject::File(kind, file.id),
        }))
    }
}

/// Removes a secret or config that no service uses.
#[derive(Debug, Clone)]
pub struct RemoveFile {
    pub kind: FileKind,
    pub file: String,
}

impl Command for RemoveFile {
    type Response = ();
    const NEEDS_DISK_SPACE: bool = false;

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        let Self { kind, file } = self;
        let file = lookup::file(admission.store, kind, &file)?;
        let name = &file.name;
        let users =
            admission.store.services_with_file(kind, name).filter(|service| needs_file(service, kind, name));
        let users: Vec<&str> = users.map(|service| service.spec.name.as_str()).collect();
        if !users.is_empty() {
            let more = users.len().saturating_sub(MAX_LISTED_SERVICES);
            let more = if more > 0 { format!(" and {more} more") } else { String::new() };
            let named = users[..users.len().min(MAX_LISTED_SERVICES)].join(", ");
            let mut specs = admission.store.services_with_file(kind, name).flat_map(|it| it.active_specs());
            let fix = match specs.any(|spec| lookup::is_route_secret(spec, kind, name)) {
                true => "change the routes that name it".to_owned(),
                false => format!("update them with --{kind}-rm {name}"),
            };
            return Err(ApiError::FailedPrecondition(format!(
                "{kind} {name} is used by {named}{more}; {fix}, or remove them first"
            )));
        }
        let schedule = admission.store.cluster().and_then(|cluster| cluster.backups.as_deref());
        if kind == FileKind::Secret && schedule.is_some_and(|it| it.location.secret() == Some(name.as_str()))
        {
            return Err(ApiError::FailedPrecondition(format!(
                "secret {name} is used by the cluster's backup schedule; give the schedule another secret, or \
                 remove it first: swarmctl cluster backup --stop-schedule"
            )));
        }
        admission.check_no_pending_write(file)?;
        let claims = Claims { files: vec![(kind, name.clone())], ..Claims::default() };
        let actions = vec![Action::RemoveFile { file: file.id }];
        Ok(AdmissionDecision::Propose(AdmittedCommand { actions, claims, subject: CommandSubject::Nothing }))
    }
}

impl Admission<'_> {
    /// Sets the version of each secret and config in the spec. An existing version is kept: it changes only when the
    /// secret or config is updated, or is added to the spec again.
    pub(super) fn pin_file_versions(&self, spec: &mut Arc<ServiceSpec>) -> Result<(), ApiError> {
        if spec.task.container.files.is_empty() {
            return Ok(());
        }
        for usage in &mut Arc::make_mut(spec).task.container.files {
            let FileKey { kind, name, version } = &mut usage.file;
            let file = self
                .store
                .file_by_name(*kind, name)
                .ok_or_else(|| file_not_found(self.store, *kind, name))?;
            if self.claims.changes_file(*kind, name) {
                return Err(concurrent_change_error(&format!("{kind} {name}")));
            }
            if *version == 0 || *version > file.newest_version() {
                *version = file.current_version();
            }
        }
        self.check_templates(spec, None)
    }

    /// Expands the file templates, so that errors appear now and not on every node. `new` is a file's pending content.
    fn check_templates(
        &self,
        spec: &ServiceSpec,
        new: Option<(&FileObject, &FileContent)>,
    ) -> Result<(), ApiError> {
        let content = |usage: &FileUse| {
            let file = self.store.file_by_name(usage.file.kind, &usage.file.name)?;
            let (_, version) = file.resolve_version(usage.file.version)?;
            let new = new.filter(|(changed, _)| changed.id == file.id).map(|(_, content)| content);
            Some((new.unwrap_or(&version.content).clone(), version.is_template))
        };
        let Some(files) = spec.task.container.files.iter().map(content).collect() else { return Ok(()) };
        match TemplateContext::example(spec).expand_files(&spec.task.container, files) {
            Ok(_) => Ok(()),
            Err(error) => {
                let reason = format!("service {}: {error}", spec.name);
                Err(ApiError::Invalid(SpecError::Invalid { field: "template", reason }))
            }
        }
    }

    pub(super) fn check_content(
        &self,
        file: &FileObject,
        content: &FileContent,
        is_template: bool,
        labels: &BTreeMap<String, String>,
    ) -> Result<(), ApiError> {
        self.check_scope(|check| check.check_file_users(file))?;
        self.check_file(file.kind, content, labels)?;
        self.check_no_pending_write(file)?;
        if is_template {
            check_template_syntax(content)?;
        }
        self.store.services_with_file(file.kind, &file.name).try_for_each(|it| self.check_input_access(it))
    }

    fn check_file(
        &self,
        kind: FileKind,
        content: &FileContent,
        labels: &BTreeMap<String, String>,
    ) -> Result<(), ApiError> {
        let (size, limit) = (content.0.len() as u64, kind.max_bytes() as u64);
        // An empty config is valid, because a program may only check that the file exists.
        if size == 0 && kind != FileKind::Config {
            return Err(ApiError::Invalid(SpecError::Missing { field: "content" }));
        }
        if size > limit {
            let subject = match kind {
                FileKind::Secret => "the secret size in bytes",
                FileKind::Config => "the config size in bytes",
                FileKind::Registry => "the size in bytes of the registry's certificates and password",
            };
            return Err(ApiError::TooLarge { subject, size, limit });
        }
        let versions = self.store.files().flat_map(|file| file.versions.values());
        let total = size + versions.map(|version| version.content.0.len() as u64).sum::<u64>();
        if total > MAX_TOTAL_BYTES {
            let subject = "the total size in bytes of all secrets and configs";
            return Err(ApiError::TooLarge { subject, size: total, limit: MAX_TOTAL_BYTES });
        }
        self.check_labels(labels)
    }

    fn check_labels(&self, labels: &BTreeMap<String, String>) -> Result<(), ApiError> {
        let size = labels.iter().map(|(key, value)| (key.len() + value.len()) as u64).sum();
        if size > MAX_LABEL_BYTES {
            let subject = "the total label size in bytes";
            return Err(ApiError::TooLarge { subject, size, limit: MAX_LABEL_BYTES });
        }
        Ok(())
    }

    fn check_no_pending_write(&self, file: &FileObject) -> Result<(), ApiError> {
        match self.claims.uses_file(file.kind, &file.name) {
            true => Err(concurrent_change_error("a service that uses this secret or config")),
            false => Ok(()),
        }
    }

    /// Returns the updates that switch the services that use the file to its next version.
    fn service_updates(&self, file: &FileObject) -> Result<Vec<ServiceUpdate>, ApiError> {
        let (kind, name, next) = (file.kind, &file.name, file.newest_version() + 1);
        let (mut updates, mut size) = (Vec::new(), 0);
        for service in self.store.services_with_file(kind, name) {
            if !lookup::uses_file(&service.spec, kind, name) {
                continue;
            }
            if self.claims.changes_service(service.id) {
                return Err(concurrent_change_error(&format!("service {}", service.spec.name)));
            }
            let mut spec = Arc::clone(&service.spec);
            let files = &mut Arc::make_mut(&mut spec).task.container.files;
            for usage in files.iter_mut().filter(|usage| usage.file.kind == kind && usage.file.name == *name)
            {
                usage.file.version = next;
            }
            size += rmp_serde::to_vec_named(&spec).map_or(u64::MAX, |bytes| bytes.len() as u64);
            // A service that has run to completion gets no new revision, so that it does not run again.
            let is_done = has_completed(service, self.store.tasks_of_service(service.id).map(|task| &**task));
            let revision = if is_done { service.revision } else { service.revision + 1 };
            updates.push(ServiceUpdate {
                service: service.id,
                base: service.version,
                spec: Arc::clone(&spec),
                revision,
                ports: service.ports.clone(),
                // A scheduled job starts no update: it uses the new file version at its next run.
                update: match service.spec.schedule {
                    Some(_) => service.update.clone(),
                    None if is_done => service.update.clone(),
                    None => self
                        .new_update_status(service, revision)
                        .map(|it| super::canary::with_first_step(it, service, &spec)),
                },
            });
        }
        if size > MAX_UPDATED_SPEC_BYTES {
            let subject = "the total spec size in bytes of the services that use this secret or config";
            return Err(ApiError::TooLarge { subject, size, limit: MAX_UPDATED_SPEC_BYTES });
        }
        Ok(updates)
    }
}

/// Checks only a template's syntax, because the values that it can use depend on the service.
fn check_template_syntax(content: &FileContent) -> Result<(), ApiError> {
    let reason = match std::str::from_utf8(&content.0) {
        Ok(text) => match TemplateContext::check_file(text) {
            Ok(()) => return Ok(()),
            Err(error) => error.to_string(),
        },
        Err(_) => "the content is not valid UTF-8".to_owned(),
    };
    Err(ApiError::Invalid(SpecError::Invalid { field: "template", reason }))
}

/// Fails if a service uses the file as an environment variable, which cannot change in a running process.
fn check_replaceable(store: &Store, file: &FileObject) -> Result<(), ApiError> {
    let (kind, name) = (file.kind, &file.name);
    let in_env = |service: &&Arc<Service>| {
        service.spec.task.container.files.iter().any(|usage| {
            usage.file.kind == kind
                && usage.file.name == *name
                && matches!(usage.target, FileTarget::Env { .. })
        })
    };
    match store.services_with_file(kind, name).find(in_env) {
        Some(service) => Err(ApiError::FailedPrecondition(format!(
            "cannot use --signal: service {} uses {kind} {name} as an environment variable, which \
             cannot change in a running container; omit --signal to replace the tasks instead",
            service.spec.name
        ))),
        None => Ok(()),
    }
}

fn parse_reload_signal(signal: &str) -> Result<String, ApiError> {
    let upper = signal.to_ascii_uppercase();
    let name = upper.strip_prefix("SIG").unwrap_or(&upper);
    if FileObject::RELOAD_SIGNALS.contains(&name) {
        return Ok(name.to_owned());
    }
    let reason =
        format!("{signal:?} is not supported: must be one of {}", FileObject::RELOAD_SIGNALS.join(", "));
    Err(ApiError::Invalid(SpecError::Invalid { field: "signal", reason }))
}

/// Whether the service uses the file now, or would use it after an automatic rollback.
fn needs_file(service: &Service, kind: FileKind, name: &str) -> bool {
    service
        .active_specs()
        .any(|spec| lookup::uses_file(spec, kind, name) || lookup::is_route_secret(spec, kind, name))
}

pub(crate) fn file_not_found(store: &Store, kind: FileKind, query: &str) -> ApiError {
    let names = store.files().filter(|file| file.kind == kind).map(|file| file.name.as_str());
    let candidates = lookup::similar_names(query, names);
    ApiError::NotFound { kind: kind.into(), query: query.chars().take(128).collect(), candidates }
}
