//! Builds a deployment by admitting each part as a separate command against a copy of the store that contains the
//! earlier parts. This reuses every admission rule, lets services use objects of the same deployment, and lets ports
//! move between services.
//!
//! Unchanged objects produce no part. No two parts change the same object, because parts carry the versions of the real
//! store.

mod backups;
mod deliveries;
mod exited;
mod files;
mod recreation;
mod renewal;
mod routes;
mod services;
mod volumes;
mod warm_copies;

use std::collections::BTreeMap;
use std::sync::Arc;

use swarm_model::{NetworkSpec, SecondTry, Stack, StackRevision, StackState, StackStatus, UpdateState};

use super::TaskIntent;
use crate::admission::network::CreateNetwork;
use crate::admission::sidecars::check_has_no_sidecars;
use crate::admission::{
    Admission, AdmissionDecision, AdmittedCommand, Claims, Command, CommandSubject, StorageInUse, canary,
    conflict_error, data_rule, route_access,
};
use crate::store::{Action, StackDeployment, Store, stack_of};
use crate::views::{ApiError, ChangeAction, ResourceKind, StackChange};
pub(super) use exited::has_failed_permanently;

/// The maximum encoded size of a deployment's actions, which must fit into one Raft log entry.
const MAX_DEPLOYMENT_BYTES: u64 = 16 << 20;

pub(super) struct DeploymentBuilder<'a, 'b> {
    pub stack: String,
    pub admission: &'a mut Admission<'b>,
    /// A copy of the store, with the deployment's actions so far applied to it.
    pub store: Store,
    actions: Vec<Action>,
    claims: Claims,
    /// The changes that are reported to the operator.
    pub changes: Vec<StackChange>,
    pub warnings: Vec<String>,
    /// Whether this deployment is a rollback, which does not resume the paused update of a one-shot service.
    pub is_rollback: bool,
    intent: TaskIntent,
    is_dry_run: bool,
    /// The exited services that run again.
    reruns: Vec<String>,
    /// How many of the actions need no revision of the stack.
    rerun_actions: usize,
}

#[derive(Default)]
pub(super) struct FinishOptions {
    pub dry_run: bool,
    pub keep_failed: bool,
    /// The new revision, or `None` if the stack is removed.
    pub revision: Option<StackRevision>,
    /// The reason for an automatic rollback.
    pub failure: Option<String>,
    pub second_try: Option<SecondTry>,
    pub preview: Option<swarm_model::Preview>,
}

impl FinishOptions {
    pub fn for_deployment(revision: StackRevision) -> Self {
        Self { revision: Some(revision), ..Self::default() }
    }

    pub fn for_removal() -> Self {
        Self::default()
    }
}

impl<'a, 'b> DeploymentBuilder<'a, 'b> {
    pub fn new(admission: &'a mut Admission<'b>, stack: String) -> Self {
        let store = admission.store.clone();
        let (actions, claims, changes, warnings) = (Vec::new(), Claims::default(), Vec::new(), Vec::new());
        Self {
            stack,
            admission,
            store,
            actions,
            claims,
            changes,
            warnings,
            is_rollback: false,
            intent: TaskIntent::default(),
            is_dry_run: false,
            reruns: Vec::new(),
            rerun_actions: 0,
        }
    }

    pub fn is_empty(&self) -> bool {
        self.actions.len() == self.rerun_actions
    }

    pub fn new_revision(&self) -> StackRevision {
        StackRevision {
            at: self.admission.now,
            by: self.admission.caller.actor().cloned(),
            changes: crate::store::stored_changes(&self.changes),
            ..StackRevision::default()
        }
    }

    /// Converts the builder into the result for the client: the stack's name, the changes and the warnings.
    pub fn into_subject(self) -> CommandSubject {
        CommandSubject::Deployment {
            stack: self.stack,
            changes: self.changes,
            warnings: self.warnings,
            reruns: self.reruns,
        }
    }

    /// Returns the parts as a command that adds no revision.
    pub fn into_parts(self) -> AdmittedCommand {
        AdmittedCommand { actions: self.actions, claims: self.claims, subject: CommandSubject::Nothing }
    }

