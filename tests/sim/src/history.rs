//! Checks the clients' requests and responses against a reference model of the API.
//!
//! Services and images are registers. A version is the log index of the write that created it, so versions order all
//! writes of an object. Linearizability per object then means:
//! - Each version has one content.
//! - No response has an older version than a response that arrived before its request was sent.
//! - If an update leads from version a to version b, no version lies between them.
//! - An acknowledged write is never lost.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use swarm_manager_core::api::{
    AnyCommand, AnyQuery, AnyResponse, ApiError, GetService, PutImage, RemoveService, Request, UpdateService,
};
use swarm_manager_core::interface::RequestId;
use swarm_model::{DockerContainer, Service, ServiceSpec, Stack, SystemFields};

use super::checks::CommittedState;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum RegisterKey {
    /// A service, identified by its ID.
    Service(String),
    Image(String),
}

#[derive(Debug, Clone, PartialEq)]
enum RegisterValue {
    Spec(Arc<ServiceSpec>),
    Digest(String),
}

#[derive(Debug, Default)]
struct Register {
    /// The content of every version that appeared in a response.
    versions: BTreeMap<u64, RegisterValue>,
    /// The highest version that appeared in a response.
    highest_version: u64,
    /// The versions whose writes were acknowledged.
    acknowledged: BTreeSet<u64>,
    removals: Removals,
}

#[derive(Debug, Default, Clone, Copy)]
struct Removals {
    /// The number of removal requests that were not rejected, and therefore may have taken effect.
    possible: u32,
    acknowledged: bool,
}

/// The versions and removals that clients had observed when a request was sent.
#[derive(Debug)]
struct Invocation {
    min_versions: BTreeMap<RegisterKey, u64>,
    removed: BTreeSet<RegisterKey>,
}

#[derive(Debug, Default)]
pub struct RequestHistory {
    registers: BTreeMap<RegisterKey, Register>,
    in_flight: BTreeMap<RequestId, Invocation>,
    removals: BTreeMap<RequestId, RegisterKey>,
    /// The number of successful responses.
    pub responses: u64,
}

type CheckResult = Result<(), String>;

impl RequestHistory {
    pub fn record_request(&mut self, id: RequestId, request: &Request) {
        let observed = self.registers.iter().filter(|(_, register)| register.highest_version > 0);
        let removed = self.registers.iter().filter(|(_, register)| register.removals.acknowledged);
        let invocation = Invocation {
            min_versions: observed
                .map(|(object, register)| (object.clone(), register.highest_version))
                .collect(),
            removed: removed.map(|(object, _)| object.clone()).collect(),
        };
        self.in_flight.insert(id, invocation); // A preview's images go with it.
        if let Request::Command(AnyCommand::PutImage(put)) = request
            && put.0.stack.as_deref() == Some(crate::workload::PREVIEW)
        {
            self.registers.entry(RegisterKey::Image(put.0.name.clone())).or_default().removals.possible += 1;
        }
        if let Request::Command(AnyCommand::RemoveImage(image)) = request {
            self.registers.entry(RegisterKey::Image(image.name.clone())).or_default().removals.possible += 1;
        }
        if let Request::Command(AnyCommand::RemoveService(RemoveService(service))) = request {
            let object = RegisterKey::Service(service.clone());
            self.registers.entry(object.clone()).or_default().removals.possible += 1;
            self.removals.insert(id, object);
        }
    }

    /// Records that the request certainly had no effect.
    pub fn record_rejection(&mut self, id: RequestId) {
        self.in_flight.remove(&id);
        if let Some(register) = self.removals.remove(&id).and_then(|object| self.registers.get_mut(&object)) {
            register.removals.possible -= 1;
        }
    }

    /// Records that the request may take effect now, later or never.
    pub fn record_unknown_outcome(&mut self, id: RequestId) {
        self.in_flight.remove(&id);
        self.removals.remove(&id);
    }

