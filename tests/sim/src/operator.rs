//! A random operator and the client side of the API. Requests are forwarded to the leader, and responses can be lost.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use swarm_manager_core::api::{
    AccessVolume, AnyResponse, ApiError, Command, CreateFile, CreateNetwork, CreateService, CreateVolume,
    GetService, ListImages, MoveVolume, PutImage, RelocateService, RemoveNetwork, RemoveNode, RemoveService,
    RemoveVolume, Request, RollbackService, TakeSnapshot, UpdateFile, UpdateNode, UpdateService,
    VolumeAccessKind,
};
use swarm_manager_core::interface::{Event, Publication, RequestId};
use swarm_model::{
    Availability, FileContent, FileKind, Id, Image, NetworkSpec, NodeId, NodeRole, NodeSpec, Platform,
    Principal, Service, ServiceMode, ServiceSpec, Stack, Timestamp, VolumeScope,
};

use super::history::RequestHistory;
use super::rng::SimRng;
use super::specs;
use super::world::{SimEvent, World};

/// The number of times that a request is forwarded to another manager before it counts as rejected.
const MAX_HOPS: u32 = 4;

#[derive(Debug)]
pub struct Operator {
    rng: SimRng,
    pub history: RequestHistory,
    pending: BTreeMap<RequestId, PendingRequest>,
    /// The responses that a caller waits for.
    responses: BTreeMap<RequestId, Result<AnyResponse, ApiError>>,
    /// The requests of a script, each with its response once that has arrived. They are never forwarded.
    pub scripted: BTreeMap<RequestId, Option<Result<AnyResponse, ApiError>>>,
    next_request: u64,
    services_created: u32,
    /// When the operator last requested a promotion or demotion.
    pub roles_changed_at: Timestamp,
    /// The snapshot requests to new leaders. Their responses go to the checks, not to the operator.
    watches: BTreeMap<RequestId, usize>,
}

#[derive(Debug)]
struct PendingRequest {
    request: Request,
    manager: usize,
    hops: u32,
    awaited: bool,
    caller: Principal,
    /// The committed log index when the request was sent.
    sent_at: u64,
}

impl Operator {
    pub fn new(rng: SimRng) -> Self {
        Self {
            rng,
            history: RequestHistory::default(),
            pending: BTreeMap::new(),
            responses: BTreeMap::new(),
            scripted: BTreeMap::new(),
            next_request: 0,
            services_created: 0,
            roles_changed_at: Timestamp::ZERO,
            watches: BTreeMap::new(),
        }
    }

    pub fn take_response(&mut self, id: RequestId) -> Option<Result<AnyResponse, ApiError>> {
        self.responses.remove(&id)
    }

    pub fn next_request_id(&mut self) -> RequestId {
        self.next_request += 1;
        RequestId(self.next_request)
    }
}

impl World {
    /// Sends a command without waiting for its result.
    pub fn send_command(&mut self, command: impl Command) {
        self.send_request(Request::command(command), false);
    }

    /// Sends a request to a running manager. Returns `None` if there is none.
    pub fn send_request(&mut self, request: Request, awaited: bool) -> Option<RequestId> {
        self.send_request_as(Principal::Manager, request, awaited)
    }

    pub fn send_request_as(
        &mut self,
        caller: Principal,
        request: Request,
        awaited: bool,
    ) -> Option<RequestId> {
        // Skips managers that have just joined and have no state yet. Their shells would forward every request.
        let has_state = |manager: &usize| {
            let process = self.managers[*manager].process.as_ref();
            process.is_some_and(|process| process.core.applied_state().nodes().next().is_some())
        };
        let mut up: Vec<usize> = (0..self.managers.len()).filter(has_state).collect();
        if up.is_empty() {
            up.extend((0..self.managers.len()).find(|manager| self.managers[*manager].process.is_some()));
        }
        let manager = match self.leader().filter(|_| self.operator.rng.per_mille(700)) {
            Some(leader) => leader,
            None => *self.operator.rng.pick(&up)?,
        };
        let id = self.operator.next_request_id();
        self.operator.history.record_request(id, &request);
        self.operator.pending.insert(
            id,
            PendingRequest { request, manager, hops: 0, awaited, caller, sent_at: self.committed.applied },
        );
        let after = self.network.latency();
        self.schedule(after, SimEvent::DeliverRequest { manager, id });
        Some(id)
    }

