//! Tests how creating, updating and rolling back a service affects its ports and revisions.

mod docker;
mod proxy;
mod volume_access;

use std::sync::Arc;

use swarm_model::{
    Id, NodeState, PortMode, PortSpec, Principal, Protocol, Service, ServiceSpec, TaskState, TaskStatus,
    Timestamp, UpdateState, UpdateStatus,
};

use super::*;
use crate::admission::rollback::RollbackService;
use crate::admission::service::{CreateService, UpdateService};
use crate::observed::raft_membership::RaftStatus;
use crate::store::{NewTask, Payload};
use swarm_fixtures::{cluster, ingress_port, node, spec};

pub(super) struct Fixture {
    program_port: u16,
    pub store: Store,
    claims: PendingClaims,
    pub caller: Principal,
    pub volume_reports: ObservedVolumes,
    /// The state that the nodes report for all tasks.
    reported_state: Option<TaskState>,
    ids: u128,
}

impl Fixture {
    pub fn new() -> Self {
        let mut fixture = Self {
            program_port: 22,
            store: Store::default(),
            claims: PendingClaims::default(),
            caller: Principal::Manager,
            volume_reports: ObservedVolumes::default(),
            reported_state: None,
            ids: 0,
        };
        fixture.apply(vec![Action::CreateCluster(Box::new(cluster()))]);
        fixture
    }

    pub fn apply(&mut self, actions: Vec<Action>) {
        let index = self.store.applied_index() + 1;
        let applied =
            self.store.apply(index, Payload { at: Timestamp::from_micros(index), by: None, actions });
        assert_eq!(applied.errors, []);
    }

    pub fn admit(&mut self, command: impl Command) -> Result<AdmissionDecision, ApiError> {
        self.admit_any(command.into())
    }

    pub fn admit_any(&mut self, command: AnyCommand) -> Result<AdmissionDecision, ApiError> {
        let ids = &mut self.ids;
        command.admit(&mut Admission {
            try_placement: &|_, _| Vec::new(),
            store: &self.store,
            committed_store: &self.store,
            now: Timestamp::from_micros(5),
            caller: &self.caller,
            node_state: &|_| NodeState::Ready,
            is_outdated: &|_| false,
            programs_on_port: &|port| {
                let is_used = port == HostPort { protocol: Protocol::Tcp, published: self.program_port };
                Vec::from_iter(is_used.then(|| (node(1).id, "sshd on node a".to_owned())))
            },
            has_started: &|_| true,
            task_status: &|_| self.reported_state.map(|it| TaskStatus::new(it, Timestamp::ZERO)),
            volume_reports: &self.volume_reports,
            raft_status: &RaftStatus::default(),
            claims: &self.claims,
            is_stack_part: false,
            random_id: &mut || {
                *ids += 1;
                Id::from_u128(*ids)
            },
        })
    }

    fn propose(&mut self, command: impl Command) -> AdmittedCommand {
        match self.admit(command) {
            Ok(AdmissionDecision::Propose(admitted)) => admitted,
            other => panic!("{other:?}"),
        }
    }

    fn create(&mut self, spec: ServiceSpec) -> Arc<Service> {
        let admitted = self.propose(CreateService { spec: Arc::new(spec), request_id: None });
        self.apply(admitted.actions);
        self.service()
    }

    fn service(&self) -> Arc<Service> {
        self.store.services().last().expect("there is one").clone()
    }

    fn update(&mut self, spec: ServiceSpec) -> Arc<Service> {
        let version = self.service().version;
        let service = spec.name.clone();
        let admitted =
            self.propose(UpdateService { service, version, spec: Arc::new(spec), all_at_once: false });
        self.apply(admitted.actions);
        self.service()
    }

    fn roll_back(&mut self, to_revision: Option<u64>) -> Result<(), crate::views::ApiError> {
        let version = self.service().version;
        let request = RollbackService { service: "web".to_owned(), version, to_revision };
        match self.admit(request)? {
            AdmissionDecision::Propose(admitted) => self.apply(admitted.actions),
            other @ AdmissionDecision::AlreadyDone(_) => panic!("{other:?}"),
        }
        Ok(())
    }

    /// Sets the state of the current update, as the orchestrator would.
    fn set_update_state(&mut self, state: UpdateState) {
        let service = self.service();
        let update = UpdateStatus { state, ..service.update.clone().expect("there is one") };
        let (service, revision) = (service.id, service.revision);
        self.apply(vec![Action::SetUpdateStatus { service, revision, update }]);
    }