    /// The storage that services use before the deployment.
    pub fn storage_in_use(&self) -> StorageInUse<'b> {
        self.admission.storage_in_use()
    }

    fn unmount_warnings(&self) -> Vec<String> {
        let store = self.admission.store;
        let before = store.services().filter(|it| self.belongs_to_stack(&it.spec.labels)).map(|it| &*it.spec);
        data_rule::unmount_warnings(store, before, |name| self.store.services_mounting(name).next().is_some())
    }

    pub fn finish(mut self, options: FinishOptions) -> Result<AdmissionDecision, ApiError> {
        let FinishOptions { dry_run, keep_failed, revision, failure, second_try, preview } = options;
        // A stack removal needs no unmount warnings, because `swarmctl down` itself lists the kept volumes.
        if revision.is_some() {
            self.warnings.extend(self.unmount_warnings());
        }
        // Sidecars are checked only now, because a sidecar and its primary may have been removed in any order.
        for part in &self.actions {
            if let Action::RemoveService { service } = part
                && let Some(service) = self.admission.store.service(*service)
                && self.store.service_by_name(&service.spec.name).is_none()
            {
                self.admission.check_scope(|check| check.check_no_foreign_sidecar(&service.spec.name))?;
                check_has_no_sidecars(&self.store, &service.spec.name, "remove")?;
            }
        }
        self.check_routes(revision.as_ref().map_or(&[], |it| &it.files))?;
        let [before, after] = [self.admission.store, &self.store].map(|store| self.own_specs(store));
        let failure = failure.map(|reason| reason + &route_access::opened_routes_suffix(&before, &after));
        let opened = route_access::lost_protection_warnings(&before, &after);
        self.warnings.extend(opened);
        if dry_run {
            self.warnings.extend((self.admission.try_placement)(&self.stack, &self.store));
        }
        let current = self.store.stack(&self.stack);
        let base = current.map_or(0, |stack| stack.version);
        let exists = current.is_some_and(|stack| stack.status.state != StackState::Removing);
        let is_repaired = current.is_some_and(|stack| self.has_undone_failure(stack));
        let is_done =
            exists && !is_repaired && self.changes.is_empty() && self.is_empty() && revision.is_some();
        if dry_run || is_done && failure.is_none() {
            return Ok(if dry_run {
                AdmissionDecision::AlreadyDone(self.into_subject())
            } else {
                self.without_changes(preview)
            });
        }
        let state = match (&revision, &failure) {
            (None, _) => StackState::Removing,
            (Some(_), Some(_)) => StackState::RollingBack,
            (Some(_), None) => StackState::Deploying,
        };
        let retried = current.filter(|_| second_try == Some(SecondTry::Started)).map(|it| it.revision - 1);
        let message = failure.or(retried.map(SecondTry::message)).unwrap_or_default();
        // Keep the start time of a superseded deployment, so that failures of the services it changed still count.
        let overtaken =
            current.filter(|it| it.status.state == StackState::Deploying && state == StackState::Deploying);
        let since = overtaken.map_or(self.admission.now, |stack| stack.status.since);
        let status = StackStatus { state, since, keep_failed, message, second_try };
        let (stack, mut parts, claims) = (self.stack.clone(), self.actions, self.claims);
        if state == StackState::RollingBack || revision.as_ref().is_some_and(|it| it.rollback_to.is_some()) {
            parts.iter_mut().for_each(canary::skip_canary_steps);
        }
        let deployment =
            StackDeployment { stack, base, revision: revision.map(Arc::new), status, parts, preview };
        let size = rmp_serde::to_vec_named(&deployment).map_or(u64::MAX, |bytes| bytes.len() as u64);
        if size > MAX_DEPLOYMENT_BYTES {
            let subject = "the total size in bytes of the stack deployment";
            return Err(ApiError::TooLarge { subject, size, limit: MAX_DEPLOYMENT_BYTES });
        }
        let (changes, warnings) = (self.changes, self.warnings);
        Ok(AdmissionDecision::Propose(AdmittedCommand {
            actions: vec![Action::DeployStack(Box::new(deployment))],
            claims,
            subject: CommandSubject::Deployment { stack: self.stack, changes, warnings, reruns: self.reruns },
        }))
    }

    /// Ends a deployment that changes no object. It still reruns services, renews a preview, or confirms an automatic rollback.
    fn without_changes(mut self, preview: Option<swarm_model::Preview>) -> AdmissionDecision {
        let renewal =
            preview.map(|it| Action::RenewPreview { stack: self.stack.clone(), expires_at: it.expires_at });
        let rolled_back =
            self.store.stack(&self.stack).filter(|it| it.status.second_try == Some(SecondTry::Allowed));
        let confirmation = rolled_back.map(|it| {
            let status = StackStatus { second_try: None, ..it.status.clone() };
            Action::SetStackStatus { stack: it.name.clone(), version: it.version, status }
        });
        let actions: Vec<_> = renewal.or(confirmation).into_iter().chain(self.actions.drain(..)).collect();
        let (claims, subject) = (std::mem::take(&mut self.claims), self.into_subject());
        match actions.is_empty() {
            true => AdmissionDecision::AlreadyDone(subject),
            false => AdmissionDecision::Propose(AdmittedCommand { actions, claims, subject }),
        }
    }

    /// Whether the stack failed and a service rolled back by itself. Deploying what runs now then needs a revision of its
    /// own, or the stack would stay failed.
    fn has_undone_failure(&self, stack: &Stack) -> bool {
        let services = self.store.services().filter(|service| self.belongs_to_stack(&service.spec.labels));
        let mut updates = services.filter_map(|service| service.update.as_ref());
        stack.status.state == StackState::Failed
            && updates.any(|update| {
                matches!(update.state, UpdateState::RollbackStarted | UpdateState::RollbackCompleted)
                    && update.started_at >= stack.status.since
            })
    }

    /// Admits a command as a part of the deployment. Returns whether the command changes anything.
    pub fn admit(&mut self, command: impl Command) -> Result<bool, ApiError> {
        match self.with_admission(|admission| command.into().admit(admission))? {
            AdmissionDecision::AlreadyDone(_) => Ok(false),
            AdmissionDecision::Propose(AdmittedCommand { actions, claims, subject }) => {
                for action in actions {
                    self.add_action(action, &subject)?;
                }
                self.claims.merge(claims);
                Ok(true)
            }
        }
    }

    fn add_action(&mut self, action: Action, subject: &CommandSubject) -> Result<(), ApiError> {
        self.store
            .dry_run(self.admission.now, action.clone())
            .map_err(|error| conflict_error(error, subject))?;
        self.actions.push(action);
        Ok(())
    }

    fn with_admission<T>(&mut self, operation: impl FnOnce(&mut Admission<'_>) -> T) -> T {
        let Admission {
            now,
            caller,
            node_state,
            is_outdated,
            programs_on_port,
            volume_reports,
            raft_status,
            claims,
            ..
        } = *self.admission;
        operation(&mut Admission {
            store: &self.store,
            committed_store: self.admission.committed_store,
            now,
            caller,
            node_state,
            is_outdated,
            programs_on_port: if self.intent.replaces_docker { &|_| Vec::new() } else { programs_on_port },
            has_started: self.admission.has_started,
            task_status: self.admission.task_status,
            try_placement: self.admission.try_placement,
            volume_reports,
            raft_status,
            claims,
            is_stack_part: true,
            random_id: &mut *self.admission.random_id,
        })
    }

    fn belongs_to_stack(&self, labels: &BTreeMap<String, String>) -> bool {
        stack_of(labels) == Some(self.stack.as_str())
    }

    fn add_stack_label(&self, labels: &mut BTreeMap<String, String>) {
        labels.insert(Stack::LABEL.to_owned(), self.stack.clone());
    }

    fn check_owner(
        &self,
        kind: ResourceKind,
        name: &str,
        labels: &BTreeMap<String, String>,
    ) -> Result<(), ApiError> {
        let (holder, advice) = match stack_of(labels) {
            Some(owner) if owner == self.stack => return Ok(()),
            Some(owner) => {
                (format!("stack {owner}"), "choose another name, or remove it from that stack first")
            }
            None if kind == ResourceKind::Service => (
                "an object outside any stack".to_owned(),
                "remove the existing service first, or add it to the stack: swarmctl service update \
                 --label-add com.docker.stack.namespace=STACK SERVICE",
            ),
            None => (
                "an object outside any stack".to_owned(),
                "set `external: true` to use the existing object, choose another name, or remove \
                 the object first",
            ),
        };
        Err(ApiError::AlreadyExists { object: format!("the {kind} name {name}"), holder, advice })
    }

    /// Creates missing networks. Networks are immutable, and the leader removes unwanted ones once they are unused.
    pub fn deploy_networks(
        &mut self,
        wanted: Vec<NetworkSpec>,
    ) -> Result<BTreeMap<String, NetworkSpec>, ApiError> {
        let mut networks = BTreeMap::new();
        for mut spec in wanted {
            self.add_stack_label(&mut spec.labels);
            let name = spec.name.clone();
            if let Some(existing) = self.store.network_by_name(&name) {
                self.check_owner(ResourceKind::Network, &name, &existing.spec.labels)?;
                let NetworkSpec { labels, docker_as_sent, .. } = existing.spec.clone();
                if existing.spec != (NetworkSpec { labels, docker_as_sent, ..spec.clone() }) {
                    return Err(ApiError::FailedPrecondition(format!(
                        "network {name} already exists with different options, which cannot be \
                         changed; choose another name, or remove the stack first"
                    )));
                }
            } else {
                self.admit(CreateNetwork(spec.clone()))
                    .map_err(|error| error.for_object(ResourceKind::Network, &name))?;
                let change = StackChange::new(ChangeAction::Create, ResourceKind::Network, name.clone());
                self.changes.push(change);
            }
            networks.insert(name, spec);
        }
        let before = self.store.stack(&self.stack).and_then(|stack| stack.current_revision().cloned());
        let before = before.iter().flat_map(|revision| revision.networks.keys());
        for name in before.filter(|name| !networks.contains_key(*name)) {
            self.changes.push(StackChange::new(ChangeAction::Remove, ResourceKind::Network, name.clone()));
        }
        Ok(networks)
    }
}