    pub fn deliver_request(&mut self, manager: usize, id: RequestId) {
        let Some(pending) = self.operator.pending.get_mut(&id) else { return };
        if self.managers[manager].process.is_none() {
            return self.reject_request(id);
        }
        pending.manager = manager;
        let caller = pending.caller.clone();
        let request = pending.request.clone();
        if let Some(result) = self.forge_response(manager, &request) {
            return self.handle_response(manager, id, result);
        }
        let incarnation = self.managers[manager].incarnation;
        let request = self.tamper_request(request);
        self.notify_manager(manager, incarnation, Event::Request { id, caller, request });
    }

    /// Fails a request that had no effect.
    fn reject_request(&mut self, id: RequestId) {
        self.operator.history.record_rejection(id);
        self.finish_request(id, Err(ApiError::NotLeader { leader: None }));
    }

    fn finish_request(&mut self, id: RequestId, result: Result<AnyResponse, ApiError>) {
        if self.operator.pending.remove(&id).is_some_and(|pending| pending.awaited) {
            self.operator.responses.insert(id, result);
        }
    }

    pub fn handle_response(&mut self, manager: usize, id: RequestId, result: Result<AnyResponse, ApiError>) {
        if self.handle_lease_response(id, &result) || self.handle_overview_response(id, &result) {
            return;
        }
        if let Some(response) = self.operator.scripted.get_mut(&id) {
            *response = Some(result);
            return;
        }
        if let Some(watched) = self.operator.watches.remove(&id) {
            if let (true, Ok(AnyResponse::Snapshot(start))) = (watched == manager, result) {
                self.checks.leader_view.apply(start.changes);
            }
            return;
        }
        let Some(pending) = self.operator.pending.get_mut(&id) else { return };
        if let Err(ApiError::NotLeader { leader: Some(leader) }) = &result
            && pending.hops < MAX_HOPS
            && let Some(leader) = self.managers.iter().position(|it| it.is_member && it.raft_id == *leader)
            && self.network.reaches(manager, leader)
            && self.network.reaches(leader, manager)
        {
            pending.hops += 1;
            let after = self.network.latency();
            return self.schedule(after, SimEvent::DeliverRequest { manager: leader, id });
        }
        let request = pending.request.clone();
        let applied =
            self.managers[manager].process.as_ref().map(|it| it.core.applied_state().applied_index());
        let has_log_grown = applied > Some(pending.sent_at);
        match (&request, &result) {
            (Request::Command(command), Ok(response)) => {
                self.record_success(id, command, response, has_log_grown)
            }
            (Request::Command(_), Err(error)) => self.log(&format!("a command fails: {error:?}")),
            _ => {}
        }
        let result = self.tamper_response(&request, result);
        if let Err(text) = self.operator.history.record_result(id, &request, &result)
            && !self.workload.is_recovered
        {
            self.fail_check("history", text);
        }
        self.finish_request(id, result);
    }

    /// Fails the pending requests of a manager that exited. Each of them may or may not have taken effect.
    pub fn fail_pending_requests(&mut self, manager: usize) {
        let pending = self.operator.pending.iter().filter(|(_, pending)| pending.manager == manager);
        let lost: Vec<RequestId> = pending.map(|(id, _)| *id).collect();
        for id in lost {
            if self.tamper_unknown(id) {
                continue;
            }
            self.operator.history.record_unknown_outcome(id);
            self.finish_request(id, Err(ApiError::Unavailable("connection reset".to_owned())));
        }
    }

    /// For mutations: reports a removal with an unknown outcome as successful. Returns whether it did so.
    fn tamper_unknown(&mut self, id: RequestId) -> bool {
        let Some(pending) = self.operator.pending.get(&id) else { return false };
        let (manager, request) = (pending.manager, pending.request.clone());
        let unknown = Err(ApiError::Unavailable("connection reset".to_owned()));
        let reported = self.tamper_response(&request, unknown);
        let is_falsified = reported.is_ok();
        if is_falsified {
            self.handle_response(manager, id, reported);
        }
        is_falsified
    }

