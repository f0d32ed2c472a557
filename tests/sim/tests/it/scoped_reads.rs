//! Tests that a scoped caller reads its own stacks truthfully, and learns nothing about other stacks.

use std::sync::Arc;
use std::time::Duration;

use swarm_manager_core::api::*;
use swarm_model::{
    Actor, AgentMessage, FaultScope, FileContent, FileKind, HealthReport, NetworkSpec, NodeCheck, NodeFault,
    ObjectKind, OperatorRole, Principal, Scope, ServiceSpec, Stack, VolumeScope, VolumeSpec,
};
use swarm_sim::script::TestWorld;
use swarm_sim::script::specs::{self, deploy_request};

/// Every foreign name contains this word.
const FOREIGN: &str = "vault";

fn scope() -> Arc<Scope> {
    Arc::new(Scope { stacks: vec!["shop*".to_owned()], ..Scope::default() })
}

fn as_scoped<T>(world: &mut TestWorld, read: impl FnOnce(&mut TestWorld) -> T) -> T {
    world.caller = Principal::Scoped(Actor { name: "ci".to_owned(), role: OperatorRole::Deployer }, scope());
    let result = read(world);
    world.caller = Principal::Manager;
    result
}

fn deploy(world: &mut TestWorld, stack: &str) {
    let name = |object: &str| format!("{stack}_{object}");
    let mut web = specs::with_volumes(&name("web"), 1, &[&name("data")]);
    web.routes = vec![specs::route(&format!("{stack}.example.com"), "/", 80)];
    web.task.container.networks.insert(name("net"), Default::default());
    let mut slots = specs::with_volumes(&name("slots"), 1, &[]);
    slots.task.container.mounts = vec![specs::volume_mount(&name("slot-{{.Task.Slot}}"), "/data")];
    let (labels, content) = ([].into(), FileContent("text".into()));
    let file = CreateFile { kind: FileKind::Config, name: name("conf"), labels, content, is_template: false };
    let (labels, scope) = ([].into(), VolumeScope::Single);
    let spec = StackSpec {
        networks: vec![NetworkSpec { name: name("net"), ..NetworkSpec::default() }],
        volumes: vec![VolumeSpec {
            name: name("data"),
            labels,
            scope,
            warm_copies: 0,
            max_lag: None,
            host_path: None,
        }],
        files: vec![file],
        ..specs::stack(stack, &[&web, &slots])
    };
    world.command(deploy_request(&spec)).expect("the stack is deployed");
    world.wait_running(&name("web"), 1);
    world.wait_running(&name("slots"), 1);
}

/// Two stacks on one node, and a service of no stack that uses the network and the volume of `shop`.
fn shared_cluster() -> TestWorld {
    let mut world = TestWorld::with_agents(50, 1, 1);
    deploy(&mut world, "shop");
    deploy(&mut world, FOREIGN);
    let mut other = specs::with_volumes("vault-tool", 1, &["shop_data"]);
    other.task.container.networks.insert("shop_net".to_owned(), Default::default());
    world.run_service(&other, 1);
    world
}

fn in_stack(name: &str, stack: &str) -> ServiceSpec {
    ServiceSpec { labels: [(Stack::LABEL.to_owned(), stack.to_owned())].into(), ..specs::service(name, 1) }
}

fn all_events() -> EventQuery {
    EventQuery { start: QueryStart::Everything, kinds: Vec::new(), limit: EventQuery::MAX_EVENTS }
}

fn explain(object: &str) -> Request {
    Request::query(Explain { object: object.to_owned(), kind: None })
}