    fn create_with_task(&mut self, spec: ServiceSpec) {
        let service = self.create(spec).id;
        self.ids += 1;
        self.apply(vec![Action::CreateTask(NewTask {
            id: swarm_model::TaskId::from_u128(self.ids),
            service,
            slot: 1,
            revision: 1,
            desired: swarm_model::DesiredState::Running,
            place: None,
            not_before: None,
            restarts: 0,
            inherited_ports: [].into(),
            expected_ports: [].into(),
        })]);
    }
}

fn automatic_port() -> PortSpec {
    PortSpec { published: None, ..ingress_port(1) }
}

fn published_ports(service: &Service) -> Vec<u16> {
    service.ports.iter().filter_map(|port| port.published).collect()
}

#[test]
fn only_a_tag_can_be_followed() {
    let mut fixture = Fixture::new();
    let mut followed = spec("web");
    followed.follow_tag = true;
    followed.task.container.image.name = "docker.io/library/web@sha256:00".to_owned();
    let create = CreateService { spec: Arc::new(followed.clone()), request_id: None };
    let rejected = format!("{:?}", fixture.admit(create).expect_err("it has no tag"));
    assert!(rejected.contains("has no tag to follow"), "{rejected}");
    followed.task.container.image.name = "docker.io/library/web:1".to_owned();
    fixture.create(followed);
}

#[test]
fn automatic_ports_avoid_used_and_claimed_ports() {
    let mut fixture = Fixture::new();
    let mut first = spec("first");
    first.ports = vec![automatic_port(), ingress_port(30_001), PortSpec { target: 81, ..automatic_port() }];
    assert_eq!(published_ports(&fixture.create(first)), [30_000, 30_001, 30_002]);
    let held = Claims {
        ports: vec![swarm_model::HostPort { protocol: swarm_model::Protocol::Tcp, published: 30_003 }],
        ..Claims::default()
    };
    fixture.claims.acquire(&held);
    let mut second = spec("second");
    second.ports = vec![automatic_port()];
    let admitted = fixture.propose(CreateService { spec: Arc::new(second), request_id: None });
    assert_eq!(admitted.claims.ports[0].published, 30_004);
}

#[test]
fn an_update_keeps_automatic_ports() {
    let mut fixture = Fixture::new();
    let mut web = spec("web");
    web.ports = vec![automatic_port()];
    fixture.create(web.clone());
    web.ports.push(ingress_port(80));
    web.task.container.image.name = "web:2".to_owned();
    let service = fixture.update(web);
    assert_eq!(published_ports(&service), [30_000, 80]);
}

#[test]
fn the_revision_rises_exactly_when_tasks_are_replaced() {
    let mut fixture = Fixture::new();
    let web = spec("web");
    fixture.create_with_task(web.clone());
    let mut scaled = web.clone();
    scaled.mode = swarm_model::ServiceMode::Replicated { replicas: 4 };
    let service = fixture.update(scaled.clone());
    assert_eq!((service.revision, service.update.is_none()), (1, true));
    let mut newer = scaled.clone();
    newer.task.force_update = 1;
    let service = fixture.update(newer);
    let update = service.update.clone().expect("tasks exist");
    assert_eq!((service.revision, update.state, update.from_revision), (2, UpdateState::Updating, 1));
    let service = fixture.update(scaled);
    let update = service.update.clone().expect("tasks exist");
    assert_eq!((service.revision, update.state, update.from_revision), (3, UpdateState::Updating, 1));
    let mut on_host = (*service.spec).clone();
    on_host.ports = vec![PortSpec { mode: swarm_model::PortMode::Host, ..ingress_port(443) }];
    assert_eq!(fixture.update(on_host).revision, 4);
}

#[test]
fn a_paused_update_resumes_with_a_new_start_time() {
    let mut fixture = Fixture::new();
    let mut web = spec("web");
    fixture.create_with_task(web.clone());
    web.task.force_update = 1;
    let service = fixture.update(web.clone());
    let update = service.update.clone().expect("tasks exist");
    let paused = UpdateStatus { state: UpdateState::Paused, started_at: Timestamp::from_micros(1), ..update };
    fixture.apply(vec![Action::SetUpdateStatus { service: service.id, revision: 2, update: paused.clone() }]);
    web.update.parallelism = 3;
    let update = fixture.update(web).update.clone().expect("it goes on");
    assert_eq!((update.state, update.to_revision), (UpdateState::Updating, 2));
    assert!(update.started_at > paused.started_at);
}