    /// Requests a snapshot from a new leader, so that the checks can follow the changes that it publishes.
    pub fn watch_leader(&mut self, manager: usize) {
        let id = self.operator.next_request_id();
        self.operator.watches.insert(id, manager);
        let incarnation = self.managers[manager].incarnation;
        let request = Request::query(TakeSnapshot { service: None, include_tasks: true });
        self.notify_manager(manager, incarnation, Event::Request { id, caller: Principal::Manager, request });
    }

    pub fn handle_publication(&mut self, manager: usize, publication: Publication) {
        if self.managers[manager].leader_term == Some(self.checks.leader_view.term())
            && let Err(text) = self.checks.leader_view.apply_checked(publication.changes, self.now)
            && !self.workload.is_recovered
        {
            self.fail_check("states rise", text);
        }
    }

    /// Retries a request until a leader returns a definite result. Returns `None` on a timeout or a violation.
    pub fn request_with_retry(
        &mut self,
        limit: Duration,
        request: &Request,
    ) -> Option<Result<AnyResponse, ApiError>> {
        let end = self.now + limit;
        while self.now < end && self.violation.is_none() {
            let Some(id) = self.send_request(request.clone(), true) else {
                self.run_for(Duration::from_millis(20));
                continue;
            };
            self.run_until(Duration::from_secs(5), |world| world.operator.responses.contains_key(&id));
            match self.operator.responses.remove(&id) {
                None | Some(Err(ApiError::NotLeader { .. } | ApiError::Unavailable(_))) => {
                    self.run_for(Duration::from_millis(50));
                }
                Some(response) => return Some(response),
            }
        }
        None
    }

    // The operator's actions.

    pub fn run_operator_action(&mut self) {
        if !self.faults_enabled {
            return;
        }
        self.change_networks();
        self.change_stack();
        match self.operator.rng.below(20) {
            _ if self.committed.secrets.is_empty() => self.change_secret(),
            _ if self.operator.rng.per_mille(150) => self.move_volume(),
            0..=3 => self.create_service(),
            4..=8 => self.update_service(),
            9 if self.operator.rng.coin_flip() => self.roll_back(),
            9 => self.relocate(),
            10 => self.remove_service(),
            11 => self.change_node(),
            12 => self.put_image(),
            13 => self.change_secret(),
            14..=15 => drop(self.send_request(Request::query(ListImages), false)),
            16..=17 => self.change_volumes(),
            _ => self.read_service(),
        }
        let pause = self.scenario.operator_interval.as_micros() as u64;
        let after = self.operator.rng.micros(pause / 4..2 * pause);
        self.schedule(after, SimEvent::OperatorAction);
    }

    fn create_service(&mut self) {
        if self.committed.services.len() >= 16 {
            return;
        }
        self.operator.services_created += 1;
        let number = self.operator.services_created;
        let mut spec = specs::random_spec(&mut self.operator.rng, number);
        if self.scenario.shared_storage && self.operator.rng.per_mille(600) {
            let unused = |name: &String| {
                let mounts =
                    |it: &Arc<Service>| it.spec.task.container.volumes().any(|mounted| mounted == name);
                !self.committed.services.values().any(mounts)
            };
            let copied = self.committed.volumes.values().filter(|it| it.warm_copies > 0 && !it.removed);
            let unused = copied.map(|volume| volume.name.clone()).find(unused);
            match unused {
                Some(volume) => specs::use_warm_volume(&mut spec, volume),
                None => {
                    specs::use_shared_storage(&mut spec);
                    let (name, labels) = (format!("copied-{number}"), BTreeMap::new());
                    let warm_copies = 1 + self.operator.rng.in_range(0..2) as u32;
                    self.send_command(CreateVolume {
                        name,
                        labels,
                        scope: VolumeScope::Single,
                        warm_copies,
                        driver_options: [].into(),
                    });
                }
            }
        }
        if spec.on_node_loss.is_none() {
            let earlier = self.committed.services.values().find(|service| specs::is_steady(&service.spec));
            specs::vary_mode(&mut spec, number, earlier.map(|service| service.spec.name.as_str()));
            let primary = self.committed.services.values().find(|it| specs::can_be_primary(&it.spec));
            let is_replicated = matches!(spec.mode, ServiceMode::Replicated { .. });
            if let Some(primary) = primary.filter(|_| is_replicated && number.is_multiple_of(2)) {
                specs::make_sidecar(&mut spec, &primary.spec.name);
            }
        }
        let spec = Arc::new(spec);
        let request_id = Some(Id::from_u128((77 << 64) + u128::from(number)));
        let create = CreateService { spec, request_id };
        // A request may be sent twice. Its request ID ensures that only one service is created.
        let copies = if self.operator.rng.per_mille(100) { 2 } else { 1 };
        for _ in 0..copies {
            self.send_command(create.clone());
        }
    }