    /// Fails if a single copy of the objects could not have returned this result.
    pub fn record_result(
        &mut self,
        id: RequestId,
        request: &Request,
        result: &Result<AnyResponse, ApiError>,
    ) -> CheckResult {
        // A service also goes with its stack, or through `--rm`.
        if let Ok(AnyResponse::Service(view)) = result
            && let labels = &view.service.spec.labels
            && (labels.contains_key(Stack::LABEL)
                || labels.docker_container() == Some(DockerContainer::AutoRemove))
        {
            self.registers
                .entry(RegisterKey::Service(view.service.id.to_string()))
                .or_default()
                .removals
                .possible += 1;
        }
        match result {
            Err(ApiError::Unavailable(_)) => {
                self.record_unknown_outcome(id);
                Ok(())
            }
            Err(ApiError::NotFound { .. }) => {
                let checked = self.check_not_found(id, request);
                self.record_rejection(id);
                checked
            }
            Err(_) => {
                self.record_rejection(id);
                Ok(())
            }
            Ok(response) => match self.in_flight.remove(&id) {
                Some(invocation) => self.check_response(id, &invocation, request, response),
                None => Ok(()),
            },
        }
    }

    fn check_response(
        &mut self,
        id: RequestId,
        invocation: &Invocation,
        request: &Request,
        response: &AnyResponse,
    ) -> CheckResult {
        self.responses += 1;
        match (request, response) {
            (Request::Command(command), response) => self.check_command(id, invocation, command, response),
            (Request::Query { query: AnyQuery::GetService(_), .. }, AnyResponse::Service(view)) => {
                let content = RegisterValue::Spec(view.service.spec.clone());
                self.observe(
                    RegisterKey::Service(view.service.id.to_string()),
                    invocation,
                    &content,
                    view.service.version,
                )
            }
            (Request::Query { query: AnyQuery::ListImages(_), .. }, AnyResponse::Images(images)) => {
                let listed: BTreeSet<&str> = images.iter().map(|image| image.name.as_str()).collect();
                for object in invocation.min_versions.keys() {
                    if let RegisterKey::Image(name) = object
                        && !listed.contains(name.as_str())
                        && self.registers[object].removals.possible == 0
                    {
                        return Err(format!("image {name} was shown before and is not listed"));
                    }
                }
                images.iter().try_for_each(|image| {
                    let content = RegisterValue::Digest(image.digest.clone());
                    self.observe(RegisterKey::Image(image.name.clone()), invocation, &content, image.version)
                })
            }
            _ => Ok(()),
        }
    }

    fn check_command(
        &mut self,
        id: RequestId,
        invocation: &Invocation,
        command: &AnyCommand,
        response: &AnyResponse,
    ) -> CheckResult {
        match (command, response) {
            (AnyCommand::CreateService(create), AnyResponse::Service(view)) => {
                self.check_create(invocation, &create.spec, &view.service)
            }
            (AnyCommand::UpdateService(update), AnyResponse::Service(view)) => {
                self.check_update(invocation, update.version, &update.spec, &view.service)
            }
            (AnyCommand::RollbackService(rollback), AnyResponse::Service(view)) => {
                let object = RegisterKey::Service(view.service.id.to_string());
                let content = RegisterValue::Spec(view.service.spec.clone());
                self.check_write(object, invocation, rollback.version, &content, view.service.version)
            }
            (AnyCommand::RemoveService(_), AnyResponse::Nothing(())) => {
                if let Some(object) = self.removals.remove(&id) {
                    self.registers.entry(object).or_default().removals.acknowledged = true;
                }
                Ok(())
            }
            (AnyCommand::PutImage(PutImage(image)), AnyResponse::Image(stored)) => {
                let content = RegisterValue::Digest(image.digest.clone());
                let object = RegisterKey::Image(image.name.clone());
                let version = stored.version;
                if stored.digest != image.digest {
                    let value = RegisterValue::Digest(stored.digest.clone());
                    return self.observe(object, invocation, &value, version);
                }
                self.observe(object.clone(), invocation, &content, version)?;
                self.acknowledge(object, version);
                Ok(())
            }
            _ => Ok(()),
        }
    }

    fn check_create(
        &mut self,
        invocation: &Invocation,
        spec: &Arc<ServiceSpec>,
        service: &Service,
    ) -> CheckResult {
        let object = RegisterKey::Service(service.id.to_string());
        let value = RegisterValue::Spec(service.spec.clone());
        self.observe(object.clone(), invocation, &value, service.version)?;
        if service.spec == *spec {
            self.acknowledge(object, service.version);
        }
        Ok(())
    }

    fn check_update(
        &mut self,
        invocation: &Invocation,
        base: u64,
        spec: &Arc<ServiceSpec>,
        service: &Service,
    ) -> CheckResult {
        let object = RegisterKey::Service(service.id.to_string());
        if service.spec != *spec && service.version == base {
            return Err(format!("an update of {object:?} was acknowledged and changed nothing"));
        }
        let value = RegisterValue::Spec(service.spec.clone());
        self.check_write(object, invocation, base, &value, service.version)
    }