#[test]
fn another_number_of_replicas_leaves_a_paused_update_paused() {
    let mut fixture = Fixture::new();
    let mut web = spec("web");
    fixture.create_with_task(web.clone());
    web.task.force_update = 1;
    fixture.update(web.clone());
    fixture.set_update_state(UpdateState::Paused);
    web.mode = swarm_model::ServiceMode::Replicated { replicas: 9 };
    assert_eq!(fixture.update(web.clone()).update.as_ref().unwrap().state, UpdateState::Paused);
    web.ports = vec![ingress_port(80)];
    let update = fixture.update(web.clone()).update.clone().unwrap();
    assert_eq!((update.state, update.from_revision, update.to_revision), (UpdateState::Paused, 1, 3));
    let update = fixture.update(web).update.clone().expect("the same spec again lets it go on");
    assert_eq!((update.state, update.from_revision, update.to_revision), (UpdateState::Updating, 1, 3));
}

/// Regression test: a second rollback used to redeploy the revision that had failed.
#[test]
fn a_second_rollback_needs_an_explicit_revision() {
    let mut fixture = Fixture::new();
    let web = spec("web");
    fixture.create_with_task(web.clone());
    let mut newer = web.clone();
    newer.task.force_update = 1;
    fixture.update(newer.clone());
    let status = fixture.service().update.clone().unwrap();
    let status =
        UpdateStatus { state: UpdateState::RollbackStarted, to_revision: 3, from_revision: 2, ..status };
    let storage = super::StorageInUse { store: &fixture.store, has_started: &|_| true };
    let rollback = automatic_rollback(storage, &PendingClaims::default(), &fixture.service(), 1, status);
    fixture.apply(vec![Action::UpdateService(Box::new(rollback.expect("revision 1 is known")))]);
    for state in [UpdateState::RollbackStarted, UpdateState::RollbackPaused, UpdateState::RollbackCompleted] {
        fixture.set_update_state(state);
        let rejected = fixture.roll_back(None).expect_err("2 has failed").to_string();
        assert!(
            rejected.contains("was already rolled back from revision 2") && rejected.contains("--to"),
            "{rejected}"
        );
    }
    let rejected = fixture.roll_back(Some(1)).expect_err("it is what runs").to_string();
    assert!(rejected.contains("already matches revision 1"), "{rejected}");
    fixture.roll_back(Some(2)).expect("it is what the operator wants");
    assert_eq!(fixture.service().spec.task, newer.task);
}

#[test]
fn a_rollback_restores_published_ports() {
    let mut fixture = Fixture::new();
    let mut web = spec("web");
    web.ports = vec![ingress_port(80)];
    fixture.create_with_task(web.clone());
    let mut moved = web.clone();
    moved.ports = vec![ingress_port(8080)];
    assert_eq!(published_ports(&fixture.update(moved)), [8080]);
    fixture.set_update_state(UpdateState::Completed);
    fixture.roll_back(None).expect("there is an earlier revision");
    assert_eq!(published_ports(&fixture.service()), [80]);
}

#[test]
fn a_rollback_returns_to_the_spec_but_keeps_the_number_of_replicas() {
    let mut fixture = Fixture::new();
    let web = spec("web");
    fixture.create(web.clone());
    let mut newer = web.clone();
    newer.task.container.image.name = "web:2".to_owned();
    newer.mode = swarm_model::ServiceMode::Replicated { replicas: 9 };
    let version = fixture.update(newer).version;
    let request = RollbackService { service: "web".to_owned(), version, to_revision: None };
    let admitted = fixture.propose(request);
    fixture.apply(admitted.actions);
    let service = fixture.service();
    assert_eq!(service.revision, 3);
    assert_eq!(service.spec.task, web.task);
    assert_eq!(service.replicas(), 9);
}

#[test]
fn immutable_field_changes_and_oversized_specs_are_rejected() {
    let mut fixture = Fixture::new();
    let service = fixture.create(spec("web"));
    let rejected = |result: Result<AdmissionDecision, ApiError>, expect: &str| {
        let error = result.unwrap_err();
        let shown = std::error::Error::source(&error).map_or_else(|| error.to_string(), ToString::to_string);
        assert!(shown.contains(expect), "{shown}");
    };
    let update = |spec: ServiceSpec| UpdateService {
        service: service.id.to_string(),
        version: service.version,
        spec: Arc::new(spec),
        all_at_once: false,
    };
    rejected(fixture.admit(update(spec("other"))), "cannot rename service");
    let mut large = spec("web");
    large.task.container.env = vec![format!("A={}", "x".repeat(1 << 20))];
    rejected(fixture.admit(update(large)), "exceeds the limit of 1048576");
    let mut many = spec("web");
    many.mode = swarm_model::ServiceMode::Replicated { replicas: 1_000_001 };
    rejected(fixture.admit(update(many)), "number of desired tasks");
    let reused = CreateService { spec: Arc::new(spec("third")), request_id: Some(service.id.0) };
    rejected(fixture.admit(reused), "was already used for service \"web\"");
}