    fn random_service(&mut self) -> Option<(String, u64, Arc<ServiceSpec>)> {
        let is_standalone = |service: &&Arc<Service>| {
            !service.spec.labels.contains_key(Stack::LABEL) && !service.spec.name.starts_with("app")
        };
        let services: Vec<_> = self.committed.services.values().filter(is_standalone).collect();
        let service = self.operator.rng.pick(&services)?;
        Some((service.id.to_string(), service.version, service.spec.clone()))
    }

    fn update_service(&mut self) {
        let Some((service, version, spec)) = self.random_service() else { return };
        let mut spec = (*spec).clone();
        specs::change_randomly(&mut self.operator.rng, &mut spec);
        // Sometimes uses an outdated version, like a client that read the service long ago.
        let version = if self.operator.rng.per_mille(80) { version.saturating_sub(1) } else { version };
        self.send_command(UpdateService { service, version, spec: Arc::new(spec), all_at_once: false });
    }

    fn roll_back(&mut self) {
        let Some((service, version, _)) = self.random_service() else { return };
        self.send_command(RollbackService { service, version, to_revision: None });
    }

    /// Requests the relocation of a slot with data. The leader rejects it if the task can still run with its data.
    fn relocate(&mut self) {
        let with_data: Vec<_> = self.committed.services.values().filter(|it| !it.data.is_empty()).collect();
        let Some(service) = self.operator.rng.pick(&with_data) else { return };
        let slots: Vec<u32> = service.data.keys().copied().collect();
        let service = service.id.to_string();
        let slots = self.operator.rng.pick(&slots).copied().into_iter().collect();
        self.send_command(RelocateService { service, slots });
    }

    fn move_volume(&mut self) {
        let volumes =
            self.committed.volumes.values().filter(|volume| volume.owner.node.is_some() && !volume.removed);
        let volumes: Vec<String> = volumes.map(|volume| volume.name.clone()).collect();
        let nodes: Vec<String> = self.committed.nodes.keys().map(ToString::to_string).collect();
        let rng = &mut self.operator.rng;
        let (Some(volume), Some(node)) = (rng.pick(&volumes).cloned(), rng.pick(&nodes).cloned()) else {
            return;
        };
        // With a pause limit this short, a move almost never completes.
        let max_pause = rng.per_mille(200).then(|| Duration::from_millis(1));
        let force = rng.coin_flip();
        let request = MoveVolume { volume, node, max_pause, max_rate_bytes: None, force, adopt_copy: false };
        self.send_command(request);
    }

    /// Imports into, creates or removes a volume. The leader must reject an impossible import or the removal of a
    /// volume in use.
    fn change_volumes(&mut self) {
        let volumes: Vec<String> = self.committed.volumes.keys().cloned().collect();
        let nodes: Vec<NodeId> = self.committed.nodes.keys().copied().collect();
        let rng = &mut self.operator.rng;
        let (Some(volume), Some(node)) = (rng.pick(&volumes).cloned(), rng.pick(&nodes).copied()) else {
            return;
        };
        match rng.below(3) {
            0 => self.send_command(AccessVolume {
                volume,
                node,
                access: VolumeAccessKind::Import,
                allows_readers: false,
                hold: None,
            }),
            1 => {
                let scope = if rng.coin_flip() { VolumeScope::Single } else { VolumeScope::PerNode };
                self.send_command(CreateVolume {
                    name: "shared".to_owned(),
                    labels: BTreeMap::new(),
                    scope,
                    warm_copies: 0,
                    driver_options: [].into(),
                });
            }
            _ => self.send_command(RemoveVolume::new(volume)),
        }
    }

