//! Marks the assignments, files and tables that a committed change affects, so that the next flush sends them.

use std::collections::BTreeSet;
use std::sync::Arc;

use swarm_model::{
    Cluster, ClusterEncryption, DesiredState, EncryptionSettings, FileObject, ManagerMessage, Node, NodeId,
    PortMode, Service, ServiceId, SystemFields, Task,
};

use super::Dispatcher;
use crate::dispatcher::{TaskFiles, ingress_ports, pre_update_ports};
use crate::interface::Effect;
use crate::leader::Context;
use crate::observed::ObservedState;
use crate::observed::fleet::Fleet;
use crate::store::{Store, addresses};

impl Dispatcher {
    pub fn cluster_changed(&mut self, cluster: &Cluster, fleet: &Fleet, effects: &mut Vec<Effect>) {
        self.mesh.set_health_port(cluster.health_port);
        let roots: Arc<str> = cluster.trusted_roots().into();
        if roots != self.sent_roots {
            self.sent_roots = Arc::clone(&roots);
            broadcast(&ManagerMessage::TrustedRoots(roots), fleet, effects);
        }
    }

    /// Returns whether the settings have changed.
    pub fn update_proxy_settings(&mut self, cluster: &Cluster) -> bool {
        self.routes.set_settings(&cluster.proxy)
    }

    pub fn update_encryption(&mut self, store: &Store) {
        let since = store.cluster().and_then(|cluster| cluster.tunnel_keys_since);
        let seconds = since.map_or(0, |since| since.as_micros() / 1_000_000);
        let cluster_mode = store.cluster().map(|cluster| cluster.encryption).unwrap_or_default();
        self.mesh.set_encryption(EncryptionSettings {
            needs_tunnels: cluster_mode != ClusterEncryption::Off
                || store.networks().any(|it| it.spec.encrypted),
            cluster_mode,
            key_cutoff_secs: u32::try_from(seconds).unwrap_or(u32::MAX),
        });
    }

    pub fn node_changed(&mut self, node: &Node, fleet: &Fleet, effects: &mut Vec<Effect>) {
        self.set_manager_address(node.id, node.manager_address.as_ref(), fleet, effects);
        self.mesh.set_node(node.index, node.engine.data_address, &node.tunnel_keys);
        self.routes.mark_nodes();
    }

    pub fn node_removed(&mut self, node: &Node, fleet: &Fleet, cx: &mut Context<'_>) {
        self.networks.forget_node(node.id);
        self.set_manager_address(node.id, None, fleet, cx.effects);
        self.close_session(node.id);
        self.mesh.remove_node(node.index);
        self.routes.mark_nodes();
        if let Some(cluster) = cx.store.cluster() {
            self.mesh.set_suspended(addresses::address_in_block(cluster.gateway_pool, node.index, 0), false);
        }
    }

    fn set_manager_address(
        &mut self,
        node: NodeId,
        address: Option<&String>,
        fleet: &Fleet,
        effects: &mut Vec<Effect>,
    ) {
        if self.managers.get(&node) != address {
            match address {
                Some(address) => self.managers.insert(node, address.clone()),
                None => self.managers.remove(&node),
            };
            broadcast(&ManagerMessage::Managers(self.manager_addresses()), fleet, effects);
        }
    }