/// Returns reads, each with a text that its result must contain.
fn reads(node: &str) -> Vec<(Request, &'static str)> {
    vec![
        (Request::query(GetCluster), "services: 2,"),
        (Request::query(TakeSnapshot { service: None, include_tasks: true }), "shop_web"),
        (Request::query(ListNodes), "tasks: 2,"),
        (Request::query(GetNode(node.to_owned())), "tasks: 2,"),
        (Request::query(ListServices), "shop_web"),
        (Request::query(ListTasks { service: None, node: None }), "shop_web"),
        (Request::query(ListTasks { service: None, node: Some(node.to_owned()) }), "shop_web"),
        (Request::query(all_events()), "shop_web"),
        (Request::query(ListFiles(FileKind::Config)), "shop_conf"),
        (Request::query(ListVolumes), "a service of another stack"),
        (Request::query(ListUnregisteredVolumes), "shop_slot-1"),
        (Request::query(ListDrainData(node.to_owned())), "shop_data"),
        (Request::query(ListNetworks), "shop_net"),
        (Request::query(GetNetwork("shop_net".to_owned())), "shop_web"),
        (Request::query(GetProxy), "Ok("),
        (Request::query(ListRoutes), "shop.example.com"),
        (Request::query(ListStacks), "shop_conf"),
        (Request::query(GetOverview::default()), "shop_web"),
        (explain(node), "shop_web"),
        (explain("shop"), "shop_web"),
        (explain("shop_web"), "shop_data"),
        (explain("vaul"), "NoMatch"),
        (Request::query(GetService("vaul_web".to_owned())), "NotFound"),
        (
            Request::command(UpdateVolume { name: "shop_data".to_owned(), warm_copies: 0 }),
            "also used outside",
        ),
    ]
}

#[test]
fn no_read_names_a_foreign_object_whatever_fails() {
    let mut world = shared_cluster();
    let (node, task) = (world.nodes()[0].node.id.to_string(), world.running_ids("vault_web")[0]);
    let hidden = [FOREIGN.to_owned(), task.to_string(), world.service("vault_web").service.id.to_string()];
    let faults = [
        (NodeCheck::Ports, FaultScope::Task(task)),
        (NodeCheck::Logs, FaultScope::Node),
        (NodeCheck::Network, FaultScope::Node),
    ];
    let faults =
        faults.map(|(check, scope)| NodeFault { check, scope, detail: "vault is broken".to_owned() });
    for step in 0..3 {
        match step {
            1 => {
                let report = HealthReport { faults: faults.to_vec(), clock: world.now() };
                world.send_from_agent(0, AgentMessage::Health(report));
            }
            2 => world.power_off(0),
            _ => {}
        }
        world.run_for(Duration::from_secs(if step == 2 { 60 } else { 1 }));
        for (request, expected) in reads(&node) {
            let text = format!("{:?}", as_scoped(&mut world, |world| world.send_and_wait(request.clone())));
            assert!(step == 2 || text.contains(expected), "step {step}: {request:?}: {text}");
            assert!(!hidden.iter().any(|it| text.contains(it)), "step {step}: {request:?}: {text}");
        }
    }
}

#[test]
fn foreign_objects_are_not_found_and_internal_queries_are_denied() {
    let mut world = shared_cluster();
    let (service, task) = (world.service("vault_web").service.id, world.running_ids("vault_web")[0]);
    let name = |object: &str| format!("vault_{object}");
    for request in [
        Request::query(GetService(name("web"))),
        Request::query(GetService(service.to_string())),
        Request::query(GetService("vault-tool".to_owned())),
        Request::query(GetTask(name("web.1"))),
        Request::query(GetTask(task.to_string()[..12].to_owned())),
        Request::query(ListTasks { service: Some(name("web")), node: None }),
        Request::query(TakeSnapshot { service: Some(service.to_string()), include_tasks: true }),
        Request::query(GetFile(FileKind::Config, name("conf"))),
        Request::query(GetVolume(name("data"))),
        Request::query(GetAnyVolume(name("data"))),
        Request::query(GetAnyVolume(name("slot-1"))),
        Request::query(GetNetwork(name("net"))),
        Request::query(GetStack(FOREIGN.to_owned())),
        Request::query(GetOverview { service: Some(name("web")), known_version: None }),
        Request::query(Explain { object: name("web"), kind: Some(ObjectKind::Service) }),
    ] {
        assert!(world.send_and_wait(request.clone()).is_ok(), "{request:?}");
        let result = as_scoped(&mut world, |world| world.send_and_wait(request.clone()));
        assert!(matches!(result, Err(ApiError::NotFound { .. })), "{request:?}: {result:?}");
    }
    for request in [
        Request::query(GetSecrets),
        Request::query(CaptureState),
        Request::query(ListOperators),
        Request::query(ListCertificates),
        Request::query(ListTraffic),
        Request::query(GetMetrics),
        Request::query(ReadSecret("shop_key".to_owned())),
    ] {
        let result = as_scoped(&mut world, |world| world.send_and_wait(request.clone()));
        assert!(matches!(result, Err(ApiError::Denied(_))), "{request:?}: {result:?}");
    }
    let own = world.running_ids("shop_web")[0];
    assert_eq!(as_scoped(&mut world, |world| world.query(KeepKnownTasks(vec![task, own]))), Ok(vec![own]));
}