    fn remove_service(&mut self) {
        let Some((service, ..)) = self.random_service() else { return };
        self.send_command(RemoveService(service));
    }

    fn read_service(&mut self) {
        let Some((service, ..)) = self.random_service() else { return };
        self.send_request(Request::query(GetService(service)), false);
    }

    fn change_node(&mut self) {
        let nodes: Vec<_> = self.committed.nodes.values().cloned().collect();
        let Some(node) = self.operator.rng.pick(&nodes).cloned() else { return };
        let mut spec = NodeSpec::clone(&node.spec);
        match self.operator.rng.below(12) {
            0..=2 => spec.availability = Availability::Active,
            3 => spec.availability = Availability::Drain,
            4 => spec.availability = Availability::Pause,
            5 => drop(spec.labels.insert("tier".to_owned(), "gold".to_owned())),
            6 => drop(spec.labels.remove("tier")),
            7..=8 if spec.role == NodeRole::Worker => spec.role = NodeRole::Manager,
            7..=9 => spec.role = NodeRole::Worker,
            _ if spec.role == NodeRole::Worker => return self.remove_node(node.id.to_string()),
            _ => return,
        }
        if spec.role != node.spec.role && !self.may_change_roles() {
            return;
        }
        let (node, version) = (node.id.to_string(), node.version);
        self.send_command(UpdateNode { node, version, spec });
    }

    /// Whether roles may change, which they may not until damaged managers are replaced. Records the time if so.
    fn may_change_roles(&mut self) -> bool {
        let may = !self.has_damaged_manager();
        if may {
            self.operator.roles_changed_at = self.now;
        }
        may
    }

    fn remove_node(&mut self, node: String) {
        self.send_command(RemoveNode { node, force: self.seed.is_multiple_of(2) });
    }

    /// Creates or updates the secret. An update either rolls out to the services or replaces the file in running tasks.
    fn change_secret(&mut self) {
        let (kind, name) = (FileKind::Secret, specs::SECRET.to_owned());
        let content = FileContent(self.operator.rng.in_range(0..1 << 40).to_string().into());
        let Some(existing) = self.committed.secrets.get(&name) else {
            let request = CreateFile { kind, name, labels: BTreeMap::new(), content, is_template: false };
            return self.send_command(request);
        };
        let (version, labels) = (existing.version, BTreeMap::new());
        let signal = self.operator.rng.coin_flip().then(|| "HUP".to_owned());
        self.send_command(UpdateFile { kind, file: name, version, labels, content: Some(content), signal });
    }

    /// Creates the permanent network, and sometimes creates or removes a second one. Removal fails while it is in use.
    fn change_networks(&mut self) {
        let [permanent, temporary] = specs::NETWORKS.map(str::to_owned);
        if !self.committed.networks.contains_key(&permanent) {
            let spec = NetworkSpec { name: permanent, ipv6: true, ..NetworkSpec::default() };
            self.send_command(CreateNetwork(spec));
        } else if self.network_rng.per_mille(80) {
            if self.committed.networks.contains_key(&temporary) {
                return self.send_command(RemoveNetwork(temporary));
            }
            // This subnet is too small for some services.
            let subnet = "10.9.0.0/28".parse().ok();
            let ipv6 = self.network_rng.coin_flip();
            let spec = NetworkSpec { name: temporary, subnet, ipv6, ..NetworkSpec::default() };
            self.send_command(CreateNetwork(spec));
        }
    }

    fn put_image(&mut self) {
        let number = self.operator.rng.in_range(0..1 << 40);
        let image = Image {
            name: format!("docker.io/library/web:{}", number % 3),
            version: 0,
            created_at: Timestamp::ZERO,
            digest: format!("sha256:{number:064x}"),
            manifest_bytes: 1,
            total_bytes: 1,
            platform: Platform { os: "linux".to_owned(), arch: "amd64".to_owned() },
            stack: None,
            is_private: false,
        };
        self.send_command(PutImage(image));
    }
}