fn spec_with_port(name: &str, mode: PortMode, published: u16) -> ServiceSpec {
    ServiceSpec { ports: vec![PortSpec { mode, ..ingress_port(published) }], ..spec(name) }
}

#[test]
fn a_port_used_by_a_host_program_is_rejected_unless_forced() {
    let mut fixture = Fixture::new();
    let mut web = spec_with_port("web", PortMode::Ingress, 22);
    let create = |spec: &ServiceSpec| CreateService { spec: Arc::new(spec.clone()), request_id: None };
    let rejected = fixture.admit(create(&web)).unwrap_err().to_string();
    assert!(
        rejected.starts_with("port 22/tcp is already in use by sshd on node a; publish another port"),
        "{rejected}"
    );
    web.task.force_update = 1;
    fixture.admit(create(&web)).unwrap();
}

#[test]
fn the_first_route_is_rejected_if_a_host_program_uses_its_port() {
    let mut fixture = Fixture { program_port: 443, ..Fixture::new() };
    fixture.apply(vec![Action::CreateNode(Box::new(node(1)))]);
    let route = swarm_model::Route::new("shop.test", "/", 80);
    let spec = Arc::new(ServiceSpec { routes: vec![route], ..spec("web") });
    let rejected = fixture.admit(CreateService { spec, request_id: None }).unwrap_err().to_string();
    assert!(
        rejected.starts_with("port 443/tcp is already in use by sshd on node a; routes need"),
        "{rejected}"
    );
}

#[test]
fn a_port_from_a_range_skips_ports_of_services_and_host_programs() {
    let mut fixture = Fixture::new();
    fixture.create(spec_with_port("mesh", PortMode::Ingress, 20));
    fixture.create(spec_with_port("host", PortMode::Host, 21));
    let from_range = |name| {
        let mut spec = spec_with_port(name, PortMode::Ingress, 0);
        (spec.ports[0].published, spec.ports[0].published_range) = (None, Some((20, 23)));
        spec
    };
    assert_eq!(fixture.create(from_range("web")).ports[0].published, Some(23));
    let rejected = fixture.admit(CreateService { spec: Arc::new(from_range("late")), request_id: None });
    let rejected = rejected.unwrap_err().to_string();
    assert!(rejected.starts_with("all tcp ports from 20 to 23 are in use"), "{rejected}");
}

#[test]
fn a_host_port_and_a_mesh_port_of_the_same_number_clash() {
    for (first, second) in [(PortMode::Host, PortMode::Ingress), (PortMode::Ingress, PortMode::Host)] {
        let mut fixture = Fixture::new();
        fixture.create(spec_with_port("first", first, 8080));
        let spec = Arc::new(spec_with_port("second", second, 8080));
        let rejected = fixture.admit(CreateService { spec, request_id: None }).unwrap_err();
        assert!(rejected.to_string().contains("\"first\""), "{rejected}");
    }
}

#[test]
fn a_docker_socket_mount_is_restricted_unless_an_earlier_release_stored_it() {
    use swarm_model::DockerApiAccess::{Admin, Restricted};
    use swarm_model::{Mount, MountKind};
    let web = |source: &str, access| {
        let kind = MountKind::bind(source.to_owned());
        let mut web = spec("web");
        web.task.container.mounts = vec![Mount { kind, target: "/s".to_owned(), read_only: true }];
        web.task.container.docker_api = access;
        web
    };
    let access = |service: Arc<Service>| service.spec.task.container.docker_api;
    let (mut fixture, socket) = (Fixture::new(), "/var/run/docker.sock");
    let mut stored = Service::clone(&Fixture::new().create(web(socket, None)));
    stored.spec = Arc::new(web(socket, None));
    stored.revisions = [(stored.revision, stored.spec.clone())].into();
    fixture.apply(vec![Action::CreateService(Box::new(stored))]);
    assert_eq!(access(fixture.update(web(socket, None))), None);
    assert_eq!(access(fixture.update(web(socket, Some(Admin)))), Some(Admin));
    assert_eq!(access(fixture.update(web("/srv", Some(Admin)))), None);
    assert_eq!(access(fixture.update(web(socket, None))), Some(Restricted));
}