#[test]
fn the_overview_follows_only_the_problems_of_the_scope() {
    let mut world = shared_cluster();
    let headline = |world: &mut TestWorld| {
        let view = world.query(GetOverview::default()).expect("a leader responds");
        view.expect("there is an overview").overview.headline.clone()
    };
    for (stack, expected) in
        [(FOREIGN, "All is well in your stacks"), ("shop", "One service needs attention")]
    {
        world.create(&specs::with_image(&in_stack(&format!("{stack}_bad"), stack), "no-command"));
        // The reads keep the scope's overview in the cache.
        for _ in 0..6 {
            as_scoped(&mut world, headline);
            world.run_for(Duration::from_secs(5));
        }
        assert!(headline(&mut world).contains("attention"));
        assert_eq!(as_scoped(&mut world, headline), expected);
    }
}

#[test]
fn events_of_a_reused_name_stay_with_their_stack() {
    let mut world = TestWorld::with_agents(51, 1, 1);
    let ids = ["shop", FOREIGN, "shop-2"].map(|stack| {
        world.run_service(&in_stack("web", stack), 1);
        let id = world.service("web").service.id;
        world.command(RemoveService("web".to_owned())).expect("the service is removed");
        world.run_for(Duration::from_secs(15));
        id.to_string()
    });
    let events = as_scoped(&mut world, |world| world.query(all_events())).expect("the events are listed");
    let changes = events.iter().filter_map(|view| match &view.event.payload {
        swarm_model::EventPayload::Change(it) if it.kind != ObjectKind::Node => Some((&it.id, &*it.verb)),
        _ => None,
    });
    let expected = [(&ids[0], "create"), (&ids[0], "remove"), (&ids[2], "create"), (&ids[2], "remove")];
    assert_eq!(changes.collect::<Vec<_>>(), expected);
    assert!(!format!("{events:?}").contains(&ids[1]));
}

#[test]
fn a_watcher_gets_only_the_changes_of_objects_in_its_scope() {
    let mut world = shared_cluster();
    let query = TakeSnapshot { service: None, include_tasks: true };
    let all = world.query(query.clone()).expect("a snapshot").changes;
    let own = as_scoped(&mut world, |world| world.query(query)).expect("a snapshot").changes;
    let nodes = as_scoped(&mut world, TestWorld::nodes);
    assert_eq!(ScopedChanges::new(scope(), &[]).limit(&all, &nodes), own);

    let removals = |changes: &[Change]| {
        let removal = |change: &Change| match change {
            Change::Service(view) => Some(Change::ServiceRemoved(view.service.id)),
            Change::Task(view) => {
                Some(Change::TaskRemoved { task: view.task.id, service: view.task.service })
            }
            _ => None,
        };
        changes.iter().filter_map(removal).collect::<Vec<_>>()
    };
    assert_eq!(ScopedChanges::new(scope(), &own).limit(&removals(&all), &nodes), removals(&own));

    let (mut moved, task) = (world.service("shop_web"), world.running("shop_web").remove(0));
    Arc::make_mut(&mut Arc::make_mut(&mut moved.service).spec).labels.clear();
    let changes = [Change::Service(moved), Change::Task(Box::new(task))];
    let mut expected = removals(&changes);
    expected.reverse();
    assert_eq!(ScopedChanges::new(scope(), &own).limit(&changes, &nodes), expected);
}