    /// Checks a write from version `base` to `version`. A write that changes nothing keeps the version.
    fn check_write(
        &mut self,
        object: RegisterKey,
        invocation: &Invocation,
        base: u64,
        content: &RegisterValue,
        version: u64,
    ) -> CheckResult {
        self.observe(object.clone(), invocation, content, version)?;
        let register = self.registers.entry(object.clone()).or_default();
        if version > base
            && let Some((between, _)) = register.versions.range(base + 1..version).next()
        {
            return Err(format!(
                "an update of {object:?} made for version {base} led to {version}, but there was version {between}"
            ));
        }
        self.acknowledge(object, version);
        Ok(())
    }

    fn acknowledge(&mut self, object: RegisterKey, version: u64) {
        self.registers.entry(object).or_default().acknowledged.insert(version);
    }

    /// Checks and records a version that appeared in a response.
    fn observe(
        &mut self,
        object: RegisterKey,
        invocation: &Invocation,
        content: &RegisterValue,
        version: u64,
    ) -> CheckResult {
        if let Some(min_version) =
            invocation.min_versions.get(&object).filter(|min_version| version < **min_version)
        {
            return Err(format!("{object:?} was shown at version {version} after version {min_version}"));
        }
        if invocation.removed.contains(&object) {
            return Err(format!("{object:?} was shown after its removal was acknowledged"));
        }
        let register = self.registers.entry(object.clone()).or_default();
        let known = register.versions.entry(version).or_insert_with(|| content.clone());
        if known != content {
            return Err(format!("{object:?} has two contents at version {version}"));
        }
        register.highest_version = register.highest_version.max(version);
        Ok(())
    }

    fn check_not_found(&self, id: RequestId, request: &Request) -> CheckResult {
        let (Request::Query { query: AnyQuery::GetService(GetService(service)), .. }
        | Request::Command(AnyCommand::UpdateService(UpdateService { service, .. }))) = request
        else {
            return Ok(());
        };
        let object = RegisterKey::Service(service.clone());
        let invocation = self.in_flight.get(&id);
        let observed = invocation.is_some_and(|invocation| invocation.min_versions.contains_key(&object));
        let register = self.registers.get(&object);
        if observed && register.is_some_and(|register| register.removals.possible == 0) {
            return Err(format!("{object:?} was shown before, and nobody removed it, but it is not found"));
        }
        Ok(())
    }

    /// Checks that the committed state contains every acknowledged write.
    pub fn check(&self, committed: &CommittedState) -> Vec<String> {
        let lost = |(object, register): (&RegisterKey, &Register)| {
            let newest = *register.acknowledged.last().filter(|version| **version <= committed.applied)?;
            let stored = match object {
                RegisterKey::Service(id) => {
                    let service = id.parse().ok().and_then(|id| committed.services.get(&id));
                    service.map(|it| (it.version, RegisterValue::Spec(it.spec.clone())))
                }
                RegisterKey::Image(name) => committed
                    .images
                    .get(name)
                    .map(|it| (it.version, RegisterValue::Digest(it.digest.clone()))),
            };
            match stored {
                None if register.removals.possible > 0 => None,
                None => Some(format!("{object:?} was acknowledged at version {newest} and is gone")),
                Some(_) if register.removals.acknowledged => None,
                Some((version, _)) if version < newest => {
                    Some(format!("{object:?} was acknowledged at version {newest} and is at {version}"))
                }
                Some((version, content)) => register
                    .versions
                    .get(&version)
                    .is_some_and(|observed| *observed != content)
                    .then(|| format!("{object:?} at version {version} is not what was shown")),
            }
        };
        self.registers.iter().filter_map(lost).collect()
    }

    /// Checks at the end of a run that every service with an acknowledged removal is gone.
    pub fn check_removed(&self, committed: &CommittedState) -> Vec<String> {
        let removed = self.registers.iter().filter(|(_, register)| register.removals.acknowledged);
        let remaining = removed.filter(|(object, _)| {
            committed.services.values().any(|it| RegisterKey::Service(it.id.to_string()) == **object)
        });
        remaining
            .map(|(object, _)| format!("the removal of {object:?} was acknowledged, but it is there"))
            .collect()
    }
}