    pub fn service_changed(
        &mut self,
        service: &Service,
        before: Option<&Service>,
        observed: &ObservedState,
        store: &Store,
    ) {
        let id = service.id;
        // Include the revision, because tasks of older revisions may listen on different container ports.
        let mesh_inputs = |it: &Service| (it.ports.clone(), it.spec.session_affinity, it.revision);
        if before.is_none_or(|before| mesh_inputs(before) != mesh_inputs(service)) {
            let serving = store.tasks_of_service(id).filter(|task| observed.serving.is_in_mesh(task.id));
            let serving: Vec<_> = serving.collect();
            let addresses: Vec<_> = serving.iter().filter_map(|task| task.address).collect();
            self.mesh.set_service(id, &service.ports, service.spec.session_affinity, &addresses);
            serving.into_iter().for_each(|task| self.update_mesh_targets(task, store));
        }
        self.mark_route_rows(before, Some(service), store);
        before.into_iter().chain([service]).for_each(|it| self.routes.mark_publisher(it));
        let has_live_settings =
            |it: &Service| it.spec.is_standalone() || service.spec.labels.live_changes().is_some();
        let reaches_tasks = |before: &Service| {
            let has_routes = store.is_proxied(&before.spec) || store.is_proxied(&service.spec);
            before.ports != service.ports
                || before.revision != service.revision && has_old_target_ports(before)
                || before.spec.labels != service.spec.labels
                || has_routes
                    && (before.revision, &before.spec.routes) != (service.revision, &service.spec.routes)
                || pre_update_ports(before) != pre_update_ports(service)
                || before.spec.readiness != service.spec.readiness
                || before.revision != service.revision && before.spec.keeps_identity()
                || before.revision != service.revision && self.assignments.sleeping_candidates.contains(&id)
                || before.version != service.version && has_live_settings(service)
        };
        let reaches_tasks = before.is_some_and(reaches_tasks);
        if before.is_some_and(has_live_settings) {
            // The name and the live settings change within a revision.
            self.assignments.forget_service(id);
            store.tasks_of_service(id).for_each(|task| self.networks.mark_endpoints(task));
        }
        if reaches_tasks {
            for task in store.tasks_of_service(id) {
                self.mark_assignment(task.id, store);
            }
        }
        let network_inputs = |service: &Service| {
            let networks = service.spec.task.container.networks.clone();
            let spec = &service.spec;
            let replica = (spec.keeps_address(), service.replica_addresses.clone());
            let names = (spec.name.clone(), networks);
            (names, spec.endpoint_mode, spec.session_affinity, service.addresses.clone(), replica)
        };
        if before.is_none_or(|before| network_inputs(before) != network_inputs(service)) {
            self.mark_service_networks(service, store);
        }
    }

    pub fn service_removed(&mut self, service: &Service, store: &Store) {
        self.mesh.remove_service(service.id);
        self.routes.mark_publisher(service);
        self.mark_route_rows(Some(service), None, store);
        self.networks.add_removed_service(service, store);
        self.mark_service_networks(service, store);
    }

    pub fn service_forgotten(&mut self, service: ServiceId) {
        self.assignments.forget_service(service);
        self.networks.forget_removed_service(service);
        self.sleep_versions.remove(&service);
    }

    /// Marks a service as changed in its current and former networks, where its names or address may have changed.
    fn mark_service_networks(&mut self, service: &Service, store: &Store) {
        let networks = service.revisions.values().flat_map(|spec| store.networks_of(spec));
        let networks: BTreeSet<_> = networks.map(|network| network.id).collect();
        for network in networks {
            self.networks.mark_service(network, service.id);
            if store.service(service.id).is_some() {
                self.networks.mark_removed_rows(network);
            }
        }
    }

    pub fn task_created(&mut self, task: &Task, store: &Store) {
        self.networks.set_task(task, true, store);
        self.mark_assignment(task.id, store);
        self.mark_obsolete_layers(task, store);
    }

    /// Handles a changed task. Returns whether the task started or stopped receiving traffic.
    pub fn task_changed(
        &mut self,
        before: &Task,
        task: &Task,
        observed: &mut ObservedState,
        cx: &mut Context<'_>,
    ) -> bool {
        let store = cx.store;
        if task.node.is_some() || !task.is_live() {
            self.assignments.end_pull(task.id);
        }
        if before.is_live() && !task.is_live() {
            self.routes.mark_ended_task(task, store);
        }
        if before.networks != task.networks {
            self.networks.set_task(before, false, store);
        }
        self.networks.set_task(task, task.outcome.is_none(), store);
        let served = observed.serving.is_backend(task.id);
        let is_serving_changed = self.refresh_serving(task.id, observed, cx);
        let stops = before.desired <= DesiredState::Running && task.desired > DesiredState::Running;
        if served && stops && (has_mesh_port(task, store) || !task.networks.is_empty()) {
            let versions = [self.mesh.pending_version(), self.networks.pending_version()];
            self.drain_gates.hold_stop(task.id, versions, cx.now);
        }
        if served && stops {
            self.drain_requests(task, observed, store);
            self.connection_holds.track(task, observed, cx.now);
        }
        let has_sidecars = |service: &Arc<Service>| store.sidecars_of(&service.spec.name).next().is_some();
        if before.is_live() && !task.is_live() && store.service(task.service).is_some_and(has_sidecars) {
            // Resend the replacement task: it now gets the sidecars, so it must have listeners on its required ports.
            for replacement in store.tasks_of_slot(task.service, task.slot).filter(|it| it.is_live()) {
                self.mark_assignment(replacement.id, store);
            }
        }
        if task.outcome.is_some() {
            self.lost_tasks.record(task);
            self.drain_gates.release(task.id);
        }
        self.mark_assignment(task.id, store);
        self.mark_obsolete_layers(task, store);
        is_serving_changed
    }

    /// Resends the earlier tasks of a slot, because a starting task may make their writable layers obsolete.
    fn mark_obsolete_layers(&mut self, task: &Task, store: &Store) {
        let has_identity = store.service(task.service).is_some_and(|it| it.spec.keeps_identity());
        if has_identity && task.is_live() && task.desired == DesiredState::Running && task.node.is_some() {
            for earlier in store.tasks_of_slot(task.service, task.slot).filter(|it| !it.is_live()) {
                self.mark_assignment(earlier.id, store);
            }
        }
    }

    pub fn task_forgotten(&mut self, task: &Task, store: &Store) {
        self.assignments.end_pull(task.id);
        self.drain_gates.release(task.id);
        self.networks.set_task(task, false, store);
        // Resend the service's network rows, because deleting the task may have freed its reserved address.
        self.mark_task_networks(task);
        if let Some(node) = task.node {
            self.assignments.mark_changed(node, task.id);
            self.files.set_task_files(node, TaskFiles::empty(task.id));
        }
    }

    /// Resends the tasks that use the fallback files of these volumes, or whose orders to roll files back may have changed.
    pub fn volumes_changed(&mut self, names: &[String], store: &Store) {
        for volume in names
            .iter()
            .filter_map(|name| store.volume(name))
            .filter(|it| it.fallback_files.is_some() || store.is_only_read(it))
        {
            let tasks = store.services_mounting(&volume.name).flat_map(|it| store.tasks_of_service(it.id));
            for task in tasks.filter(|task| task.is_live()) {
                self.mark_assignment(task.id, store);
            }
        }
    }

    pub fn file_changed(&mut self, file: &FileObject, store: &Store) {
        self.files.file_changed(file);
        self.mark_password_users(file, store);
    }

    pub fn certificate_changed(&mut self, host: &str) {
        self.routes.mark_host(host);
    }
}

fn broadcast(message: &ManagerMessage, fleet: &Fleet, effects: &mut Vec<Effect>) {
    effects.extend(fleet.sessions().map(|session| Effect::Session { session, message: message.clone() }));
}

/// Whether the tasks of any stored revision have different target ports than the current revision.
fn has_old_target_ports(service: &Service) -> bool {
    let mut revisions = service.revisions.keys();
    revisions.any(|it| ingress_ports(service, *it).ne(ingress_ports(service, service.revision)))
}

fn has_mesh_port(task: &Task, store: &Store) -> bool {
    store
        .service_record(task.service)
        .is_some_and(|record| record.service.ports.iter().any(|port| port.mode == PortMode::Ingress))
}
